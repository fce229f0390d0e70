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

use super::orphaned_sessions::OrphanedSessions;
use super::pick_lists::owner;
use super::scans::{Action, Context, Scan, Step};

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
    /// The search must begin with the next turn.
    is_search_due: bool,
    /// What the search in progress has found.
    found: Option<Vec<Record>>,
    /// The connections that wait for their first probe. The last one is next.
    waiting: Vec<Record>,
    /// The connections that were probed, in the order of their next turn.
    probed: VecDeque<Probed>,
    /// The time up to which the budget is spent.
    spent_until: Option<Instant>,
    pub(super) orphans: OrphanedSessions,
    pub(super) counters: ProbeCounters,
}

#[derive(Clone, Copy, Debug)]
struct Probed {
    record: Record,
    probes: u8,
    next: Instant,
}

impl ResetProbes {
    /// Sets the backends whose connections are reset, and starts a search for the connections of new ones.
    pub(super) fn set_backends(&mut self, backends: HashSet<(ServiceKey, BackendId)>) {
        self.is_search_due |= !backends.is_subset(&self.backends);
        self.backends = backends;
    }

    /// Searches the flow table again, because this member may own other flows now.
    pub(super) fn rescan(&mut self) {
        self.is_search_due |= !self.backends.is_empty();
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

    /// Sends the connection's next probe, or gives up.
    fn probe(&mut self, context: &mut Context<'_>, found: &Record, probes: u8) {
        // The connection may have ended, or have changed its owner, since the search found it.
        let is_same =
            |record: &Record| record.created_at == found.created_at && awaits_reset(context, record);
        let Some(record) = context.forwarder.get(&found.key).filter(is_same) else { return };
        if probes == PROBES {
            self.counters.unanswered += 1;
            context.actions.push(Action::MakeDormant(record));
            return;
        }
        if context.probe_client(&record) {
            self.counters.sent += 1;
        } else {
            self.counters.failed += 1;
        }
        self.probed.push_back(Probed { record, probes: probes + 1, next: context.now + PROBE_EVERY });
    }
}

impl Scan for ResetProbes {
    fn schedule(&mut self, _: &mut Context<'_>) -> Step {
        if std::mem::take(&mut self.is_search_due) {
            self.found = Some(Vec::new());
            return Step::Begin;
        }
        if self.found.is_some() { Step::Continue } else { Step::Wait }
    }

    fn handle_slice(&mut self, context: &mut Context<'_>, records: &[Record]) {
        self.orphans.handle_slice(context, records);
        if let Some(found) = &mut self.found {
            found.extend(records.iter().filter(|record| awaits_reset(context, record)));
        }
    }

    fn handle_end(&mut self, _: &mut Context<'_>) {
        let Some(mut found) = self.found.take() else { return };
        let probed: HashSet<FlowKey> = self.probed.iter().map(|probed| probed.record.key).collect();
        found.retain(|record| !probed.contains(&record.key));
        // The clients that are most likely still there are probed first. The queue is taken from its end.
        found.sort_unstable_by_key(|record| {
            std::cmp::Reverse((!record.is_active(), record.idle_ms, record.key))
        });
        self.waiting = found;
    }

    /// Sends the probes that are due, as far as the budget allows.
    fn end_turn(&mut self, context: &mut Context<'_>) {
        let now = context.now;
        self.orphans.probe(context);
        // Unused budget accumulates for at most one burst.
        let earliest = now.checked_sub(PACE * BURST).unwrap_or(now);
        let mut spent_until = self.spent_until.map_or(earliest, |until| until.max(earliest));
        while spent_until + PACE <= now
            && let Some((record, probes)) = self.next_due(now)
        {
            spent_until += PACE;
            self.probe(context, &record, probes);
        }
        self.spent_until = Some(spent_until);
    }

    fn is_urgent(&self, now: Instant) -> bool {
        self.is_search_due
            || self.orphans.is_due()
            || self.found.is_some()
            || !self.waiting.is_empty()
            || self.probed.front().is_some_and(|first| first.next <= now)
    }
}

/// Whether this member owns the connection, and it must be reset. After a FIN the client may still wait for a reply.
fn awaits_reset(context: &Context<'_>, record: &Record) -> bool {
    matches!(record.state, FlowState::Established | FlowState::Closing)
        && context.planner.is_reset(record)
        && owner(&*context.planner.rows.current(), record) == Some(context.settings.local)
}
