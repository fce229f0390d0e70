//! Decides a batch of packets: calls [`decide_into`], applies each decision to the flow table, and resolves the
//! destination.

use std::cell::{Cell, RefCell};
use std::cmp;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use arc_swap::Guard;
use hashbrown::HashMap;
use phalanx_flow::decide::{
    Action, Admission, Began, Choice, Decision, DropReason, HandOff, Hit, Local, OUTCOMES, Outcome,
    ServiceMatch, SourceTables, Tables, hit,
};
use phalanx_flow::entry::low;
use phalanx_flow::member::Liveness;
use phalanx_flow::nat::Endpoint;
use phalanx_flow::packet::{Packet, PacketKind};
use phalanx_flow::rules::{
    PacketContext, claim_source, gather_reply, may_be_reply, needs_claim, resolve_reply,
};
use phalanx_flow::source_nat::{Claim, SourcePool};
use phalanx_flow::{
    Arrival, BackendIndex, FlowEntry, FlowEvent, FlowKey, MemberId, MemberSlot, Requester, Row,
    TIMESTAMP_MS_BITS, Verdict, decide_into, flow_hash, syn_flood,
};

use super::compiled_plan::ServiceName;
use super::flow_table::{Put, Shard};
use super::{
    CLOCK_START_MS, CompiledPlan, Engine, SourceIndex as _, State, lock, miss_rate_limit, record,
    traffic_counters,
};
use crate::Drop;
use crate::plan::{NextHop, NextHops, PlanBackend, PlanMember};

/// Limits on the number of fragmented packets whose ports are stored, and on how long. RFC 791 allows more time for
/// reassembly, but senders need less.
const MAX_FRAGMENTED: usize = 4096;
const FRAGMENT_LIFE_MS: u64 = 2_000;

/// The destination of a packet, with everything needed to rewrite it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Pass the packet to the kernel.
    Pass,
    /// Drop the packet. The drop has already been counted.
    Drop,
    /// Answer the ping in place.
    EchoReply,
    /// Answer the segment with a RST.
    Reset,
    /// Translate the reply, and send it to the client of [`Decision::key`].
    Client,
    /// Tell the client of a new flow that the service has no backend. The drop has already been counted.
    Refuse,
    /// Queue this non-first fragment until the first one arrives.
    Hold,
    /// Forward the packet to a backend.
    Backend {
        /// The backend.
        backend: PlanBackend,
        /// The next hop towards the backend.
        next_hop: NextHop,
        /// Fragment an oversized outer packet instead of sending the client an ICMP error.
        fragment: bool,
    },
    /// Hand the packet to another member.
    Member {
        /// The receiving member.
        member: PlanMember,
        /// The next hop towards the member.
        next_hop: NextHop,
        /// The hand-off to write.
        hand_off: HandOff,
        /// The member that the hand-off header names as bypassed.
        bypassed: Option<MemberId>,
    },
}

#[derive(Debug, Default)]
pub(super) struct Fragments {
    ports: HashMap<FlowKey, ([[u8; 2]; 2], u64)>,
    order: VecDeque<FlowKey>,
}

/// The state that a few consecutive packets share: one forwarding plan, one clock reading and one lease check.
///
/// Keep a batch briefly, because it never sees a newer plan. It adds its outcomes to the counters when it is dropped.
pub struct Batch<'a> {
    pub(super) engine: &'a Engine,
    pub(super) state: Guard<Arc<State>>,
    now_ms: u64,
    leased: bool,
    outcomes: [Cell<u32>; OUTCOMES],
    /// The result of the last service lookup. The next packet is usually for the same service.
    last_service: Cell<Option<(ServiceName, usize)>>,
    pub(super) traffic: traffic_counters::Held<'a>,
}

/// The [`Tables`] for one packet. The flow's shard stays locked from the read to the write, which makes the update
/// atomic.
struct View<'a, 'b> {
    batch: &'b Batch<'a>,
    hash: Cell<u64>,
    shard: RefCell<Option<MutexGuard<'a, Shard>>>,
    /// Makes all members appear down. See [`miss_rate_limit`].
    is_isolated: Cell<bool>,
}

impl<'a> View<'a, '_> {
    #[inline]
    fn with_shard<T>(&self, access: impl FnOnce(&mut Shard, u64) -> T) -> T {
        let hash = self.hash.get();
        let mut shard = self.shard.borrow_mut();
        access(shard.get_or_insert_with(|| self.batch.engine.table.shard(hash)), hash)
    }

    pub(super) fn plan(&self) -> &CompiledPlan {
        &self.batch.state.plan
    }

    /// The fast path for a client's packet of an established flow. Returns false, and changes no entry, if it does not
    /// apply.
    #[inline]
    fn fast_path(&self, decision: &mut Decision, packet: &Packet) -> bool {
        self.hash.set(flow_hash(self.plan().plan.seed, &packet.key));
        let Some(Hit { backend, service, source, is_owner_report_due, .. }) = hit(packet, self) else {
            return false;
        };
        let now_ms = self.batch.now_ms;
        self.with_shard(|shard, hash| {
            if let Some(entry) = shard.get_mut(hash, &packet.key) {
                (entry.last_seen_ms, entry.last_passed_ms) = (now_ms, low(now_ms));
                if source != 0 {
                    entry.position.note_client(packet);
                }
                if is_owner_report_due {
                    entry.last_reported_ms = low(now_ms);
                }
            }
        });
        let verdict = Verdict::Forward(backend);
        let (key, hash) = (packet.key, self.hash.get());
        *decision = Decision { verdict, outcome: Outcome::Hit, key, hash, service, source, ..Decision::PASS };
        true
    }
}

impl Tables for View<'_, '_> {
    #[inline]
    fn local(&self) -> Local {
        Local {
            slot: self.plan().plan.local,
            leased: self.batch.leased,
            site: self.plan().plan.site,
            seed: self.plan().plan.seed,
            now_ms: self.batch.now_ms,
            uses_cache_fill: self.plan().plan.handoff.uses_cache_fill,
        }
    }

    fn has_new_suspect(&self) -> bool {
        self.plan().plan.has_new_suspect
    }

    fn is_settled(&self) -> bool {
        self.plan().plan.is_settled
    }

    fn checks_replies(&self) -> bool {
        self.plan().plan.checks_replies
    }

    fn cookie(&self) -> u64 {
        self.plan().plan.handoff.cookie
    }

    fn replicate_after_ms(&self) -> u32 {
        self.batch.engine.replicate_after_ms.load(Ordering::Relaxed)
    }

    fn in_lease_grace(&self) -> bool {
        self.batch.engine.in_lease_grace()
    }

    #[inline]
    fn service(&self, key: &FlowKey) -> ServiceMatch {
        let name = (key.destination, key.destination_port, key.protocol);
        let found = match self.batch.last_service.get() {
            Some((last, position)) if last == name => Some(position),
            _ => self
                .plan()
                .find_service(key)
                .inspect(|position| self.batch.last_service.set(Some((name, *position)))),
        };
        self.plan().match_service(key, found)
    }

    #[inline]
    fn row_of(&self, key: &FlowKey, hash: u64, site: u8) -> u32 {
        // `decide_into` calls `row_of` before it looks the key up, so the lookup can reuse this hash.
        self.hash.set(hash);
        self.plan().row_of(key, hash, site)
    }

    #[inline]
    fn row(&self, row: u32) -> Row {
        self.plan().row(row)
    }

    #[inline]
    fn previous_row(&self, row: u32) -> Option<Row> {
        if self.is_isolated.get() { None } else { self.plan().previous_row(row) }
    }

    #[inline]
    fn liveness(&self, slot: MemberSlot) -> Liveness {
        if self.is_isolated.get() { Liveness::Down } else { self.plan().liveness(slot) }
    }

    fn slot_of(&self, id: MemberId) -> MemberSlot {
        self.plan().slot_of(id)
    }

    #[inline]
    fn flow(&self, key: &FlowKey) -> Option<FlowEntry> {
        debug_assert_eq!(
            self.hash.get(),
            flow_hash(self.plan().plan.seed, key),
            "row_of must be called first"
        );
        self.with_shard(|shard, hash| shard.get(hash, key).copied())
    }

    #[inline]
    fn cached(&self, key: &FlowKey) -> Option<FlowEntry> {
        self.with_shard(|shard, _| shard.cache.get(key).copied())
    }

    fn admission(&self, service: u32, backend: BackendIndex) -> Admission {
        self.plan().admission(service, backend)
    }

    fn is_evicted(&self, service: u32, backend: BackendIndex) -> bool {
        self.plan().is_evicted(service, backend)
    }

    fn hashed_choice(&self, service: u32, slot: u16, began: Began) -> Choice {
        self.plan().hashed_choice(service, slot, began)
    }

    fn take_pick(&self, service: u32) -> BackendIndex {
        self.plan().picks.take(service)
    }

    fn fragment_ports(&self, key: &FlowKey) -> Option<[[u8; 2]; 2]> {
        self.batch.fragment_ports(key)
    }

    fn is_in_handover(&self) -> bool {
        !self.is_isolated.get() && self.plan().plan.previous.is_some()
    }

    fn timestamp(&self) -> u64 {
        let elapsed_ms = self.batch.now_ms - CLOCK_START_MS;
        self.batch.engine.timestamps.now_ms(elapsed_ms) << TIMESTAMP_MS_BITS
    }

    fn name_of(&self, backend: BackendIndex) -> u32 {
        self.plan().name_of(backend)
    }

    fn backend_by_name(&self, name: u32) -> BackendIndex {
        self.plan().backend_by_name(name)
    }

    fn compare(&self, one: BackendIndex, other: BackendIndex) -> cmp::Ordering {
        self.plan().compare(one, other)
    }
}

impl SourceTables for View<'_, '_> {
    fn source_pool(&self, service: u32) -> SourcePool {
        self.plan().source_pool(service)
    }

    fn pool_size(&self, address: &[u8; 16]) -> u8 {
        self.plan().pool_size(address)
    }

    fn snat_backend(&self, backend: BackendIndex) -> Option<Endpoint> {
        self.plan().backend(backend)?.id.snat_endpoint()
    }

    fn take_room(&self, key: &FlowKey) -> bool {
        let has_room = self.with_shard(|shard, _| shard.has_room(key, self.batch.now_ms));
        if !has_room {
            self.batch.engine.counters.table_full.fetch_add(1, Ordering::Relaxed);
        }
        has_room
    }

    fn read_claim(&self, claim: &mut Claim) -> bool {
        // The other flow may be in any shard, and a thread never locks two.
        self.shard.take();
        let engine = self.batch.engine;
        let Some(key) = engine.indexed(&claim.source) else { return false };
        let hash = flow_hash(self.plan().plan.seed, &key);
        engine
            .table
            .shard(hash)
            .get(hash, &key)
            .map(|entry| (claim.key, claim.entry) = (key, *entry))
            .is_some()
    }
}

impl Batch<'_> {
    /// The forwarding engine.
    pub fn engine(&self) -> &Engine {
        self.engine
    }

    /// The forwarding plan of this batch.
    pub fn plan(&self) -> &CompiledPlan {
        &self.state.plan
    }

    /// The next hops of this batch.
    pub fn next_hops(&self) -> &NextHops {
        &self.state.next_hops
    }

    /// The forwarding engine's clock when the batch began.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Counts a packet's outcome.
    pub fn count(&self, outcome: Outcome) {
        let count = &self.outcomes[outcome as usize];
        count.set(count.get() + 1);
    }

    /// Whether a packet with this key is a NAT reply if the reply table has its port and protocol.
    #[inline]
    pub(crate) fn is_from_nat_backend(&self, key: &FlowKey) -> bool {
        self.plan().replies.has_address(&key.source)
            && !self.plan().is_service_address(&key.destination)
            && !self.state.cluster_addresses.contains(&key.destination)
    }

    /// Whether the address is one of [`Plan::shared_vips`](crate::Plan::shared_vips).
    #[inline]
    pub(crate) fn is_shared_vip(&self, address: &[u8; 16]) -> bool {
        self.state.shared_vips.contains(address)
    }

    /// The ports of a fragmented packet, by its [`Packet::fragment_key`].
    pub(crate) fn fragment_ports(&self, key: &FlowKey) -> Option<[[u8; 2]; 2]> {
        let fragments = lock(&self.engine.fragments);
        let (ports, until_ms) = fragments.ports.get(key)?;
        (self.now_ms < *until_ms).then_some(*ports)
    }

    /// Decides one packet, and applies the decision to the flow tables.
    pub fn decide(&self, packet: &Packet, arrival: &Arrival) -> Decision {
        let mut decision = Decision::PASS;
        self.decide_into(&mut decision, packet, arrival);
        decision
    }

    /// Like [`Self::decide`], but overwrites the caller's `decision`. A [`Decision`] is too large to move for every
    /// packet.
    #[inline]
    pub fn decide_into(&self, decision: &mut Decision, packet: &Packet, arrival: &Arrival) {
        let view = View {
            batch: self,
            hash: Cell::new(0),
            shard: RefCell::new(None),
            is_isolated: Cell::new(false),
        };
        if arrival.hops == 0 && view.fast_path(decision, packet) {
            return self.count(Outcome::Hit);
        }
        let mut context = PacketContext::NEW;
        decide_into(&mut context, decision, packet, arrival, &view);
        let mut claim = Claim::NEW;
        let is_reply = may_be_reply(packet, decision)
            && gather_reply(&mut context, &mut claim, decision, packet, arrival, &view);
        if is_reply {
            resolve_reply(&mut context, decision, packet, arrival, &view);
        }
        if miss_rate_limit::is_miss(decision) && !self.engine.miss_limiter.admit(self.now_ms) {
            // A reply is then refused for lack of a service.
            decide_locally(&mut context, decision, packet, arrival, &view);
        }
        let has_claimed = needs_claim(packet, decision)
            && claim_source(&context, &mut claim, decision, packet, arrival, &view);
        if syn_flood::creates_record(packet, decision)
            && self.engine.count_syn(self.now_ms)
            && syn_flood::decline_record(decision, &view)
        {
            self.engine.counters.syns_unrecorded.fetch_add(1, Ordering::Relaxed);
        }
        self.engine.commit(
            packet,
            arrival.requester,
            decision,
            &self.state.plan,
            self.now_ms,
            view.shard.into_inner(),
        );
        if has_claimed {
            self.engine.index(&claim.source, &decision.key);
        }
        self.count(decision.outcome);
        if let Verdict::Drop(reason) = decision.verdict {
            self.engine.counters.count_drop(reason.into());
            if matches!(reason, DropReason::NoBackend | DropReason::NoRoom) {
                self.engine.note_unserved_client(packet);
            }
        }
    }

    /// Resolves a decision to its destination. Counts a drop if there is no next hop.
    #[inline]
    pub fn target(&self, decision: &Decision) -> Target {
        let plan = self.plan();
        let next_hops = self.next_hops();
        let target = match decision.verdict {
            Verdict::Pass => return Target::Pass,
            Verdict::Drop(DropReason::NoBackend)
                if plan.service(decision.service).is_some_and(|service| service.refuses) =>
            {
                return Target::Refuse;
            }
            Verdict::Drop(_) | Verdict::Withhold => return Target::Drop,
            Verdict::EchoReply => return Target::EchoReply,
            Verdict::Reset(_) => return Target::Reset,
            Verdict::ToClient => return Target::Client,
            Verdict::Hold => return Target::Hold,
            Verdict::Forward(index) => (|| {
                Some(Target::Backend {
                    backend: next_hops.with_source(index.0 as usize, plan.backend(index)?),
                    next_hop: next_hops.of_flow((*next_hops.backends.get(index.0 as usize)?)?, decision.hash),
                    fragment: plan.service(decision.service)?.fragment,
                })
            })(),
            Verdict::HandOff(hand_off) => (|| {
                Some(Target::Member {
                    member: *plan.member(hand_off.to)?,
                    next_hop: next_hops
                        .of_flow((*next_hops.members.get(usize::from(hand_off.to.0))?)?, decision.hash),
                    hand_off,
                    bypassed: plan.member(hand_off.bypassed).map(|member| member.id),
                })
            })(),
        };
        target.unwrap_or_else(|| {
            self.engine.counters.count_drop(Drop::NoNextHop);
            Target::Drop
        })
    }
}

impl std::ops::Drop for Batch<'_> {
    fn drop(&mut self) {
        for (outcome, count) in self.outcomes.iter().enumerate() {
            if count.get() != 0 {
                self.engine.counters.add_outcomes(outcome, u64::from(count.get()));
            }
        }
    }
}

impl Engine {
    /// Starts a batch with the current forwarding plan, time and lease.
    pub fn batch(&self) -> Batch<'_> {
        let now_ms = self.now_ms();
        Batch {
            engine: self,
            state: self.state.load(),
            now_ms,
            leased: now_ms < self.lease_until_ms.load(Ordering::Relaxed),
            outcomes: [const { Cell::new(0) }; OUTCOMES],
            last_service: Cell::new(None),
            traffic: traffic_counters::Held::default(),
        }
    }

    #[inline]
    fn commit(
        &self,
        packet: &Packet,
        requester: Requester,
        decision: &Decision,
        plan: &CompiledPlan,
        now_ms: u64,
        shard: Option<MutexGuard<'_, Shard>>,
    ) {
        if decision.store_fragment_ports {
            self.store_fragment_ports(packet, &decision.key, now_ms);
        }
        if !decision.erase_cache && decision.action == Action::Keep && decision.event.is_none() {
            return;
        }
        let mut lost = false;
        {
            let mut shard = shard.unwrap_or_else(|| self.table.shard(decision.hash));
            if decision.erase_cache {
                shard.cache.pop(&decision.key);
            }
            let put = match decision.action {
                Action::Keep => Put::Done,
                Action::Insert => {
                    let put = shard.put(decision.hash, decision.key, decision.entry);
                    lost = put == Put::Full;
                    put
                }
                // The shard has been locked since the read, so the entry still exists.
                Action::Update => {
                    let put = shard.update(decision.hash, decision.key, decision.entry);
                    if put == Put::Full {
                        // The flow stays in the half-open table. With source NAT its record changes there, until the
                        // daemon can move it. Any other flow stays half-open, so there is no change to report.
                        lost = !decision.has_source;
                        match shard.get_mut(decision.hash, &decision.key) {
                            Some(entry) if decision.has_source => *entry = decision.entry,
                            Some(entry) => entry.last_seen_ms = decision.entry.last_seen_ms,
                            None => {}
                        }
                    }
                    put
                }
                Action::UpdateCache => {
                    if let Some(entry) = shard.cache.get_mut(&decision.key) {
                        *entry = decision.entry;
                    }
                    Put::Done
                }
                Action::Await => {
                    shard.cache.put(decision.key, decision.entry);
                    Put::Done
                }
                Action::NoteReply => {
                    if let Some(entry) = shard.get_mut(decision.hash, &decision.key) {
                        entry.store_reply_notes(&decision.entry);
                    }
                    Put::Done
                }
            };
            match put {
                Put::Done => {}
                Put::Evicted => {
                    self.counters.half_open_evicted.fetch_add(1, Ordering::Relaxed);
                }
                Put::Full => {
                    self.counters.table_full.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
        if let Some(kind) = decision.event
            && kind.is_queued(decision.urgent, &decision.entry)
            && !lost
            && let Some(record) = record(plan, &decision.key, &decision.entry, now_ms)
        {
            let sequence = decision.entry.sequence();
            let has_server_fin = decision.entry.has_server_fin();
            self.push_event(FlowEvent {
                kind,
                urgent: decision.urgent,
                record,
                requester,
                sequence,
                has_server_fin,
            });
        }
    }

    /// Remembers the ports of `flow` for the other fragments of `packet`.
    pub(crate) fn store_fragment_ports(&self, packet: &Packet, flow: &FlowKey, now_ms: u64) {
        let mut fragments = lock(&self.fragments);
        let Some(key) = packet.fragment_key() else { return };
        let ports = [flow.source_port, flow.destination_port];
        if fragments.ports.insert(key, (ports, now_ms + FRAGMENT_LIFE_MS)).is_none() {
            fragments.order.push_back(key);
        }
        while fragments.order.len() > MAX_FRAGMENTED {
            let oldest = fragments.order.pop_front();
            oldest.and_then(|oldest| fragments.ports.remove(&oldest));
        }
    }
}

/// Repeats the decision as if no other member were reachable, or drops a segment for which that is unsafe. See
/// [`miss_rate_limit`].
#[cold]
fn decide_locally(
    context: &mut PacketContext,
    decision: &mut Decision,
    packet: &Packet,
    arrival: &Arrival,
    view: &View<'_, '_>,
) {
    let plan = &view.plan().plan;
    if matches!(packet.kind, PacketKind::Tcp { .. }) && (plan.previous.is_some() || plan.site != 0) {
        decision.verdict = Verdict::Drop(DropReason::NotJoined);
        decision.outcome = Outcome::Dropped;
        return;
    }
    view.is_isolated.set(true);
    decide_into(context, decision, packet, arrival, view);
}
