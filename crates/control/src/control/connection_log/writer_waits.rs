//! Measures how long a client waits while the members do not know which server is its service's one writer.
//!
//! Members drop its SYNs meanwhile. The attempt gets its line when a SYN is accepted, or when the client has given up.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use phalanx_flow::FlowKey;
use phalanx_flow::entry::TIMESTAMP_MS_BITS;
use phalanx_forwarder::ServiceKey;

use super::attempts::{GIVEN_UP_AFTER, MAX_ATTEMPTS};
use crate::control::interval_timer::Interval;

/// How often the waits are searched for clients that have given up.
const REVIEW_EVERY: Duration = Duration::from_secs(1);

/// A client doubles the pause after each SYN (RFC 6298 §5.5), so a pause exceeds its wait so far by less than this.
const BACKOFF_MARGIN: Duration = Duration::from_secs(3);

/// The forwarder's timestamps of an attempt's first and latest SYN.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wait {
    pub(super) began_at: u64,
    pub(super) last_syn_at: u64,
}

/// The clients that wait for a writer.
#[derive(Debug, Default)]
pub(super) struct WriterWaits {
    undecided: HashSet<ServiceKey>,
    /// The services that were decided since the last timeout. Their dropped SYNs may not have been collected yet.
    just_decided: HashSet<ServiceKey>,
    waiting: HashMap<FlowKey, Wait>,
    review: Interval,
    /// The waits that have ended, and have no line yet.
    pub(super) ended: Vec<(FlowKey, Wait)>,
}

impl WriterWaits {
    pub(super) fn is_undecided(&self, service: ServiceKey) -> bool {
        self.undecided.contains(&service) || self.just_decided.contains(&service)
    }

    pub(super) fn set_undecided(&mut self, services: &[ServiceKey]) {
        self.just_decided.extend(self.undecided.drain());
        self.add_undecided(services);
    }

    pub(super) fn add_undecided(&mut self, services: &[ServiceKey]) {
        self.undecided.extend(services);
    }

    /// Begins a wait, which ends any earlier one on the tuple. If too many clients wait, it ends at once.
    pub(super) fn begin(&mut self, key: FlowKey, wait: Wait) {
        let ended =
            if self.waiting.len() < MAX_ATTEMPTS { self.waiting.insert(key, wait) } else { Some(wait) };
        self.ended.extend(ended.map(|wait| (key, wait)));
    }

    pub(super) fn handle_dropped_retransmission(&mut self, key: &FlowKey, sent_at: u64) {
        if let Some(wait) = self.waiting.get_mut(key) {
            wait.last_syn_at = sent_at;
        }
    }

    pub(super) fn handle_accepted_syn(&mut self, key: FlowKey, sent_at: u64) {
        if let Some(wait) = self.waiting.remove(&key) {
            self.ended.push((key, Wait { last_syn_at: sent_at, ..wait }));
        }
    }

    /// Ends the waits of the clients that have given up. Call it after the dropped SYNs were collected.
    pub(super) fn handle_timeout(&mut self, now: Instant, timestamp: u64) {
        self.just_decided.clear();
        if !self.waiting.is_empty() && self.review.is_due(now, REVIEW_EVERY) {
            self.ended.extend(self.waiting.extract_if(|_, wait| wait.is_given_up(timestamp)));
        }
    }
}

impl Wait {
    fn is_given_up(self, timestamp: u64) -> bool {
        let between =
            |from: u64, to: u64| Duration::from_millis(to.saturating_sub(from) >> TIMESTAMP_MS_BITS);
        let next_pause = between(self.began_at, self.last_syn_at) + BACKOFF_MARGIN;
        between(self.last_syn_at, timestamp) >= next_pause.max(GIVEN_UP_AFTER)
    }
}
