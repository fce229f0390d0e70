//! Finds out which half-closed and dormant connections of a drained backend are still open, so that the drain waits for those.
//!
//! The owner probes the server, and then the client. The record itself carries the result, so every count and listing has it.
//!
//! ```text
//!   half-closed ── "gone", or a round without an answer ──► dormant ── either end answers ──► half-closed or active
//! ```
//! A living server's answer passes to the client, so a client that has lost its socket ends the record with a RST. No answer of a
//! server ends a record.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use phalanx_flow::source_nat::HARMLESS_PROBE;
use phalanx_flow::{BackendId, FlowFlags, FlowState, Record};
use phalanx_forwarder::{ScanCursor, ServiceKey};
use phalanx_replication::RateLimit;

use super::server_probes::{
    BURST, Connection, MAX_WAITING, PER_SECOND, ServerProbeCounters, TIME_WAIT, open_record,
};
use crate::control::half_closed_flows::keeps_half_closed;
use crate::control::pick_lists::owner;
use crate::control::reset_probes::PROBE_EVERY;
use crate::control::scans::{Action, Context, read_until};

/// A half-closed connection is probed once it has been silent for this long. Most finish sooner.
const SILENCE: Duration = Duration::from_secs(2);

/// The turns of a round, [`PROBE_EVERY`] apart. Two probe the server, and two the client. The last asks the backups.
const SERVER_TURNS: u8 = 2;
const CLIENT_TURNS: u8 = 2;
const TURNS: u8 = SERVER_TURNS + CLIENT_TURNS + 1;

/// The pause after a server's answer.
const ROUND_EVERY: Duration = Duration::from_secs(5);

/// The probes of the drained backends' connections.
#[derive(Debug, Default)]
pub(in crate::control) struct DrainProbes {
    /// The drained backends, each with the time at which its drain began.
    backends: HashMap<(ServiceKey, BackendId), Instant>,
    /// The position of the search for their connections, while it runs.
    search: Option<ScanCursor>,
    /// The records that have become half-closed or dormant since the last turn.
    changed: Vec<Record>,
    /// By the time of the next probe.
    queue: BTreeMap<(Instant, Connection), Round>,
    /// The connections in `queue`, each with that time.
    waiting: HashMap<Connection, Instant>,
    limit: RateLimit<PER_SECOND>,
}

/// The probes of one connection since its last sign of life.
#[derive(Clone, Copy, Debug, Default)]
struct Round {
    turns: u8,
    began: Option<Instant>,
}

impl DrainProbes {
    /// Sets the drained backends, and starts a search for the connections of new ones.
    pub(in crate::control) fn set_backends(
        &mut self,
        now: Instant,
        backends: HashSet<(ServiceKey, BackendId)>,
    ) {
        if backends.is_empty() {
            *self = Self::default();
        } else if backends.iter().any(|backend| !self.backends.contains_key(backend)) {
            self.search = Some(ScanCursor::default());
        }
        let began = |backend| (backend, self.backends.get(&backend).copied().unwrap_or(now));
        self.backends = backends.into_iter().map(began).collect();
    }

    /// Searches the flow table again, because this member may own other flows now.
    pub(in crate::control) fn rescan(&mut self) {
        if !self.backends.is_empty() {
            self.search = Some(ScanCursor::default());
        }
    }

    pub(in crate::control) fn is_due(&self, now: Instant) -> bool {
        self.search.is_some() && self.waiting.len() < MAX_WAITING
            || self.queue.first_key_value().is_some_and(|((at, _), _)| *at <= now)
    }

    /// Handles a new version of a record.
    pub(super) fn handle_record(&mut self, record: &Record) {
        if !self.backends.is_empty() && is_in_doubt(record) {
            self.changed.push(*record);
        }
    }

    /// Handles [`FlowEventKind::ServerAlive`](phalanx_flow::FlowEventKind::ServerAlive) at any holder, as if the client had
    /// sent a packet. Outside a drain, no reply refreshes a record.
    pub(super) fn handle_server_alive(&self, context: &mut Context<'_>, record: &Record) {
        // A server may never notice that its client has vanished, so its answers keep a record no longer than dormancy would.
        let dormancy = context.planner.dormancy(&record.key);
        if self.drained_since(context, record).is_none_or(|since| context.now >= since + dormancy) {
            return;
        }
        let current = open_record(context, (record.key, record.created_at));
        let Some(current) = current.filter(|current| self.concerns(context, current)) else { return };
        let refreshed = Record { idle_ms: 0, ..current };
        if current.is_dormant() {
            let flags = current.flags.with(FlowFlags::LOCAL | FlowFlags::DORMANT, false);
            let revived = Record { flags, update: current.update.wrapping_add(1), ..refreshed };
            context.actions.push(Action::Update(vec![revived]));
        } else {
            context.forwarder.touch(&[(current.key, 0)]);
            context.actions.push(Action::Replay { records: vec![refreshed], has_lost_events: false });
        }
    }

    /// Queues the connections that are newly in doubt, and sends the probes that are due.
    pub(super) fn handle_timeout(&mut self, context: &mut Context<'_>, counters: &mut ServerProbeCounters) {
        if self.backends.is_empty() {
            return;
        }
        let mut found = std::mem::take(&mut self.changed);
        if self.waiting.len() >= MAX_WAITING {
            // The search finds these again, once the queue has room.
            if found.iter().any(|record| self.is_own(context, record)) {
                self.rescan();
            }
            found.clear();
        } else if let Some(cursor) = self.search {
            let size = found.len() + context.settings.scan_slice;
            self.search = read_until(size, &mut found, cursor, |cursor, records| {
                context.forwarder.visit_slice(cursor, &mut |record| records.push(*record))
            });
        }
        for record in &found {
            if self.is_own(context, record) {
                self.add(context.now, record);
            }
        }
        for _ in 0..BURST {
            let Some(first) = self.queue.first_entry().filter(|first| first.key().0 <= context.now) else {
                return;
            };
            if !self.limit.admit(context.now) {
                return;
            }
            let ((_, connection), round) = first.remove_entry();
            self.waiting.remove(&connection);
            if let Some(record) =
                open_record(context, connection).filter(|record| self.is_own(context, record))
                && let Some((after, next)) = advance(context, counters, &record, round)
            {
                self.insert(context.now + after, connection, next);
            }
        }
    }

    /// Whether the connection is in doubt, and its backend drained. The probes of an evicted one are
    /// [`ResetProbes`](crate::control::reset_probes)'.
    fn concerns(&self, context: &Context<'_>, record: &Record) -> bool {
        is_in_doubt(record)
            && !record.flags.has(FlowFlags::EVICTED)
            && self.drained_since(context, record).is_some()
    }

    fn drained_since(&self, context: &Context<'_>, record: &Record) -> Option<Instant> {
        let service = context.planner.service_of(&record.key)?;
        self.backends.get(&(service.key(), record.backend)).copied()
    }

    fn is_own(&self, context: &Context<'_>, record: &Record) -> bool {
        self.concerns(context, record)
            && owner(&*context.planner.rows.current(), record) == Some(context.settings.local)
    }

    /// Begins a round, unless one is under way. The pause between two rounds ends if the record has become dormant.
    fn add(&mut self, now: Instant, record: &Record) {
        let connection = (record.key, record.created_at);
        if let Some(&at) = self.waiting.get(&connection) {
            let is_pausing = self.queue.get(&(at, connection)).is_some_and(|round| round.turns == 0);
            if !is_pausing || !record.is_dormant() {
                return;
            }
            self.queue.remove(&(at, connection));
        }
        let after =
            if record.is_dormant() { Duration::ZERO } else { SILENCE.saturating_sub(idle_time(record)) };
        self.insert(now + after, connection, Round::default());
    }

    fn insert(&mut self, at: Instant, connection: Connection, round: Round) {
        self.waiting.insert(connection, at);
        self.queue.insert((at, connection), round);
    }
}

/// Takes a connection's turn. Returns the time until its next one, and its round then.
fn advance(
    context: &mut Context<'_>,
    counters: &mut ServerProbeCounters,
    record: &Record,
    round: Round,
) -> Option<(Duration, Round)> {
    let began = round.began.unwrap_or(context.now);
    let is_alive = !record.is_dormant() && idle_time(record) < SILENCE + (context.now - began);
    if is_alive {
        let pause = match round.turns {
            0 => SILENCE,
            1..=SERVER_TURNS => ROUND_EVERY,
            // Only the client has answered. So does one in `TIME_WAIT`, and each probe would restart that state.
            _ => TIME_WAIT,
        };
        return Some((pause, Round::default()));
    }
    match round.turns {
        ..SERVER_TURNS if keeps_half_closed(context.view) => counters.send(context, record, HARMLESS_PROBE),
        ..SERVER_TURNS => {}
        turn if turn < SERVER_TURNS + CLIENT_TURNS => {
            _ = context.forwarder.send_to_client(&context.planner.client_probe(record));
        }
        // The backup forwards the answer of a client that was silent, and reports it only if the record was dormant.
        turn if turn < TURNS => context.replicator.query_backups(record),
        // The further turn keeps the dormant record from beginning another round.
        TURNS if !record.is_dormant() => context.actions.push(Action::MakeDormant(*record)),
        _ => return None,
    }
    Some((PROBE_EVERY, Round { turns: round.turns + 1, began: Some(began) }))
}

/// Whether the record does not show if its connection is open.
const fn is_in_doubt(record: &Record) -> bool {
    record.is_half_closed() || record.is_dormant() && matches!(record.state, FlowState::Established)
}

fn idle_time(record: &Record) -> Duration {
    Duration::from_millis(record.idle_ms.into())
}
