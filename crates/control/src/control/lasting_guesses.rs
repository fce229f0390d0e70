//! Keeps a lost member's young flows alive after their backends were guessed (docs/contributing/design/decision.md,
//! "Young flows").
//!
//! A *young* flow was not replicated yet, so the other members guess its backend by the lost member's slot table, which
//! they keep *frozen* for a while.
//!
//! A guess is recorded as half-open. A connection that sends only single packets, such as keep-alives, would lose that
//! record each time, and break once the lost member's slot table no longer applies.

use std::time::{Duration, Instant};

use phalanx_flow::key::TCP;
use phalanx_flow::{FlowEvent, FlowEventKind, FlowFlags, FlowState, Record, Upserted};
use phalanx_replication::{Flows as _, RateLimit};

use super::Control;

/// The most guesses per second that become established. An ACK flood can thus add less than a tenth of the default
/// `max_flows` after one loss.
pub(super) const GUESSES_PER_SECOND: u32 = 1_024;

/// A flood counts as over once no half-open record was evicted for this long.
const FLOOD_ENDS_AFTER: Duration = Duration::from_secs(1);

/// The rate limit for guesses, and the detection of floods.
#[derive(Debug, Default)]
pub(super) struct LastingGuesses {
    limit: RateLimit<GUESSES_PER_SECOND>,
    /// The number of half-open records that the forwarder has evicted, and when it last grew.
    evicted: (u64, Option<Instant>),
}

impl Control {
    /// Stores the event's record as established if it is a guess for a lost member's connection, and updates the event.
    pub(super) fn establish_guess(&mut self, now: Instant, event: &mut FlowEvent) {
        let record = event.record;
        let is_guess = (event.kind, record.key.protocol) == (FlowEventKind::New, TCP)
            && record.flags.has(FlowFlags::RECOVERED);
        if !is_guess || !self.planner.has_frozen_slots(&record.key) || !self.guesses.limit.admit(now) {
            return;
        }
        let established = Record { state: FlowState::Established, update: record.update + 1, ..record };
        if self.with_flows(now).1.upsert(&[established]) == [Upserted::Applied] {
            event.record = established;
        }
    }

    /// Suspends the frozen slot tables during a flood. `evicted` is the forwarder's count of evicted half-open records.
    ///
    /// The ACK of an evicted SYN has no record, and needs the current table. The SYN flood guard needs no such care,
    /// because it records every SYN of a slot that differs.
    pub(super) fn note_evictions(&mut self, now: Instant, evicted: u64) {
        if evicted > self.guesses.evicted.0 {
            self.guesses.evicted = (evicted, Some(now));
        }
        let is_flooded = self.guesses.evicted.1.is_some_and(|at| now < at + FLOOD_ENDS_AFTER);
        if self.planner.set_flooded(is_flooded) {
            self.install();
        }
    }
}
