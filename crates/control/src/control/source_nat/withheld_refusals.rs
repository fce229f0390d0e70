//! Withholds the last refusal of a SYN while its backend may only be restarting. The client's retransmission is then the
//! next attempt, as a proxy's own would be.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use phalanx_flow::{BackendId, FlowEvent, FlowKey, Record};

/// Refusals are withheld for this long after a backend's first. Clients retransmit a SYN at least once by then, and one that
/// wants to fail fast waits only at the start of an outage.
pub(in crate::control) const WITHHELD_FOR: Duration = Duration::from_secs(3);

/// The most refusals that are withheld, in about 10 MB. Further ones pass to their clients.
const MAX_WITHHELD: usize = 1 << 16;

/// The backends that refuse SYNs, and the refusals that their clients have not seen.
#[derive(Debug, Default)]
pub(super) struct WithheldRefusals {
    outages: HashMap<BackendId, Outage>,
    /// By the time at which the client gets the refusal.
    queue: BTreeMap<(Instant, FlowKey), FlowEvent>,
}

/// A backend's first refusal since it last completed a handshake.
#[derive(Clone, Copy, Debug)]
struct Outage {
    since: Instant,
    /// The creation time of the refused record. An earlier handshake that completes now does not end the outage.
    created_at: u64,
}

impl WithheldRefusals {
    /// Notes that the record's backend has refused its SYN.
    pub(super) fn handle_refusal(&mut self, now: Instant, record: &Record) {
        self.outages.entry(record.backend).or_insert(Outage { since: now, created_at: record.created_at });
    }

    /// Ends the outage of the record's backend, if the record shows a complete handshake that began after the first
    /// refusal.
    pub(super) fn handle_record(&mut self, record: &Record) {
        let is_later = |outage: &Outage| record.created_at > outage.created_at;
        if self.outages.get(&record.backend).is_some_and(is_later) && record.handshake().is_complete() {
            self.outages.remove(&record.backend);
        }
    }

    /// Withholds the refusal if any backend in `refused_by` began to refuse less than [`WITHHELD_FOR`] ago, and so may
    /// only be restarting. Returns whether the refusal is withheld.
    pub(super) fn withhold(&mut self, now: Instant, refusal: &FlowEvent, refused_by: &[BackendId]) -> bool {
        let outages = refused_by.iter().filter_map(|backend| self.outages.get(backend));
        match outages.map(|outage| outage.since + WITHHELD_FOR).max() {
            Some(until) if now < until && self.queue.len() < MAX_WITHHELD => {
                self.queue.insert((until, refusal.record.key), *refusal);
                true
            }
            _ => false,
        }
    }

    /// The next refusal whose time is over. Its SYN may have been retransmitted and accepted since.
    pub(super) fn poll_due(&mut self, now: Instant) -> Option<FlowEvent> {
        self.queue.first_entry().filter(|first| first.key().0 <= now).map(|first| first.remove())
    }

    /// Forgets the outages of the backends that `keep` rejects.
    pub(super) fn retain(&mut self, keep: impl Fn(&BackendId) -> bool) {
        self.outages.retain(|backend, _| keep(backend));
    }
}
