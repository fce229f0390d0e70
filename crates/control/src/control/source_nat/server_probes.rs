//! Asks the server of a flow with source NAT whether it still has the connection.
//!
//! Anyone can forge a server's RST, so it only causes a probe. The probe is a SYN whose sequence number is a keyed hash of
//! the record. Only a SYN-ACK or RST that acknowledges it, or a RST of the client, ends the record.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use phalanx_flow::entry::TIMESTAMP_MS_BITS;
use phalanx_flow::source_nat::probe_sequence;
use phalanx_flow::{FlowKey, FlowState, Method, Record};
use phalanx_forwarder::rewrite::reset_probe;
use phalanx_replication::RateLimit;

use crate::control::scans::{Action, Context};

/// The pauses between the probes that follow a RST. A probe may be lost, or meet a socket that is still closing.
const PAUSES: &[Duration] = &[Duration::from_secs(1), Duration::from_secs(4), Duration::from_secs(7)];

/// No younger connection is probed. A server that has sent a SYN cookie has no socket until a segment of the client arrives.
pub(in crate::control) const MIN_AGE: Duration = Duration::from_secs(2);

/// A short connection that closed as a member failed is younger than this when the failure is confirmed, with any profile.
pub(in crate::control) const CLOSED_UNSEEN_WITHIN: Duration = Duration::from_secs(10);

/// For up to this long after a close, the socket of a Linux server may answer a probe as a living one does.
pub(in crate::control) const TIME_WAIT: Duration = Duration::from_secs(65);

/// The most probes per second, and in one turn.
pub(in crate::control) const PER_SECOND: u32 = 10_000;
const BURST: usize = 200;

/// The most flows that wait for a probe, in about 15 MB. A flow that finds no room is probed once it is dormant.
const MAX_WAITING: usize = 1 << 16;

/// A flow, and the creation time of its record.
type Connection = (FlowKey, u64);

/// Counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerProbeCounters {
    /// Probes that were sent.
    pub sent: u64,
    /// Connections whose server has confirmed that they have ended.
    pub ended: u64,
}

/// The flows whose servers are being asked.
#[derive(Debug, Default)]
pub(in crate::control) struct ServerProbes {
    /// By the time of the next probe.
    queue: BTreeMap<(Instant, Connection), Cause>,
    /// The connections in `queue`, each with that time.
    waiting: HashMap<Connection, Instant, foldhash::quality::RandomState>,
    limit: RateLimit<PER_SECOND>,
    pub(in crate::control) counters: ServerProbeCounters,
}

/// Why a flow is probed.
#[derive(Clone, Copy, Debug)]
enum Cause {
    /// It is dormant or closing, and gets one probe.
    Silence,
    /// Its server seems to have sent a RST. These are the pauses before the probes after the next one.
    Reset(&'static [Duration]),
}

impl ServerProbes {
    /// Probes a flow once.
    pub(in crate::control) fn ask_once(&mut self, at: Instant, record: &Record) {
        self.add(at, record, Cause::Silence);
    }

    /// Probes a connection whose client has just sent a FIN, unless it closes soon. The client's last ACK can overtake
    /// replication and pass only the backup, which has not seen the server's FIN.
    pub(in crate::control) fn watch_if_closing(&mut self, now: Instant, record: &Record) {
        if record.state == FlowState::Closing && record.backend.uses(Method::Snat) {
            self.ask_once(now + MIN_AGE, record);
        }
    }

    pub(in crate::control) fn is_due(&self, now: Instant) -> bool {
        self.queue.first_key_value().is_some_and(|((at, _), _)| *at <= now)
    }

    /// Cancels the probe of a connection that has ended, as nearly all closing ones do.
    pub(super) fn handle_record(&mut self, record: &Record) {
        let connection = (record.key, record.created_at);
        if record.state == FlowState::Reset
            && let Some(at) = self.waiting.remove(&connection)
        {
            self.queue.remove(&(at, connection));
        }
    }

    /// Handles [`FlowEventKind::ServerReset`](phalanx_flow::FlowEventKind::ServerReset).
    pub(super) fn handle_server_reset(&mut self, context: &Context<'_>, record: &Record) {
        let first = context.now + MIN_AGE.saturating_sub(age(record, context.forwarder.timestamp()));
        self.add(first, record, Cause::Reset(PAUSES));
    }

    /// Handles [`FlowEventKind::ServerGone`](phalanx_flow::FlowEventKind::ServerGone).
    pub(super) fn handle_server_gone(&mut self, context: &mut Context<'_>, record: &Record) {
        if let Some(current) = open_record(context, (record.key, record.created_at)) {
            self.counters.ended += 1;
            context.actions.push(Action::End(current));
        }
    }

    /// Sends the probes that are due.
    pub(super) fn handle_timeout(&mut self, context: &Context<'_>) {
        for _ in 0..BURST {
            let Some(first) = self.queue.first_entry().filter(|first| first.key().0 <= context.now) else {
                return;
            };
            let (_, connection) = *first.key();
            let record = open_record(context, connection);
            if record.is_some() && !self.limit.admit(context.now) {
                return;
            }
            let cause = first.remove();
            self.waiting.remove(&connection);
            if let Some(record) = record {
                self.probe(context, &record, cause);
            }
        }
    }

    fn probe(&mut self, context: &Context<'_>, record: &Record, cause: Cause) {
        let sequence = probe_sequence(context.planner.secret_hash(record));
        if context.forwarder.probe_server(record, sequence).is_ok() {
            self.counters.sent += 1;
        }
        match cause {
            Cause::Silence => {}
            Cause::Reset([pause, later @ ..]) => self.add(context.now + *pause, record, Cause::Reset(later)),
            // The server's firewall may drop all probes. If its RST was real, the client has no socket either, and
            // answers with a RST.
            Cause::Reset([]) => _ = context.forwarder.send_to_client(&reset_probe(&record.key)),
        }
    }

    fn add(&mut self, at: Instant, record: &Record, cause: Cause) {
        let connection = (record.key, record.created_at);
        // A probe that waits for the end of `TIME_WAIT` must not hold up an earlier one.
        if let Some(&later) = self.waiting.get(&connection)
            && later > at + MIN_AGE
            && matches!(self.queue.get(&(later, connection)), Some(Cause::Silence))
        {
            self.waiting.remove(&connection);
            self.queue.remove(&(later, connection));
        }
        if self.waiting.len() < MAX_WAITING && !self.waiting.contains_key(&connection) {
            self.waiting.insert(connection, at);
            self.queue.insert((at, connection), cause);
        }
    }
}

/// The time since the record's SYN, when the forwarder's clock shows `timestamp`.
pub(in crate::control) const fn age(record: &Record, timestamp: u64) -> Duration {
    Duration::from_millis(timestamp.saturating_sub(record.created_at) >> TIMESTAMP_MS_BITS)
}

/// The connection's record, if its handshake is complete and it has not been reset.
fn open_record(context: &Context<'_>, (key, created_at): Connection) -> Option<Record> {
    context.forwarder.get(&key).filter(|record| {
        record.created_at == created_at && matches!(record.state, FlowState::Established | FlowState::Closing)
    })
}

#[cfg(test)]
mod tests {
    use phalanx_flow::{BackendId, FlowFlags};

    use super::*;

    #[test]
    fn only_a_distant_single_probe_gives_way_to_an_earlier_one() {
        let now = crate::test_epoch();
        let backend = BackendId::new([10, 0, 1, 1].into(), Method::Snat, 80);
        let (state, flags) = (FlowState::Established, FlowFlags::default());
        let record =
            Record { key: FlowKey::NONE, backend, created_at: 17, update: 2, state, flags, idle_ms: 0 };
        for (cause, wait, gives_way) in [
            (Cause::Silence, TIME_WAIT, true),
            (Cause::Silence, MIN_AGE, false),
            (Cause::Reset(PAUSES), TIME_WAIT, false),
        ] {
            let mut probes = ServerProbes::default();
            probes.add(now + wait, &record, cause);
            probes.ask_once(now, &record);
            assert_eq!((probes.is_due(now), probes.queue.len()), (gives_way, 1), "{cause:?} after {wait:?}");
        }
    }
}
