//! What a decision says.

use super::Arrival;
use crate::entry::NO_ENTRY;
use crate::packet::{Packet, PacketKind};
use crate::{BackendIndex, FlowEntry, FlowEventKind, FlowKey, Learner, MemberId, MemberSlot, WireVersion};

/// Where a packet goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Leave it to the kernel.
    Pass,
    /// Drop it, and count why.
    Drop(DropReason),
    /// Answer the ping in place.
    EchoReply,
    /// Answer the segment with a RST ([`crate::encap::tcp_reset`]).
    Reset,
    /// To a backend.
    Forward(BackendIndex),
    /// To the member that should process it.
    HandOff(HandOff),
    /// A later fragment before its first one: keep it a little while, or drop it.
    Hold,
}

/// A hand-off to make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandOff {
    /// To whom.
    pub to: MemberSlot,
    /// Hops to write into it.
    pub hops: u8,
    /// Whom we passed over.
    pub bypassed: MemberSlot,
    /// As [`Arrival::known`](super::Arrival::known).
    pub known: bool,
    /// As [`Arrival::wire_version`](super::Arrival::wire_version).
    pub wire_version: WireVersion,
    /// As [`Arrival::meta`](super::Arrival::meta).
    pub meta: u64,
    /// As [`Arrival::rows`](super::Arrival::rows).
    pub rows: u32,
    /// The ports of a fragment, if known.
    pub ports: Option<[[u8; 2]; 2]>,
    /// With what we ask to learn the flow's record; 0: we do not.
    pub token: u16,
}

impl HandOff {
    /// A hand-off without metadata.
    #[inline(always)]
    pub(crate) const fn new(to: MemberSlot, hops: u8, ports: Option<[[u8; 2]; 2]>) -> Self {
        let (bypassed, wire_version) = (MemberSlot::NONE, WireVersion(0));
        Self { to, hops, bypassed, known: false, wire_version, meta: 0, rows: 0, ports, token: 0 }
    }

    /// How its packet arrives. Slots mean nothing to others: the sender says who it is, and who has the slot `bypassed`.
    pub const fn arrival(&self, sender: MemberId, bypassed: Option<MemberId>) -> Arrival {
        let Self { hops, known, wire_version, meta, rows, ports, token, .. } = *self;
        let learner = Learner { member: sender, token };
        Arrival { hops, bypassed, known, wire_version, ports, meta, rows, learner }
    }
}

/// Why the decision itself drops a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum DropReason {
    /// To a service's address, but no service there.
    NoService = 0,
    /// The service has no backend.
    NoBackend = 1,
    /// A protocol we do not balance, to a service's address.
    Protocol = 2,
    /// Nobody owns the row: we are in no cluster yet, or no more; or we have no lease, and none of the others can be asked; or who asks us has a newer record, and is a stranger to us. The consistent table alone would be a guess that resets a connection which others know, or a new one that nobody knows. The client sends again.
    NotJoined = 3,
}

/// What to do with the flow table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Nothing.
    Keep,
    /// Put a new entry there, whatever was there.
    Insert,
    /// Overwrite the entry that was read.
    Update,
    /// Overwrite the cache's entry that was read.
    UpdateCache,
    /// Put the entry into the cache, whatever was there: it awaits the flow's record.
    Await,
}

/// How the decision came about, for the counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Outcome {
    /// Not ours.
    Passed = 0,
    /// Dropped by [`DropReason`].
    Dropped = 1,
    /// A ping answered.
    Echo = 2,
    /// A new flow recorded and forwarded.
    New = 3,
    /// Forwarded by the flow table.
    Hit = 4,
    /// Forwarded by the cache.
    CacheHit = 5,
    /// Forwarded by the consistent table because nobody knew the flow.
    Recovered = 6,
    /// Handed off to the acting owner.
    HandedOff = 7,
    /// Handed off to ask another holder.
    Asked = 8,
    /// A fragment handed to the member that gathers the packet's fragments.
    FragmentHandedOff = 9,
    /// A later fragment held.
    Held = 10,
    /// An ICMP error steered to its flow's backend.
    IcmpSteered = 11,
    /// Answered with a RST: the flow's backend has failed.
    Reset = 12,
}

/// Number of [`Outcome`]s.
pub const OUTCOMES: usize = 13;

/// All that is decided of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    /// Where the packet goes.
    pub verdict: Verdict,
    /// How that came about.
    pub outcome: Outcome,
    /// The key under which everything below is recorded (a fragment's with its ports).
    pub key: FlowKey,
    /// The flow's hash: queue spreading and outer ports come from it too.
    pub hash: u64,
    /// The flow's service, for its timeouts.
    pub service: u32,
    /// What to do with the flow table.
    pub action: Action,
    /// The entry to write if `action` says so.
    pub entry: FlowEntry,
    /// What to tell the daemon.
    pub event: Option<FlowEventKind>,
    /// The event's [`FlowEvent::at_once`](crate::FlowEvent::at_once).
    pub at_once: bool,
    /// Erase the cache's entry for the key.
    pub erase_cache: bool,
    /// Remember the ports of a fragmented packet under its fragment key.
    pub learn_fragment: bool,
}

impl Decision {
    /// To the kernel, nothing recorded: what every decision starts from.
    pub const PASS: Self = Self {
        verdict: Verdict::Pass,
        outcome: Outcome::Passed,
        key: FlowKey::NONE,
        hash: 0,
        service: u32::MAX,
        action: Action::Keep,
        entry: NO_ENTRY,
        event: None,
        at_once: false,
        erase_cache: false,
        learn_fragment: false,
    };

    /// Back to [`Self::PASS`] for another packet. The entry stays what it was: it counts only where something sets it.
    #[inline(always)]
    pub(crate) fn restart(&mut self, key: &FlowKey) {
        self.key = *key;
        self.hash = 0;
        self.service = u32::MAX;
        self.action = Action::Keep;
        self.event = None;
        self.at_once = false;
        self.erase_cache = false;
        self.learn_fragment = false;
        self.end(Verdict::Pass, Outcome::Passed);
    }

    /// Whether `packet`, of which this was decided, begins a connection. Datagrams have no beginning: those that nobody knew count as one.
    #[inline(always)]
    pub const fn begins_connection(&self, packet: &Packet) -> bool {
        matches!(self.outcome, Outcome::New)
            || matches!(self.outcome, Outcome::Recovered) && matches!(packet.kind, PacketKind::Datagram)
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

    /// Records `entry` in the place of whatever table and cache have.
    #[inline(always)]
    pub(crate) const fn insert(&mut self, entry: FlowEntry) {
        (self.entry, self.action, self.erase_cache) = (entry, Action::Insert, true);
    }
}
