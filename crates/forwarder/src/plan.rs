//! What a forwarder needs to know, as one immutable whole.

mod slots;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use phalanx_flow::hash::RowFunction;
use phalanx_flow::member::Liveness;
use phalanx_flow::{BackendId, BackendIndex, FlowSeed, MemberId, MemberSlot, Row};

pub use slots::{SLOTS, SlotSet, Slots};

/// Everything a forwarder needs to process packets.
///
/// Tables that have not changed keep their [`Arc`] from one plan to the next, so that a forwarder can tell by pointer.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Which of `members` we are.
    pub local: MemberSlot,
    /// The number of our site, where owners stand at the site of entry; else 0.
    pub site: u8,
    /// Seed of the flow hash.
    pub seed: FlowSeed,
    /// How a flow maps to a row.
    pub row_function: RowFunction,
    /// The members known to any table of this plan; a position is a [`MemberSlot`].
    pub members: Vec<PlanMember>,
    /// See [`Tables::has_new_suspect`](phalanx_flow::decide::Tables::has_new_suspect).
    pub has_new_suspect: bool,
    /// The current table.
    pub rows: Arc<[Row]>,
    /// The table before, while the handover window is open; same length as `rows`.
    pub previous: Option<Arc<[Row]>>,
    /// How packets are handed off.
    pub handoff: Handoff,
    /// The services.
    pub services: Vec<PlanService>,
    /// The backends of all services, draining and foreign ones included; a position is a [`BackendIndex`].
    /// A backend keeps its position for as long as a flow may name it; then it is [`PlanBackend::VACANT`] until another one takes it.
    pub backends: Vec<PlanBackend>,
}

/// A member, as far as packets are concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanMember {
    /// Its name.
    pub id: MemberId,
    /// Where hand-offs go to.
    pub address: IpAddr,
    /// Whether traffic may go to it.
    pub liveness: Liveness,
    /// Whether it is in another site than we.
    pub is_abroad: bool,
}

/// How members hand packets to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handoff {
    /// UDP port of the Geneve tunnel, the same on all members.
    pub port: u16,
    /// Derived from the cluster key; hand-offs with another are dropped and counted.
    pub cookie: u64,
    /// A second cookie that is accepted while keys rotate.
    pub old_cookie: Option<u64>,
    /// Fragment the outer packet where the path between members is too narrow, instead of telling the client to send less.
    pub fragment: bool,
    /// Learn the records of flows that are handed off, and forward their next packets by them.
    pub learns: bool,
}

/// A service: one virtual address, protocol and port.
#[derive(Clone, Debug)]
pub struct PlanService {
    /// Virtual address.
    pub address: IpAddr,
    /// Port.
    pub port: u16,
    /// IP protocol number: 6 or 17.
    pub protocol: u8,
    /// The backend of each slot.
    pub slots: Arc<Slots>,
    /// What `slots` was when a member was last heard that may have been lost since, if it has changed, or what it is at a site that was lost:
    /// by this goes what nobody knows any more.
    pub earlier: Option<Arc<Slots>>,
    /// Slots that change or changed just now; flows recorded in them are replicated at once.
    pub remapped: Option<Arc<SlotSet>>,
    /// Backends that have failed and whose TCP flows are to be reset (`on_failure = "reset"`); few, in no order.
    pub failed: Arc<[BackendIndex]>,
    /// A flow that no holder has seen for this long is idle.
    pub idle: Duration,
    /// How long a closing flow is kept after its last packet.
    pub linger: Duration,
    /// How long a reset flow is kept after its last packet.
    pub reset_linger: Duration,
    /// How long a half-open flow is kept after its last packet.
    pub half_open: Duration,
    /// Replicate on the first packet.
    pub replicate_syn: bool,
    /// Fragment the outer packet where the path to the backend is too narrow, instead of telling the client to send less.
    pub fragment: bool,
}

/// A backend, as far as packets are concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanBackend {
    /// Its name on all members.
    pub id: BackendId,
    /// The outer source address, unless [`NextHops::sources`] overrides it. Unspecified if the member's address is of another family.
    pub source: IpAddr,
}

impl PlanBackend {
    /// A position that no flow names, and that has no backend.
    pub const VACANT: Self = Self {
        id: BackendId { address: [0; 16], port: [0; 2], method: 0, family: 0 },
        source: IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED),
    };

    /// Whether nobody has this position.
    pub fn is_vacant(&self) -> bool {
        *self == Self::VACANT
    }
}

/// How to reach the plan's members and backends; positions are those of the plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NextHops {
    /// Per [`MemberSlot`].
    pub members: Vec<Option<NextHop>>,
    /// Per [`BackendIndex`].
    pub backends: Vec<Option<NextHop>>,
    /// Per [`BackendIndex`]: an outer source address that overrides [`PlanBackend::source`]. It depends on the route, so it changes
    /// together with the next hop. The list may be shorter than `backends`.
    pub sources: Vec<Option<IpAddr>>,
}

impl NextHops {
    /// `backend`, which is at position `index` of the plan, with the outer source address in force.
    #[inline]
    pub fn with_source(&self, index: usize, backend: &PlanBackend) -> PlanBackend {
        let source = self.sources.get(index).copied().flatten();
        PlanBackend { source: source.unwrap_or(backend.source), ..*backend }
    }
}

/// The egress of one destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextHop {
    /// Index of the interface to send on.
    pub interface: u32,
    /// That interface's MAC; zero where its packets have no Ethernet header (a TUN device, a tunnel).
    pub source_mac: [u8; 6],
    /// The MAC of the router or neighbour; zero likewise.
    pub destination_mac: [u8; 6],
    /// Largest IP packet the path takes, in bytes.
    pub mtu: u16,
}

impl NextHop {
    /// Whether frames to it start with an Ethernet header when they are on the wire.
    pub fn is_ethernet(&self) -> bool {
        self.source_mac != [0; 6]
    }
}
