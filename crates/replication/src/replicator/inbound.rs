//! What peers say, and what follows from it here.

use std::collections::BTreeSet;
use std::time::Instant;

use phalanx_flow::key::UDP;
use phalanx_flow::{FlowFlags, FlowKey, FlowState, MemberId, Record};

use super::ending::IDLE_SLACK_MS;
use super::telling::TIME;
use super::{
    Event, FlowVersion, Flows, Frame, Holders, Item, Refusal, Replicator, Signal, Unprotected, Upserted,
};

/// Records that a peer's frame did not get into the table, by their places in it.
type Refused = Vec<(u16, Refusal)>;

pub(super) fn version(record: &Record) -> FlowVersion {
    (record.key, record.created_at, record.update)
}

impl Replicator {
    pub(super) fn handle_frame(&mut self, flows: &mut dyn Flows, from: MemberId, frame: Frame) {
        if !self.is_enabled() {
            self.counters.ignored += 1;
            return;
        }
        match frame {
            Frame::Batch { seq, items } => {
                let refused = self.take_items(flows, from, items);
                self.acknowledge(from, Signal::Ack { seq, refused });
            }
            Frame::Chunk { id, records, cached } => {
                let applied_before = self.counters.applied;
                let refused = self.take_records(flows, from, records, &cached);
                self.counters.applied_of_transfers += self.counters.applied - applied_before;
                self.acknowledge(from, Signal::ChunkAck { id, refused });
            }
            Frame::Signal(Signal::Ack { seq, refused }) => self.handle_ack(flows, from, seq, refused),
            Frame::Signal(Signal::ChunkAck { id, refused }) => {
                self.handle_chunk_ack(flows, from, id, refused);
            }
            Frame::Signal(Signal::Digests(digests)) => {
                self.events.push_back(Event::Digests { from, digests });
            }
            Frame::Signal(Signal::Differing { round, rows }) => {
                self.events.push_back(Event::Differing { from, round, rows });
            }
        }
    }

    /// A part of a transfer table. Nearly always all of it is to be held, and is handed on as it is.
    fn take_records(
        &mut self,
        flows: &mut dyn Flows,
        from: MemberId,
        records: Vec<Record>,
        cached: &[u16],
    ) -> Refused {
        let is_barred = |record: &Record| {
            !self.ended.is_empty() && self.bars(&record.key, record.created_at, record.idle_ms).is_some()
        };
        let is_plain = |record: &Record| record.created_at != 0 && !is_barred(record);
        if !cached.is_empty() || !records.iter().all(is_plain) {
            let items = (0_u16..).zip(records).map(|(place, record)| Item::Associate {
                record,
                cache: cached.binary_search(&place).is_ok(),
            });
            return self.take_items(flows, from, items.collect());
        }
        self.counters.items_received += records.len() as u64;
        for record in &records {
            self.follow_clock(record.created_at);
        }
        let mut refused = Refused::new();
        self.hold(flows, from, &records, 0.., &mut refused);
        refused
    }

    fn take_items(&mut self, flows: &mut dyn Flows, from: MemberId, items: Vec<Item>) -> Refused {
        self.counters.items_received += items.len() as u64;
        let mut refused = Refused::new();
        // Those that follow each other are held at once, which is cheaper.
        let (mut places, mut records) = (Vec::new(), Vec::new());
        for (place, item) in (0_u16..).zip(items) {
            if let Item::Associate { record, cache: false } = item
                && record.created_at != 0
                && self.bars(&record.key, record.created_at, record.idle_ms).is_none()
            {
                self.follow_clock(record.created_at);
                places.push(place);
                records.push(record);
                continue;
            }
            self.hold(flows, from, &records, places.drain(..), &mut refused);
            records.clear();
            self.take_item(flows, from, place, item, &mut refused);
        }
        self.hold(flows, from, &records, places.drain(..), &mut refused);
        refused
    }

    /// An item that is no plain record to be held.
    fn take_item(
        &mut self,
        flows: &mut dyn Flows,
        from: MemberId,
        place: u16,
        item: Item,
        refused: &mut Refused,
    ) {
        match item {
            Item::Associate { record, .. } if record.created_at == 0 => self.counters.misplaced += 1,
            Item::Associate { record, cache } => {
                self.follow_clock(record.created_at);
                if let Some(seen) = self.bars(&record.key, record.created_at, record.idle_ms) {
                    self.counters.barred += 1;
                    // Who still tells of it has missed its end.
                    if !cache {
                        self.push_end(from, record.key, record.created_at, seen, false);
                    }
                } else {
                    if !record.flags.has(FlowFlags::RECOVERED) {
                        self.forget_earlier(flows, &record.key, record.created_at);
                    }
                    flows.cache(&record);
                }
            }
            Item::Lesson { record, token } => {
                self.follow_clock(record.created_at);
                if record.created_at != 0
                    && self.bars(&record.key, record.created_at, record.idle_ms).is_none()
                {
                    flows.learn(&record, token);
                }
            }
            Item::Hint { record } => self.take_hint(flows, from, place, record, refused),
            Item::End { key, created_at, idle_ms, cache } => {
                self.follow_clock(created_at);
                let min_idle_ms = idle_ms.saturating_sub(IDLE_SLACK_MS);
                // An entry that has seen a packet since lives.
                let is_over = cache
                    || flows.remove(&key, created_at, min_idle_ms)
                    || flows.get(&key).is_none_or(|record| record.created_at != created_at);
                if is_over {
                    self.note_end(&key, created_at, self.seen(idle_ms, self.now));
                }
                let has_cache =
                    self.view.as_ref().is_some_and(|view| view.caches.contains(&self.config.local));
                // Who has no cache of everything is told this only when the tuple is used again.
                if cache && !has_cache {
                    self.forget_earlier(flows, &key, created_at);
                }
                if cache || has_cache {
                    flows.uncache(&key, min_idle_ms);
                }
            }
            Item::Touch { key: TIME, created_at, .. } => self.events.push_back(Event::Time(created_at)),
            Item::Touch { key, created_at, idle_ms } => {
                if self.bars(&key, created_at, idle_ms).is_none() {
                    flows.touch(&key, idle_ms);
                }
            }
            Item::IdleQuery { key, created_at } => {
                // A later birth is another life of the tuple: of the one asked for we have nothing.
                let alive = flows
                    .get(&key)
                    .filter(|record| record.created_at != 0 && record.created_at <= created_at);
                let idle_ms = alive.map(|record| record.idle_ms);
                // That we have nothing of a row that is not ours says nothing: we may have started anew.
                if alive.is_some() || self.holders(&key, created_at).contains(&Some(self.config.local)) {
                    self.push(from, Item::IdleReply { key, created_at, idle_ms });
                }
            }
            Item::IdleReply { key, created_at, idle_ms } => {
                self.handle_idle_reply(flows, from, &key, created_at, idle_ms);
            }
        }
    }

    /// What a member of version 0.1 did for a flow that it did not know. Whatever it says, the flow is recovered, and born here and now.
    fn take_hint(
        &mut self,
        flows: &mut dyn Flows,
        from: MemberId,
        place: u16,
        mut record: Record,
        refused: &mut Refused,
    ) {
        if !self.holders(&record.key, record.created_at).contains(&Some(self.config.local)) {
            self.counters.misplaced += 1;
            return;
        }
        record.flags = record.flags.with(FlowFlags::RECOVERED, true);
        record.created_at = self.clock.stamp(self.wall_ms());
        record.update = 0;
        match flows.upsert(&[record]).first() {
            Some(Upserted::Applied) => {
                self.counters.applied += 1;
                self.replicate(record);
            }
            answer => {
                let answer = answer.copied().unwrap_or(Upserted::Full);
                refused.extend(self.not_taken(flows, from, &record, answer).map(|why| (place, why)));
            }
        }
    }

    /// Takes records that are to be held here, each with its place in the peer's frame.
    fn hold(
        &mut self,
        flows: &mut dyn Flows,
        from: MemberId,
        records: &[Record],
        places: impl IntoIterator<Item = u16>,
        refused: &mut Refused,
    ) {
        if records.is_empty() {
            return;
        }
        self.note_moved(flows, records);
        let answers = flows.upsert(records).into_iter().chain(std::iter::repeat(Upserted::Full));
        for ((record, place), answer) in records.iter().zip(places).zip(answers) {
            if answer == Upserted::Applied {
                self.counters.applied += 1;
                self.pass_on(flows, record, from);
            } else {
                refused.extend(self.not_taken(flows, from, record, answer).map(|why| (place, why)));
            }
        }
    }

    /// The table has not taken a peer's record; why the peer is told so, if it is.
    fn not_taken(
        &mut self,
        flows: &mut dyn Flows,
        from: MemberId,
        record: &Record,
        answer: Upserted,
    ) -> Option<Refusal> {
        match answer {
            Upserted::Applied => None,
            Upserted::Stale => {
                self.open_by(flows, record);
                self.correct(flows, from, record);
                // What our backup sends it holds, and we may have heard of it from elsewhere.
                if self.backups_of_own(&record.key, record.created_at).contains(&Some(from)) {
                    self.note_held(flows, from, version(record));
                }
                None
            }
            Upserted::Full => Some(Refusal::Full),
            Upserted::UnknownBackend => Some(Refusal::UnknownBackend),
        }
    }

    /// While we could not be reached another member has recovered a flow that we know from its SYN, and the client's answer came to it alone:
    /// ours is open too, or would end as one that was never answered. The same if it has taken the second datagram for a first one.
    fn open_by(&mut self, flows: &mut dyn Flows, theirs: &Record) {
        let went_on = theirs.key.protocol == UDP && theirs.state == FlowState::Established;
        if !theirs.flags.has(FlowFlags::RECOVERED) && !went_on {
            return;
        }
        let is_asked_for = |ours: &Record| {
            ours.state == FlowState::HalfOpen && ours.created_at != 0 && ours.backend == theirs.backend
        };
        let Some(ours) = flows.get(&theirs.key).filter(is_asked_for) else { return };
        let record = Record {
            // It has seen no more than that answer yet, or all that followed.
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

    /// A holder that tells of an older record with the same backend is told ours. Else it would wait for the next comparison; and none would
    /// help one that has guessed right what began at another site, and holds it in another row.
    fn correct(&mut self, flows: &dyn Flows, peer: MemberId, theirs: &Record) {
        let is_better = |ours: &Record| ours.backend == theirs.backend && theirs.is_replaced_by(ours);
        if let Some(ours) = flows.get(&theirs.key).filter(is_better)
            && ours.created_at != 0
            && self.holders(&theirs.key, theirs.created_at).contains(&Some(peer))
        {
            self.push(peer, Item::Associate { record: ours, cache: false });
        }
    }

    /// Births are given by many clocks, and ours is never behind one that it has heard of.
    fn follow_clock(&mut self, created_at: u64) {
        if !self.clock.observe(self.wall_ms(), created_at) {
            self.counters.clock_ahead += 1;
        }
    }

    /// See [`Births::bars`](super::ended::Births::bars), of a packet that was seen this long ago.
    pub(super) fn bars(&self, key: &FlowKey, created_at: u64, idle_ms: u32) -> Option<Instant> {
        self.ended.bars(key, created_at, self.seen(idle_ms, self.now))
    }

    fn acknowledge(&mut self, to: MemberId, acknowledgement: Signal) {
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.controls.push_back(acknowledgement);
        }
    }

    fn handle_ack(&mut self, flows: &mut dyn Flows, from: MemberId, seq: u64, refused: Refused) {
        let Some((_, items)) = self.peers.get_mut(&from).and_then(|peer| peer.inflight.remove(&seq)) else {
            return;
        };
        let refused: BTreeSet<u16> = refused.into_iter().map(|(place, _)| place).collect();
        for (place, item) in (0u16..).zip(items) {
            if let Item::Associate { record, cache: false } = item
                && !refused.contains(&place)
            {
                self.note_held(flows, from, version(&record));
            }
        }
        self.note_refused(from, refused.len());
    }

    fn handle_chunk_ack(&mut self, flows: &mut dyn Flows, from: MemberId, id: u64, refused: Refused) {
        let refused: BTreeSet<u16> = refused.into_iter().map(|(place, _)| place).collect();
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

    /// A comparison has shown that `peer` holds these.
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

    /// A peer's record was news to us: the other holders may not have it either, so tell them, all but the one it came from.
    ///
    /// Between owner and backups this costs nothing. It repairs what moved while views differed, or while one change followed another
    /// before its transfers were done: who receives a record late gives it to who should have it now. It ends, because what is no
    /// news goes no further. What comes ahead of a planned change is no news to the present holders: one of them sent it.
    fn pass_on(&mut self, flows: &mut dyn Flows, record: &Record, from: MemberId) {
        if !self.is_own(&record.key, record.created_at) {
            // Its tuple was used again by way of another site: what we owned is over.
            self.forget_unprotected(&record.key, record.created_at);
        }
        let local = Some(self.config.local);
        let row = self.row_of(&record.key, record.created_at);
        let holders = self.holders_in(row);
        if !holders.contains(&local) && self.pending_holders(row).contains(&local) {
            return;
        }
        // While nothing moves an owner tells all other holders by itself.
        let at_rest = self.view.as_ref().is_some_and(|view| view.tables().count() == 1);
        if at_rest && holders[0] == Some(from) && holders.contains(&local) {
            return;
        }
        let backups = self.backups_of_own(&record.key, record.created_at);
        if let Some(flow) = self.unprotected.get_mut(&record.key) {
            // It has taken the place of what was counted.
            flow.version = (record.created_at, record.update);
        }
        let missing = backups.map(|backup| backup.filter(|&to| to != from));
        if missing.iter().any(Option::is_some) {
            let version = (record.created_at, record.update);
            self.note_unprotected(record.key, version, missing);
        } else if backups.contains(&Some(from)) {
            self.note_held(flows, from, version(record));
        }
        // What we sent ahead was without it.
        let ahead = if holders[0] == local { self.pending_holders(row) } else { Holders::default() };
        let ahead = ahead.into_iter().flatten().filter(|to| !holders.contains(&Some(*to)));
        for to in holders.into_iter().flatten().chain(ahead).filter(|&to| to != from) {
            self.push(to, Item::Associate { record: *record, cache: false });
        }
    }
}
