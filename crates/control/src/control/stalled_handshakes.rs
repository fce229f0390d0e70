//! Notices backends that have stopped completing handshakes (docs/contributing/design/balance.md).
//!
//! A backend that refuses its clients has no connections, so least connections would prefer it to all others.

use std::collections::BTreeMap;
use std::time::Duration;

use phalanx_flow::{BackendId, FlowFlags, FlowState, Record};

use super::source_nat::server_probes::age;

/// A handshake is overdue if it takes this much longer than usual.
const OVERDUE_AFTER: Duration = Duration::from_millis(100);

/// A handshake that takes longer has needed a retransmission (RFC 6298 §2.1), and says nothing about the usual time.
const LONGEST_USUAL: Duration = Duration::from_secs(1);

/// The time after a pick within which its handshake is complete or overdue.
pub(super) const DECIDED_WITHIN: Duration = Duration::from_millis(1_500);

/// The handshakes of one service.
#[derive(Debug, Default)]
pub(super) struct Handshakes {
    /// The moving average of their duration, with the gain of TCP's round-trip time.
    usual: Option<Duration>,
    backends: BTreeMap<BackendId, Latest>,
    /// The handshakes before this timestamp stall no backend.
    ignored_before: u64,
}

/// The creation times of a backend's latest handshakes.
#[derive(Clone, Copy, Debug, Default)]
struct Latest {
    answered: u64,
    overdue: u64,
}

impl Latest {
    const fn is_stalled(self) -> bool {
        self.overdue > self.answered
    }
}

impl Handshakes {
    /// Handles a handshake that has completed at this member, whose clock shows `timestamp`.
    pub(super) fn handle_completion(&mut self, record: &Record, timestamp: u64) {
        let duration = age(record, timestamp);
        if duration < LONGEST_USUAL {
            self.usual = Some(self.usual.map_or(duration, |usual| (usual * 7 + duration) / 8));
        }
        self.handle_record(record, false);
    }

    /// Notes whether the record's handshake is answered or overdue. Returns true if its backend has just stalled.
    ///
    /// Only a record that this member owns (`is_own`) can show that a handshake is overdue.
    pub(super) fn handle_record(&mut self, record: &Record, is_own: bool) -> bool {
        if has_answer(record) {
            let latest = self.backends.entry(record.backend).or_default();
            latest.answered = latest.answered.max(record.created_at);
        } else if is_own && record.created_at >= self.ignored_before && self.is_overdue(record) {
            let latest = self.backends.entry(record.backend).or_default();
            let was_stalled = latest.is_stalled();
            latest.overdue = latest.overdue.max(record.created_at);
            return latest.is_stalled() && !was_stalled;
        }
        false
    }

    /// Whether the record is of a SYN that should have had an answer by now.
    pub(super) fn is_overdue(&self, record: &Record) -> bool {
        record.state == FlowState::HalfOpen
            && !record.flags.has(FlowFlags::RECOVERED)
            && !has_answer(record)
            && Duration::from_millis(record.idle_ms.into()) > self.usual.unwrap_or_default() + OVERDUE_AFTER
    }

    /// Whether a handshake with the backend is overdue, and no later one has been answered.
    pub(super) fn is_stalled(&self, backend: &BackendId) -> bool {
        self.backends.get(backend).is_some_and(|latest| latest.is_stalled())
    }

    /// Ends all stalls. Only a handshake that begins after `timestamp` causes another.
    pub(super) fn restart(&mut self, timestamp: u64) {
        self.backends.clear();
        self.ignored_before = timestamp;
    }

    /// Forgets the backends that `keep` rejects.
    pub(super) fn retain(&mut self, keep: impl Fn(&BackendId) -> bool) {
        self.backends.retain(|backend, _| keep(backend));
    }
}

/// Whether the record shows that the backend has accepted its SYN.
fn has_answer(record: &Record) -> bool {
    record.handshake().is_answered() && !record.flags.has(FlowFlags::RECOVERED)
}
