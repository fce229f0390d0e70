//! Finds out which half-closed and dormant connections of a drained or removed backend are open, so that a drain waits for them.
//!
//! The owner probes the client, and then the server of a dormant one. An answer as from an open socket revives the record.
//! A client without a socket ends the record with a RST. No answer of a server ends a record.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use phalanx_flow::source_nat::HARMLESS_PROBE;
use phalanx_flow::{BackendId, FlowFlags, FlowState, Record};
use phalanx_forwarder::{ScanCursor, ServiceKey};
use phalanx_replication::RateLimit;

use super::server_probes::{BURST, Connection, MAX_WAITING, PER_SECOND, ServerProbeCounters, open_record};
use crate::control::half_closed_flows::keeps_half_closed;
use crate::control::pick_lists::owner;
use crate::control::reset_probes::PROBE_EVERY;
use crate::control::scans::{Action, Context, read_until};

/// The probes of a connection, [`PROBE_EVERY`] apart. The client's come first, because a SYN can confuse the connection
/// tracking of a half-closed connection's server.
const CLIENT_PROBES: u8 = 2;
const PROBES: u8 = CLIENT_PROBES + 2;

/// A half-closed connection is probed once it has been silent for this long. Most finish sooner.
const SILENCE: Duration = Duration::from_secs(2);

/// The probes of the drained backends' connections.
#[derive(Debug, Default)]
pub(in crate::control) struct DrainProbes {
    /// The drained backends, each with the time at which its drain began.
    backends: HashMap<(ServiceKey, BackendId), Instant>,
    /// The position of the search for their connections, while it runs.
    search: Option<ScanCursor>,
    /// The records that have become half-closed or dormant since the last turn.
    changed: Vec<Record>,
    /// The number of probes that each connection has had, by the time of the next one.
    queue: BTreeMap<(Instant, Connection), u8>,
    /// The connections in `queue`.
    waiting: HashSet<Connection>,
    limit: RateLimit<PER_SECOND>,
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
        let Some(current) = current.filter(|current| current.is_dormant() && self.concerns(context, current))
        else {
            return;
        };
        context.actions.push(Action::Update(vec![current.refreshed()]));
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
                let idle = Duration::from_millis(record.idle_ms.into());
                let after = if record.is_dormant() { Duration::ZERO } else { SILENCE.saturating_sub(idle) };
                self.insert(context.now + after, (record.key, record.created_at), 0);
            }
        }
        for _ in 0..BURST {
            let Some(first) = self.queue.first_entry().filter(|first| first.key().0 <= context.now) else {
                return;
            };
            if !self.limit.admit(context.now) {
                return;
            }
            let ((_, connection), sent) = first.remove_entry();
            self.waiting.remove(&connection);
            let Some(record) = open_record(context, connection).filter(|record| self.is_own(context, record))
            else {
                continue;
            };
            if sent < CLIENT_PROBES {
                context.probe_client(&record);
            } else if record.is_dormant() && keeps_half_closed(context.view) {
                counters.send(context, &record, HARMLESS_PROBE);
            }
            if sent + 1 < PROBES {
                self.insert(context.now + PROBE_EVERY, connection, sent + 1);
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

    fn insert(&mut self, at: Instant, connection: Connection, sent: u8) {
        if self.waiting.insert(connection) {
            self.queue.insert((at, connection), sent);
        }
    }
}

/// Whether the record does not show if its connection is open.
const fn is_in_doubt(record: &Record) -> bool {
    record.is_half_closed() || record.is_dormant() && matches!(record.state, FlowState::Established)
}
