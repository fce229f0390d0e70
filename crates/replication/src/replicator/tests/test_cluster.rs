//! A test cluster: replicators with fake flow tables, on a network that drops connections.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::{FlowEvent, FlowEventKind, FlowFlags, FlowKey, FlowState, MemberId, Record};

use super::super::*;
use crate::ranking::{Ranking, Survivors};
use crate::testing::{TestRanking, backend, epoch, key, mix};
use crate::transfer::{RowTableChange, plan};

pub(super) const WALL_MS: u64 = 1_800_000_000_000;

/// A forwarder's flow table: records with the time a packet was last seen.
#[derive(Default)]
pub(super) struct Table {
    pub(super) flows: BTreeMap<FlowKey, (Record, Instant)>,
    pub(super) cache: BTreeMap<FlowKey, Record>,
    pub(super) capacity: Option<usize>,
    pub(super) unknown_backend: Option<phalanx_flow::BackendId>,
    /// While set, nothing is delivered to this member.
    pub(super) stuck: bool,
}

impl Table {
    pub(super) fn get(&self, now: Instant, key: &FlowKey) -> Option<Record> {
        self.flows.get(key).map(|&(mut record, seen)| {
            record.idle_ms = (now - seen).as_millis() as u32;
            record
        })
    }

    fn upsert(&mut self, now: Instant, mut record: Record) -> Upserted {
        if self.unknown_backend == Some(record.backend) {
            return Upserted::UnknownBackend;
        }
        let seen = now - Duration::from_millis(record.idle_ms.into());
        record.flags = record.flags.with(FlowFlags::PROTECTED, false);
        let full = self.capacity.is_some_and(|capacity| self.flows.len() >= capacity);
        match self.flows.get_mut(&record.key) {
            Some((known, known_seen)) if known.is_replaced_by(&record) => {
                *known = record;
                *known_seen = seen.max(*known_seen);
                Upserted::Applied
            }
            Some((_, known_seen)) => {
                *known_seen = seen.max(*known_seen);
                Upserted::Stale
            }
            None if full => Upserted::Full,
            None => {
                self.flows.insert(record.key, (record, seen));
                Upserted::Applied
            }
        }
    }

    /// Borrows the flow table with its clock set to `now`.
    pub(super) fn at(&mut self, now: Instant) -> At<'_> {
        At { table: self, now }
    }
}

/// A flow table at a fixed time.
pub(super) struct At<'a> {
    table: &'a mut Table,
    now: Instant,
}

impl Flows for At<'_> {
    fn get(&self, key: &FlowKey) -> Option<Record> {
        self.table.get(self.now, key)
    }

    fn upsert(&mut self, records: &[Record]) -> Vec<Upserted> {
        records.iter().map(|&record| self.table.upsert(self.now, record)).collect()
    }

    fn remove(&mut self, key: &FlowKey, created_at: u64, min_idle_ms: u32) -> bool {
        let is_over = |record: Record| record.created_at == created_at && record.idle_ms >= min_idle_ms;
        self.get(key).is_some_and(is_over) && self.table.flows.remove(key).is_some()
    }

    fn touch(&mut self, key: &FlowKey, idle_ms: u32) {
        if let Some((_, seen)) = self.table.flows.get_mut(key) {
            *seen = (*seen).max(self.now - Duration::from_millis(idle_ms.into()));
        }
    }

    fn stamp(&mut self, key: &FlowKey, created_at: u64) {
        if let Some((record, _)) = self.table.flows.get_mut(key).filter(|(record, _)| record.created_at == 0)
        {
            record.created_at = created_at;
        }
    }

    fn protect(&mut self, &(key, created_at, update): &FlowVersion) {
        if let Some((record, _)) = self.table.flows.get_mut(&key)
            && (record.created_at, record.update) == (created_at, update)
        {
            record.flags = record.flags.with(FlowFlags::PROTECTED, true);
        }
    }

    fn cache(&mut self, record: &Record) {
        self.table.cache.insert(record.key, *record);
    }

    fn fill_cache(&mut self, record: &Record, _token: u16) {
        self.cache(record);
    }

    fn uncache(&mut self, key: &FlowKey, _min_idle_ms: u32) {
        self.table.cache.remove(key);
    }
}

pub(super) struct Node {
    pub(super) replicator: Replicator,
    pub(super) table: Table,
    pub(super) events: Vec<Event>,
    pub(super) errors: Vec<PeerError>,
    view: Option<ViewInput>,
}

pub(super) struct World {
    pub(super) now: Instant,
    pub(super) nodes: BTreeMap<u32, Node>,
    /// Bytes in flight between connected members, by sender and receiver.
    wires: BTreeMap<(u32, u32), VecDeque<u8>>,
    pub(super) ranking: Arc<TestRanking>,
    pub(super) caches: BTreeSet<MemberId>,
    pub(super) policy: Policy,
    pub(super) enabled: bool,
    random: u64,
    /// One in this many deliveries loses the connection; 0: none.
    pub(super) loss: u64,
    pub(super) frames: u64,
}

pub(super) const ROWS: u32 = 32;

impl World {
    /// Creates a cluster in which `ids` are running, connected and ranked.
    pub(super) fn new(ids: &[u32]) -> Self {
        Self::with(ids, |_| {})
    }

    pub(super) fn with(ids: &[u32], set_up: impl FnOnce(&mut Self)) -> Self {
        Self::ranked_by(ids, TestRanking::new(ids, ROWS), set_up)
    }

    /// Creates a cluster with `backups` backups per row.
    pub(super) fn with_backups(ids: &[u32], backups: usize) -> Self {
        Self::ranked_by(ids, TestRanking::new(ids, ROWS).with_backups(backups), |_| {})
    }

    fn rank(&self, members: &[(u32, u32)]) -> TestRanking {
        TestRanking::weighted(members, ROWS).with_backups(self.ranking.backups())
    }

    pub(super) fn ranked_by(ids: &[u32], ranking: TestRanking, set_up: impl FnOnce(&mut Self)) -> Self {
        let mut world = Self {
            now: epoch() + Duration::from_secs(86_400),
            nodes: BTreeMap::new(),
            wires: BTreeMap::new(),
            ranking: Arc::new(ranking),
            caches: BTreeSet::new(),
            policy: Policy::Established,
            enabled: true,
            random: 1,
            loss: 0,
            frames: 0,
        };
        set_up(&mut world);
        for &id in ids {
            world.start(id);
        }
        let live = world.live();
        for &id in ids {
            let view = world.view(None, &live);
            world.set_view(id, view);
        }
        world
    }

    pub(super) fn live(&self) -> BTreeSet<MemberId> {
        self.nodes.keys().map(|&id| MemberId(id)).collect()
    }

    pub(super) fn view(&self, previous: Option<Arc<TestRanking>>, live: &BTreeSet<MemberId>) -> ViewInput {
        ViewInput {
            ranking: self.ranking.clone(),
            previous: previous.into_iter().map(|ranking| ranking as Arc<dyn Ranking>).collect(),
            pending: None,
            live: live.clone(),
            suspects: BTreeSet::new(),
            caches: self.caches.clone(),
            policy: self.policy,
            enabled: self.enabled,
        }
    }

    pub(super) fn set_view(&mut self, id: u32, view: ViewInput) {
        let now = self.now;
        let node = self.nodes.get_mut(&id).unwrap();
        node.replicator.handle_view(now, &mut node.table.at(now), view.clone());
        node.view = Some(view);
    }

    /// Starts a member, without a membership view, and connects it with all others.
    pub(super) fn start(&mut self, id: u32) {
        let config = Config { local: MemberId(id), transfer_rate: NonZeroU32::new(1_000_000).unwrap() };
        self.start_with(id, config);
    }

    pub(super) fn start_with(&mut self, id: u32, config: Config) {
        let others: Vec<u32> = self.nodes.keys().copied().collect();
        let node = Node {
            replicator: Replicator::new(config, self.now, WALL_MS),
            table: Table::default(),
            events: Vec::new(),
            errors: Vec::new(),
            view: None,
        };
        self.nodes.insert(id, node);
        for other in others {
            self.connect(id, other);
        }
    }

    /// Removes a member as SIGKILL would, with its flow table and all data in flight.
    pub(super) fn kill(&mut self, id: u32) {
        for other in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.disconnect(id, other);
        }
        self.nodes.remove(&id);
    }

    pub(super) fn connect(&mut self, a: u32, b: u32) {
        let now = self.now;
        for (from, to) in [(a, b), (b, a)] {
            self.wires.insert((from, to), VecDeque::new());
            self.nodes.get_mut(&from).unwrap().replicator.handle_connected(now, MemberId(to));
        }
    }

    pub(super) fn disconnect(&mut self, a: u32, b: u32) {
        let now = self.now;
        for (from, to) in [(a, b), (b, a)] {
            if self.wires.remove(&(from, to)).is_some()
                && let Some(node) = self.nodes.get_mut(&from)
            {
                node.replicator.handle_disconnected(now, MemberId(to));
            }
        }
    }

    /// The next pseudo-random number below `bound`.
    pub(super) fn random(&mut self, bound: u64) -> u64 {
        self.random = mix(self.random);
        self.random % bound
    }

    pub(super) fn seed(&mut self, seed: u64) {
        self.random = mix(seed);
    }

    /// Collects a node's frames and events. Returns whether it sent a frame.
    fn drive(&mut self, id: u32) -> bool {
        let Some(node) = self.nodes.get_mut(&id) else { return false };
        let mut busy = false;
        while let Some((to, frame)) = node.replicator.poll_message() {
            busy = true;
            self.frames += 1;
            if let Some(wire) = self.wires.get_mut(&(id, to.0)) {
                wire.extend(frame);
            }
        }
        while let Some(event) = node.replicator.poll_event() {
            node.events.push(event);
        }
        busy
    }

    /// Delivers some of the bytes in flight. With `loss`, it may also drop a connection and its remaining bytes.
    fn deliver(&mut self) -> bool {
        let now = self.now;
        let mut busy = false;
        for (from, to) in self.wires.keys().copied().collect::<Vec<_>>() {
            let waiting = self.wires.get(&(from, to)).map_or(0, VecDeque::len);
            if waiting == 0 || self.nodes.get(&to).is_some_and(|node| node.table.stuck) {
                continue;
            }
            busy = true;
            let some = if self.loss == 0 { waiting } else { 1 + self.random(waiting as u64) as usize };
            let bytes: Vec<u8> = self.wires.get_mut(&(from, to)).unwrap().drain(..some).collect();
            let node = self.nodes.get_mut(&to).unwrap();
            if let Err(error) =
                node.replicator.handle_data(now, &mut node.table.at(now), MemberId(from), &bytes)
            {
                node.errors.push(error);
                self.disconnect(from, to);
            } else if self.loss > 0 && self.random(self.loss) == 0 {
                self.disconnect(from, to);
                self.connect(from, to);
            }
        }
        busy
    }

    /// Exchanges frames until the network is quiet, without advancing time.
    pub(super) fn exchange(&mut self) {
        for round in 0.. {
            assert!(round < 100_000, "the exchange does not terminate");
            let mut busy = false;
            for id in self.nodes.keys().copied().collect::<Vec<_>>() {
                busy |= self.drive(id);
            }
            busy |= self.deliver();
            if !busy {
                return;
            }
        }
    }

    /// Advances time, and handles every timeout on the way.
    pub(super) fn advance(&mut self, by: Duration) {
        let end = self.now + by;
        self.exchange();
        loop {
            let next = self.nodes.values().filter_map(|node| node.replicator.poll_timeout()).min();
            self.now = next.map_or(end, |next| next.clamp(self.now, end));
            let now = self.now;
            for node in self.nodes.values_mut() {
                if node.replicator.poll_timeout().is_some_and(|at| at <= now) || now == end {
                    node.replicator.handle_timeout(now, &mut node.table.at(now));
                }
            }
            self.exchange();
            if self.now == end {
                return;
            }
            // Guarantee progress if a timeout does not move forward.
            self.now += Duration::from_micros(1);
        }
    }

    pub(super) fn node(&mut self, id: u32) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    pub(super) fn holders(&self, n: u16) -> [u32; 2] {
        let [owner, backup, _] = self.ranking.holders(self.ranking.row_of(&key(n), 0));
        [owner, backup].map(|member| member.map_or(0, |member| member.0))
    }

    /// The owner and backups of flow `n`, sorted by id.
    pub(super) fn sorted_holders(&self, n: u16) -> Vec<u32> {
        let holders = self.ranking.holders(self.ranking.row_of(&key(n), 0));
        let mut holders: Vec<u32> = holders.into_iter().flatten().map(|member| member.0).collect();
        holders.sort_unstable();
        holders
    }

    /// A flow number whose owner and backup are these.
    pub(super) fn flow_of(&self, owner: u32, backup: u32) -> u16 {
        (0..).find(|&n| self.holders(n) == [owner, backup]).unwrap()
    }

    pub(super) fn event(&mut self, id: u32, kind: FlowEventKind, urgent: bool, record: Record) {
        let now = self.now;
        let event = FlowEvent { urgent, ..FlowEvent::new(kind, record) };
        let node = self.node(id);
        node.replicator.handle_event(now, &mut node.table.at(now), event);
    }

    /// The forwarder of `id` records a new half-open flow.
    pub(super) fn syn(&mut self, id: u32, n: u16, to: u8, urgent: bool) {
        let record = Record {
            key: key(n),
            backend: backend(to),
            created_at: 0,
            update: 0,
            state: FlowState::HalfOpen,
            flags: FlowFlags(0),
            idle_ms: 0,
            block: 0,
        };
        let now = self.now;
        self.node(id).table.flows.insert(record.key, (record, now));
        self.event(id, FlowEventKind::New, urgent, record);
    }

    /// The forwarder of `id` sees a packet that changes the flow's state.
    pub(super) fn change(&mut self, id: u32, n: u16, state: FlowState) {
        let now = self.now;
        let (record, seen) = self.node(id).table.flows.get_mut(&key(n)).unwrap();
        record.state = state;
        record.update += 1;
        record.flags = record.flags.with(FlowFlags::PROTECTED, false);
        *seen = now;
        let record = *record;
        self.event(id, FlowEventKind::Changed, false, record);
    }

    /// A packet of the flow passes through `id` and changes nothing.
    pub(super) fn packet(&mut self, id: u32, n: u16) {
        let now = self.now;
        self.node(id).table.flows.get_mut(&key(n)).unwrap().1 = now;
    }

    /// Passes a SYN and an ACK through the owner.
    pub(super) fn open(&mut self, n: u16, to: u8) {
        let [owner, _] = self.holders(n);
        self.syn(owner, n, to, false);
        self.change(owner, n, FlowState::Established);
    }

    /// The forwarder of `id` reports that its record has expired.
    pub(super) fn expired(&mut self, id: u32, n: u16) {
        let now = self.now;
        let record = self.node(id).table.get(now, &key(n)).unwrap();
        self.event(id, FlowEventKind::Expired, false, record);
    }

    pub(super) fn record(&self, id: u32, n: u16) -> Option<Record> {
        self.nodes.get(&id).and_then(|node| node.table.get(self.now, &key(n)))
    }

    /// The members that have flow `n` in their flow tables.
    pub(super) fn has(&self, n: u16) -> Vec<u32> {
        self.nodes
            .iter()
            .filter(|(_, node)| node.table.flows.contains_key(&key(n)))
            .map(|(&id, _)| id)
            .collect()
    }

    pub(super) fn unprotected(&self) -> usize {
        self.nodes.values().map(|node| node.replicator.unprotected()).sum()
    }

    /// Starts a transfer from member `id`.
    pub(super) fn send(&mut self, id: u32, plan: TransferPlan) {
        let now = self.now;
        let node = self.node(id);
        node.replicator.begin_transfer(now, &mut node.table.at(now), plan);
    }

    /// Switches every member to a new row table, with the old one as the previous table, and starts the transfers.
    pub(super) fn switch(&mut self, members: &[(u32, u32)]) {
        let new = Arc::new(self.rank(members));
        let old = std::mem::replace(&mut self.ranking, new);
        let survivors = Survivors::all(self.live());
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let view = self.view(Some(old.clone()), &survivors.live);
            self.set_view(id, view);
            let change = RowTableChange {
                local: MemberId(id),
                old: &*old,
                new: &*self.ranking,
                survivors: &survivors,
                caches: &self.caches,
                ahead: None,
            };
            let (now, table) = (self.now, &self.nodes[&id].table);
            let records: Vec<_> = table.flows.keys().map(|key| table.get(now, key).unwrap()).collect();
            let plan = plan(&change, records);
            self.send(id, plan);
        }
    }

    /// Announces a planned change to every member and starts the transfers ahead of it. The current row table stays.
    pub(super) fn plan(&mut self, members: &[(u32, u32)]) -> Arc<TestRanking> {
        let pending = Arc::new(self.rank(members));
        let survivors = Survivors::all(self.live());
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let view = ViewInput { pending: Some(pending.clone()), ..self.view(None, &survivors.live) };
            self.set_view(id, view);
            let change = RowTableChange {
                local: MemberId(id),
                old: &*self.ranking,
                new: &*pending,
                survivors: &survivors,
                caches: &self.caches,
                ahead: None,
            };
            let (now, table) = (self.now, &self.nodes[&id].table);
            let records: Vec<_> = table.flows.keys().map(|key| table.get(now, key).unwrap()).collect();
            let plan = plan(&change, records);
            self.send(id, plan);
        }
        pending
    }

    /// Switches to the pending row table without any further transfer.
    pub(super) fn activate(&mut self, pending: Arc<TestRanking>) {
        let old = std::mem::replace(&mut self.ranking, pending);
        let live = self.live();
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let view = self.view(Some(old.clone()), &live);
            self.set_view(id, view);
        }
    }

    /// Ends the handover: previous owners and backups drop the records of rows that they lost.
    pub(super) fn end_handover(&mut self) {
        let live = self.live();
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let view = self.view(None, &live);
            self.set_view(id, view);
            let table = &mut self.nodes.get_mut(&id).unwrap().table;
            let ranking = &self.ranking;
            table
                .flows
                .retain(|key, _| ranking.holders(ranking.row_of(key, 0)).contains(&Some(MemberId(id))));
        }
    }
}
