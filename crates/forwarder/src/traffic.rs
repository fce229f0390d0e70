//! Traffic totals by service and backend.

use std::collections::HashMap;
use std::net::IpAddr;
use std::ops::{Add, AddAssign, Sub};

use phalanx_flow::BackendId;

/// Counts of forwarded packets, bytes and new connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// IP packets.
    pub packets: u64,
    /// The bytes of the clients' IP packets, without encapsulation.
    pub bytes: u64,
    /// New connections.
    pub connections: u64,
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
pub struct Route {
    /// The service's VIP.
    pub address: IpAddr,
    /// The service's port.
    pub port: u16,
    /// The service's IP protocol number.
    pub protocol: u8,
    /// The backend.
    pub backend: BackendId,
}

/// The most service and backend pairs that are tracked: eight times the backends of a forwarding plan. Without a limit,
/// backends that come and go would leak memory.
const MAX_ROUTES: usize = 1 << 16;

/// The traffic of each service and backend since the start.
#[derive(Clone, Debug, Default)]
pub struct Totals(HashMap<Route, Traffic>);

impl Totals {
    /// Adds traffic to a pair's total. A new pair is ignored once the limit is reached.
    pub fn add(&mut self, route: Route, traffic: Traffic) {
        if traffic == Traffic::default() {
            return;
        }
        if let Some(total) = self.0.get_mut(&route) {
            *total += traffic;
        } else if self.0.len() < MAX_ROUTES {
            self.0.insert(route, traffic);
        }
    }

    /// Adds all totals of `others`.
    pub fn add_all(&mut self, others: &Self) {
        for (route, traffic) in others.iter() {
            self.add(*route, *traffic);
        }
    }

    /// The total of one pair.
    pub fn get(&self, route: &Route) -> Traffic {
        self.0.get(route).copied().unwrap_or_default()
    }

    /// All pairs that have had traffic, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (&Route, &Traffic)> {
        self.0.iter()
    }
}
