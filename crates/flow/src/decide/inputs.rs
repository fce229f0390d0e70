//! What a decision reads beside the packet.

use core::cmp::Ordering;

use crate::entry::low;
use crate::member::Liveness;
use crate::{
    BackendIndex, FlowEntry, FlowKey, FlowSeed, Learner, MemberId, MemberSlot, Row, WireVersion, flow_hash,
};

/// How a packet came to us.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// Hand-offs behind it; 0: from the wire.
    pub hops: u8,
    /// Whom the sender passed over because it suspects them.
    pub bypassed: Option<MemberId>,
    /// Who was passed over handed the packet off itself: it has the flow, but only from former times.
    pub known: bool,
    /// Of what it has, if `known` and not a fragment.
    pub wire_version: WireVersion,
    /// Source and destination port of a fragment, as a member that saw the first one tells us.
    pub ports: Option<[[u8; 2]; 2]>,
    /// What its sender tells of the packet's way and of its flow's record; 0: nothing.
    pub meta: u64,
    /// Of which rows `meta` speaks: the [names](crate::Row::named) of the sender's, in the table in force and in the one before; 0: it says none.
    pub rows: u32,
    /// Who handed the packet off, with a token if it wants to learn the flow's record.
    pub learner: Learner,
}

impl Arrival {
    /// From a client, by way of a router.
    pub const WIRE: Self = Self {
        hops: 0,
        bypassed: None,
        known: false,
        wire_version: WireVersion(0),
        ports: None,
        meta: 0,
        rows: 0,
        learner: Learner::NONE,
    };
}

/// What the decision reads of the local member.
#[derive(Clone, Copy, Debug)]
pub struct Local {
    /// Our place in the plan.
    pub slot: MemberSlot,
    /// Whether we may own: without a lease we hand off, and begin connections only where nobody else holds their rows.
    pub leased: bool,
    /// The number of our site, where owners stand at the site of entry; else 0.
    pub site: u8,
    /// The flow hash's seed.
    pub seed: FlowSeed,
    /// The forwarder's monotonic clock, in milliseconds.
    pub now_ms: u64,
    /// Whether we learn the records of flows that we hand off (`cache = "learned"`).
    pub learns: bool,
}

/// What a packet's destination is to us.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceMatch {
    /// Not ours: the kernel's.
    Foreign,
    /// The address of a service, but no service of ours.
    AddressOnly,
    /// A service.
    Service(Service),
}

/// What the decision reads of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Service {
    /// Its place in the plan.
    pub index: u32,
    /// A flow not seen by any holder for this long is idle.
    pub idle_ms: u32,
    /// The same for a flow whose client has sent a FIN.
    pub linger_ms: u32,
    /// Replicate a flow on its first packet (`replicate = "syn"`, the founding document's way).
    pub replicate_syn: bool,
    /// Flows leave backends that have failed or are no more, those of TCP by a RST (`on_failure = "reset"`), and there is one:
    /// [`Tables::has_failed`] says which.
    pub evict_failed: bool,
}

/// Which connections the consistent table is asked about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Began {
    /// With this packet.
    Now,
    /// Before, and nobody knows it any more: what a member knew that is lost. The table as it was when that member was last heard.
    Earlier,
}

/// What the consistent table says of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The best backend; [`BackendIndex::NONE`] if the service has none.
    pub backend: BackendIndex,
    /// The slot changes now or changed within the last 10 s: flows in it are replicated at once.
    pub remapped: bool,
}

/// The tables a decision reads, one snapshot of them for the whole of a packet.
pub trait Tables {
    /// The local member.
    fn local(&self) -> Local;
    /// Whether we may still own though we have no lease, because it is our daemon alone that is late. Asked only where nobody else can decide.
    fn stands_in(&self) -> bool {
        false
    }
    /// Whether somebody has been suspected for so short a time that it may well be a mistake.
    fn has_new_suspect(&self) -> bool {
        false
    }
    /// What `destination`, port and protocol of the key are to us.
    fn service(&self, key: &FlowKey) -> ServiceMatch;
    /// The row of a flow that entered at this site.
    fn row_of(&self, key: &FlowKey, hash: u64, site: u8) -> u32;
    /// The same where nobody needs the hash.
    #[inline(always)]
    fn hashed_row_of(&self, key: &FlowKey, seed: FlowSeed, site: u8) -> u32 {
        self.row_of(key, flow_hash(seed, key), site)
    }
    /// A row of the current table.
    fn row(&self, row: u32) -> Row;
    /// The row in the previous table, while a handover window is open.
    fn previous_row(&self, row: u32) -> Option<Row>;
    /// What we believe of a member.
    fn liveness(&self, slot: MemberSlot) -> Liveness;
    /// A member's place in the plan, [`MemberSlot::NONE`] for a stranger.
    fn slot_of(&self, id: MemberId) -> MemberSlot;
    /// The flow table, half-open flows included.
    fn flow(&self, key: &FlowKey) -> Option<FlowEntry>;
    /// The cache.
    fn cached(&self, key: &FlowKey) -> Option<FlowEntry>;
    /// Whether flows of this service are to leave this backend; asked only if [`Service::evict_failed`].
    fn has_failed(&self, service: u32, backend: BackendIndex) -> bool;
    /// The consistent table of a service.
    fn consistent(&self, service: u32, slot: u16, began: Began) -> Choice;
    /// The ports of a fragmented packet, by [`Packet::fragment_key`](crate::packet::Packet::fragment_key).
    fn fragment_ports(&self, key: &FlowKey) -> Option<[[u8; 2]; 2]>;
    /// Whether a handover window is open.
    #[inline(always)]
    fn is_changing(&self) -> bool {
        self.previous_row(0).is_some()
    }
    /// The time of day, as [`FlowEntry::created_at`] has it.
    fn timestamp(&self) -> u64;
    /// What hand-offs call a backend ([`BackendId::short_name`](crate::BackendId::short_name)); 0 if they cannot name it.
    fn name_of(&self, backend: BackendIndex) -> u32;
    /// The backend with this name; [`BackendIndex::NONE`] if we do not know it.
    fn named(&self, name: u32) -> BackendIndex;
    /// How two backends compare on every member.
    fn compare(&self, one: BackendIndex, other: BackendIndex) -> Ordering;
}

/// Whether it is time again that the flow's owner learns that the flow lives.
#[inline(always)]
pub(crate) const fn is_unreported(entry: &FlowEntry, service: &Service, now_ms: u64) -> bool {
    let life_ms = if entry.flow_state().is_live() { service.idle_ms } else { service.linger_ms };
    low(now_ms).wrapping_sub(entry.last_reported_ms) > life_ms >> 2
}

/// Whether the flow's backend has failed or left, and its service does not keep such flows.
#[inline(always)]
pub(crate) fn is_gone<T: Tables>(entry: &FlowEntry, tables: &T, service: &Service) -> bool {
    service.evict_failed && tables.has_failed(service.index, entry.backend)
}
