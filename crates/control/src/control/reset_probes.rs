//! Probes the silent clients of backends whose connections are reset.
//!
//! A member can build RSTs only from a segment of the client. The flow's owner therefore sends the client a probe from the
//! VIP. The client answers with an ACK, and the packet path then resets both ends.
//!
//! A flow whose client does not answer becomes dormant, so that no drain waits for it. Its record stays: the client may
//! return, and this member may be partitioned and wrong about the backend.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use phalanx_flow::{BackendId, FlowKey, FlowState, Record};
use phalanx_forwarder::ServiceKey;

use super::Control;
use super::pick_lists::owner;
use super::table_scan::TableScan;

/// The number of probes for one connection.
pub(super) const PROBES: u8 = 5;

/// The time between a connection's probes. Linux answers one such segment per 500 ms (`tcp_invalid_ratelimit`).
pub(super) const PROBE_EVERY: Duration = Duration::from_millis(600);

/// The time that each probe takes of a member's budget: 10,000 per second.
const PACE: Duration = Duration::from_micros(100);

/// The most probes in one turn. With XDP the daemon handles their answers, which must fit the ring that brings them.
pub(super) const BURST: u32 = 200;

/// Probe counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProbeCounters {
    /// Probes that were sent.
    pub sent: u64,
    /// Probes that the host could not send, for example for lack of a route to the client.
    pub failed: u64,
    /// Connections whose client answered no probe.
    pub unanswered: u64,
}

/// The connections that are being probed.
#[derive(Debug, Default)]
pub(super) struct ResetProbes {
    /// The backends whose connections are reset.
    backends: HashSet<(ServiceKey, BackendId)>,
    scan: Option<(TableScan, Vec<Record>)>,
    /// The connections that wait for their first probe. The last one is next.
    waiting: Vec<Record>,
    /// The connections that were probed, in the order of their next turn.
    probed: VecDeque<Probed>,
    /// The time up to which the budget is spent.
    spent_until: Option<Instant>,
    counters: ProbeCounters,
}

#[derive(Clone, Copy, Debug)]
struct Probed {
    record: Record,
    probes: u8,
    next: Instant,
}

impl ResetProbes {
    /// Whether there is work that waits for nothing but the next turn.
    pub(super) fn is_busy(&self, now: Instant) -> bool {
        self.scan.is_some()
            || !self.waiting.is_empty()
            || self.probed.front().is_some_and(|first| first.next <= now)
    }

    /// Searches the flow table again, because this member may own other flows now.
    pub(super) fn rescan(&mut self) {
        if !self.backends.is_empty() {
            self.scan = Some(Default::default());
        }
    }

    /// Probes one more connection.
    pub(super) fn add(&mut self, record: Record) {
        self.waiting.push(record);
    }

    /// Takes the connection whose turn it is, with the number of its probes so far.
    fn next_due(&mut self, now: Instant) -> Option<(Record, u8)> {
        match self.probed.pop_front_if(|first| first.next <= now) {
            Some(Probed { record, probes, .. }) => Some((record, probes)),
            None => Some((self.waiting.pop()?, 0)),
        }
    }
}

impl Control {
    /// The counters of the probes that precede a reset.
    pub const fn probe_counters(&self) -> ProbeCounters {
        self.probes.counters
    }

    /// Starts a search for the connections of backends that are newly reset.
    pub(super) fn note_reset_backends(&mut self) {
        let before = std::mem::replace(&mut self.probes.backends, self.planner.reset_backends());
        if !self.probes.backends.is_subset(&before) {
            self.probes.rescan();
        }
    }

    pub(super) fn probe_clients_if_due(&mut self, now: Instant) {
        self.find_connections_to_reset();
        let earliest = now.checked_sub(PACE * BURST).unwrap_or(now);
        let mut spent_until = self.probes.spent_until.map_or(earliest, |until| until.max(earliest));
        while spent_until + PACE <= now
            && let Some((record, probes)) = self.probes.next_due(now)
        {
            spent_until += PACE;
            self.probe(now, &record, probes);
        }
        self.probes.spent_until = Some(spent_until);
    }

    /// Whether this member owns the connection, and it must be reset. After a FIN the client may still wait for a reply.
    fn awaits_reset(&self, record: &Record) -> bool {
        if !matches!(record.state, FlowState::Established | FlowState::Closing)
            || !self.planner.is_reset(record)
        {
            return false;
        }
        owner(&*self.planner.rows.current(), record) == Some(self.settings.local)
    }

    fn find_connections_to_reset(&mut self) {
        let Some((mut scan, mut found)) = self.probes.scan.take() else { return };
        let is_complete = scan.advance(&*self.forwarder, self.settings.scan_slice, |record| {
            if self.awaits_reset(record) {
                found.push(*record);
            }
        });
        if !is_complete {
            self.probes.scan = Some((scan, found));
            return;
        }
        let probed: HashSet<FlowKey> = self.probes.probed.iter().map(|probed| probed.record.key).collect();
        found.retain(|record| !probed.contains(&record.key));
        // The clients that are most likely still there come first.
        found.sort_unstable_by_key(|record| {
            std::cmp::Reverse((!record.is_active(), record.idle_ms, record.key))
        });
        self.probes.waiting = found;
    }

    /// Sends the connection's next probe, or gives up.
    fn probe(&mut self, now: Instant, found: &Record, probes: u8) {
        let is_same = |record: &Record| record.created_at == found.created_at && self.awaits_reset(record);
        let Some(record) = self.forwarder.get(&found.key).filter(is_same) else { return };
        if probes == PROBES {
            self.probes.counters.unanswered += 1;
            if let Some(dormant) = self.with_flows(now).1.set_dormant(&record) {
                self.replay(now, dormant);
            }
            return;
        }
        match self.forwarder.probe_client(&record.key) {
            Ok(()) => self.probes.counters.sent += 1,
            Err(_) => self.probes.counters.failed += 1,
        }
        self.probes.probed.push_back(Probed { record, probes: probes + 1, next: now + PROBE_EVERY });
    }
}
