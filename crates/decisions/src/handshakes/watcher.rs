//! Finds the handshakes that fail, by comparing successive scans of the half-open flows.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_flow::key::TCP;
use phalanx_flow::{FlowFlags, FlowKey, FlowState, Record};

/// A handshake has failed if it is still open after this time. Clients retransmit a SYN after 1 s (RFC 6298 §2.1), and
/// old ones after 3 s.
pub const PATIENCE: Duration = Duration::from_secs(4);

/// A SYN that follows the first one sooner is a duplicate, and no retransmission.
const RETRANSMISSION_AFTER: Duration = Duration::from_millis(500);

/// A client that abandons two handshakes within this time is trying again.
const REPEATS_WITHIN: Duration = Duration::from_secs(60);

/// The most handshakes and clients that are remembered, which is the default of `max_half_open`.
const MAX_TRACKED: usize = 1 << 16;

/// The most lookups of vanished records after one scan. A flood evicts far more, and with XDP each is a system call.
const MAX_LOOKUPS: usize = 4096;

/// How a handshake has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The client has retransmitted its SYN.
    Retried,
    /// The client has sent one SYN.
    Abandoned,
    /// Like `Abandoned`, and the client has recently abandoned another handshake with the same port. Clients with a
    /// short timeout do that, but a port scan or a flood from random addresses does not.
    AbandonedAgain,
    /// The handshake has completed after it was reported as failed, so its completion is no sign of a working path.
    CompletedLate,
}

/// Tracks the handshakes that are open.
#[derive(Debug, Default)]
pub struct Watcher {
    open: HashMap<FlowKey, Handshake>,
    /// When each client last abandoned a handshake, by its address, the VIP and the port.
    abandoned: HashMap<(IpAddr, IpAddr, [u8; 2]), Instant>,
}

#[derive(Debug)]
struct Handshake {
    record: Record,
    first_syn: Instant,
    scanned: Instant,
    is_retried: bool,
    is_reported: bool,
    /// Its completion may have been missed.
    is_excused: bool,
}

/// Whether a record is that of a TCP handshake in progress. A UDP flow with one datagram is half-open too, and so is a
/// connection that was recovered without its SYN.
pub fn is_opening(record: &Record) -> bool {
    (record.state, record.key.protocol) == (FlowState::HalfOpen, TCP)
        && !record.flags.has(FlowFlags::RECOVERED)
}

impl Watcher {
    /// Takes a scan of the half-open records, and returns the handshakes that have failed since the previous one.
    /// `has_record` tells whether the flow table has a flow in any state.
    pub fn handle_scan(
        &mut self,
        now: Instant,
        records: impl Iterator<Item = Record>,
        has_record: impl Fn(&FlowKey) -> bool,
    ) -> Vec<(Record, Failure)> {
        for record in records.filter(is_opening) {
            self.track(now, record);
        }

        let mut failed = Vec::new();
        let mut late = Vec::new();
        let mut lookups = 0;
        for (key, handshake) in self.open.iter_mut().filter(|(_, handshake)| !handshake.is_excused) {
            let has_failed = if handshake.scanned == now {
                now >= handshake.first_syn + PATIENCE
            } else if lookups < MAX_LOOKUPS {
                // A half-open record that has left no established one behind has expired or was evicted.
                lookups += 1;
                let has_completed = has_record(key);
                if has_completed && handshake.is_reported {
                    late.push((handshake.record, Failure::CompletedLate));
                }
                !has_completed
            } else {
                false
            };
            if has_failed && !handshake.is_reported {
                handshake.is_reported = true;
                failed.push((handshake.record, handshake.is_retried));
            }
        }
        self.open.retain(|_, handshake| handshake.scanned == now);
        self.abandoned.retain(|_, at| now < *at + REPEATS_WITHIN);

        let mut failures = Vec::new();
        for (record, is_retried) in failed {
            let how = if is_retried { Failure::Retried } else { self.abandon(now, &record.key) };
            failures.push((record, how));
        }
        failures.extend(late);
        failures
    }

    /// Notes that the scan at `now` has this half-open record.
    fn track(&mut self, now: Instant, record: Record) {
        let last_syn = now.checked_sub(Duration::from_millis(record.idle_ms.into())).unwrap_or(now);
        if let Some(known) = self.open.get_mut(&record.key) {
            known.is_retried |= last_syn >= known.first_syn + RETRANSMISSION_AFTER;
            known.scanned = now;
        } else if self.open.len() < MAX_TRACKED {
            let new = Handshake {
                record,
                first_syn: last_syn,
                scanned: now,
                is_retried: false,
                is_reported: false,
                is_excused: false,
            };
            self.open.insert(record.key, new);
        }
    }

    /// Counts none of the last scan's open handshakes as failed. A connection that finds the flow table full keeps its half-open
    /// record.
    pub fn excuse_open(&mut self) {
        for handshake in self.open.values_mut() {
            handshake.is_excused = true;
        }
    }

    /// Records that a client has given up after one SYN, and tells whether it has done so before.
    fn abandon(&mut self, now: Instant, key: &FlowKey) -> Failure {
        if self.abandoned.len() >= MAX_TRACKED {
            self.abandoned.clear();
        }
        let client = (key.source_address(), key.destination_address(), key.destination_port);
        if self.abandoned.insert(client, now).is_some() {
            Failure::AbandonedAgain
        } else {
            Failure::Abandoned
        }
    }
}
