//! Groups a client's SYNs into attempts, so that a failed attempt gets one line however often its SYN is retransmitted.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use phalanx_flow::FlowKey;
use phalanx_flow::entry::TIMESTAMP_MS_BITS;

use super::generations::Generations;

/// Linux retransmits a SYN for the last time after 63 to 67 s. A later one on the same tuple begins another attempt.
const LONGEST_ATTEMPT: Duration = Duration::from_secs(70);

/// An attempt has failed if no SYN follows within this time. Its record may stay much longer, to hold its backend and source.
pub(super) const GIVEN_UP_AFTER: Duration = Duration::from_secs(10);

/// The most attempts in each of the two generations, in about 5 MB.
pub(super) const MAX_ATTEMPTS: usize = 1 << 15;

/// The latest attempt on each tuple whose handshake has not completed.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    latest: Generations<FlowKey, Attempt, MAX_ATTEMPTS>,
    /// The SYNs, each with its timestamp, by the time at which their clients count as having given up.
    timers: VecDeque<(Instant, FlowKey, u64)>,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    /// The sequence number of its SYN. Records have it only with source NAT.
    sequence: Option<u32>,
    /// The forwarder's timestamp of its first known SYN.
    began_at: u64,
    has_failed: bool,
}

impl Attempts {
    /// Notes a SYN that arrived when the forwarder's clock showed `sent_at`.
    pub(super) fn handle_syn(&mut self, now: Instant, key: FlowKey, sequence: Option<u32>, sent_at: u64) {
        let attempt = self.attempt_of(&key, sequence, sent_at);
        self.latest.insert(key, attempt);
        if !attempt.has_failed && self.timers.len() < MAX_ATTEMPTS {
            self.timers.push_back((now + GIVEN_UP_AFTER, key, sent_at));
        }
    }

    /// The next SYN that is [`GIVEN_UP_AFTER`] old, with its timestamp, unless its handshake has completed.
    pub(super) fn poll_overdue(&mut self, now: Instant) -> Option<(FlowKey, u64)> {
        std::iter::from_fn(|| self.timers.pop_front_if(|(due, ..)| *due <= now))
            .find(|(_, key, _)| self.latest.get(key).is_some())
            .map(|(_, key, sent_at)| (key, sent_at))
    }

    /// Notes that a SYN has failed. Returns the timestamp at which its attempt began, or `None` if an earlier SYN of
    /// that attempt has failed already.
    pub(super) fn handle_failure(
        &mut self,
        key: FlowKey,
        sequence: Option<u32>,
        sent_at: u64,
    ) -> Option<u64> {
        let attempt = self.attempt_of(&key, sequence, sent_at);
        self.latest.insert(key, Attempt { has_failed: true, ..attempt });
        (!attempt.has_failed).then_some(attempt.began_at)
    }

    /// Forgets the tuple's attempt, whose client sends no more SYNs.
    pub(super) fn handle_end(&mut self, key: &FlowKey) {
        self.latest.remove(key);
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.latest.handle_timeout(now, LONGEST_ATTEMPT);
    }

    /// Returns the attempt that a SYN belongs to: the tuple's latest one if the SYN can be its retransmission, or else
    /// a new one.
    fn attempt_of(&self, key: &FlowKey, sequence: Option<u32>, sent_at: u64) -> Attempt {
        let is_same = |known: &&Attempt| {
            let age = Duration::from_millis(sent_at.saturating_sub(known.began_at) >> TIMESTAMP_MS_BITS);
            age < LONGEST_ATTEMPT && known.sequence.zip(sequence).is_none_or(|(known, new)| known == new)
        };
        match self.latest.get(key).filter(is_same) {
            Some(known) => Attempt { sequence: sequence.or(known.sequence), ..*known },
            None => Attempt { sequence, began_at: sent_at, has_failed: false },
        }
    }
}
