//! The daemon's part in the check of replies (rule 16): it does what the packet path has left to it.
//!
//! The packet path asks for a probe of the client when a reply or a RST does not fit its record, and for a replication
//! when it has skipped a step.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use phalanx_flow::position::{STEP_INTERVAL_MS, UNKNOWN_BLOCK};
use phalanx_flow::{FlowKey, Record};
use phalanx_forwarder::RowSet;
use phalanx_membership::Release;
use phalanx_replication::RateLimit;

use super::server_probes::{PER_SECOND, is_open};
use crate::control::Control;
use crate::control::scans::Context;

/// A client gets one probe in this time. Linux answers no more (`tcp_invalid_ratelimit`).
pub(in crate::control) const PROBE_EVERY: Duration = Duration::from_millis(500);

/// The time after a skipped step at which the record is replicated. Later replies can step again by then.
pub(in crate::control) const REPLICATE_AFTER: Duration = Duration::from_millis(STEP_INTERVAL_MS as u64);

/// The probes and replications that the check of replies has asked for.
#[derive(Default)]
pub(in crate::control) struct ReplyCheck {
    /// The flows whose records are replicated again, in the order of that time.
    skipped: VecDeque<(Instant, FlowKey)>,
    /// The flows whose clients were probed, and the same in the order in which they may be probed again.
    probed: HashSet<FlowKey, foldhash::quality::RandomState>,
    probed_until: VecDeque<(Instant, FlowKey)>,
    limit: RateLimit<PER_SECOND>,
}

impl ReplyCheck {
    /// Whether a record waits for its replication.
    pub(in crate::control) fn is_waiting(&self) -> bool {
        !self.skipped.is_empty()
    }

    /// Replicates the flow's record once its interval between steps is over.
    pub(super) fn replicate_soon(&mut self, now: Instant, key: FlowKey) {
        self.skipped.push_back((now + REPLICATE_AFTER, key));
    }

    /// Probes the client of an open connection. Its ACK shows its numbers, and its RST that it has no socket. The probe has
    /// no number of the reply, which may be another client's.
    pub(super) fn probe_client(&mut self, context: &Context<'_>, record: &Record) {
        while let Some((_, key)) = self.probed_until.pop_front_if(|(until, _)| *until <= context.now) {
            self.probed.remove(&key);
        }
        if is_open(record) && !self.probed.contains(&record.key) && self.limit.admit(context.now) {
            self.probed.insert(record.key);
            self.probed_until.push_back((context.now + PROBE_EVERY, record.key));
            // A probe that the host cannot send is repeated at the server's next retransmission.
            context.probe_client(record);
        }
    }

    /// Replicates the records that are due.
    pub(super) fn handle_timeout(&mut self, context: &mut Context<'_>) {
        while let Some((_, key)) = self.skipped.pop_front_if(|(due, _)| *due <= context.now) {
            if let Some(record) = context.forwarder.get(&key).filter(is_open) {
                context.replicator.resend(context.now, record);
            }
        }
    }
}

impl Control {
    /// Turns the check off beside a member of 0.9, and on again without one. Such a member passes replies without steps,
    /// so every block would go out of date. Records therefore have none meanwhile.
    pub(in crate::control) fn update_reply_check(&mut self) {
        let is_on = !self.view.members.iter().any(|member| member.predates(Release::V0_10));
        if std::mem::replace(&mut self.planner.checks_replies, is_on) == is_on {
            return;
        }
        self.replicator.set_carries_blocks(is_on);
        self.install();
        if is_on {
            return;
        }
        // The plan that was just installed sets no further block.
        let mut keys = Vec::new();
        self.forwarder.visit(&RowSet::All, &mut |record| {
            if record.block != UNKNOWN_BLOCK {
                keys.push(record.key);
            }
        });
        self.forwarder.forget_blocks(&keys);
    }
}
