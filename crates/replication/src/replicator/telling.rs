//! Who is told of a flow, and whether it is worth telling.

use phalanx_flow::{FlowFlags, FlowKey, FlowState, MemberId, Record};

use super::{Event, Item, Peer, Policy, Replicator};
use crate::ranking::holders_of;

/// No flow's key. A touch of it tells the time, and means nothing to earlier releases.
pub(super) const TIME: FlowKey = FlowKey { family: 6, ..FlowKey::NONE };

impl Replicator {
    /// Tells a peer that has just connected which `created_at` a connection would get here. Its clock may be behind, and its first SYN may be of a
    /// tuple whose last record it does not meet.
    pub fn tell_time(&mut self, to: MemberId, created_at: u64) {
        if self.is_enabled()
            && let Some(peer) = self.peers.get_mut(&to)
        {
            peer.asks.push_back(Item::Touch { key: TIME, created_at, idle_ms: 0 });
        }
    }

    /// Tells all who should know of the flow, and counts it as unprotected if it is ours.
    pub(super) fn replicate(&mut self, record: Record) {
        if !self.may_tell(&record) {
            return;
        }
        let (holders, caches) = self.audience(&record.key, record.created_at);
        if self.is_own(&record.key, record.created_at) {
            let missing = self.backups_of_own(&record.key, record.created_at);
            self.note_unprotected(record.key, (record.created_at, record.update), missing);
        } else {
            self.forget_unprotected(&record.key, record.created_at);
        }
        for to in holders {
            self.push(to, Item::Associate { record, cache: false });
        }
        for to in caches {
            self.push(to, Item::Associate { record, cache: true });
        }
    }

    /// Rule 9: all who are not told of this connection forget the tuple's earlier ones. Nobody remembers who has learned them.
    pub(super) fn unteach(&mut self, record: &Record) {
        if !self.may_tell(record) {
            return;
        }
        let (holders, caches) = self.audience(&record.key, record.created_at);
        let live = self.view.iter().flat_map(|view| view.live.iter().copied());
        let others: Vec<MemberId> = live.filter(|to| !holders.contains(to) && !caches.contains(to)).collect();
        for to in others {
            self.push_end(to, record.key, record.created_at.saturating_sub(1), self.now, true);
        }
    }

    /// The other holders of a flow under the table in force, the pending one and the earlier ones, and the other members with a cache: all who are told of the flow.
    pub(super) fn audience(&self, key: &FlowKey, created_at: u64) -> (Vec<MemberId>, Vec<MemberId>) {
        let Some(view) = &self.view else { return Default::default() };
        let reachable = |member: &MemberId| *member != self.config.local && view.live.contains(member);
        let mut holders: Vec<MemberId> = Vec::with_capacity(4);
        for ranking in view.tables() {
            for member in holders_of(ranking, ranking.row_of(key, created_at)).filter(reachable) {
                if !holders.contains(&member) {
                    holders.push(member);
                }
            }
        }
        let caches = view
            .caches
            .iter()
            .copied()
            .filter(|member| reachable(member) && !holders.contains(member))
            .collect();
        (holders, caches)
    }

    /// Tells the owner, under every table, that a packet was seen; and its backups, while it is suspected and may hear nothing of us, or of
    /// a flow that has ended.
    pub(super) fn touch(&mut self, record: &Record) {
        let Some(view) = &self.view else { return };
        let mut holders: Vec<MemberId> = Vec::with_capacity(4);
        for ranking in view.tables() {
            for holder in holders_of(ranking, ranking.row_of(&record.key, record.created_at)) {
                if holder != self.config.local && !holders.contains(&holder) {
                    holders.push(holder);
                }
                if record.state.is_live() && !view.suspects.contains(&holder) {
                    break;
                }
            }
        }
        let (key, created_at, idle_ms) = (record.key, record.created_at, record.idle_ms);
        for holder in holders {
            self.push(holder, Item::Touch { key, created_at, idle_ms });
        }
    }

    /// Queues an item for a peer that lives; without replication, nowhere.
    pub(super) fn push(&mut self, to: MemberId, item: Item) {
        if to == self.config.local || !self.is_enabled() || !self.is_live(to) {
            return;
        }
        let peer = self.peers.entry(to).or_insert_with(Peer::new);
        if matches!(item, Item::IdleQuery { .. } | Item::IdleReply { .. } | Item::Lesson { .. }) {
            if peer.connected {
                peer.asks.push_back(item);
            }
            return;
        }
        if !peer.outbox.push(self.now, item) {
            self.counters.overflowed += 1;
            if !std::mem::replace(&mut peer.overflowed, true) {
                self.events.push_back(Event::Overflow { peer: to });
            }
        }
    }

    /// Whether others need to know the flow: not while it is half-open and agrees with the consistent table, unless the policy says
    /// so, and not when it was reset in that state (a SYN flood from addresses that answer with RST is a flood all the same).
    pub(super) fn is_worth_telling(&self, record: &Record) -> bool {
        if self.view.as_ref().is_some_and(|view| view.policy == Policy::Syn)
            || record.flags.has(FlowFlags::DEVIATES)
            || record.flags.has(FlowFlags::RECOVERED)
        {
            return true;
        }
        match record.state {
            FlowState::HalfOpen => false,
            // Update 1 is the RST itself, so the flow was never established.
            FlowState::Reset => record.update > 1 || record.flags.has(FlowFlags::PROTECTED),
            FlowState::Established | FlowState::Closing => true,
        }
    }

    /// Whether others are told of the flow now: of one that only had its first packet not while there are too many of them.
    pub(super) fn may_tell(&mut self, record: &Record) -> bool {
        let tells = record.state != FlowState::HalfOpen || self.first_packets.admit(self.now);
        self.counters.put_off += u64::from(!tells);
        tells
    }
}
