//! The events that a forwarder reports to its daemon.

use crate::{FlowEntry, Record, Requester};

/// A flow event. Forwarders deliver these to the daemon in batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowEvent {
    /// The kind of event.
    pub kind: FlowEventKind,
    /// Replicate the record without waiting for the client's ACK, for example because it is a guess, its hash slot has
    /// just changed its backend, or it replaced another record.
    ///
    /// For [`FlowEventKind::CacheFill`] it means instead that the flow's packets arrive by several paths.
    pub urgent: bool,
    /// The flow's record after the event.
    pub record: Record,
    /// For [`FlowEventKind::CacheFill`]: the member that requested the record.
    pub requester: Requester,
    /// For an event [about a reply](FlowEventKind::is_about_reply): the TCP sequence number that its kind names.
    pub sequence: u32,
    /// With source NAT, this member has seen the server's FIN.
    pub has_server_fin: bool,
}

impl FlowEvent {
    /// An event without `urgent` and without a cache fill request.
    pub const fn new(kind: FlowEventKind, record: Record) -> Self {
        Self { kind, urgent: false, record, requester: Requester::NONE, sequence: 0, has_server_fin: false }
    }
}

/// The kinds of [`FlowEvent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum FlowEventKind {
    /// The acting owner recorded a flow, either half-open or as a guess.
    New = 0,
    /// The state changed: established, closing, reset, live again, or no longer dormant.
    Changed = 1,
    /// A flow is still active, and a quarter of its timeout has passed since the last report (rule 12). The owner
    /// raises this only for flows that have ended.
    Touched = 2,
    /// The state of a cached record changed. That record may have missed earlier updates.
    Cached = 3,
    /// The entry exceeded its idle timeout or linger time, or was evicted while half-open. The daemon decides whether
    /// to remove it.
    Expired = 5,
    /// This member forwarded a hand-off whose sender is due a cache fill.
    CacheFill = 6,
    /// A new flow replaced a record that other members may still use: the tuple went to another backend a moment ago,
    /// or its previous connection began at another site.
    Moved = 7,
    /// A [young](crate::FlowFlags::YOUNG) flow has moved to the main flow table, and must be replicated.
    Released = 8,
    /// With source NAT, the backend has refused the SYN with this sequence number, by a RST or an ICMP error. The client has
    /// not been notified.
    Refused = 9,
    /// With source NAT, the SYN with this sequence number has met another connection's socket.
    Occupied = 10,
    /// With source NAT, a RST with this sequence number has passed to the client. It may have been forged.
    ServerReset = 11,
    /// With source NAT, the answer to the probe with this sequence number shows that the server has no socket for the
    /// connection.
    ServerGone = 12,
    /// With source NAT, the server of a dormant connection has answered as a living socket does.
    ServerAlive = 13,
    /// With source NAT, a reply was dropped because it fits the record of no living holder.
    Misfit = 14,
    /// With source NAT, a reply has moved the record's block without passing the other holder.
    StepSkipped = 15,
    /// With source NAT, a RST in the client's name was forwarded, but is too far from the record's block to end it.
    StrayReset = 16,
}

impl FlowEventKind {
    /// Whether the event reports a segment of a flow with source NAT, and no new version of its record.
    #[inline(always)]
    pub const fn is_about_reply(self) -> bool {
        matches!(
            self,
            Self::Refused
                | Self::Occupied
                | Self::ServerReset
                | Self::ServerGone
                | Self::ServerAlive
                | Self::Misfit
                | Self::StepSkipped
                | Self::StrayReset
        )
    }

    /// Whether the forwarder queues the event for the daemon. A new flow that need not be replicated yet requires no
    /// action, so it takes no queue space from other events. Nor does the end of a young flow. `entry` is the flow's
    /// entry after the event.
    #[inline(always)]
    pub const fn is_queued(self, urgent: bool, entry: &FlowEntry) -> bool {
        match self {
            Self::New => urgent,
            Self::Changed => !entry.has_ended_young(),
            _ => true,
        }
    }
}
