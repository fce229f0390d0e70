//! Traffic totals by service and backend.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::ops::{Add, AddAssign, Sub};

use phalanx_flow::BackendId;

use crate::ServiceKey;
use crate::engine::CompiledPlan;

/// Counts of forwarded packets, bytes and new connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// IP packets.
    pub packets: u64,
    /// The bytes of those packets, without encapsulation.
    pub bytes: u64,
    /// New connections.
    pub connections: u64,
}

impl Traffic {
    /// The increase of a total since `earlier`. A total that was forgotten meanwhile has begun again at zero.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        if self.packets < earlier.packets
            || self.bytes < earlier.bytes
            || self.connections < earlier.connections
        {
            self
        } else {
            self - earlier
        }
    }
}

impl Add for Traffic {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            packets: self.packets.wrapping_add(other.packets),
            bytes: self.bytes.wrapping_add(other.bytes),
            connections: self.connections.wrapping_add(other.connections),
        }
    }
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Sub for Traffic {
    type Output = Self;

    /// The increase since `earlier`.
    fn sub(self, earlier: Self) -> Self {
        Self {
            packets: self.packets.wrapping_sub(earlier.packets),
            bytes: self.bytes.wrapping_sub(earlier.bytes),
            connections: self.connections.wrapping_sub(earlier.connections),
        }
    }
}

/// A service and one of its backends: the key of the traffic totals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TrafficKey {
    /// The service's VIP.
    pub address: IpAddr,
    /// The service's port.
    pub port: u16,
    /// The service's IP protocol number.
    pub protocol: u8,
    /// The backend.
    pub backend: BackendId,
}

impl TrafficKey {
    /// The pair's service.
    pub const fn service(&self) -> ServiceKey {
        ServiceKey { address: self.address, port: self.port, protocol: self.protocol }
    }
}

/// The traffic in both directions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TwoWayTraffic {
    /// From clients to backends.
    pub requests: Traffic,
    /// From backends to clients, if that passes the members. It has no connections.
    pub replies: Traffic,
}

impl AddAssign for TwoWayTraffic {
    fn add_assign(&mut self, other: Self) {
        self.requests += other.requests;
        self.replies += other.replies;
    }
}

/// The most pairs of a service and a backend that have a total at one time, in about 35 MB. Further ones count only for their
/// service.
const MAX_ROUTES: usize = 1 << 18;

/// Up to this many totals, those of removed services and backends are kept, so that they continue after a rollback.
const FEW_TOTALS: usize = 512;

/// The traffic since the start: of each service and backend, of each service, and of all together.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    routes: HashMap<TrafficKey, Traffic>,
    choices: HashMap<TrafficKey, u64>,
    services: HashMap<ServiceKey, TwoWayTraffic>,
    all: TwoWayTraffic,
}

impl Totals {
    /// Adds traffic to a backend.
    pub fn add(&mut self, route: TrafficKey, requests: Traffic) {
        if requests != Traffic::default() {
            self.add_to_route(route, requests);
            self.add_to_service(route.service(), TwoWayTraffic { requests, ..TwoWayTraffic::default() });
        }
    }

    /// Adds traffic to a service's clients.
    pub fn add_replies(&mut self, service: ServiceKey, replies: Traffic) {
        if replies != Traffic::default() {
            self.add_to_service(service, TwoWayTraffic { replies, ..TwoWayTraffic::default() });
        }
    }

    /// Adds to the [choices](Self::choices) of a backend.
    pub fn add_choices(&mut self, route: TrafficKey, count: u64) {
        if self.choices.len() < MAX_ROUTES || self.choices.contains_key(&route) {
            *self.choices.entry(route).or_default() += count;
        }
    }

    /// Adds all totals of `others`.
    pub fn add_all(&mut self, others: &Self) {
        for (route, traffic) in others.iter() {
            self.add_to_route(*route, *traffic);
        }
        for (route, count) in &others.choices {
            self.add_choices(*route, *count);
        }
        for (service, traffic) in others.services() {
            *self.services.entry(*service).or_default() += *traffic;
        }
        self.all += others.all;
    }

    /// Forgets the services and backends that `plan` lacks, unless there are only a few totals. A backend's traffic stays in
    /// its service's total, and a service's in [`Self::all`].
    pub fn forget_removed(&mut self, plan: &CompiledPlan) {
        if self.routes.len() + self.choices.len() + self.services.len() <= FEW_TOTALS {
            return;
        }
        let services: HashSet<ServiceKey> = plan.plan.services.iter().map(|service| service.key()).collect();
        self.services.retain(|service, _| services.contains(service));
        let is_planned = |route: &TrafficKey| {
            services.contains(&route.service()) && plan.backend_index(&route.backend).is_some()
        };
        self.routes.retain(|route, _| is_planned(route));
        self.choices.retain(|route, _| is_planned(route));
    }

    /// The total of all services.
    pub const fn all(&self) -> TwoWayTraffic {
        self.all
    }

    /// The total of one service.
    pub fn service(&self, service: &ServiceKey) -> TwoWayTraffic {
        self.services.get(service).copied().unwrap_or_default()
    }

    /// All services that have had traffic, in no particular order.
    pub fn services(&self) -> impl Iterator<Item = (&ServiceKey, &TwoWayTraffic)> {
        self.services.iter()
    }

    /// The total of one pair.
    pub fn get(&self, route: &TrafficKey) -> Traffic {
        self.routes.get(route).copied().unwrap_or_default()
    }

    /// How often this member has chosen the backend for a flow that it reported at once. A SYN that carries its record on
    /// (rule 6) is a connection only in the other holder's traffic. The count is complete if the service has `replicate_syn`.
    pub fn choices(&self, route: &TrafficKey) -> u64 {
        self.choices.get(route).copied().unwrap_or_default()
    }

    /// All pairs that have had traffic, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (&TrafficKey, &Traffic)> {
        self.routes.iter()
    }

    fn add_to_route(&mut self, route: TrafficKey, traffic: Traffic) {
        if self.routes.len() < MAX_ROUTES || self.routes.contains_key(&route) {
            *self.routes.entry(route).or_default() += traffic;
        }
    }

    fn add_to_service(&mut self, service: ServiceKey, traffic: TwoWayTraffic) {
        *self.services.entry(service).or_default() += traffic;
        self.all += traffic;
    }
}
