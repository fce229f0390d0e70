//! The state machine that replicates flow records, flow ends and touches (reports of recent packets), and sends
//! transfer tables. Each daemon has one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::{FlowEvent, FlowEventKind, FlowKey, MemberId, Record, Requester, Upserted};

use crate::RateLimit;
use crate::codec::{self, Digests, FrameDecoder, Item, ItemRefusal, PeerFrame, Signal};
use crate::digest::RowDigest;
use crate::flow_map::FlowMap;
use crate::flow_table_trait::{FlowVersion, Flows};
use crate::hybrid_logical_clock::Hlc;
use crate::ranking::{Holders, MAX_HOLDERS};
use crate::transfer::TransferPlan;

mod backlog;
mod cache_fill;
mod expiry;
mod fanout;
mod idle_records;
mod inbound;
mod outbox;
mod outgoing_transfers;
mod peer;
mod retransmission;
mod tombstones;
mod tuple_reuse;
mod types;
mod unprotected_flows;

use cache_fill::CacheFillGate;
use idle_records::IdleFlows;
pub use outgoing_transfers::TransferProgress;
use outgoing_transfers::{Chunk, Pacer, Transfer};
use peer::Peer;
use tombstones::CreationTimes;
pub use types::{Config, Counters, Event, PeerError, Policy, ViewInput};
use unprotected_flows::Unprotected;

/// Maximum number of items in a batch (64 kB), so that acknowledgements return quickly and no batch blocks the stream
/// for long.
const BATCH_ITEMS: usize = 1024;
/// Maximum number of unacknowledged batches per peer: enough for 160,000 items per second on a 100 ms path.
const BATCH_WINDOW: usize = 16;
/// Maximum number of flows queued for one peer, about 40 MB. Further flows stay unprotected, and the caller gets
/// [`Event::Overflow`] once the queue has drained.
const MAX_BACKLOG: usize = 131_072;
/// Maximum number of tombstones: two minutes at 2,000 ends per second. A higher rate shortens their lifetime, which is
/// safe because records in flight are at most seconds old.
const MAX_TOMBSTONES: usize = 262_144;
/// Lifetime of a tombstone: longer than any reconnect delays a record.
const TOMBSTONE_LIFETIME: Duration = Duration::from_secs(120);
/// Maximum number of remembered creation times, for events that the forwarder emitted before it had them: 0.1 s at a
/// million connections per second.
const MAX_STAMPS: usize = 131_072;
/// Maximum delay of an event from the forwarder to the replicator.
const STAMP_LIFETIME: Duration = Duration::from_secs(10);
const _: () = assert!(BATCH_ITEMS <= codec::MAX_ITEMS);

/// The replication half of a daemon, sans-io.
///
/// ```text
///                   handle_event                     ──── poll_message ────►
///  flow table (Flows) ──────────────► Replicator                              peers
///                     ◄──────────────                ◄─── handle_data ──────
///                  changed at once
///
///  One flow at its owner, and its replication state:
///
///                Changed (established), at_once              every backup's ack, this version
///   UNSENT ───────────────────────────────► UNPROTECTED ───────────────────────► PROTECTED
///                                            ▲   │ refused: stays                   │
///                                            └───┴──────────────────────────────────┘
///                                              Changed, backup replaced by another
///   From each: removed (idle everywhere, linger over) ► ENDED: a tombstone rejects older records
///
///  One peer:   DISCONNECTED ──handle_connected──► CONNECTED: at most 16 batches and 32 chunks unacknowledged
///               ▲  everything unacknowledged goes    │
///               └──back to its slot──handle_disconnected
/// ```
/// The states of idle flows are drawn in `replicator/idle_records.rs`.
///
/// - **Inputs** (`handle_*`): call [`handle_view`](Self::handle_view) first and on every change. Then pass events,
///   connections, data and timeouts as they occur. `now` must be monotonic, and the [`Flows`] must always be the same
///   member's.
/// - **Outputs** (`poll_*`): after every input, call [`poll_message`](Self::poll_message) (while the peers' streams
///   accept data) and [`poll_event`](Self::poll_event) until each returns `None`. Call
///   [`poll_timeout`](Self::poll_timeout) last.
/// - **Commands**: [`begin_transfer`](Self::begin_transfer), [`compare`](Self::compare), [`answer`](Self::answer).
pub struct Replicator {
    config: Config,
    view: Option<ViewInput>,
    now: Instant,
    started: Instant,
    started_wall_ms: u64,
    clock: Hlc,
    peers: BTreeMap<MemberId, Peer>,
    /// The round-robin cursor of [`Replicator::poll_message`], so that no peer is starved.
    last_served: Option<MemberId>,
    /// Flows owned here that a backup has not acknowledged.
    unprotected: FlowMap<Unprotected>,
    /// Acknowledgements from members that are backups in the pending row table. They are evaluated only at the switch,
    /// because a million map updates would cost more than the rest of the transfer.
    ahead: Vec<(MemberId, FlowVersion)>,
    /// Acknowledgements ahead of a row table switch that cover whole chunks of transfer tables.
    ahead_chunks: Vec<(MemberId, Chunk)>,
    /// The last stalled flow that was retransmitted, if the limit left others out. The next round continues after it.
    stalled_cursor: Option<FlowKey>,
    stamps: CreationTimes,
    ended: CreationTimes,
    idle: IdleFlows,
    pace: Pacer,
    /// Limits the flows that are replicated at their first packet: while backends change, while a member is missing, or
    /// because the flow was unknown. Every packet of a flood looks like one. The others wait for their second packet.
    /// The rate is far more than the connections that open during a change, and a fiftieth of the throughput.
    first_packets: RateLimit<4_096>,
    cache_fill: CacheFillGate,
    next_chunk: u64,
    /// See [`Self::set_carries_blocks`].
    carries_blocks: bool,
    transferring: bool,
    events: VecDeque<Event>,
    counters: Counters,
}

/// The idle time at `now` of a flow whose idle time was `idle_ms` at `at`.
pub fn aged(idle_ms: u32, at: Instant, now: Instant) -> u32 {
    let passed = now.saturating_duration_since(at).as_millis();
    idle_ms.saturating_add(u32::try_from(passed).unwrap_or(u32::MAX))
}

impl Replicator {
    /// Creates a replicator without a membership view. `wall_ms` is Unix time in milliseconds.
    ///
    /// After that the replicator uses only `now` and [`Self::raise_clock`], so a step of the system clock does not
    /// disturb creation times.
    pub fn new(config: Config, now: Instant, wall_ms: u64) -> Self {
        Self {
            config,
            view: None,
            now,
            started: now,
            started_wall_ms: wall_ms,
            clock: Hlc::new(config.local),
            peers: BTreeMap::new(),
            last_served: None,
            unprotected: FlowMap::default(),
            ahead: Vec::new(),
            ahead_chunks: Vec::new(),
            stalled_cursor: None,
            stamps: CreationTimes::new(MAX_STAMPS, STAMP_LIFETIME),
            ended: CreationTimes::new(MAX_TOMBSTONES, TOMBSTONE_LIFETIME),
            idle: IdleFlows::default(),
            pace: Pacer::new(now, config.transfer_rate),
            first_packets: RateLimit::default(),
            cache_fill: CacheFillGate::new(now),
            next_chunk: 1,
            carries_blocks: true,
            transferring: false,
            events: VecDeque::new(),
            counters: Counters::default(),
        }
    }

    /// Reports the current Unix time. If the replicator's clock is behind it, the clock was wrong at startup and is
    /// moved forward. It never moves back.
    pub fn raise_clock(&mut self, now: Instant, wall_ms: u64) {
        self.advance(now);
        self.started_wall_ms += wall_ms.saturating_sub(self.wall_ms());
    }

    /// This member.
    pub const fn local(&self) -> MemberId {
        self.config.local
    }

    /// The number of flows owned here whose current version some backup has not acknowledged, including flows without a
    /// backup.
    ///
    /// With two backups, both must acknowledge: zero means that the cluster can lose as many members as a row
    /// has backups.
    pub fn unprotected(&self) -> usize {
        self.unprotected.len()
    }

    /// Whether the flow is one of [`Self::unprotected`].
    pub fn is_unprotected(&self, key: &FlowKey) -> bool {
        self.unprotected.contains_key(key)
    }

    /// Whether this member owns the flow in the current row table.
    pub fn is_own(&self, key: &FlowKey, created_at: u64) -> bool {
        self.holders(key, created_at)[0] == Some(self.config.local)
    }

    /// Whether there is a stream to `peer`.
    pub fn is_connected(&self, peer: MemberId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.connected)
    }

    /// The number of idle records that await the reply of another holder (owner or backup).
    pub fn waiting_idle(&self) -> usize {
        self.idle.len()
    }

    /// The number of objects of any kind kept in memory, for detecting leaks.
    pub fn object_count(&self) -> usize {
        let peers: usize = self.peers.values().map(Peer::object_count).sum();
        let flows = self.unprotected.len() + self.ahead_len() + self.idle.len();
        peers + flows + self.stamps.len() + self.ended.len() + self.events.len()
    }

    /// The counters.
    pub const fn counters(&self) -> &Counters {
        &self.counters
    }

    /// The transfers in progress.
    pub fn transfers(&self) -> impl Iterator<Item = TransferProgress> {
        self.peers
            .iter()
            .filter_map(|(&to, peer)| peer.transfer.as_ref().map(|transfer| transfer.progress(to)))
    }

    // Inputs.

    /// Applies a new membership view: the row tables, the live members and the members with a flow cache.
    ///
    /// Data queued for members that are no longer live is dropped. The caller then scans the changed rows
    /// of its flow table and calls [`Replicator::begin_transfer`].
    pub fn handle_view(&mut self, now: Instant, flows: &mut dyn Flows, view: ViewInput) {
        self.advance(now);
        for (&id, peer) in &mut self.peers {
            if view.live.contains(&id) {
                continue;
            }
            peer.outbox.clear();
            peer.best_effort.clear();
            peer.overflowed = false;
            // Items in flight may still be acknowledged, and must not be requeued afterwards.
            peer.inflight.clear();
            if let Some(transfer) = peer.transfer.take() {
                self.events.push_back(Event::TransferDropped { to: id, records: transfer.remaining() });
            }
        }
        self.peers.retain(|id, peer| peer.connected || view.live.contains(id));
        let switched = self.view.as_ref().is_none_or(|old| !Arc::ptr_eq(&old.ranking, &view.ranking));
        if switched {
            // Ownership can change only with the row table.
            let local = Some(self.config.local);
            let owner = |key: &FlowKey, created_at: u64| {
                view.ranking.holders(view.ranking.row_of(key, created_at))[0]
            };
            self.unprotected.retain(|key, flow| owner(key, flow.version.0) == local);
        }
        let old = self.view.replace(view);
        if switched {
            self.review_unprotected(flows, old.as_ref());
        } else if self.view.as_ref().is_some_and(|view| view.pending.is_none()) {
            // The planned change was cancelled, and its receivers drop the records sent for it.
            self.ahead = Vec::new();
            self.ahead_chunks = Vec::new();
        }
        self.finish_transfers();
    }

    /// Handles a flow event from the forwarder.
    pub fn handle_event(&mut self, now: Instant, flows: &mut dyn Flows, event: FlowEvent) {
        self.advance(now);
        let mut record = event.record;
        match event.kind {
            FlowEventKind::New | FlowEventKind::Moved => {
                self.idle.remove(&record.key);
                if record.created_at == 0 {
                    record.created_at = self.stamp(flows, &record.key);
                }
                if event.kind == FlowEventKind::Moved {
                    self.invalidate_reused_tuple(&record);
                }
                if event.urgent || self.needs_replication(&record) {
                    self.replicate(record);
                }
            }
            FlowEventKind::Changed | FlowEventKind::Released => {
                self.ensure_timestamp(flows, &mut record);
                self.idle.remove(&record.key);
                if event.urgent || self.needs_replication(&record) {
                    self.replicate(record);
                }
            }
            FlowEventKind::Touched => {
                self.ensure_timestamp(flows, &mut record);
                // A holder reports an ended flow by its record, which another holder may have evicted, expired during a
                // partition, or never received. Comparisons leave such flows out.
                if !record.state.is_live()
                    && self.holders(&record.key, record.created_at).contains(&Some(self.config.local))
                    && self.needs_replication(&record)
                {
                    self.replicate(record);
                } else {
                    self.touch(&record);
                }
            }
            FlowEventKind::CacheFill => {
                self.ensure_timestamp(flows, &mut record);
                let Requester { member, token } = event.requester;
                if self.cache_fill.admit(self.now, event.urgent) {
                    self.push(member, Item::CacheFill { record, token });
                }
            }
            FlowEventKind::Cached if record.created_at == 0 => self.counters.misplaced += 1,
            // This member is an owner or backup but has the flow only in its flow cache: move it into the flow table.
            FlowEventKind::Cached
                if self.holders(&record.key, record.created_at).contains(&Some(self.config.local)) =>
            {
                if flows.upsert(&[record]) == [Upserted::Applied] {
                    self.replicate(record);
                }
            }
            FlowEventKind::Cached => self.replicate(record),
            FlowEventKind::Expired => {
                self.ensure_timestamp(flows, &mut record);
                self.expire(flows, record, event.urgent);
            }
            // These change no record.
            FlowEventKind::Refused
            | FlowEventKind::Occupied
            | FlowEventKind::ServerReset
            | FlowEventKind::ServerGone
            | FlowEventKind::ServerAlive
            | FlowEventKind::Misfit
            | FlowEventKind::StepSkipped
            | FlowEventKind::StrayReset => {}
        }
    }

    /// Sends the flow's other holders a record whose version they have, for the sake of its block. The flow stays protected.
    pub fn resend(&mut self, now: Instant, record: Record) {
        self.advance(now);
        for to in self.recipients(&record.key, record.created_at).0 {
            self.push(to, Item::Associate { record, cache: false });
        }
    }

    /// Sets whether records are sent and received with their [blocks](Record::block). A member of 0.9 closes the
    /// connection on a record that has one.
    pub const fn set_carries_blocks(&mut self, carries_blocks: bool) {
        self.carries_blocks = carries_blocks;
    }

    /// Handles a new stream to `peer`. Queued items are sent, and unacknowledged ones from the last stream are
    /// retransmitted.
    pub fn handle_connected(&mut self, now: Instant, peer: MemberId) {
        self.advance(now);
        let peer = self.peers.entry(peer).or_insert_with(Peer::new);
        peer.disconnect();
        peer.connected = true;
    }

    /// Handles the loss of the stream to `peer`.
    pub fn handle_disconnected(&mut self, now: Instant, peer: MemberId) {
        self.advance(now);
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.disconnect();
        }
    }

    /// Handles bytes from a peer's stream, which may be split anywhere. After an error, close the connection.
    pub fn handle_data(
        &mut self,
        now: Instant,
        flows: &mut dyn Flows,
        from: MemberId,
        bytes: &[u8],
    ) -> Result<(), PeerError> {
        self.advance(now);
        let peer = self.peers.get_mut(&from).filter(|peer| peer.connected).ok_or(PeerError::NotConnected)?;
        peer.decoder.handle_data(bytes);
        loop {
            let peer = self.peers.get_mut(&from).ok_or(PeerError::NotConnected)?;
            let Some(mut frame) = peer.decoder.poll_frame()? else { return Ok(()) };
            if !self.carries_blocks {
                frame.forget_blocks();
            }
            self.handle_frame(flows, from, frame);
        }
    }

    /// Handles the deadline that [`Replicator::poll_timeout`] returned.
    pub fn handle_timeout(&mut self, now: Instant, flows: &mut dyn Flows) {
        self.advance(now);
        for key in self.idle.due(self.now) {
            self.query_idle(flows, &key);
        }
        self.ended.expire(self.now);
        self.stamps.expire(self.now);
    }

    /// Sends this member's transfer tables for a change.
    ///
    /// If a transfer to the same member is in progress, the new records are appended to it. Half-open flows on their
    /// hashed backend are left out: the handover covers them, and a SYN flood must not make a membership change
    /// expensive. With replication disabled, nothing is sent and [`Event::AllDone`] is emitted at once.
    pub fn begin_transfer(&mut self, now: Instant, flows: &mut dyn Flows, plan: TransferPlan) {
        self.advance(now);
        self.transferring = true;
        if self.is_enabled() {
            let tables = plan.holders.into_iter().map(|(to, records)| (to, records, false));
            let caches = plan.caches.into_iter().map(|(to, records)| (to, records, true));
            for (to, mut records, cache) in tables.chain(caches) {
                if to == self.config.local {
                    continue;
                }
                let mut is_ahead = true;
                records.retain_mut(|record| {
                    self.ensure_timestamp(flows, record);
                    if !self.needs_replication(record)
                        || self.rejects(&record.key, record.created_at, record.idle_ms).is_some()
                    {
                        return false;
                    }
                    if !cache && self.backups_of_own(&record.key, record.created_at).contains(&Some(to)) {
                        self.note_missing(record.key, (record.created_at, record.update), to);
                        is_ahead = false;
                    }
                    true
                });
                if !records.is_empty() {
                    let peer = self.peers.entry(to).or_insert_with(Peer::new);
                    let transfer = peer.transfer.get_or_insert_with(Transfer::new);
                    transfer.add(self.now, records, cache, is_ahead);
                }
            }
        }
        self.finish_transfers();
    }

    /// Asks `peer` to compare its records of the rows `first..=last` with `held`, which must be the
    /// [`crate::row_digests`] of exactly those rows. Returns the number of replies ([`Event::Differing`]) to expect for
    /// `round`, or 0 if the peer is not connected.
    pub fn compare(
        &mut self,
        peer: MemberId,
        round: u64,
        former: bool,
        [first, last]: [u32; 2],
        held: &BTreeMap<u32, RowDigest>,
    ) -> usize {
        if !self.is_enabled() {
            return 0;
        }
        let Some(peer) = self.peers.get_mut(&peer).filter(|peer| peer.connected) else { return 0 };
        let held: Vec<(u32, u32, u64)> =
            held.iter().map(|(&row, digest)| (row, digest.count, digest.sum)).collect();
        let mut parts: Vec<&[(u32, u32, u64)]> = held.chunks(codec::MAX_ROWS).collect();
        if parts.is_empty() {
            parts.push(&[]);
        }
        let (mut from, count) = (first, parts.len());
        for (part, rows) in parts.into_iter().enumerate() {
            let to = if part + 1 == count { last } else { rows.last().map_or(last, |row| row.0) };
            let digests = Digests { round, former, first: from, last: to, rows: rows.to_vec() };
            peer.controls.push_back(Signal::Digests(digests));
            from = to.saturating_add(1);
        }
        count
    }

    /// Replies to a peer's [`Event::Digests`] with the rows that differ.
    pub fn answer(&mut self, peer: MemberId, round: u64, rows: Vec<u32>) {
        if let Some(peer) = self.peers.get_mut(&peer).filter(|peer| peer.connected) {
            peer.controls.push_back(Signal::Differing { round, rows });
        }
    }

    /// Sends pinned hash slots to a connected peer. A disconnect discards them.
    pub fn send_pins(&mut self, peer: MemberId, pins: codec::PinList) {
        if let Some(peer) = self.peers.get_mut(&peer).filter(|peer| peer.connected) {
            peer.controls.push_back(Signal::Pins(pins));
        }
    }

    // Outputs.

    /// The next frame and its recipient. Send it over the peer's reliable, ordered stream.
    pub fn poll_message(&mut self) -> Option<(MemberId, Vec<u8>)> {
        let after = self.last_served;
        let order: Vec<MemberId> = self
            .peers
            .keys()
            .filter(|&&id| Some(id) > after)
            .chain(self.peers.keys().filter(|&&id| Some(id) <= after))
            .copied()
            .collect();
        for id in order {
            if let Some(bytes) = self.poll_bytes(id) {
                self.last_served = Some(id);
                self.counters.frames_sent += 1;
                return Some((id, bytes));
            }
        }
        None
    }

    /// The next event for the caller.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// The deadline for [`Replicator::handle_timeout`]. Any other call may change it.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let paced = self
            .peers
            .values()
            .any(|peer| peer.connected && peer.transfer.as_ref().is_some_and(Transfer::wants_to_send));
        let pace = paced.then(|| self.pace.next_timeout());
        [pace, self.idle.next_timeout()].into_iter().flatten().min()
    }

    // Sending.

    fn poll_bytes(&mut self, id: MemberId) -> Option<Vec<u8>> {
        let peer = self.peers.get_mut(&id).filter(|peer| peer.connected)?;
        if let Some(control) = peer.controls.pop_front() {
            return Some(codec::encode(&PeerFrame::Signal(control)));
        }
        if peer.inflight.len() < BATCH_WINDOW && (!peer.best_effort.is_empty() || peer.outbox.len() > 0) {
            let best_effort = peer.best_effort.len().min(BATCH_ITEMS / 2);
            let mut items: Vec<_> = peer.best_effort.drain(..best_effort).collect();
            items.extend(peer.outbox.take(self.now, BATCH_ITEMS - items.len()));
            if peer.outbox.len() == 0 && std::mem::take(&mut peer.overflowed) {
                self.events.push_back(Event::Overflow { peer: id });
            }
            let seq = peer.next_seq;
            peer.next_seq += 1;
            peer.inflight.insert(seq, (self.now, items.clone()));
            self.counters.items_sent += items.len() as u64;
            let mut frame = PeerFrame::Batch { seq, items };
            if !self.carries_blocks {
                frame.forget_blocks();
            }
            return Some(codec::encode(&frame));
        }
        let transfer = peer.transfer.as_mut()?;
        match transfer.poll_chunk(
            self.now,
            &mut self.pace,
            &mut self.next_chunk,
            &self.ended,
            self.carries_blocks,
        ) {
            Some(chunk) => {
                self.counters.items_sent += chunk.records as u64;
                self.counters.transferred += chunk.records as u64;
                Some(chunk.bytes)
            }
            None => {
                // All remaining flows of the transfer may have ended.
                self.finish_transfers();
                None
            }
        }
    }

    fn finish_transfers(&mut self) {
        for (&to, peer) in &mut self.peers {
            if let Some(done) = peer.transfer.take_if(|transfer| transfer.is_done()) {
                self.events.push_back(Event::TransferDone { to, progress: done.progress(to) });
            }
        }
        if self.transferring && self.peers.values().all(|peer| peer.transfer.is_none()) {
            self.transferring = false;
            self.events.push_back(Event::AllDone);
        }
    }

    // Helpers.

    fn advance(&mut self, now: Instant) {
        self.now = self.now.max(now);
    }

    fn wall_ms(&self) -> u64 {
        let passed = self.now.saturating_duration_since(self.started).as_millis();
        self.started_wall_ms.saturating_add(u64::try_from(passed).unwrap_or(u64::MAX))
    }

    fn is_enabled(&self) -> bool {
        self.view.as_ref().is_none_or(|view| view.enabled)
    }

    /// Whether no member is suspected and no other row table than the current one applies.
    fn is_steady(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.suspects.is_empty() && view.tables().count() == 1)
    }

    fn is_live(&self, member: MemberId) -> bool {
        self.view.as_ref().is_some_and(|view| view.live.contains(&member))
    }

    fn holders(&self, key: &FlowKey, created_at: u64) -> Holders {
        self.holders_in(self.row_of(key, created_at))
    }

    fn holders_in(&self, row: u32) -> Holders {
        self.view.as_ref().map_or_else(Holders::default, |view| view.ranking.holders(row))
    }

    /// The owner and backups of `row` in the pending table.
    fn pending_holders(&self, row: u32) -> Holders {
        let pending = self.view.as_ref().and_then(|view| view.pending.as_ref());
        pending.map_or_else(Holders::default, |pending| pending.holders(row))
    }

    /// The row of a flow. It is the same in all row tables of a cluster.
    fn row_of(&self, key: &FlowKey, created_at: u64) -> u32 {
        self.view.as_ref().map_or(0, |view| view.ranking.row_of(key, created_at))
    }

    /// The backups of a flow if we own it.
    fn backups_of_own(&self, key: &FlowKey, created_at: u64) -> [Option<MemberId>; MAX_HOLDERS - 1] {
        self.backups_in_own(self.row_of(key, created_at))
    }

    /// The backups of `row` if we own it.
    fn backups_in_own(&self, row: u32) -> [Option<MemberId>; MAX_HOLDERS - 1] {
        let [owner, backups @ ..] = self.holders_in(row);
        if owner == Some(self.config.local) { backups } else { Default::default() }
    }

    /// Assigns a creation time to a flow that the forwarder has just recorded.
    fn stamp(&mut self, flows: &mut dyn Flows, key: &FlowKey) -> u64 {
        let created_at = self.clock.stamp(self.wall_ms());
        self.stamps.insert(self.now, *key, created_at, self.now);
        flows.stamp(key, created_at);
        created_at
    }

    /// Fills in the creation time if the forwarder emitted the event before it had one.
    fn ensure_timestamp(&mut self, flows: &mut dyn Flows, record: &mut Record) {
        if record.created_at == 0 {
            record.created_at = match self.stamps.get(&record.key) {
                Some(created_at) => created_at,
                None => self.stamp(flows, &record.key),
            };
        }
    }
}

#[cfg(test)]
mod tests;
