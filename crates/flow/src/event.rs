//! What a forwarder tells its daemon.

use crate::{Learner, Record};

/// What a forwarder tells the daemon of a flow, in batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowEvent {
    /// What happened.
    pub kind: FlowEventKind,
    /// Replicate without waiting for the client's ACK: the backend deviates, the slot is about to change, or the entry replaced another.
    /// Of [`FlowEventKind::CacheFill`]: several members hand the flow off.
    pub at_once: bool,
    /// The flow as it is after it happened.
    pub record: Record,
    /// Of [`FlowEventKind::CacheFill`]: who learns it.
    pub learner: Learner,
}

impl FlowEvent {
    /// What concerns nobody else at once.
    pub const fn new(kind: FlowEventKind, record: Record) -> Self {
        Self { kind, at_once: false, record, learner: Learner::NONE }
    }
}

/// What happened to a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum FlowEventKind {
    /// The acting owner recorded a flow (half-open, or recovered).
    New = 0,
    /// The state changed: established, closing, reset, or live again.
    Changed = 1,
    /// Who is not the owner forwarded the flow, by its flow table or its cache, and its last-seen time is a quarter of the idle timeout
    /// (of a closing flow: of the linger) newer than last told.
    Touched = 2,
    /// As [`Self::Changed`], by a cache entry: the record is the cache's, which need not know all updates.
    Cached = 3,
    /// The entry is idle beyond its timeout, its linger is over, or a half-open one was pushed out: it waits for the daemon's word.
    Expired = 5,
    /// We forwarded what a member had handed off that wants to learn the record.
    CacheFill = 6,
    /// As [`Self::New`], on a tuple that went to another backend so lately that somebody may still go by that, or that began at another site.
    Moved = 7,
}

impl FlowEventKind {
    /// Whether a forwarder tells its daemon. Nothing follows from a first packet of which no other member is to hear, so it takes no place in
    /// the queue from other events.
    #[inline(always)]
    pub const fn is_queued(self, at_once: bool) -> bool {
        at_once || !matches!(self, Self::New)
    }
}
