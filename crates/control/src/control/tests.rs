//! Tests of several members in one process, with scripted views, direct frame delivery and virtual time.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};

use phalanx_flow::decide::Outcome;
use phalanx_flow::member::Liveness;
use phalanx_flow::packet::Link;
use phalanx_flow::row_table::SiteRule;
use phalanx_flow::score::Scoring;
use phalanx_flow::{FlowFlags, FlowSeed, Method, Record};
use phalanx_forwarder::engine::{Clock, TableLimits};
use phalanx_forwarder::{FlowTable as _, Handoff, ServiceSettings};
use phalanx_membership::{ChangeRequest, MemberState, MemberView, Metadata};
use phalanx_replication::TransferPlan;
use phalanx_testkit::conformance::frames::frame;
use phalanx_testkit::in_memory::MemoryForwarder;

use phalanx_flow::FlowState;

use super::flow_events::RETRANSMIT_EVERY;
use super::flow_table_preallocation::expected_records;
use super::handover::{ORPHAN_GRACE, SWEEP_AFTER};
use super::*;
use crate::planner::PlannerSettings;

mod balance;
mod cache_recovery;
mod changed_flows;
mod clock_skew;
mod connection_log;
mod dormant_flows;
mod failed_backends;
mod final_reset;
mod full_table;
mod half_closed;
mod handover;
mod held_sources;
mod late_restart;
mod missing_member;
mod nat_retention;
mod overload;
mod periodic_work_cost;
mod record_aging;
mod removed_backends;
mod reply_check;
mod service_changes;
mod short_connections;
mod source_nat;
mod source_usage;
mod stale_records;
mod takeover;
mod terminated_backends;
mod unknown_flow_floods;
mod young_flows;

const FLOWS: u16 = 60;
/// The capacity of a member's flow table.
const LIMIT: usize = 10_000;
const IDLE: Duration = Duration::from_secs(900);
const LINGER: Duration = Duration::from_secs(20);
const TICK: Duration = Duration::from_millis(500);

fn backend() -> BackendId {
    BackendId::new([10, 0, 1, 1].into(), Method::IpIp, 0)
}

fn service() -> Service {
    Service {
        settings: ServiceSettings {
            address: IpAddr::from([192, 0, 2, 1]),
            port: 80,
            last_port: 80,
            affinity: None,
            allowed_sources: Arc::default(),
            denied_sources: Arc::default(),
            direct_clients: Arc::default(),
            protocol: phalanx_flow::key::TCP,
            mss: None,
            idle: IDLE,
            linger: LINGER,
            dormant: Duration::ZERO,
            reset_linger: Duration::from_secs(5),
            half_open: Duration::from_secs(10),
            fragment: false,
            is_stateless: false,
            asks_firewall: false,
            has_picks: false,
            source: None,
            replicate_syn: false,
        },
        previous: None,
        gateway: None,
        interface: None,
        is_on_members: false,
        has_one_active: false,
        retries: 2,
        logs_connections: false,
        fails_fast: false,
        affinity_timeout: None,
        backends: vec![backend()],
    }
}

fn key(n: u16) -> FlowKey {
    let client = (IpAddr::from([198, 51, 100, 7]), 1024 + n);
    FlowKey::new(phalanx_flow::key::TCP, client, (service().address, 80)).expect("same address family")
}

fn record(n: u16) -> Record {
    Record {
        key: key(n),
        backend: backend(),
        state: FlowState::Established,
        flags: FlowFlags::default(),
        created_at: (1 << 30) + u64::from(n),
        update: 1,
        idle_ms: 0,
        block: 0,
    }
}

struct Cluster {
    now: Instant,
    /// The forwarders' clock, in elapsed milliseconds.
    elapsed_ms: Arc<AtomicU64>,
    members: BTreeMap<u32, (Control, Arc<MemoryForwarder>)>,
    /// Pairs of members that are partitioned from each other.
    cut: Vec<(u32, u32)>,
    emitted: Vec<(u32, Event)>,
}

impl Cluster {
    fn new(ids: &[u32]) -> Self {
        Self::with_backups(ids, 1)
    }

    fn with_backups(ids: &[u32], backups: usize) -> Self {
        Self::with_capacity(ids, backups, LIMIT)
    }

    fn with_capacity(ids: &[u32], backups: usize, flows: usize) -> Self {
        let now = crate::test_epoch();
        let mut cluster = Self {
            now,
            elapsed_ms: Arc::default(),
            members: BTreeMap::new(),
            cut: Vec::new(),
            emitted: Vec::new(),
        };
        // Flows may have been idle since before the start.
        cluster.elapsed_ms.store(IDLE.as_millis() as u64, Ordering::Relaxed);
        for &id in ids {
            let fixed = PlannerSettings {
                local: MemberId(id),
                address: IpAddr::from([10, 0, 0, id as u8]),
                seed: FlowSeed([1, 2]),
                scoring: Scoring::Rendezvous { key: [1, 2] },
                rows: 64,
                site_rule: SiteRule::Any,
                sites: Arc::default(),
                site: String::new(),
                backups,
                handoff: Handoff {
                    port: 6081,
                    cookie: 7,
                    old_cookie: None,
                    fragment: false,
                    uses_cache_fill: true,
                },
                replicate_syn: false,
            };
            let mut planner = Planner::new(fixed).expect("64 rows");
            planner.set_services(&[service()]);
            let limits = TableLimits { flows, half_open: 1000, ..TableLimits::default() };
            let clock = Clock::Manual(Arc::clone(&cluster.elapsed_ms));
            let forwarder =
                Arc::new(MemoryForwarder::with_clock(planner.plan(), limits, clock).expect("a plan"));
            let rate = NonZeroU32::new(1_000_000).expect("non-zero");
            let config = phalanx_replication::Config { local: MemberId(id), transfer_rate: rate };
            let replicator = Replicator::new(config, now, 1_700_000_000_000);
            let settings = Settings {
                local: MemberId(id),
                cache: false,
                flush_on_leave: true,
                policy: Policy::Established,
                replication: true,
                flush_interval: Duration::ZERO,
                replicate_after: Duration::ZERO,
                max_young: 1_024,
                scan_slice: SCAN_SLICE,
                absence_limit: ABSENCE_LIMIT,
            };
            let control = Control::new(settings, planner, replicator, forwarder.clone());
            cluster.members.insert(id, (control, forwarder));
        }
        for &a in ids {
            for &b in ids.iter().filter(|b| **b != a) {
                cluster.members.get_mut(&a).expect("the member exists").0.handle_connected(now, MemberId(b));
            }
        }
        cluster
    }

    /// Sets whether all members suspect `id`. Each member decides for itself whether to trust the suspicion.
    fn suspect(&mut self, id: u32, suspected: bool) {
        for (local, (control, _)) in &mut self.members {
            let mut view = View::clone(control.view());
            for member in view.members.iter_mut().filter(|member| member.id == MemberId(id)) {
                member.suspected = suspected;
            }
            view.judge(MemberId(*local));
            control.handle_view(self.now, Arc::new(view));
        }
        self.deliver();
    }

    /// Gives all members a membership view with these active and joining members, and with these current and pending
    /// digests.
    fn see(&mut self, active: &[u32], joining: &[u32], digest: u64, pending: Option<u64>) {
        let member = |id: u32, state, change_request| MemberView {
            id: MemberId(id),
            address: ([10, 0, 0, id as u8], 7946).into(),
            boot: 1,
            generation: 0,
            state,
            metadata: Arc::new(Metadata { weight: 100, ..Metadata::default() }),
            serial: 1,
            change_request,
            admitted: true,
            done: Digest(0),
            known: true,
            view_digest: Digest(digest),
            liveness: Liveness::Alive,
            suspected: false,
            echo_failing: false,
            is_lossy: false,
        };
        let change_request = Some(ChangeRequest { active: true, weight: 100, serial: 2 });
        let members = active.iter().map(|&id| member(id, MemberState::Active, None));
        let members =
            members.chain(joining.iter().map(|&id| member(id, MemberState::Joining, change_request)));
        let mut members: Vec<_> = members.collect();
        members.sort_by_key(|member| member.id);
        let pending = pending.map(Digest);
        self.show(View { members, digest: Digest(digest), pending, assumes_isolated: false });
    }

    fn show(&mut self, view: View) {
        let view = Arc::new(view);
        for (control, _) in self.members.values_mut() {
            control.handle_view(self.now, Arc::clone(&view));
        }
        self.deliver();
    }

    /// Delivers frames until there are none left.
    fn deliver(&mut self) {
        loop {
            let mut frames = Vec::new();
            for (&id, (control, _)) in &mut self.members {
                while let Some((to, frame)) = control.poll_message(self.now) {
                    frames.push((id, to.0, frame));
                }
                while let Some(event) = control.poll_event() {
                    self.emitted.push((id, event));
                }
            }
            if frames.is_empty() {
                return;
            }
            for (from, to, frame) in frames {
                if !self.cut.contains(&(from, to)) && !self.cut.contains(&(to, from)) {
                    let control = &mut self.members.get_mut(&to).expect("the member exists").0;
                    control.handle_data(self.now, MemberId(from), &frame).expect("valid frames");
                }
            }
        }
    }

    fn pass(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            self.step(TICK);
        }
    }

    /// Advances the time, runs each member once, and delivers the frames.
    fn step(&mut self, time: Duration) {
        self.now += time;
        self.elapsed_ms.fetch_add(time.as_millis() as u64, Ordering::Relaxed);
        for (control, _) in self.members.values_mut() {
            control.handle_timeout(self.now);
        }
        self.deliver();
    }

    fn holders(&self, n: u16) -> [u32; 2] {
        let table = self.members[&1].0.planner().rows.current();
        let [owner, backup, _] = table.holders(table.row_of(&key(n), 0));
        [owner, backup].map(|id| id.map_or(0, |id| id.0))
    }

    /// Reloads one member with these services, all of whose backends are usable.
    fn reload(&mut self, id: u32, services: &[Service]) {
        let usable = |service: &Service| {
            service.backends.iter().map(|id| RankedBackend { id: *id, weight: 1 }).collect()
        };
        let (now, usable): (_, Vec<_>) = (self.now, services.iter().map(usable).collect());
        self.control(id).reconfigure(now, services, &usable).expect("a valid plan");
        self.deliver();
    }

    /// Creates three settled members that serve these services and have a lease.
    fn of_three(services: &[Service]) -> Self {
        let mut cluster = Self::new(&[1, 2, 3]);
        for id in 1..=3 {
            cluster.reload(id, services);
            cluster.forwarder(id).renew_lease(Duration::from_secs(3600));
        }
        cluster.see(&[1, 2, 3], &[], 1, None);
        cluster.pass(LINGER + 20 * TICK);
        cluster.set_next_hops();
        cluster
    }

    /// Sends a segment of flow `n` to `member`, and returns whether it reached a backend.
    fn send(&self, member: u32, n: u16, flags: &str) -> bool {
        self.carry(member, frame(&format!("ip4 198.51.100.7>192.0.2.1 tcp {}>80 {flags}", 1024 + n))).1
    }

    /// The backends in the records of flow `n` at its owner and its backup.
    fn recorded(&self, n: u16) -> [Option<BackendId>; 2] {
        self.holders(n).map(|holder| self.forwarder(holder).get(&key(n)).map(|record| record.backend))
    }

    fn forwarder(&self, id: u32) -> &MemoryForwarder {
        &self.members[&id].1
    }

    fn has(&self, id: u32, n: u16) -> bool {
        self.forwarder(id).get(&key(n)).is_some()
    }

    /// Stores every flow at its holders (owner and backups).
    fn open(&self) {
        for n in 0..FLOWS {
            for holder in self.holders(n) {
                self.forwarder(holder).upsert(&[record(n)]);
            }
        }
    }

    /// The number of flows that are at all their holders (owner and backups) and nowhere else.
    fn held(&self) -> usize {
        let exactly = |n: &u16| {
            let holders = self.holders(*n);
            self.members.keys().all(|id| self.has(*id, *n) == holders.contains(id))
        };
        (0..FLOWS).filter(exactly).count()
    }

    fn ready_for(&self, id: u32, name: u64) -> bool {
        self.emitted.iter().any(|(who, event)| {
            *who == id && matches!(event, Event::ReadyFor(emitted) if *emitted == Digest(name))
        })
    }
}

#[test]
fn planned_join_is_ready_only_when_its_transfers_are_acknowledged() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2], &[], 1, None);
    cluster.open();
    cluster.cut = vec![(1, 3)];
    cluster.see(&[1, 2], &[3], 1, Some(2));
    cluster.pass(TICK);
    assert!(cluster.ready_for(2, 2) && cluster.ready_for(3, 2), "their transfers are done");
    assert!(!cluster.ready_for(1, 2), "its transfer has not arrived");
    let before = (0..FLOWS).filter(|n| cluster.holders(*n).contains(&3)).count();
    assert_eq!(before, 0, "the current table is unchanged");
    // The link is back, so the members open a new stream.
    cluster.cut.clear();
    for (a, b) in [(1, 3), (3, 1)] {
        let now = cluster.now;
        cluster.members.get_mut(&a).expect("the member exists").0.handle_connected(now, MemberId(b));
    }
    cluster.pass(2 * TICK);
    assert!(cluster.ready_for(1, 2));

    cluster.emitted.clear();
    cluster.see(&[1, 2, 3], &[], 2, None);
    assert!((0..FLOWS).any(|n| cluster.holders(n).contains(&3)));
    assert!((0..FLOWS).all(|n| cluster.holders(n).into_iter().all(|holder| cluster.has(holder, n))));
    assert!(
        !cluster.emitted.iter().any(|(_, event)| matches!(event, Event::Planned(_))),
        "nothing is left to be sent"
    );
    let protected = |n: &u16| {
        let owner = cluster.forwarder(cluster.holders(*n)[0]);
        owner.get(&key(*n)).is_some_and(|record| record.flags.has(FlowFlags::PROTECTED))
    };
    assert!((0..FLOWS).filter(|n| cluster.holders(*n)[0] == 3).all(|n| protected(&n)));
    cluster.pass(LINGER + 2 * TICK);
    assert_eq!(cluster.held(), usize::from(FLOWS), "the previous holders have dropped their records");
}

#[test]
fn transfer_to_an_unreachable_joiner_is_reported_as_stuck() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2], &[], 1, None);
    cluster.open();
    cluster.cut = vec![(1, 3)];
    cluster.see(&[1, 2], &[3], 1, Some(2));
    cluster.pass(crate::planned_change::STUCK_AFTER - TICK);
    let stuck = |cluster: &Cluster| {
        cluster.emitted.iter().any(|(who, event)| {
            matches!(event, Event::StuckFor(Digest(2), peers) if *who == 1 && *peers == [MemberId(3)])
        })
    };
    assert!(!stuck(&cluster));
    cluster.pass(2 * TICK);
    assert!(stuck(&cluster));
}

#[test]
fn cancelled_change_leaves_no_records_behind() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2], &[], 1, None);
    cluster.open();
    cluster.see(&[1, 2], &[3], 1, Some(2));
    assert!((0..FLOWS).any(|n| cluster.has(3, n)));
    cluster.see(&[1, 2], &[], 1, None);
    cluster.pass(SWEEP_AFTER + 2 * TICK);
    assert_eq!(cluster.held(), usize::from(FLOWS));
}

#[test]
fn next_comparison_restores_records_that_one_holder_lost() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2, 3], &[], 1, None);
    cluster.open();
    // The comparison that follows a change finds nothing.
    cluster.pass(Duration::from_secs(4));
    for n in 0..FLOWS {
        // Drop records at owners and backups alternately.
        let lost = cluster.holders(n)[usize::from(n % 2)];
        assert!(cluster.forwarder(lost).remove(&key(n), 0, Duration::ZERO));
    }
    assert_eq!(cluster.held(), 0);
    cluster.pass(REPAIR_EVERY - Duration::from_secs(4));
    assert_eq!(cluster.held(), 0, "negative control: nothing is restored before the comparison");
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.held(), usize::from(FLOWS));
    let repaired: u64 = cluster.members.values().map(|(control, _)| control.counters().repair.records).sum();
    assert!(repaired >= u64::from(FLOWS));
    // A second comparison finds nothing to repair.
    cluster.pass(REPAIR_EVERY + 4 * TICK);
    let again: u64 = cluster.members.values().map(|(control, _)| control.counters().repair.records).sum();
    assert_eq!(again, repaired);
}

#[test]
fn claim_19_case_656_previous_holder_sends_missing_records_before_dropping_them() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2], &[], 1, None);
    cluster.open();
    cluster.see(&[1, 2], &[3], 1, Some(2));
    cluster.see(&[1, 2, 3], &[], 2, None);
    cluster.pass(Duration::from_secs(4));
    let lost: Vec<u16> = (0..FLOWS).filter(|n| cluster.holders(*n).contains(&3)).collect();
    // Both current holders lose the record, so only the previous holder has it.
    for &n in &lost {
        for holder in cluster.holders(n) {
            cluster.forwarder(holder).remove(&key(n), 0, Duration::ZERO);
        }
    }
    cluster.pass(LINGER + 4 * TICK);
    assert!(lost.len() > 10);
    assert_eq!(cluster.held(), usize::from(FLOWS));
}

/// The outcome at member 1 for an ACK of an unknown flow.
fn unknown(cluster: &Cluster, port: u16) -> &'static str {
    let member = cluster.forwarder(1);
    member.renew_lease(Duration::from_secs(600));
    let before = member.counters();
    member.inject(&frame(&format!("ip4 198.51.100.8>192.0.2.1 tcp {port}>80 A")), Link::Ethernet, 1);
    let after = member.counters();
    let did = |outcome| after.outcome(outcome) > before.outcome(outcome);
    match (did(Outcome::Asked), did(Outcome::Recovered)) {
        (true, false) => "asked",
        (false, true) => "recovered",
        other => panic!("{other:?}"),
    }
}

/// A member that returns from a partition owns every row until gossip arrives. It must ask the lost
/// members instead of guessing.
#[test]
fn after_losing_half_of_the_members_they_are_asked_until_presumed_down() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let services = [vec![RankedBackend { id: backend(), weight: 1 }]];
    let now = cluster.now;
    cluster.members.get_mut(&1).expect("the member exists").0.set_usable(now, &services);
    cluster.see(&[1, 2, 3], &[], 1, None);
    cluster.pass(LINGER + 4 * TICK);
    // Losing one of three members is an ordinary failure.
    cluster.see(&[1, 2], &[], 2, None);
    cluster.pass(LINGER + 4 * TICK);
    cluster.see(&[1], &[], 3, None);
    cluster.pass(LINGER + 4 * TICK);
    // After a long partition, the first packets go to the members that may hold their flows.
    assert!((0..FLOWS).all(|n| unknown(&cluster, 2000 + n) == "asked"));
    cluster.pass(TICK);
    assert!((0..FLOWS).all(|n| unknown(&cluster, 2000 + n) == "asked"));
    // Packets arrive but the other member does not return, so it is presumed down.
    cluster.pass(crate::partition_guard::GUARD_TIME + TICK);
    assert!((0..FLOWS).all(|n| unknown(&cluster, 2000 + n) == "recovered"));
    // Traffic stops, which may be another partition.
    cluster.pass(crate::partition_guard::TRAFFIC_TIMEOUT + TICK);
    assert!((0..FLOWS).all(|n| unknown(&cluster, 3000 + n) == "asked"));
    // The other member returns, which ends the guard.
    cluster.see(&[1, 2], &[], 4, None);
    cluster.pass(LINGER + 4 * TICK);
    assert!(!cluster.members[&1].0.planner().rows.lost_half());
}

/// Members 3 and 4 are lost and presumed down, their rows move, and then another member is lost.
#[test]
fn members_presumed_down_are_not_asked_after_a_later_loss() {
    for presumed_down in [true, false] {
        let mut cluster = Cluster::new(&[1, 2, 3, 4, 5]);
        let services = [vec![RankedBackend { id: backend(), weight: 1 }]];
        let now = cluster.now;
        cluster.members.get_mut(&1).expect("the member exists").0.set_usable(now, &services);
        cluster.see(&[1, 2, 3, 4, 5], &[], 1, None);
        cluster.pass(LINGER + 4 * TICK);
        cluster.see(&[1, 2, 5], &[], 2, None);
        cluster.see(&[1, 2], &[], 3, None);
        if presumed_down {
            let packet = frame("ip4 198.51.100.8>192.0.2.1 tcp 2000>80 A");
            cluster.forwarder(1).inject(&packet, Link::Ethernet, 1);
            cluster.pass(crate::partition_guard::GUARD_TIME + 4 * TICK);
        }
        assert!(cluster.members[&1].0.planner().rows.lost_half());
        cluster.see(&[1], &[], 4, None);
        let plan = cluster.members[&1].0.planner().plan();
        let suspected = plan.members.iter().filter(|member| member.liveness == Liveness::Suspect);
        let suspected: Vec<u32> = suspected.map(|member| member.id.0).collect();
        assert_eq!(suspected, if presumed_down { vec![2] } else { vec![2, 3, 4, 5] });
        // Members that are presumed down are not asked as previous owners or backups.
        let asked = plan.previous.expect("rows");
        let slot_of_3 = cluster.members[&1].0.planner().rows.slot_of(MemberId(3));
        assert_eq!(asked.iter().any(|row| row.ranks.contains(&slot_of_3)), !presumed_down);
    }
}

#[test]
fn lost_minority_is_not_asked() {
    let mut cluster = Cluster::new(&[1, 2, 3, 4]);
    let now = cluster.now;
    let services = [vec![RankedBackend { id: backend(), weight: 1 }]];
    cluster.members.get_mut(&1).expect("the member exists").0.set_usable(now, &services);
    cluster.see(&[1, 2, 3, 4], &[], 1, None);
    cluster.pass(LINGER + 4 * TICK);
    cluster.see(&[1, 2, 3], &[], 2, None);
    cluster.pass(LINGER + 4 * TICK);
    let plan = cluster.members[&1].0.planner().plan();
    assert!(plan.members.iter().all(|member| member.liveness != Liveness::Suspect));
    assert!(plan.previous.is_none());
}

#[test]
fn refused_flows_are_retransmitted_until_the_backup_has_room() {
    let mut cluster = Cluster::new(&[1, 2]);
    let now = cluster.now;
    let services = [vec![RankedBackend { id: backend(), weight: 1 }]];
    cluster.members.get_mut(&1).expect("the member exists").0.set_usable(now, &services);
    cluster.see(&[1, 2], &[], 1, None);
    cluster.pass(LINGER + 4 * TICK);
    let filler: Vec<Record> = (0..LIMIT as u16).map(|n| record(10_000 + n)).collect();
    cluster.forwarder(2).upsert(&filler);
    let owner = cluster.forwarder(1);
    owner.renew_lease(Duration::from_secs(600));
    for port in 2000..2040 {
        for flags in ["S", "A"] {
            let line = format!("ip4 198.51.100.8>192.0.2.1 tcp {port}>80 {flags}");
            owner.inject(&frame(&line), Link::Ethernet, 1);
        }
    }
    let unprotected = |cluster: &Cluster| cluster.members[&1].0.replicator().unprotected();
    cluster.pass(2 * RETRANSMIT_EVERY);
    assert!(unprotected(&cluster) > 0, "the flow table is full");
    for record in &filler {
        cluster.forwarder(2).remove(&record.key, record.created_at, Duration::ZERO);
    }
    cluster.pass(RETRANSMIT_EVERY + 2 * TICK);
    assert_eq!(unprotected(&cluster), 0);
    assert!(cluster.members[&1].0.replicator().counters().retransmitted > 0);
}

/// The owner and backups of each row.
struct Rows(Vec<[Option<MemberId>; 3]>);

impl Ranking for Rows {
    fn row_of(&self, _: &FlowKey, _: u64) -> u32 {
        0
    }

    fn holders(&self, row: u32) -> [Option<MemberId>; 3] {
        self.0[row as usize]
    }

    fn row_count(&self) -> u32 {
        self.0.len() as u32
    }
}

#[test]
fn a_member_expects_its_share_of_the_flows_that_the_others_hold() {
    let [one, two, three] = [1, 2, 3].map(|id| Some(MemberId(id)));
    let alone = Rows(vec![[one, None, None]; 4]);
    let pair = Rows(vec![[one, two, None], [two, one, None], [one, two, None], [two, one, None]]);
    let joined = Rows(vec![[three, two, None], [two, three, None], [one, two, None], [two, one, None]]);
    let expected = |old, new, held| expected_records(MemberId(3), old, new, held);
    assert_eq!(expected(&pair, &joined, 2_000), 500, "half of the rows, with two copies of 1,000 flows");
    assert_eq!(expected_records(MemberId(2), &alone, &pair, 1_000), 1_000, "all of them, as owner or backup");
    assert_eq!(expected(&joined, &joined, 2_000), 0, "it holds these rows already");
    assert_eq!(expected(&joined, &pair, 2_000), 0);
    assert_eq!(expected(&Rows(vec![[None; 3]; 4]), &joined, 2_000), 0, "the old table has no holders");
}

#[test]
fn joiner_preallocates_before_it_requests_to_join() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let made = |cluster: &Cluster| {
        let made = cluster.emitted.iter().filter(|(_, event)| matches!(event, Event::Preallocated));
        made.map(|(who, _)| *who).collect::<Vec<_>>()
    };
    cluster.see(&[], &[1, 2, 3], 1, None);
    cluster.pass(TICK);
    assert!(made(&cluster).is_empty(), "no member is active");
    cluster.see(&[1, 2], &[3], 2, None);
    assert!(made(&cluster).is_empty(), "its forwarder has not been polled yet");
    cluster.pass(TICK);
    assert_eq!(made(&cluster), [3]);
    cluster.see(&[1, 2], &[3], 2, Some(3));
    cluster.see(&[1, 2, 3], &[], 3, None);
    cluster.pass(4 * TICK);
    assert_eq!(made(&cluster), [3], "it preallocates only once");
}
