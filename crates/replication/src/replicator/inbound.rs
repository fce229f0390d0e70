//! Handling of frames received from peers.

use std::collections::BTreeSet;
use std::time::Instant;

use phalanx_flow::key::UDP;
use phalanx_flow::{FlowFlags, FlowKey, FlowState, MemberId, Record};

use super::expiry::IDLE_SLACK_MS;
use super::fanout::CLOCK_KEY;
use super::tuple_reuse::Removal;
use super::{
    Event, FlowVersion, Flows, Holders, Item, ItemRefusal, PeerFrame, Replicator, Signal, Unprotected,
    Upserted,
};

/// The records of a peer's frame that were refused, by index in the frame.
type Refused = Vec<(u16, ItemRefusal)>;

pub(super) fn version(record: &Record) -> FlowVersion {
    (record.key, record.created_at, record.update)
}

impl Replicator {
    pub(super) fn handle_frame(&mut self, flows: &mut dyn Flows, from: MemberId, frame: PeerFrame) {
        // Pins are no records, and a joining member needs them before it has a view.
        if !self.is_enabled() && !matches!(frame, PeerFrame::Signal(Signal::Pins(_))) {
            self.counters.ignored += 1;
            return;
        }
        match frame {
            PeerFrame::Batch { seq, items } => {
                let refused = self.apply_items(flows, from, items);
                self.acknowledge(from, Signal::Ack { seq, refused });
            }
            PeerFrame::Chunk { id, records, cached } => {
                let applied_before = self.counters.applied;
                let refused = self.apply_chunk(flows, from, records, &cached);
                self.counters.applied_of_transfers += self.counters.applied - applied_before;
                self.acknowledge(from, Signal::ChunkAck { id, refused });
            }
            PeerFrame::Signal(Signal::Ack { seq, refused }) => self.handle_ack(flows, from, seq, refused),
            PeerFrame::Signal(Signal::ChunkAck { id, refused }) => {
                self.handle_chunk_ack(flows, from, id, refused);
            }
            PeerFrame::Signal(Signal::Digests(digests)) => {
                self.events.push_back(Event::Digests { from, digests });
            }
            PeerFrame::Signal(Signal::Differing { round, rows }) => {
                self.events.push_back(Event::Differing { from, round, rows });
            }
            PeerFrame::Signal(Signal::Pins(pins)) => self.events.push_back(Event::Pins(pins)),
        }
    }

    /// Applies a chunk of a transfer table. Usually all its records go to the flow table, in one call.
    fn apply_chunk(
        &mut self,
        flows: &mut dyn Flows,
        from: MemberId,
        records: Vec<Record>,
        cached: &[u16],
    ) -> Refused {
        let is_rejected = |record: &Record| {
            !self.ended.is_empty() && self.rejects(&record.key, record.created_at, record.idle_ms).is_some()
        };
        let is_plain = |record: &Record| record.created_at != 0 && !is_rejected(record);
        if !cached.is_empty() || !records.iter().all(is_plain) {
            let items = (0_u16..).zip(records).map(|(index, record)| Item::Associate {
                record,
                cache: cached.binary_search(&index).is_ok(),
            });
            return self.apply_items(flows, from, items.collect());
        }
        self.counters.items_received += records.len() as u64;
        for record in &records {
            self.follow_clock(record.created_at);
        }
        let mut refused = Refused::new();
        self.hold(flows, from, &records, 0.., &mut refused);
        refused
    }

    fn apply_items(&mut self, flows: &mut dyn Flows, from: MemberId, items: Vec<Item>) -> Refused {
        self.counters.items_received += items.len() as u64;
        let mut refused = Refused::new();
        // Store consecutive records in one call, which is cheaper.
        let (mut indexes, mut records) = (Vec::new(), Vec::new());
        for (index, item) in (0_u16..).zip(items) {
            if let Item::Associate { record, cache: false } = item
                && record.created_at != 0
                && self.rejects(&record.key, record.created_at, record.idle_ms).is_none()
            {
                self.follow_clock(record.created_at);
                indexes.push(index);
                records.push(record);
                continue;
            }
            self.hold(flows, from, &records, indexes.drain(..), &mut refused);
            records.clear();
            self.apply_item(flows, from, item);
        }
        self.hold(flows, from, &records, indexes.drain(..), &mut refused);
        refused
    }

    /// Applies an item that is not a plain record for the flow table.
    fn apply_item(&mut self, flows: &mut dyn Flows, from: MemberId, item: Item) {
        match item {
            Item::Associate { record, .. } if record.created_at == 0 => self.counters.misplaced += 1,
            Item::Associate { record, cache } => {
                self.follow_clock(record.created_at);
                if let Some(seen) = self.rejects(&record.key, record.created_at, record.idle_ms) {
                    self.counters.rejected += 1;
                    // The sender has missed the flow's end.
                    if !cache {
                        self.push_end(from, record.key, record.created_at, seen, false);
                    }
                } else {
                    if !record.flags.has(FlowFlags::RECOVERED) {
                        self.remove_earlier_connection(flows, &record.key, record.created_at);
                    }
                    flows.cache(&record);
                }
            }
            Item::CacheFill { record, token } => {
                self.follow_clock(record.created_at);
                if record.created_at != 0
                    && self.rejects(&record.key, record.created_at, record.idle_ms).is_none()
                {
                    flows.fill_cache(&record, token);
                }
            }
            Item::End { key, created_at, idle_ms, cache } => {
                self.follow_clock(created_at);
                let min_idle_ms = idle_ms.saturating_sub(IDLE_SLACK_MS);
                // Keep a record that has seen a later packet.
                let is_over = cache
                    || flows.remove(&key, created_at, min_idle_ms)
                    || flows.get(&key).is_none_or(|record| record.created_at != created_at);
                let has_cache =
                    self.view.as_ref().is_some_and(|view| view.caches.contains(&self.config.local));
                // A member without `cache = "all"` receives an end for its flow cache only when the tuple is reused.
                let removal = if cache && !has_cache {
                    self.remove_earlier_connection(flows, &key, created_at)
                } else {
                    Removal::Done
                };
                // A tombstone would keep the record out of repairs, which are its next chance to meet the later one.
                if is_over && removal != Removal::KeptFresh {
                    self.note_end(&key, created_at, self.seen(idle_ms, self.now));
                }
                if cache || has_cache {
                    flows.uncache(&key, min_idle_ms);
                }
            }
            Item::Touch { key: CLOCK_KEY, created_at, .. } => self.events.push_back(Event::Time(created_at)),
            Item::Touch { key, created_at, idle_ms } => {
                if self.rejects(&key, created_at, idle_ms).is_none() {
                    flows.touch(&key, idle_ms);
                }
            }
            Item::IdleQuery { key, created_at } => {
                // A later record belongs to a later use of the tuple, not to the queried flow.
                let alive = flows
                    .get(&key)
                    .filter(|record| record.created_at != 0 && record.created_at <= created_at);
                let idle_ms = alive.map(|record| record.idle_ms);
                // Only an owner or backup replies that it has no record. Any other member may just have restarted.
                if alive.is_some() || self.holders(&key, created_at).contains(&Some(self.config.local)) {
                    self.push(from, Item::IdleReply { key, created_at, idle_ms });
                }
                // The owner's next scan of a large flow table may be far off, and the backup would keep asking.
                if let Some(record) = alive.filter(|record| flows.has_expired(record))
                    && self.is_own(&key, record.created_at)
                {
                    self.expire(flows, record, false);
                }
            }
            Item::IdleReply { key, created_at, idle_ms } => {
                self.handle_idle_reply(flows, from, &key, created_at, idle_ms);
            }
        }
    }

    /// Stores records in the flow table. `indexes` has each record's index in the peer's frame.
    fn hold(
        &mut self,
        flows: &mut dyn Flows,
        from: MemberId,
        records: &[Record],
        indexes: impl IntoIterator<Item = u16>,
        refused: &mut Refused,
    ) {
        if records.is_empty() {
            return;
        }
        self.detect_reused_tuples(flows, records);
        let answers = flows.upsert(records).into_iter().chain(std::iter::repeat(Upserted::Full));
        for ((record, index), answer) in records.iter().zip(indexes).zip(answers) {
            if answer == Upserted::Applied {
                self.counters.applied += 1;
                if record.is_dormant() {
                    self.idle.remove(&record.key);
                }
                self.forward_to_holders(flows, record, from);
            } else {
                refused.extend(self.handle_not_stored(flows, from, record, answer).map(|why| (index, why)));
            }
        }
    }

    /// Handles a peer's record that the flow table did not store. Returns the refusal to report to the peer, if any.
    fn handle_not_stored(
        &mut self,
        flows: &mut dyn Flows,
        from: MemberId,
        record: &Record,
        answer: Upserted,
    ) -> Option<ItemRefusal> {
        match answer {
            Upserted::Applied => None,
            Upserted::Stale => {
                self.establish_from_peer(flows, record);
                self.correct(flows, from, record);
                // A backup that sends a record evidently has it, even if we received it from another member first.
                if self.backups_of_own(&record.key, record.created_at).contains(&Some(from)) {
                    self.note_held(flows, from, version(record));
                }
                None
            }
            Upserted::Full => Some(ItemRefusal::Full),
            Upserted::UnknownBackend => Some(ItemRefusal::UnknownBackend),
        }
    }

    /// Advances our half-open record if the peer's record shows that the flow went on.
    ///
    /// While we were unreachable, another member may have recovered a flow whose SYN we recorded, and only that member
    /// saw the client's ACK. Our record would then expire as half-open. The same happens if it took a UDP flow's second
    /// datagram for the first.
    fn establish_from_peer(&mut self, flows: &mut dyn Flows, theirs: &Record) {
        let went_on = theirs.key.protocol == UDP && theirs.state == FlowState::Established;
        if !theirs.flags.has(FlowFlags::RECOVERED) && !went_on {
            return;
        }
        let is_half_open = |ours: &Record| {
            ours.state == FlowState::HalfOpen && ours.created_at != 0 && ours.backend == theirs.backend
        };
        let Some(ours) = flows.get(&theirs.key).filter(is_half_open) else { return };
        let record = Record {
            // A half-open recovered record has seen only the client's ACK, which establishes the connection.
            state: if theirs.state == FlowState::HalfOpen { FlowState::Established } else { theirs.state },
            update: ours.update.wrapping_add(1),
            idle_ms: ours.idle_ms.min(theirs.idle_ms),
            ..ours
        };
        if flows.upsert(&[record]) == [Upserted::Applied] {
            self.idle.remove(&record.key);
            self.replicate(record);
        }
    }

    /// Sends our record to a holder (owner or backup) that sent an older one with the same backend. The holder would
    /// otherwise wait for the next comparison. No comparison helps a holder that has guessed the right backend for a
    /// flow from another site, because it holds the flow in another row.
    fn correct(&mut self, flows: &dyn Flows, peer: MemberId, theirs: &Record) {
        // A backup's update of a short connection usually crosses a later one of ours, which needs no repetition.
        let is_backup = self.backups_of_own(&theirs.key, theirs.created_at).contains(&Some(peer));
        if is_backup
            && self.unprotected.get(&theirs.key).is_some_and(|flow| flow.version.0 == theirs.created_at)
        {
            return;
        }
        let is_acknowledged = |ours: &Record| {
            is_backup && ours.created_at == theirs.created_at && ours.flags.has(FlowFlags::PROTECTED)
        };
        let is_better = |ours: &Record| {
            ours.backend == theirs.backend && theirs.is_replaced_by(ours) && !is_acknowledged(ours)
        };
        if let Some(ours) = flows.get(&theirs.key).filter(is_better)
            && ours.created_at != 0
            && self.holders(&theirs.key, theirs.created_at).contains(&Some(peer))
        {
            self.push(peer, Item::Associate { record: ours, cache: false });
        }
    }

    /// Advances the local clock, so that it is never behind a creation time received from a peer.
    fn follow_clock(&mut self, created_at: u64) {
        if !self.clock.observe(self.wall_ms(), created_at) {
            self.counters.clock_ahead += 1;
        }
    }

    /// Calls [`CreationTimes::rejects`](super::tombstones::CreationTimes::rejects) for a record with the idle time `idle_ms`.
    pub(super) fn rejects(&self, key: &FlowKey, created_at: u64, idle_ms: u32) -> Option<Instant> {
        self.ended.rejects(key, created_at, self.seen(idle_ms, self.now))
    }

    fn acknowledge(&mut self, to: MemberId, acknowledgement: Signal) {
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.controls.push_back(acknowledgement);
        }
    }

    fn handle_ack(&mut self, flows: &mut dyn Flows, from: MemberId, seq: u64, refused: Refused) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let Some((_, items)) = peer.inflight.remove(&seq) else { return };
        peer.acknowledged_at = Some(self.now);
        let refused: BTreeSet<u16> = refused.into_iter().map(|(index, _)| index).collect();
        for (index, item) in (0u16..).zip(items) {
            if let Item::Associate { record, cache: false } = item
                && !refused.contains(&index)
            {
                self.note_held(flows, from, version(&record));
            }
        }
        self.note_refused(from, refused.len());
    }

    fn handle_chunk_ack(&mut self, flows: &mut dyn Flows, from: MemberId, id: u64, refused: Refused) {
        let refused: BTreeSet<u16> = refused.into_iter().map(|(index, _)| index).collect();
        let transfer = self.peers.get_mut(&from).and_then(|peer| peer.transfer.as_mut());
        let Some(transfer) = transfer else { return };
        let is_ahead = transfer.is_ahead();
        let Some(chunk) = transfer.handle_ack(id, &refused) else { return };
        if is_ahead && refused.is_empty() {
            self.note_chunk_ahead(from, chunk);
        } else {
            for record in chunk.held(&refused) {
                self.note_held(flows, from, version(record));
            }
        }
        self.note_refused(from, refused.len());
        self.finish_transfers();
    }

    fn note_refused(&mut self, peer: MemberId, refused: usize) {
        if refused > 0 {
            self.counters.refused += refused as u64;
            self.events.push_back(Event::PeerFull { peer, refused });
        }
    }

    /// Treats `held` as acknowledged by `peer`, after a comparison has shown that the peer has these versions.
    pub fn handle_compared(
        &mut self,
        now: Instant,
        flows: &mut dyn Flows,
        peer: MemberId,
        held: &[FlowVersion],
    ) {
        self.advance(now);
        for &(key, created_at, update) in held {
            let backups = self.backups_of_own(&key, created_at);
            if backups.contains(&Some(peer)) {
                // Another backup may still lack it.
                self.unprotected.entry(key).or_insert(Unprotected::new(
                    self.now,
                    (created_at, update),
                    backups,
                ));
                self.note_held(flows, peer, (key, created_at, update));
            }
        }
    }

    /// Treats `held` as if `peer` had acknowledged their transfer, which it does not need.
    pub fn handle_held(&mut self, now: Instant, flows: &mut dyn Flows, peer: MemberId, held: &[FlowVersion]) {
        self.advance(now);
        for version in held {
            self.note_held(flows, peer, *version);
        }
    }

    /// Forwards a newly applied record to the other holders, except its sender, because they may lack it too.
    ///
    /// This adds no traffic between owner and backups. It repairs records that moved while views differed, or while one
    /// change followed another before its transfers had finished. Forwarding terminates, because only records that were
    /// applied are forwarded. A record sent ahead of a planned change is not forwarded: a current holder sent it.
    fn forward_to_holders(&mut self, flows: &mut dyn Flows, record: &Record, from: MemberId) {
        if !self.is_own(&record.key, record.created_at) {
            // The tuple was reused through another site, so the flow that we owned has ended.
            self.forget_unprotected(&record.key, record.created_at);
        }
        let local = Some(self.config.local);
        let row = self.row_of(&record.key, record.created_at);
        let holders = self.holders_in(row);
        if !holders.contains(&local) && self.pending_holders(row).contains(&local) {
            return;
        }
        // Outside a change, the owner replicates to all other holders itself.
        let is_steady = self.view.as_ref().is_some_and(|view| view.tables().count() == 1);
        if is_steady && holders[0] == Some(from) && holders.contains(&local) {
            return;
        }
        let backups = self.backups_of_own(&record.key, record.created_at);
        if let Some(flow) = self.unprotected.get_mut(&record.key) {
            // This record replaces the version that was counted as unprotected.
            flow.version = (record.created_at, record.update);
        }
        let missing = backups.map(|backup| backup.filter(|&to| to != from));
        if missing.iter().any(Option::is_some) {
            let version = (record.created_at, record.update);
            self.note_unprotected(record.key, version, missing);
        } else if backups.contains(&Some(from)) {
            self.note_held(flows, from, version(record));
        }
        // The transfer that we sent ahead did not include this record.
        let ahead = if holders[0] == local { self.pending_holders(row) } else { Holders::default() };
        let ahead = ahead.into_iter().flatten().filter(|to| !holders.contains(&Some(*to)));
        for to in holders.into_iter().flatten().chain(ahead).filter(|&to| to != from) {
            self.push(to, Item::Associate { record: *record, cache: false });
        }
    }
}
