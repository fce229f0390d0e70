//! Decides which flows are replicated, and to which members.

use phalanx_flow::{FlowFlags, FlowKey, FlowState, MemberId, Record};

use super::{Item, MAX_BACKLOG, Peer, Policy, Replicator};
use crate::ranking::holders_of;

/// A key that no flow has. A touch with this key carries the sender's clock.
pub(super) const CLOCK_KEY: FlowKey = FlowKey { family: 6, ..FlowKey::NONE };

impl Replicator {
    /// Sends a newly connected peer the creation time that a connection would get here. The peer's clock may be behind,
    /// and its first SYN may reuse a tuple whose last record it does not see.
    pub fn send_clock(&mut self, to: MemberId, created_at: u64) {
        if self.is_enabled()
            && let Some(peer) = self.peers.get_mut(&to)
        {
            peer.best_effort.push_back(Item::Touch { key: CLOCK_KEY, created_at, idle_ms: 0 });
        }
    }

    /// Sends the record to all its recipients, and counts the flow as unprotected if we own it.
    pub(super) fn replicate(&mut self, record: Record) {
        if !self.passes_rate_limit(&record) {
            return;
        }
        let (holders, caches) = self.recipients(&record.key, record.created_at);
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

    /// Rule 9: invalidates the tuple's earlier connections on all members that do not receive this record. No member
    /// tracks which caches have them. Those members also remove the connection itself from their caches.
    pub fn invalidate_reused_tuple(&mut self, record: &Record) {
        if !self.passes_rate_limit(record) {
            return;
        }
        let (holders, caches) = self.recipients(&record.key, record.created_at);
        let live = self.view.iter().flat_map(|view| view.live.iter().copied());
        let others: Vec<MemberId> = live.filter(|to| !holders.contains(to) && !caches.contains(to)).collect();
        for to in others {
            self.push_end(to, record.key, record.created_at.saturating_sub(1), self.now, true);
        }
    }

    /// The recipients of a flow's records: its other holders (owners or backups) in the current, pending and previous
    /// row tables, and the other members with `cache = "all"`.
    pub(super) fn recipients(&self, key: &FlowKey, created_at: u64) -> (Vec<MemberId>, Vec<MemberId>) {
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

    /// Whether this member owns the flow, and no member but its first backup receives its records.
    pub fn is_for_one_backup(&self, record: &Record) -> bool {
        let [owner, _, second_backup] = self.holders(&record.key, record.created_at);
        owner == Some(self.config.local)
            && second_backup.is_none()
            && self.is_steady()
            && self.view.as_ref().is_some_and(|view| view.caches.is_empty())
    }

    /// Reports a packet to the flow's owner in every row table. The backups get the report too if the flow has ended,
    /// or if the owner is suspected and so may not receive it.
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

    /// Queues an item for a live peer. Does nothing if replication is disabled.
    pub(super) fn push(&mut self, to: MemberId, item: Item) {
        if to == self.config.local || !self.is_enabled() || !self.is_live(to) {
            return;
        }
        let peer = self.peers.entry(to).or_insert_with(Peer::new);
        if matches!(item, Item::IdleQuery { .. } | Item::IdleReply { .. } | Item::CacheFill { .. }) {
            if peer.connected && peer.best_effort.len() < MAX_BACKLOG {
                peer.best_effort.push_back(item);
            }
            return;
        }
        if !peer.outbox.push(self.now, item) {
            self.counters.overflowed += 1;
            peer.overflowed = true;
        }
    }

    /// Whether the flow needs to be replicated. A half-open flow does not, unless it is flagged as recovered,
    /// or the policy is [`Policy::Syn`]. Nor does one that was reset before any answer, because the spoofed
    /// addresses of a SYN flood may answer with RSTs.
    pub fn needs_replication(&self, record: &Record) -> bool {
        if self.view.as_ref().is_some_and(|view| view.policy == Policy::Syn)
            || record.flags.has(FlowFlags::RECOVERED)
        {
            return true;
        }
        match record.state {
            FlowState::HalfOpen => false,
            FlowState::Reset => record.handshake().is_answered() || record.flags.has(FlowFlags::PROTECTED),
            FlowState::Established | FlowState::Closing => true,
        }
    }

    /// Applies the rate limit for flows that have had only their first packet. Returns whether to replicate the record
    /// now.
    pub(super) fn passes_rate_limit(&mut self, record: &Record) -> bool {
        let allowed = record.state != FlowState::HalfOpen || self.first_packets.admit(self.now);
        self.counters.rate_limited += u64::from(!allowed);
        allowed
    }
}
