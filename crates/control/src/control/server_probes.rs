//! Asks the server of a flow with source NAT whether it still has the connection
//! (docs/contributing/design/source-nat.md).
//!
//! Anyone can forge a server's RST, so it only causes a probe. The probe's acknowledgment number is a keyed hash of the
//! record, and a server without the socket returns it in a RST. Only that, or a RST of the client, ends the record.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use phalanx_flow::entry::TIMESTAMP_MS_BITS;
use phalanx_flow::{FlowEvent, FlowKey, FlowState, Method, Record};
use phalanx_forwarder::rewrite::reset_probe;
use phalanx_replication::RateLimit;

use super::Control;

/// The pauses between the probes that follow a RST. Linux's connection tracking drops them for 10 s after it.
const PAUSES: &[Duration] = &[Duration::from_secs(1), Duration::from_secs(4), Duration::from_secs(7)];

/// No younger connection is probed. A server that has missed the handshake's ACK answers as if it had no socket, until it
/// has retransmitted its SYN-ACK after 1 s.
pub(super) const MIN_AGE: Duration = Duration::from_secs(2);

/// The most probes per second, and in one turn.
const PER_SECOND: u32 = 10_000;
const BURST: usize = 200;

/// The most flows that wait for a probe, in about 15 MB. A flow that finds no room is probed once it is dormant.
const MAX_WAITING: usize = 1 << 16;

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
pub(super) struct ServerProbes {
    /// By the time of the next probe: the flow and its creation time.
    queue: BTreeMap<(Instant, FlowKey, u64), Cause>,
    /// The flows in `queue`.
    waiting: HashSet<(FlowKey, u64)>,
    limit: RateLimit<PER_SECOND>,
    pub(super) counters: ServerProbeCounters,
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
    pub(super) fn ask_once(&mut self, at: Instant, record: &Record) {
        self.add(at, record, Cause::Silence);
    }

    fn add(&mut self, at: Instant, record: &Record, cause: Cause) {
        if self.waiting.len() < MAX_WAITING && self.waiting.insert((record.key, record.created_at)) {
            self.queue.insert((at, record.key, record.created_at), cause);
        }
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.queue.first_key_value().is_some_and(|((at, ..), _)| *at <= now)
    }
}

impl Control {
    /// Handles [`FlowEventKind::ServerReset`](phalanx_flow::FlowEventKind::ServerReset).
    pub(super) fn handle_server_reset(&mut self, now: Instant, event: &FlowEvent) {
        let record = &event.record;
        if event.sequence != self.probe_number(record) {
            let age_ms = self.forwarder.timestamp().saturating_sub(record.created_at) >> TIMESTAMP_MS_BITS;
            let first = now + MIN_AGE.saturating_sub(Duration::from_millis(age_ms));
            self.server_probes.add(first, record, Cause::Reset(PAUSES));
        } else if let Some(current) = self.open_record(&record.key, record.created_at) {
            self.server_probes.counters.ended += 1;
            self.end_flow(now, &current);
        }
    }

    /// Probes a connection whose client has just sent a FIN, unless it closes soon. The client's last ACK can overtake
    /// replication and pass only the backup, which has not seen the server's FIN.
    pub(super) fn watch_closing_flow(&mut self, now: Instant, record: &Record) {
        if record.state == FlowState::Closing
            && record.backend.uses(Method::Snat)
            && self.planner.follows_servers
        {
            self.server_probes.ask_once(now + MIN_AGE, record);
        }
    }

    pub(super) fn probe_servers_if_due(&mut self, now: Instant) {
        for _ in 0..BURST {
            let probes = &mut self.server_probes;
            if !probes.is_due(now) || !probes.limit.admit(now) {
                return;
            }
            let Some(((_, key, created_at), cause)) = probes.queue.pop_first() else { return };
            probes.waiting.remove(&(key, created_at));
            let Some(record) = self.open_record(&key, created_at) else { continue };
            if self.forwarder.probe_server(&record, self.probe_number(&record)).is_ok() {
                self.server_probes.counters.sent += 1;
            }
            match cause {
                Cause::Silence => {}
                Cause::Reset([pause, later @ ..]) => {
                    self.server_probes.add(now + *pause, &record, Cause::Reset(later))
                }
                // The server's firewall may drop all probes. If its RST was real, the client has no socket either, and
                // answers with a RST.
                Cause::Reset([]) => _ = self.forwarder.send_to_client(&reset_probe(&key)),
            }
        }
    }

    fn probe_number(&self, record: &Record) -> u32 {
        (self.planner.secret_hash(record) >> u32::BITS) as u32
    }

    /// The connection's record, if its handshake is complete and it has not been reset.
    fn open_record(&self, key: &FlowKey, created_at: u64) -> Option<Record> {
        self.forwarder.get(key).filter(|record| {
            record.created_at == created_at
                && matches!(record.state, FlowState::Established | FlowState::Closing)
        })
    }
}
