//! The result of the packet decision.

use super::Arrival;
use crate::entry::NO_ENTRY;
use crate::packet::{Packet, PacketKind};
use crate::source_nat::{SYN_COPY_BYTES, number_of};
use crate::{BackendIndex, FlowEntry, FlowEventKind, FlowKey, MemberId, MemberSlot, Requester, WireVersion};

/// The action that the forwarder takes on a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Pass the packet to the kernel.
    Pass,
    /// Drop the packet and count the reason.
    Drop(DropReason),
    /// Turn the ping into its reply.
    EchoReply,
    /// Answer the segment with a RST ([`crate::encap::tcp_reset`]), and send one to this backend too, unless that is
    /// [`BackendIndex::NONE`].
    Reset(BackendIndex),
    /// Forward the packet to this backend.
    Forward(BackendIndex),
    /// Translate a reply to a source address, and send it to the client of [`Decision::key`].
    ToClient,
    /// Discard a backend's refusal. The daemon tries another backend, or notifies the client.
    Withhold,
    /// Hand the packet off to another member.
    HandOff(HandOff),
    /// The packet is a fragment that arrived before the first one. Queue it briefly, or drop it.
    Hold,
}

/// An outgoing hand-off: a packet that is passed to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandOff {
    /// The member that receives the packet.
    pub to: MemberSlot,
    /// The hop count to write into the header.
    pub hops: u8,
    /// The last member on the packet's path that has the flow's record, or [`MemberSlot::NONE`].
    pub bypassed: MemberSlot,
    /// Becomes the receiver's [`Arrival::known`](super::Arrival::known).
    pub known: bool,
    /// Becomes the receiver's [`Arrival::wire_version`](super::Arrival::wire_version).
    pub wire_version: WireVersion,
    /// Becomes the receiver's [`Arrival::meta`](super::Arrival::meta).
    pub meta: u64,
    /// Becomes the receiver's [`Arrival::rows`](super::Arrival::rows).
    pub rows: u32,
    /// The ports of a fragment, if known.
    pub ports: Option<[[u8; 2]; 2]>,
    /// The token of a cache fill request, or 0 for no request.
    pub token: u16,
}

impl HandOff {
    /// A hand-off without metadata.
    #[inline(always)]
    pub(crate) const fn new(to: MemberSlot, hops: u8, ports: Option<[[u8; 2]; 2]>) -> Self {
        let (bypassed, wire_version) = (MemberSlot::NONE, WireVersion(0));
        Self { to, hops, bypassed, known: false, wire_version, meta: 0, rows: 0, ports, token: 0 }
    }

    /// The hand-off as its receiver sees it. Member slots are local to a member, so the caller supplies the ids of the
    /// sender and of the member in the slot `bypassed`.
    pub const fn arrival(&self, sender: MemberId, bypassed: Option<MemberId>) -> Arrival {
        let Self { hops, known, wire_version, meta, rows, ports, token, .. } = *self;
        let requester = Requester { member: sender, token };
        Arrival { hops, bypassed, known, wire_version, ports, meta, rows, requester }
    }
}

/// The reason why the decision drops a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum DropReason {
    /// The destination is a VIP, but no service has this port and protocol.
    NoService = 0,
    /// The service has no backend, or source NAT has no free source in the flow's row.
    NoBackend = 1,
    /// The destination is a VIP, but the protocol is not load-balanced.
    Protocol = 2,
    /// This member has no authority to decide. It is not in a cluster; or it has no lease and cannot ask another
    /// member; or the sender has a newer record and is unknown here.
    ///
    /// Picking the hashed backend could reset a connection that other members know, or start one that none of them
    /// learns of. The packet is dropped instead, and the client retransmits it.
    NotJoined = 3,
    /// The client is not among the service's allowed sources.
    SourceNotAllowed = 4,
    /// With source NAT, the reply's sequence numbers do not fit the connection that has its source.
    ForeignReply = 5,
    /// With source NAT, a holder's flow table has no room for the record that a SYN needs.
    NoRoom = 6,
    /// With source NAT, the packet is the first fragment of a reply. The other fragments lack the port that names the client.
    FragmentedReply = 7,
}

/// The change to the flow table or the flow cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Change nothing.
    Keep,
    /// Insert the entry into the flow table, replacing any existing one.
    Insert,
    /// Overwrite the flow table entry that was read.
    Update,
    /// Overwrite the flow cache entry that was read.
    UpdateCache,
    /// Insert the entry into the flow cache, replacing any existing one. It holds the token of a pending cache fill.
    Await,
    /// Copy only [what a reply writes](FlowEntry::store_reply_notes) to the flow table's entry, which the client's packets
    /// may be changing at the same time.
    NoteReply,
}

/// The way a packet was decided, for the counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Outcome {
    /// Passed to the kernel.
    Passed = 0,
    /// Dropped for a [`DropReason`].
    Dropped = 1,
    /// A ping was answered.
    Echo = 2,
    /// Recorded as a new flow and forwarded.
    New = 3,
    /// Forwarded by a record in the flow table.
    Hit = 4,
    /// Forwarded by a record in the flow cache.
    CacheHit = 5,
    /// Forwarded to the hashed backend, because no member had a record of the flow.
    Recovered = 6,
    /// Handed off to the acting owner.
    HandedOff = 7,
    /// Handed off to a member other than the acting owner, which may have the record.
    Asked = 8,
    /// A fragment was handed off to the member that collects the packet's fragments.
    FragmentHandedOff = 9,
    /// A fragment is queued until the first fragment arrives.
    Held = 10,
    /// An ICMP error was forwarded to its flow's backend.
    IcmpSteered = 11,
    /// Answered with a RST, because the flow's backend has failed.
    Reset = 12,
    /// A backend's reply was translated.
    NatReply = 13,
}

/// Number of [`Outcome`]s.
pub const OUTCOMES: usize = 14;

/// The verdict for a packet, and the changes that the forwarder must record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The action to take on the packet.
    pub verdict: Verdict,
    /// The way the verdict was reached.
    pub outcome: Outcome,
    /// The key under which the changes are recorded. For a fragment it includes the ports.
    pub key: FlowKey,
    /// The flow hash, which also selects the queue and the outer source port.
    pub hash: u64,
    /// The flow's [hash slot](crate::Affinity::slot). It is valid only if the full decision has found the flow's service.
    pub slot: u16,
    /// The index of the flow's service in the forwarding plan, whose timeouts apply.
    pub service: u32,
    /// The service's [`Service::has_source`](super::Service::has_source).
    pub has_source: bool,
    /// The flow's [source number](crate::source_nat::number_of), if the packet goes to a backend with source NAT.
    pub source: u8,
    /// The change to the flow table or the flow cache.
    pub action: Action,
    /// The entry that `action` writes.
    pub entry: FlowEntry,
    /// The event to report to the daemon.
    pub event: Option<FlowEventKind>,
    /// The event's [`FlowEvent::urgent`](crate::FlowEvent::urgent).
    pub urgent: bool,
    /// Remove the key from the flow cache.
    pub erase_cache: bool,
    /// Store the ports of a fragmented packet under the key that all its fragments share.
    pub store_fragment_ports: bool,
}

impl Decision {
    /// The initial decision: pass the packet to the kernel and record nothing.
    pub const PASS: Self = Self {
        verdict: Verdict::Pass,
        outcome: Outcome::Passed,
        key: FlowKey::NONE,
        hash: 0,
        slot: 0,
        service: u32::MAX,
        has_source: false,
        source: 0,
        action: Action::Keep,
        entry: NO_ENTRY,
        event: None,
        urgent: false,
        erase_cache: false,
        store_fragment_ports: false,
    };

    /// Resets the decision to [`Self::PASS`] for the next packet. `entry` is left as it is, because every action or
    /// event that uses it also sets it.
    #[inline(always)]
    pub(crate) fn restart(&mut self, key: &FlowKey) {
        self.key = *key;
        self.hash = 0;
        self.slot = 0;
        self.service = u32::MAX;
        (self.has_source, self.source) = (false, 0);
        self.action = Action::Keep;
        self.event = None;
        self.urgent = false;
        self.erase_cache = false;
        self.store_fragment_ports = false;
        self.end(Verdict::Pass, Outcome::Passed);
    }

    /// Whether `packet`, for which this decision was made, starts a connection. UDP has no handshake, so every datagram
    /// of an unknown flow counts. So does a SYN that has brought its record from the other holder (rule 6).
    #[inline(always)]
    pub const fn begins_connection(&self, packet: &Packet) -> bool {
        matches!(self.outcome, Outcome::New)
            || matches!(self.outcome, Outcome::Recovered) && matches!(packet.kind, PacketKind::Datagram)
            || matches!(self.action, Action::Insert) && matches!(packet.kind, PacketKind::TcpSyn)
    }

    /// Whether the forwarder keeps a copy of `packet`, for which this decision was made, so that the daemon can send it
    /// again. That applies to a SYN without data, at the member that has given it a source.
    #[inline(always)]
    pub const fn needs_syn_copy(&self, packet: &Packet) -> bool {
        self.has_source
            && matches!(self.outcome, Outcome::New)
            && matches!(packet.kind, PacketKind::TcpSyn)
            && packet.payload_length == 0
            && packet.l3_length as usize <= SYN_COPY_BYTES
    }

    #[inline(always)]
    pub(crate) const fn end(&mut self, verdict: Verdict, outcome: Outcome) {
        self.verdict = verdict;
        self.outcome = outcome;
    }

    /// Drops the packet.
    #[inline(always)]
    pub(crate) const fn refuse(&mut self, reason: DropReason) {
        self.end(Verdict::Drop(reason), Outcome::Dropped);
    }

    /// Inserts `entry` into the flow table, replacing the flow's records there and in the flow cache.
    #[inline(always)]
    pub(crate) const fn insert(&mut self, entry: FlowEntry) {
        (self.entry, self.action, self.erase_cache) = (entry, Action::Insert, true);
        self.source = number_of(entry.created_at);
    }
}
