//! The forwarding plan: a forwarder's whole configuration as one immutable value.

mod backend_ranking;
mod backend_slots;
mod service_settings;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use ipnet::IpNet;
use phalanx_flow::decide::Admission;
use phalanx_flow::encap::{ECMP_BUCKETS, ecmp_bucket};
use phalanx_flow::hash::RowFunction;
use phalanx_flow::member::Liveness;
use phalanx_flow::{BackendId, BackendIndex, FlowSeed, MemberId, MemberSlot, Row};
use serde::{Deserialize, Serialize};

use crate::ServiceKey;
pub use backend_ranking::{BackendRanking, Rankings};
pub use backend_slots::{SLOTS, SlotSet, Slots};
pub use service_settings::{ServiceSettings, source_addresses, source_capacity};

/// Everything a forwarder needs to process packets.
///
/// An unchanged table keeps its [`Arc`] from one forwarding plan to the next, so a forwarder can detect changes by
/// comparing pointers.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The local member's slot: its index in `members`.
    pub local: MemberSlot,
    /// The number of the local site with `owner_site = "entry"`, or else 0.
    pub site: u8,
    /// Seed of the flow hash.
    pub seed: FlowSeed,
    /// How a flow maps to a row.
    pub row_function: RowFunction,
    /// The members that any row table of this forwarding plan refers to, indexed by [`MemberSlot`].
    pub members: Vec<PlanMember>,
    /// Whether a member has been suspected for so short a time that the suspicion may well be false. See
    /// [`Tables::has_new_suspect`](phalanx_flow::decide::Tables::has_new_suspect).
    pub has_new_suspect: bool,
    /// See [`Tables::is_settled`](phalanx_flow::decide::Tables::is_settled).
    pub is_settled: bool,
    /// See [`Tables::checks_replies`](phalanx_flow::decide::Tables::checks_replies).
    pub checks_replies: bool,
    /// The current row table.
    pub rows: Arc<[Row]>,
    /// The previous row table, during a handover. It has the same length as `rows`.
    pub previous: Option<Arc<[Row]>>,
    /// How packets are handed off.
    pub handoff: Handoff,
    /// The services.
    pub services: Vec<PlanService>,
    /// The backends of all services, indexed by [`BackendIndex`]. They include draining backends, and those that only
    /// other members configure.
    ///
    /// A backend keeps its index while a flow may refer to it. The index is then [`PlanBackend::VACANT`] until it is
    /// reused.
    pub backends: Vec<PlanBackend>,
    /// The reply table, sorted: the service of each NAT backend that a flow on any member may use.
    pub nat_replies: Arc<[NatReply]>,
    /// The floating gateway addresses of NAT backends. Each answers pings, like a VIP without services.
    pub gateways: Vec<IpAddr>,
    /// The clients that operators have blocked, sorted.
    pub blocks: Arc<[Block]>,
}

/// A prefix whose packets are dropped, whatever the services' own lists say.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Block {
    /// The service, or `None` for all services.
    pub service: Option<ServiceKey>,
    /// The clients.
    pub prefix: IpNet,
}

impl Plan {
    /// The prefixes that are blocked in exactly this service, or with `None` in all services.
    pub fn blocked(&self, service: Option<ServiceKey>) -> impl Iterator<Item = IpNet> {
        let rest = &self.blocks[self.blocks.partition_point(|block| block.service < service)..];
        rest.iter().take_while(move |block| block.service == service).map(|block| block.prefix)
    }

    /// The prefixes that only this service refuses: its denied sources and its blocks.
    pub fn denied(&self, service: &PlanService) -> impl Iterator<Item = IpNet> {
        service.denied_sources.iter().copied().chain(self.blocked(Some(service.key())))
    }

    /// The addresses whose packets the forwarder handles: the VIPs, the gateways and the source addresses. An address may
    /// appear repeatedly.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + Clone {
        let sources = self.services.iter().flat_map(|service| source_addresses(service.source));
        self.services
            .iter()
            .map(|service| service.address)
            .chain(self.gateways.iter().copied())
            .chain(sources)
    }

    /// The addresses of this host and of the members, except those in [`NextHops::client_subnets`]. A packet to one of
    /// them is never a NAT reply, so that health checks reach a backend's own address and port. An address may appear
    /// repeatedly.
    pub fn cluster_addresses(&self, next_hops: &NextHops) -> impl Iterator<Item = IpAddr> {
        let all =
            self.members.iter().map(|member| member.address).chain(next_hops.local_addresses.iter().copied());
        all.filter(|address| !next_hops.client_subnets.iter().any(|subnet| subnet.contains(address)))
    }

    /// The *shared* VIPs. Their packets belong to the host's kernel, except for pings and those of a service.
    ///
    /// [`NextHops::shared_vips`] may stem from an earlier plan, so only what a NAT VIP of this plan can be is kept.
    pub fn shared_vips(&self, next_hops: &NextHops) -> BTreeSet<IpAddr> {
        let vips = self.services.iter().map(|service| service.address);
        let mut shared: BTreeSet<IpAddr> =
            vips.filter(|vip| !self.nat_replies.is_empty() && next_hops.shared_vips.contains(vip)).collect();
        for service in self.services.iter().filter(|service| service.port != service.last_port) {
            shared.remove(&service.address);
        }
        shared
    }
}

/// An entry of the reply table. Packets from `backend` with the service's protocol get the service's VIP and port as
/// their source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NatReply {
    /// The backend's address and port.
    pub backend: SocketAddr,
    /// The service that the backend belongs to.
    pub service: ServiceKey,
}

/// A forwarding plan that is about to be installed, for [`Forwarder::prepare`](crate::Forwarder::prepare).
///
/// Keep it until then: it keeps the prepared rankings alive.
#[derive(Clone, Debug)]
pub struct Draft {
    /// The plan. Only its services and backends matter.
    pub plan: Plan,
    /// The rankings that a failover may need without notice: those by which other sites pick backends.
    pub standby: Vec<Arc<BackendRanking>>,
}

/// A member, as the packet path sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanMember {
    /// The member's ID.
    pub id: MemberId,
    /// The address at which it receives hand-offs.
    pub address: IpAddr,
    /// Whether traffic may go to it.
    pub liveness: Liveness,
    /// Whether it is at a remote site.
    pub is_remote: bool,
}

/// The settings of the hand-off tunnel between members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handoff {
    /// UDP port of the Geneve tunnel, the same on all members.
    pub port: u16,
    /// A value derived from the cluster key. Hand-offs with another cookie are dropped and counted.
    pub cookie: u64,
    /// A second cookie that is accepted while keys rotate.
    pub old_cookie: Option<u64>,
    /// Fragment an outer packet that exceeds the path MTU between members, instead of sending the client an ICMP error.
    pub fragment: bool,
    /// Request a cache fill for flows that are handed off, so that this member can forward their later packets itself.
    pub uses_cache_fill: bool,
}

/// A service's settings, and the state of its backends.
#[derive(Clone, Debug)]
pub struct PlanService {
    /// The settings in force. Their fields can be used as the service's own.
    pub settings: ServiceSettings,
    /// The number of the service's backends, usable or not. A forwarder keeps room for hash slots with all of them.
    pub backend_count: usize,
    /// The hashed backend of each hash slot.
    pub slots: Arc<Slots>,
    /// The hash slots by which a lost member picked backends: `slots` when that member was last reachable, if it has
    /// changed since, or the slots of a lost site. Connections without a record use them. They are empty while it is
    /// unknown which backends a suspected member has chosen.
    pub earlier: Option<Arc<Slots>>,
    /// The hash slots whose backend is changing or has just changed. Their new flows are replicated at once.
    pub remapped: Option<Arc<SlotSet>>,
    /// The backends whose TCP connections are reset, or whose UDP flows move. The list is short and unordered.
    pub evicted: Arc<[BackendIndex]>,
    /// The backends of a TCP service that take no new connections, each with the reason. The list is unordered.
    pub closed: Arc<[(BackendIndex, Admission)]>,
    /// While `slots` has no backend, answer a new flow with a RST or an ICMP error instead of dropping it.
    pub refuses: bool,
}

impl Deref for PlanService {
    type Target = ServiceSettings;

    fn deref(&self) -> &ServiceSettings {
        &self.settings
    }
}

impl DerefMut for PlanService {
    fn deref_mut(&mut self) -> &mut ServiceSettings {
        &mut self.settings
    }
}

/// A backend, as the packet path sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanBackend {
    /// The backend's ID, which is the same on all members.
    pub id: BackendId,
    /// The outer source address, unless [`NextHops::sources`] overrides it. Unspecified if the member's address is of another family.
    pub source: IpAddr,
}

impl PlanBackend {
    /// The placeholder for an unused backend index.
    pub const VACANT: Self = Self {
        id: BackendId { address: [0; 16], port: [0; 2], method: 0, family: 0 },
        source: IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED),
    };

    /// Whether this is the placeholder for an unused index.
    pub fn is_vacant(&self) -> bool {
        *self == Self::VACANT
    }
}

/// The next hops of a forwarding plan's members and backends, by their indexes in that plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NextHops {
    /// The members' next hops, indexed by [`MemberSlot`].
    pub members: Vec<Option<NextHop>>,
    /// The backends' next hops, indexed by [`BackendIndex`].
    pub backends: Vec<Option<NextHop>>,
    /// The ECMP groups, of which [`NextHop::group`] 1 is the first. There are at most [`NextHops::MAX_GROUPS`].
    pub groups: Vec<NextHopGroup>,
    /// Per [`BackendIndex`]: an outer source address that overrides [`PlanBackend::source`]. It depends on the route, so it changes
    /// together with the next hop. The list may be shorter than `backends`.
    pub sources: Vec<Option<IpAddr>>,
    /// The addresses of this host. See [`Plan::cluster_addresses`].
    pub local_addresses: Vec<IpAddr>,
    /// This host's subnets from which it does not connect to NAT backends. A member's address in one of them is a client
    /// like any other.
    pub client_subnets: Vec<IpNet>,
    /// The VIPs whose other ports the host is ready to receive. See [`Plan::shared_vips`].
    pub shared_vips: BTreeSet<IpAddr>,
    /// The destination MAC address of the requests to this host's own servers with source NAT. They return on a receiving
    /// interface, and are no frames for another host.
    pub own_server_mac: Option<[u8; 6]>,
    /// The indexes of the interfaces on a bond that may replace a frame's source MAC address by that of a port.
    pub balancing_bonds: BTreeSet<u32>,
}

/// The next hop of each [`ecmp_bucket`].
pub type NextHopGroup = [NextHop; ECMP_BUCKETS as usize];

impl NextHops {
    /// The most ECMP groups. Destinations that have the same routers share one, so a host needs few.
    pub const MAX_GROUPS: usize = 31;

    /// Returns the next hop of the flow with this hash, for a destination that has `next_hop`.
    #[inline]
    pub fn of_flow(&self, next_hop: NextHop, flow_hash: u64) -> NextHop {
        match self.groups.get(usize::from(next_hop.group).wrapping_sub(1)) {
            Some(group) => NextHop { mtu: next_hop.mtu, ..group[ecmp_bucket(flow_hash) as usize] },
            None => next_hop,
        }
    }

    /// Iterates over all next hops, some of them repeatedly.
    pub fn all(&self) -> impl Iterator<Item = &NextHop> {
        self.members.iter().chain(&self.backends).flatten().chain(self.groups.as_flattened())
    }

    /// `backend`, which is at position `index` of the forwarding plan, with the outer source address in force.
    #[inline]
    pub fn with_source(&self, index: usize, backend: &PlanBackend) -> PlanBackend {
        let source = self.sources.get(index).copied().flatten();
        PlanBackend { source: source.unwrap_or(backend.source), ..*backend }
    }
}

/// The egress interface, MAC addresses and MTU for one destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextHop {
    /// Index of the interface to send on.
    pub interface: u32,
    /// That interface's MAC address, or zero if it has no Ethernet header (a TUN device or a tunnel).
    pub source_mac: [u8; 6],
    /// The MAC address of the router or neighbour, or zero if the interface has no Ethernet header.
    pub destination_mac: [u8; 6],
    /// The path MTU: the size of the largest IP packet, in bytes.
    pub mtu: u16,
    /// The destination's ECMP group, of which this next hop is a part, or 0 if it has no other next hop.
    pub group: u8,
}

impl NextHop {
    /// Whether frames to this next hop have an Ethernet header on the wire.
    pub fn is_ethernet(&self) -> bool {
        self.source_mac != [0; 6]
    }
}
