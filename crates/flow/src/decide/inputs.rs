//! The inputs of the decision, other than the packet itself.

use core::cmp::Ordering;

use crate::entry::low;
use crate::member::Liveness;
use crate::nat::Endpoint;
use crate::source_nat::{Claim, SourcePool};
use crate::{
    Affinity, BackendIndex, FlowEntry, FlowFlags, FlowKey, FlowSeed, MemberId, MemberSlot, Requester, Row,
    WireVersion, flow_hash,
};

/// The way a packet reached this member: from the wire, or in a hand-off with these header fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// The number of hand-offs so far. 0: the packet came from the wire.
    pub hops: u8,
    /// With `known`, the last member on the packet's path that has the flow's record.
    pub bypassed: Option<MemberId>,
    /// The member in `bypassed` has handed the packet off itself. It has a record of the flow, which may be stale.
    pub known: bool,
    /// The version of the record in `meta`. Not valid for a fragment.
    pub wire_version: WireVersion,
    /// The source and destination port of a fragment, from a member that saw the first fragment.
    pub ports: Option<[[u8; 2]; 2]>,
    /// The hand-off's metadata: the members that the packet has visited and the newest record that it has met. 0: none.
    pub meta: u64,
    /// The [names](crate::Row::with_names) of the rows that `meta` refers to, in the sender's current
    /// and previous row table. 0: the sender named no rows.
    pub rows: u32,
    /// The sender, with a token if it requests a cache fill.
    pub requester: Requester,
}

impl Arrival {
    /// The arrival of a packet that came from a client and not from another member.
    pub const WIRE: Self = Self {
        hops: 0,
        bypassed: None,
        known: false,
        wire_version: WireVersion(0),
        ports: None,
        meta: 0,
        rows: 0,
        requester: Requester::NONE,
    };
}

/// The local member's state, as far as the decision needs it.
#[derive(Clone, Copy, Debug)]
pub struct Local {
    /// This member's slot: its index in the forwarding plan's member list.
    pub slot: MemberSlot,
    /// This member has its lease (the right to act as an owner). Without one it hands packets off, and starts
    /// connections only in rows that have no other holder.
    pub leased: bool,
    /// This member's site number with `owner_site = "entry"`, or else 0.
    pub site: u8,
    /// The flow hash's seed.
    pub seed: FlowSeed,
    /// The forwarder's monotonic clock, in milliseconds.
    pub now_ms: u64,
    /// This member requests cache fills for the flows that it hands off (`cache = "learned"`).
    pub uses_cache_fill: bool,
}

/// The result of looking up a packet's destination among the services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceMatch {
    /// The destination is not a VIP, so the packet belongs to the kernel.
    Foreign,
    /// The destination is a VIP, but no service has this port and protocol.
    AddressOnly,
    /// A service has this port and protocol, but the client is not among its allowed sources.
    Refused,
    /// The packet belongs to this service.
    Service(Service),
}

/// A service's settings, as far as the decision needs them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Service {
    /// The service's index in the forwarding plan's service list.
    pub index: u32,
    /// The idle timeout: a flow expires if no owner or backup has seen it for this long.
    pub idle_ms: u32,
    /// The timeout of a flow whose client has sent a FIN.
    pub linger_ms: u32,
    /// Replicate a flow on its first packet, as the patent does (`replicate = "syn"`).
    pub replicate_syn: bool,
    /// The service has a backend whose flows are evicted. [`Tables::is_evicted`] identifies it.
    pub evicts: bool,
    /// Each datagram goes to its hashed backend from the member where it enters, and no record is kept.
    pub is_stateless: bool,
    /// New connections take their backend from [`Tables::take_pick`].
    pub has_picks: bool,
    /// The service has a [`SourcePool`], so its connections depend on their records.
    pub has_source: bool,
    /// The part of a flow that selects its hash slot.
    pub affinity: Affinity,
}

/// Whether a backend of a TCP service takes new connections. It decides whether a live record binds a SYN (rule 5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Admission {
    /// The backend takes new connections.
    Open = 0,
    /// The backend takes none, but has not failed: it is drained, an idle spare, or at another site.
    Draining = 1,
    /// The backend has failed its health check, or no member's configuration lists it.
    Failed = 2,
}

/// The time at which a connection began, which selects the backend table to hash it with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Began {
    /// The connection begins with this packet.
    Now,
    /// The connection began earlier, and its record was lost with a member. The backend table from the time when that
    /// member was last reachable applies.
    Earlier,
}

/// The backend that consistent hashing gives one hash slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The backend, or [`BackendIndex::NONE`] if the service has none.
    pub backend: BackendIndex,
    /// The hash slot's backend is changing, or changed within the last 10 s. Flows in such a slot are replicated
    /// immediately.
    pub remapped: bool,
}

/// The row tables, backend tables and flow tables that the decision reads. They must present one snapshot for the
/// duration of a packet.
pub trait Tables {
    /// The local member.
    fn local(&self) -> Local;
    /// Whether this member may act without a lease, because it lost the lease only through its daemon being late.
    /// Called only if no other member can decide.
    fn in_lease_grace(&self) -> bool {
        false
    }
    /// The age in milliseconds up to which a connection may stay [young](crate::FlowFlags::YOUNG).
    fn replicate_after_ms(&self) -> u32 {
        0
    }
    /// Whether a member has been suspected for so short a time that the suspicion may well be false.
    fn has_new_suspect(&self) -> bool {
        false
    }
    /// Whether the handover in progress has nothing left to deliver: all members have switched tables and have sent their
    /// records, and nothing suggests a partition.
    fn is_settled(&self) -> bool {
        false
    }
    /// Whether records with source NAT keep a block, which their replies must fit (rule 16).
    fn checks_replies(&self) -> bool {
        false
    }
    /// The cookie of outgoing hand-offs, which keys the [hash](crate::source_nat::secret_hash) in a probe.
    fn cookie(&self) -> u64 {
        0
    }
    /// Looks up the key's destination address, port and protocol among the services, and checks its source.
    fn service(&self, key: &FlowKey) -> ServiceMatch;
    /// The number of the row of a flow that entered at `site`.
    fn row_of(&self, key: &FlowKey, hash: u64, site: u8) -> u32;
    /// [`Self::row_of`] for callers that have no other use for the flow hash.
    #[inline(always)]
    fn hashed_row_of(&self, key: &FlowKey, seed: FlowSeed, site: u8) -> u32 {
        self.row_of(key, flow_hash(seed, key), site)
    }
    /// A row of the current table.
    fn row(&self, row: u32) -> Row;
    /// A row of the previous table, or `None` outside a handover.
    fn previous_row(&self, row: u32) -> Option<Row>;
    /// This member's view of another member's liveness.
    fn liveness(&self, slot: MemberSlot) -> Liveness;
    /// A member's slot (index in the forwarding plan's member list), or [`MemberSlot::NONE`] if the member is unknown.
    fn slot_of(&self, id: MemberId) -> MemberSlot;
    /// Looks a flow up in the flow table, which includes half-open flows.
    fn flow(&self, key: &FlowKey) -> Option<FlowEntry>;
    /// Hints that the half-open record of the flow with this hash is about to be looked up or inserted.
    #[inline(always)]
    fn prefetch_half_open(&self, _hash: u64) {}
    /// Looks a flow up in the flow cache.
    fn cached(&self, key: &FlowKey) -> Option<FlowEntry>;
    /// Whether this service's flows are evicted from the backend: TCP connections are reset, and UDP flows move. Called
    /// only if [`Service::evicts`] is set.
    fn is_evicted(&self, service: u32, backend: BackendIndex) -> bool;
    /// Whether the backend takes this service's new connections. Called only for a SYN that meets a live record.
    fn admission(&self, service: u32, backend: BackendIndex) -> Admission;
    /// The hashed backend: the entry for `slot` in the service's consistent-hashing table.
    fn hashed_choice(&self, service: u32, slot: u16, began: Began) -> Choice;
    /// Takes the next backend from the service's list of picks, or returns [`BackendIndex::NONE`] if that is empty. Tables
    /// that only predict a decision leave the list as it is.
    fn take_pick(&self, service: u32) -> BackendIndex;
    /// The ports of a fragmented packet, by [`Packet::fragment_key`](crate::packet::Packet::fragment_key).
    fn fragment_ports(&self, key: &FlowKey) -> Option<[[u8; 2]; 2]>;
    /// Whether a handover (the period after a membership change) is in progress.
    #[inline(always)]
    fn is_in_handover(&self) -> bool {
        self.previous_row(0).is_some()
    }
    /// The time of day, in the format of [`FlowEntry::created_at`].
    fn timestamp(&self) -> u64;
    /// The backend's name in hand-offs ([`BackendId::short_name`](crate::BackendId::short_name)), or 0 if it has none.
    fn name_of(&self, backend: BackendIndex) -> u32;
    /// The backend with this name, or [`BackendIndex::NONE`] if it is unknown.
    fn backend_by_name(&self, name: u32) -> BackendIndex;
    /// Compares two backends in an order that all members share.
    fn compare(&self, one: BackendIndex, other: BackendIndex) -> Ordering;
}

/// The further tables that source NAT reads.
pub trait SourceTables: Tables {
    /// The source addresses of a service, or [`SourcePool::NONE`].
    fn source_pool(&self, service: u32) -> SourcePool;
    /// The size of the pool that has this address, or 0 if none has it.
    fn pool_size(&self, address: &[u8; 16]) -> u8;
    /// The address and port of a backend whose method is source NAT.
    fn snat_backend(&self, backend: BackendIndex) -> Option<Endpoint>;
    /// Reads the key that the source index has for `claim.source`, and that key's entry in the flow table. Returns false if
    /// either is missing.
    fn read_claim(&self, claim: &mut Claim) -> bool;
    /// Whether the flow table will have room for this flow's record, once its handshake and the other pending ones have
    /// completed. If not, the forwarder counts the flow as refused.
    fn take_room(&self, key: &FlowKey) -> bool;
}

/// Whether a report to the owner is due (rule 12): a quarter of the flow's timeout has passed since the last one.
#[inline(always)]
pub(crate) const fn is_unreported(entry: &FlowEntry, service: &Service, now_ms: u64) -> bool {
    let life_ms = if entry.flow_state().is_live() { service.idle_ms } else { service.linger_ms };
    low(now_ms).wrapping_sub(entry.last_reported_ms) > life_ms >> 2
}

/// Whether the flow is evicted, by itself or with all flows of its backend.
#[inline(always)]
pub(crate) fn must_evict<T: Tables>(entry: &FlowEntry, tables: &T, service: &Service) -> bool {
    entry.flags.has(FlowFlags::EVICTED) || service.evicts && tables.is_evicted(service.index, entry.backend)
}
