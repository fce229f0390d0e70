//! Flow expiry.
//!
//! Only the owner knows the packets of an established flow, so it decides once no holder has seen one: the record becomes
//! dormant, or is removed and its end announced. Every holder is notified of the packets of an ended flow, and removes that
//! record on its own. With source NAT, a half-closed flow expires as an established one does.

use std::time::{Duration, Instant};

use phalanx_flow::{FlowFlags, FlowKey, FlowState, MemberId, Record};

use super::idle_records::{BACKUP_WAIT, OWNER_WAIT, Waiting};
use super::tombstones::SEEN_SLACK;
use super::{Flows, Item, Replicator, aged};

/// [`SEEN_SLACK`] in milliseconds.
pub(super) const IDLE_SLACK_MS: u32 = SEEN_SLACK.as_millis() as u32;

/// Maximum number of idle records that wait for a reply. The forwarder reports further ones again in its next scan.
const MAX_WAITING: usize = 65_536;

impl Replicator {
    /// Notes that the caller has removed a flow that had ended and had been idle for `idle_ms`. Call this only for flows
    /// that [need replication](Self::needs_replication).
    pub fn handle_removal(&mut self, now: Instant, key: FlowKey, created_at: u64, idle_ms: u32) {
        self.advance(now);
        let is_protected = self.unprotected.remove(&key).is_none();
        self.finish(key, created_at, self.seen(idle_ms, self.now), is_protected);
    }

    /// Removes an idle flow to make room, unless it has changed or seen a packet since `record` was read. Returns whether it did.
    /// The other holders remove their records too, because a repair would bring the flow back.
    pub fn evict_idle(&mut self, now: Instant, flows: &mut dyn Flows, record: &Record) -> bool {
        self.advance(now);
        let current = flows.get(&record.key).filter(|current| {
            (current.created_at, current.update) == (record.created_at, record.update)
                && current.idle_ms >= record.idle_ms
        });
        current.is_some_and(|current| self.remove(flows, &current, self.now, true))
    }

    /// Asks the backups of an own flow for its last packet. Their replies refresh the record.
    pub fn query_backups(&mut self, record: &Record) {
        let Record { key, created_at, .. } = *record;
        for backup in self.holders(&key, created_at).into_iter().skip(1).flatten() {
            self.push(backup, Item::IdleQuery { key, created_at });
        }
    }

    /// Adds the tombstone of an own flow that has ended. The end is announced only if some member may lack the flow's
    /// last update, or keeps the flow in its cache.
    fn finish(&mut self, key: FlowKey, created_at: u64, seen: Instant, is_protected: bool) {
        if !self.is_own(&key, created_at) {
            return;
        }
        if is_protected && self.is_steady() && self.view.as_ref().is_some_and(|view| view.caches.is_empty()) {
            self.ended.insert(self.now, key, created_at, seen);
        } else {
            self.announce_end(key, created_at, seen);
        }
    }

    pub(super) fn expire(&mut self, flows: &mut dyn Flows, record: Record, urgent: bool) {
        let Record { key, created_at, .. } = record;
        if record.state == FlowState::Established || record.is_half_closed() {
            if self.idle.len() < MAX_WAITING && self.idle.insert(self.now, record) {
                self.query_idle(flows, &key);
            }
        } else if self.remove(flows, &record, self.now, false) && (urgent || self.needs_replication(&record))
        {
            let is_protected = !record.state.is_live() && record.flags.has(FlowFlags::PROTECTED);
            self.finish(key, created_at, self.seen(record.idle_ms, self.now), is_protected);
        }
    }

    /// Sends the next idle query for a waiting flow, or retires the flow if no owner or backup is left to ask or the
    /// wait has timed out.
    pub(super) fn query_idle(&mut self, flows: &mut dyn Flows, key: &FlowKey) {
        let Some(waiting) = self.idle.get(key).cloned() else { return };
        let own = self.is_own(key, waiting.record.created_at);
        let waited = self.now.saturating_duration_since(waiting.since);
        let holders = self.holders(key, waiting.record.created_at);
        // An owner asks its backups in turn. A backup asks the owner.
        let asked = if own { &holders[1..] } else { &holders[..1] };
        let other = asked.iter().copied().flatten().find(|member| {
            *member != self.config.local
                && self.is_live(*member)
                && self.is_enabled()
                && !waiting.idle_at.contains(member)
        });
        match other {
            // There is no other holder, or none has seen a packet.
            None => {
                self.retire(flows, &waiting, own);
            }
            Some(_) if waited >= if own { BACKUP_WAIT } else { OWNER_WAIT } => {
                self.counters.unanswered += 1;
                self.retire(flows, &waiting, false);
            }
            Some(other) => {
                self.push(other, Item::IdleQuery { key: *key, created_at: waiting.record.created_at });
                self.idle.asked(self.now, key, Some(other));
            }
        }
    }

    pub(super) fn handle_idle_reply(
        &mut self,
        flows: &mut dyn Flows,
        from: MemberId,
        key: &FlowKey,
        created_at: u64,
        theirs: Option<u32>,
    ) {
        let Some(waiting) = self.idle.get(key).cloned() else {
            // This may be the reply to `query_backups`. An idle time that differs only by its time in transit is no news.
            if let Some(theirs) = theirs
                && flows.get(key).is_some_and(|ours| {
                    ours.created_at == created_at && theirs.saturating_add(IDLE_SLACK_MS) < ours.idle_ms
                })
            {
                flows.touch(key, theirs);
            }
            return;
        };
        if waiting.asked != Some(from) || waiting.record.created_at != created_at {
            return;
        }
        let ours = aged(waiting.record.idle_ms, waiting.since, self.now);
        match theirs {
            Some(theirs) if theirs.saturating_add(IDLE_SLACK_MS) < ours => {
                self.idle.remove(key);
                flows.touch(key, theirs);
            }
            // The owner has the record, and will make it dormant or announce its end. Keep querying, in case it sees a packet.
            Some(_) if !self.is_own(key, created_at) => {}
            // Another backup may have seen it.
            _ if self.is_own(key, created_at) => {
                self.idle.note_idle_at(key, from);
                self.query_idle(flows, key);
            }
            _ => self.retire(flows, &waiting, false),
        }
    }

    /// Ends the wait for an idle flow. Its owner makes the record dormant if it can, and otherwise it is removed.
    fn retire(&mut self, flows: &mut dyn Flows, waiting: &Waiting, announce: bool) {
        let record = &waiting.record;
        self.idle.remove(&record.key);
        if self.is_own(&record.key, record.created_at)
            && let Some(dormant) = flows.make_dormant(record)
        {
            self.replicate(dormant);
        } else {
            self.remove(flows, record, waiting.since, announce);
        }
    }

    /// The time of the last packet, given the idle time `idle_ms` at `at`.
    pub(super) fn seen(&self, idle_ms: u32, at: Instant) -> Instant {
        at.checked_sub(Duration::from_millis(idle_ms.into())).unwrap_or(self.started)
    }

    /// Removes a record that was idle at `at`, unless it has seen a packet or its tuple was reused since. Returns
    /// whether it did.
    fn remove(&mut self, flows: &mut dyn Flows, record: &Record, at: Instant, announce: bool) -> bool {
        let (key, created_at) = (record.key, record.created_at);
        if !flows.remove(&key, created_at, record.idle_ms) {
            return false;
        }
        // Remove it whatever its version: for UDP, an earlier record may have replaced the counted one.
        self.unprotected.remove(&key);
        if announce {
            self.announce_end(key, created_at, self.seen(record.idle_ms, at));
        }
        true
    }

    fn announce_end(&mut self, key: FlowKey, created_at: u64, seen: Instant) {
        let (holders, caches) = self.recipients(&key, created_at);
        self.note_end(&key, created_at, seen);
        for to in holders {
            self.push_end(to, key, created_at, seen, false);
        }
        for to in caches {
            self.push_end(to, key, created_at, seen, true);
        }
    }

    /// Notifies `to` of the end of a flow whose last packet was at `seen`.
    pub(super) fn push_end(
        &mut self,
        to: MemberId,
        key: FlowKey,
        created_at: u64,
        seen: Instant,
        cache: bool,
    ) {
        self.push(to, Item::End { key, created_at, idle_ms: aged(0, seen, self.now), cache });
    }

    /// Adds a tombstone and drops all pending work for the flow. Its records are no longer sent or accepted, unless
    /// they have seen a later packet.
    pub(super) fn note_end(&mut self, key: &FlowKey, created_at: u64, seen: Instant) {
        self.ended.insert(self.now, *key, created_at, seen);
        self.idle.remove_up_to(key, created_at);
        self.forget_unprotected(key, created_at);
        for peer in self.peers.values_mut() {
            peer.outbox.forget(key, created_at);
        }
    }
}
