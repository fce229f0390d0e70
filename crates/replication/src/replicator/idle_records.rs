//! Idle records that wait for another holder's reply before they are removed.
//!
//! ```text
//!                    Expired, another holder is live
//!  (not waiting) ────────────────────────────────► WAITING ──┐ retry: ask again
//!        ▲                                            │  ▲───┘
//!        │  newer packet there: touch                 │
//!        ├────────────────────────────────────────────┤
//!        │  owner:  idle there too, or no entry there, at every backup in turn: remove, announce the end
//!        │  owner:  no answer in BACKUP_WAIT: remove here, announce nothing
//!        │  others: no entry at the owner, or no end from it in OWNER_WAIT: remove here
//!        │  both:   the flow sees a packet, is replaced, or its end is announced
//!        └────────────────────────────────────────────┘
//! ```
//! Where it can, the owner makes the record dormant instead of removing it, and replicates that.
//! Every path out of WAITING has a timeout, so no record stays forever.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use phalanx_flow::{FlowKey, MemberId, Record};

/// Retry interval of an idle query: several round trips, and short compared with any linger time.
pub(super) const RETRY: Duration = Duration::from_secs(1);
/// Time that an owner waits for its backup's reply. A live peer replies in milliseconds.
pub(super) const BACKUP_WAIT: Duration = Duration::from_secs(5);
/// Time that another holder waits for the owner to end the flow: the owner's own wait, plus time for a reconnect.
pub(super) const OWNER_WAIT: Duration = Duration::from_secs(30);

/// One idle entry.
#[derive(Clone, Debug)]
pub(super) struct Waiting {
    /// The entry as it was when it expired.
    pub(super) record: Record,
    /// The time when it expired.
    pub(super) since: Instant,
    /// The member that was queried last.
    pub(super) asked: Option<MemberId>,
    /// Members that have replied that they saw no later packet.
    pub(super) idle_at: BTreeSet<MemberId>,
    next: Instant,
}

#[derive(Debug, Default)]
pub(super) struct IdleFlows {
    waiting: HashMap<FlowKey, Waiting>,
    timers: BTreeSet<(Instant, FlowKey)>,
}

impl IdleFlows {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Adds an expired record. Returns `false` if a record with the same creation time is already waiting.
    pub(super) fn insert(&mut self, now: Instant, record: Record) -> bool {
        if self.waiting.get(&record.key).is_some_and(|known| known.record.created_at == record.created_at) {
            return false;
        }
        self.remove(&record.key);
        self.waiting.insert(
            record.key,
            Waiting { record, since: now, asked: None, idle_at: BTreeSet::new(), next: now },
        );
        self.timers.insert((now, record.key));
        true
    }

    pub(super) fn get(&self, key: &FlowKey) -> Option<&Waiting> {
        self.waiting.get(key)
    }

    pub(super) fn remove(&mut self, key: &FlowKey) -> Option<Waiting> {
        let waiting = self.waiting.remove(key)?;
        self.timers.remove(&(waiting.next, *key));
        Some(waiting)
    }

    /// Stops waiting for `key` if its record was created at or before `created_at`.
    pub(super) fn remove_up_to(&mut self, key: &FlowKey, created_at: u64) {
        if self.waiting.get(key).is_some_and(|waiting| waiting.record.created_at <= created_at) {
            self.remove(key);
        }
    }

    /// Notes that `peer` has not seen the flow either.
    pub(super) fn note_idle_at(&mut self, key: &FlowKey, peer: MemberId) {
        if let Some(waiting) = self.waiting.get_mut(key) {
            waiting.idle_at.insert(peer);
        }
    }

    /// Notes that `peer` was queried, and schedules the next query after [`RETRY`].
    pub(super) fn asked(&mut self, now: Instant, key: &FlowKey, peer: Option<MemberId>) {
        if let Some(waiting) = self.waiting.get_mut(key) {
            self.timers.remove(&(waiting.next, *key));
            waiting.asked = peer;
            waiting.next = now + RETRY;
            self.timers.insert((waiting.next, *key));
        }
    }

    /// The earliest time at which [`IdleFlows::due`] returns a flow.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.timers.first().map(|&(at, _)| at)
    }

    /// The flows whose timer has expired.
    pub(super) fn due(&self, now: Instant) -> Vec<FlowKey> {
        self.timers.iter().take_while(|&&(at, _)| at <= now).map(|&(_, key)| key).collect()
    }
}
