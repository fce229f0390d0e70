//! Tests of least connections, pins and evictions on several members.

use phalanx_forwarder::BackendKey;

use super::*;
use crate::rebalance::{EvictionPlan, OwnedFlows, Victims};

const TURN: Duration = Duration::from_millis(300);

fn server(number: u8) -> BackendId {
    BackendId::new([10, 0, 1, number].into(), Method::IpIp, 0)
}

fn hashed(backends: u8) -> Service {
    Service { backends: (1..=backends).map(server).collect(), ..service() }
}

fn least(backends: u8) -> Service {
    Service { settings: ServiceSettings { has_picks: true, ..service().settings }, ..hashed(backends) }
}

fn sticky(backends: u8) -> Service {
    let settings = ServiceSettings { affinity: Some(32), ..service().settings };
    Service { settings, affinity_timeout: Some(Duration::from_secs(30)), ..hashed(backends) }
}

impl Cluster {
    fn reload_all(&mut self, services: &[Service]) {
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.reload(id, services);
        }
        self.set_next_hops();
        self.step(TURN);
    }

    fn use_only(&mut self, numbers: &[u8], unhealthy: &[u8]) {
        self.use_on(&[1, 2, 3], numbers, unhealthy);
    }

    /// Gives only these members the backends' new health.
    fn use_on(&mut self, members: &[u32], numbers: &[u8], unhealthy: &[u8]) {
        let usable =
            [numbers.iter().map(|number| RankedBackend { id: server(*number), weight: 1 }).collect()];
        let unhealthy = unhealthy.iter().copied().map(server).collect();
        let failed = [FailedBackends { unhealthy, ..FailedBackends::default() }];
        for (_, (control, _)) in self.members.iter_mut().filter(|(id, _)| members.contains(id)) {
            control.set_usable(self.now, &usable);
            control.set_failed(self.now, &failed);
        }
        self.step(TURN);
    }

    /// Opens these connections at once, and returns how many each of four backends has got.
    fn connect(&mut self, flows: std::ops::Range<u16>) -> [usize; 4] {
        assert!(flows.clone().all(|n| self.send(1, n, "S") && self.send(1, n, "A")));
        self.step(TURN);
        [1, 2, 3, 4]
            .map(|number| flows.clone().filter(|n| self.recorded(*n)[0] == Some(server(number))).count())
    }

    /// The backend that each member would give the client's next connection.
    fn next_backends(&self) -> BTreeSet<u8> {
        let of =
            |(control, _): &(Control, _)| Some(control.planner().hashed_backend(&key(999))?.1?.address[15]);
        self.members.values().filter_map(of).collect()
    }

    fn owned(&self, id: u32) -> OwnedFlows {
        let control = &self.members[&id].0;
        let table = control.planner().rows.current();
        OwnedFlows::scan(
            self.forwarder(id),
            &table,
            MemberId(id),
            service().key(),
            control.recoveries(),
            self.now,
        )
    }

    /// The connections of a backend that a rebalance counts.
    fn movable(&self, number: u8) -> u64 {
        let of =
            |id: &u32| self.owned(*id).loads().get(&BackendKey::of(&server(number))).map(|load| load.active);
        self.members.keys().filter_map(of).sum()
    }

    fn lose(&mut self, lost: u32) {
        self.members.remove(&lost);
        self.cut.extend((1..=3).map(|id| (id, lost)));
        self.see(&self.members.keys().copied().collect::<Vec<_>>(), &[], 2, None);
    }
}

fn gap(counts: &[usize]) -> usize {
    counts.iter().max().zip(counts.iter().min()).map_or(0, |(most, least)| most - least)
}

#[test]
fn arrivals_fill_an_empty_backend_without_herding() {
    let mut cluster = Cluster::of_three(&[least(3)]);
    cluster.use_only(&[1, 2], &[]);
    let before = cluster.connect(0..198);
    cluster.use_only(&[1, 2, 3], &[]);
    let added = cluster.connect(198..498);
    let total = [0, 1, 2].map(|backend| before[backend] + added[backend]);
    assert!(gap(&total) <= 3, "{total:?}");
}

#[test]
fn restarted_backend_is_refilled_although_its_records_remain() {
    let mut cluster = Cluster::of_three(&[least(2)]);
    cluster.connect(0..60);
    cluster.use_only(&[1], &[2]);
    cluster.use_only(&[1, 2], &[]);
    cluster.pass(TICK);
    let [first, second, ..] = cluster.connect(60..84);
    assert!(first <= 4 && second >= 20, "{first} and {second}");
}

#[test]
fn connections_of_a_recovered_backend_count_once_their_clients_send_through_any_member() {
    for entry in 1..=3 {
        let mut cluster = Cluster::of_three(&[least(2)]);
        let [_, before, ..] = cluster.connect(0..60);
        let send_all = |cluster: &mut Cluster| {
            assert!((0..60).all(|n| cluster.send(entry, n, "A")));
            cluster.step(TURN);
        };
        // This fills the cache of the member where the packets enter.
        (0..3).for_each(|_| send_all(&mut cluster));
        cluster.use_only(&[1], &[2]);
        cluster.use_only(&[1, 2], &[]);
        assert_eq!(cluster.movable(2), 0, "the backend may have restarted");
        cluster.pass(4 * TICK);
        assert_eq!(cluster.movable(2), 0, "a query alone proves nothing");
        send_all(&mut cluster);
        cluster.pass(4 * TICK);
        assert_eq!(cluster.movable(2), before as u64, "entry {entry}");
        let [first, second, ..] = cluster.connect(60..84);
        assert!(first.abs_diff(second) <= 6, "{first} and {second}");
    }
}

#[test]
fn flapping_backend_does_not_hasten_the_queries_about_its_connections() {
    let mut cluster = Cluster::of_three(&[least(2)]);
    cluster.connect(0..60);
    let mut has_asked = Vec::new();
    // A round takes 0.6 s, and the pause between two scans is a second.
    for _ in 0..4 {
        let before = cluster.control(1).replicator().counters().items_sent;
        cluster.use_only(&[1], &[2]);
        cluster.use_only(&[1, 2], &[]);
        has_asked.push(cluster.control(1).replicator().counters().items_sent > before);
    }
    assert_eq!(has_asked, [true, false, true, false]);
}

/// Clients connect every 40 ms, and the fourth backend refuses them unless `is_alive`. Returns how many it has got.
fn arrive(cluster: &mut Cluster, flows: std::ops::Range<u16>, is_alive: bool) -> usize {
    let mut count = 0;
    for n in flows {
        assert!(cluster.send(1, n, "S"));
        let is_fourth = cluster.recorded(n)[0] == Some(server(4));
        count += usize::from(is_fourth);
        assert!(is_fourth && !is_alive || cluster.send(1, n, "A"));
        cluster.step(Duration::from_millis(1));
        cluster.step(Duration::from_millis(39));
    }
    count
}

/// Returns a cluster in which three backends have 60 connections each, and the fourth has none.
fn with_empty_backend() -> Cluster {
    let mut cluster = Cluster::of_three(&[least(4)]);
    cluster.use_only(&[1, 2, 3], &[]);
    arrive(&mut cluster, 0..180, true);
    cluster.use_only(&[1, 2, 3, 4], &[]);
    cluster
}

#[test]
fn backend_that_refuses_gets_its_share_and_is_refilled_once_it_works() {
    assert_eq!(arrive(&mut with_empty_backend(), 200..240, true), 40, "negative control");
    let mut cluster = with_empty_backend();
    let refused = arrive(&mut cluster, 200..240, false);
    assert!((6..=14).contains(&refused), "{refused}");
    let is_reported = |(_, event): &(u32, Event)| matches!(event, Event::HandshakesStalled(_, backend) if *backend == server(4));
    assert_eq!(cluster.emitted.iter().filter(|event| is_reported(event)).count(), 3, "each member checks it");

    // If these refusals counted as load, the backend would end with a hundred connections too few.
    let refused = arrive(&mut cluster, 240..640, false);
    assert!((90..=105).contains(&refused), "{refused}");
    arrive(&mut cluster, 640..900, true);
    let counts = [1, 2, 3, 4].map(|number| cluster.movable(number) as usize);
    assert!(gap(&counts) <= 6, "{counts:?}");
}

#[test]
fn backend_whose_latest_check_has_failed_gets_only_its_share() {
    let mut cluster = with_empty_backend();
    (1..=3).for_each(|id| cluster.control(id).set_failing([(service().key(), server(4))].into()));
    cluster.step(TURN);
    let share = arrive(&mut cluster, 200..240, true);
    assert!((7..=13).contains(&share), "{share}");
    (1..=3).for_each(|id| cluster.control(id).set_failing([].into()));
    cluster.step(TURN);
    assert_eq!(arrive(&mut cluster, 240..260, true), 20);
}

#[test]
fn new_plan_discards_the_picks() {
    let mut cluster = Cluster::of_three(&[least(3)]);
    let usable = [vec![RankedBackend { id: server(1), weight: 1 }]];
    let now = cluster.now;
    (1..=3).for_each(|id| cluster.control(id).set_usable(now, &usable));
    assert_eq!(cluster.connect(0..30), [30, 0, 0, 0]);
}

#[test]
fn evictions_of_half_open_records_empty_the_lists() {
    let mut cluster = Cluster::of_three(&[least(3)]);
    assert_eq!(cluster.forwarder(1).picks_left(0), Some(phalanx_forwarder::MAX_PICKS));
    for _ in 0..4 {
        cluster.forwarder(1).engine().counters.half_open_evicted.fetch_add(1, Ordering::Relaxed);
        cluster.step(TICK);
    }
    assert_eq!(cluster.forwarder(1).picks_left(0), Some(0));
}

/// Member 1 handles SYNs of member 3's rows after `before`, and member 3 gets their retransmissions after `between`. The first
/// SYN-ACK may still reach the client, so a second backend would reset the connection.
fn assert_retransmitted_syns_keep_their_backends(
    before: fn(&mut Cluster),
    between: fn(&mut Cluster),
    picks_resume_after: Duration,
) {
    let mut cluster = Cluster::of_three(&[least(4)]);
    let flows: Vec<u16> = (0..200).filter(|n| cluster.holders(*n) == [3, 1]).collect();
    let backends = |cluster: &Cluster, id| -> Vec<_> {
        flows.iter().map(|n| cluster.forwarder(id).get(&key(*n)).map(|record| record.backend)).collect()
    };
    before(&mut cluster);
    cluster.step(TURN);
    assert!(flows.len() > 10 && flows.iter().all(|n| cluster.send(1, *n, "S")));
    let first = backends(&cluster, 1);
    between(&mut cluster);
    cluster.pass(Duration::from_secs(1));
    assert!(backends(&cluster, 3).iter().all(Option::is_none), "the owner has missed the SYNs");
    assert!(flows.iter().rev().all(|n| cluster.send(3, *n, "S")));
    assert_eq!(backends(&cluster, 3), first);

    cluster.pass(picks_resume_after);
    assert_eq!(cluster.forwarder(3).picks_left(0), Some(phalanx_forwarder::MAX_PICKS), "the picks resume");
}

#[test]
fn retransmitted_syn_keeps_the_backend_that_it_got_while_its_owner_was_suspected() {
    assert_retransmitted_syns_keep_their_backends(
        |cluster| cluster.suspect(3, true),
        |cluster| cluster.suspect(3, false),
        Duration::from_secs(5),
    );
}

/// Only the previous owner has the record of a half-open connection on its hashed backend.
#[test]
fn retransmitted_syn_keeps_its_backend_at_a_member_that_has_just_joined() {
    let begin_join = |cluster: &mut Cluster| {
        cluster.see(&[1, 2], &[], 2, None);
        cluster.pass(LINGER + 20 * TICK);
        // Member 1 briefly suspects member 2, and therefore hashes new connections. Member 3 does not learn of that.
        let (now, calm) = (cluster.now, View::clone(cluster.members[&1].0.view()));
        let mut with_suspect = calm.clone();
        with_suspect.members[1].suspected = true;
        for view in [with_suspect, calm] {
            cluster.control(1).handle_view(now, Arc::new(view));
        }
        cluster.see(&[1, 2], &[3], 2, Some(3));
    };
    let finish_join = |cluster: &mut Cluster| {
        cluster.see(&[1, 2, 3], &[], 3, None);
        cluster.set_next_hops();
    };
    assert_retransmitted_syns_keep_their_backends(begin_join, finish_join, Duration::from_secs(2));
}

/// Until it switches, the peer handles SYNs as their previous owner.
#[test]
fn picks_resume_two_seconds_after_the_last_member_has_switched() {
    let mut cluster = Cluster::of_three(&[least(4)]);
    let switched = View::clone(cluster.members[&1].0.view());
    let mut lagging = switched.clone();
    lagging.members[1].view_digest.0 += 1;
    cluster.show(lagging);
    cluster.pass(Duration::from_secs(10));
    cluster.show(switched);
    cluster.pass(Duration::from_millis(1500));
    assert_eq!(cluster.forwarder(1).picks_left(0), Some(0));
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.forwarder(1).picks_left(0), Some(phalanx_forwarder::MAX_PICKS));
}

#[test]
fn silent_connection_outlives_an_owner_that_never_replicated_it() {
    let mut cluster = Cluster::of_three(&[least(4)]);
    let flows: Vec<u16> = (0..FLOWS).filter(|n| cluster.holders(*n)[0] == 3).collect();
    assert!(flows.iter().all(|n| cluster.send(3, *n, "S") && cluster.send(3, *n, "A")));
    let backends: Vec<_> = flows.iter().map(|n| cluster.recorded(*n)[0]).collect();
    cluster.lose(3);
    cluster.pass(Duration::from_secs(120));
    let planner = cluster.members[&1].0.planner();
    let hashed = |n: u16| planner.hashed_backend(&key(n)).and_then(|(_, backend)| backend);
    let picked: Vec<_> = flows.iter().zip(backends).filter(|(n, backend)| hashed(**n) != *backend).collect();
    assert!(!picked.is_empty());
    for (n, backend) in picked {
        assert_eq!(cluster.recorded(*n), [backend; 2], "flow {n}");
    }
}

#[test]
fn pin_outlasts_a_drain_and_a_crash_until_its_timeout() {
    let mut cluster = Cluster::of_three(&[sticky(2)]);
    cluster.use_only(&[1], &[]);
    cluster.connect(0..1);
    cluster.use_only(&[2], &[]);
    cluster.lose(3);
    cluster.pass(Duration::from_secs(90));
    assert_eq!(cluster.next_backends(), [1].into(), "the client is connected");
    assert_eq!(cluster.control(1).pin_counts().get(&(service().key(), server(1))), Some(&1));
    assert!(cluster.send(1, 0, "FA"));
    cluster.pass(Duration::from_secs(29));
    assert_eq!(cluster.next_backends(), [1].into());
    cluster.pass(Duration::from_secs(12));
    assert_eq!(cluster.next_backends(), [2].into());
    assert!(cluster.control(1).pin_counts().is_empty());
}

#[test]
fn lone_syn_pins_nothing_and_a_failure_ends_a_pin() {
    let mut cluster = Cluster::of_three(&[sticky(2)]);
    cluster.use_only(&[1], &[]);
    assert!(cluster.send(1, 0, "S"));
    cluster.pass(4 * TICK);
    assert!(cluster.control(1).pin_counts().is_empty());
    cluster.connect(1..2);
    cluster.use_only(&[2], &[1]);
    assert_eq!(cluster.connect(2..3), [0, 1, 0, 0]);
    cluster.use_only(&[1], &[]);
    cluster.pass(4 * TICK);
    assert_eq!(cluster.next_backends(), [2].into(), "the older connection does not take the client back");
}

#[test]
fn members_that_agree_on_a_backends_health_agree_on_its_pins_within_a_second() {
    // The client connects through member 2 while `first` find its backend unhealthy. Then `later` do so too.
    for (first, later, expected) in
        [(&[2][..], &[][..], 1), (&[2, 3], &[], 1), (&[2], &[1, 3], 2), (&[1, 2, 3], &[], 2)]
    {
        let mut cluster = Cluster::of_three(&[sticky(2)]);
        cluster.use_only(&[1], &[]);
        cluster.connect(0..1);
        cluster.use_only(&[1, 2], &[]);
        cluster.use_on(first, &[2], &[1]);
        // No other member has a record that would make it pin the slot.
        let n = (1..FLOWS).find(|n| cluster.holders(*n) == [2, 3]).expect("a flow of member 2");
        assert!(cluster.send(2, n, "S") && cluster.send(2, n, "A"));
        cluster.pass(2 * TICK);
        let pinned = |cluster: &Cluster, id| cluster.members[&id].0.pin_of(&key(0)).map(|pin| pin.backend);
        for id in 1..=3 {
            assert_eq!(
                pinned(&cluster, id),
                Some(server(if first.contains(&id) { 2 } else { 1 })),
                "{first:?}"
            );
        }
        cluster.use_on(later, &[2], &[1]);
        cluster.use_only(&[1, 2], &[]);
        (0..7).for_each(|_| cluster.step(Duration::from_millis(100)));
        assert_eq!(cluster.next_backends(), [expected].into(), "{first:?} {later:?}");
    }
}

#[test]
fn released_client_follows_the_hash_although_it_is_still_connected() {
    let mut cluster = Cluster::of_three(&[sticky(2)]);
    cluster.use_only(&[1], &[]);
    cluster.connect(0..1);
    cluster.use_only(&[2], &[]);
    assert_eq!(cluster.next_backends(), [1].into(), "negative control");
    let timestamp = cluster.forwarder(1).timestamp();
    for id in 1..=3 {
        let now = cluster.now;
        cluster.control(id).release_pins(now, &service().key(), timestamp);
        // The other members renew the pin meanwhile.
        cluster.pass(Duration::from_secs(5));
    }
    assert_eq!(cluster.next_backends(), [2].into());
    assert_eq!(cluster.connect(1..2), [0, 1, 0, 0]);
    cluster.use_only(&[1], &[]);
    assert_eq!(cluster.next_backends(), [2].into(), "the new connection pins the client again");
}

#[test]
fn connection_pins_its_client_in_the_other_services_of_the_vip() {
    let data = |backends| {
        let control: Service = sticky(backends);
        Service {
            settings: ServiceSettings { port: 20_000, last_port: 20_100, ..control.settings.clone() },
            ..control
        }
    };
    let mut cluster = Cluster::of_three(&[sticky(1), data(1)]);
    cluster.connect(0..1);
    cluster.reload_all(&[sticky(40), data(40)]);
    let passive = FlowKey { destination_port: 20_050_u16.to_be_bytes(), ..key(7) };
    for (control, _) in cluster.members.values() {
        assert_eq!(control.planner().hashed_backend(&passive), Some((1, Some(server(1)))));
    }
}

#[test]
fn rebalance_of_a_hashed_service_resets_its_surplus_at_the_rate_and_refills_evenly() {
    let mut cluster = Cluster::of_three(&[hashed(4)]);
    cluster.use_only(&[1, 2], &[]);
    cluster.connect(0..200);
    cluster.use_only(&[1, 2, 3, 4], &[]);
    let weights = [1, 2, 3, 4].map(|number| (BackendKey::of(&server(number)), 1));
    let plan = |cluster: &Cluster| {
        EvictionPlan::new(Victims::Surplus, &weights, &[1, 2, 3].map(|id| cluster.owned(id).loads()))
    };
    let now = cluster.now;
    for (id, quotas) in (1..).zip(plan(&cluster).quotas) {
        let flows = cluster.owned(id).select(Victims::Surplus, quotas);
        cluster.control(id).evict(now, service().key(), flows, Duration::from_secs(4), true);
    }
    let evicted = |cluster: &mut Cluster, tenths| {
        (0..tenths).for_each(|_| cluster.step(Duration::from_millis(100)));
        let is_marked = |n: u16, id| {
            cluster.forwarder(id).get(&key(n)).is_some_and(|one| one.flags.has(FlowFlags::EVICTED))
        };
        (0..200).filter(|n| cluster.holders(*n).iter().all(|id| is_marked(*n, *id))).collect::<Vec<u16>>()
    };
    assert!((45..=55).contains(&evicted(&mut cluster, 25).len()));
    let evicted = evicted(&mut cluster, 25);
    assert_eq!(evicted.len(), 100);
    assert!((1..=3).all(|id| cluster.control(id).counters().probes.sent > 0));
    cluster.connect(200..300);
    let after = plan(&cluster).backends;
    assert!(after.iter().all(|backend| backend.active.abs_diff(50) <= 5), "{after:?}");
    cluster.pass(Duration::from_secs(40));
    assert_eq!(cluster.forwarder(1).picks_left(0), None, "the service is hashed again");
}

#[test]
fn rebalance_refills_a_server_that_has_crashed_and_returned() {
    let mut cluster = Cluster::of_three(&[least(4)]);
    cluster.use_only(&[1, 2, 3], &[4]);
    cluster.connect(0..200);
    cluster.use_only(&[1, 2, 3, 4], &[]);
    // These SYNs get no answer, and stall the fourth server.
    assert!((900..912).all(|n| cluster.send(1, n, "S")));
    cluster.pass(2 * TICK);
    let weights = [1, 2, 3, 4].map(|number| (BackendKey::of(&server(number)), 1));
    let plan = EvictionPlan::new(Victims::Surplus, &weights, &[1, 2, 3].map(|id| cluster.owned(id).loads()));
    let now = cluster.now;
    let mut returning = Vec::new();
    // By chance, the first member gets seven more of the clients than it has evicted, and the second seven fewer.
    for ((id, luck), quotas) in [(1, 7), (2, -7), (3, 0)].into_iter().zip(plan.quotas) {
        let flows = cluster.owned(id).select(Victims::Surplus, quotas);
        returning.extend(
            (200..900).filter(|n| cluster.holders(*n)[0] == id).take(flows.len().saturating_add_signed(luck)),
        );
        cluster.control(id).evict(now, service().key(), flows, Duration::ZERO, true);
    }
    cluster.pass(3 * TICK);
    assert!(returning.iter().all(|n| cluster.send(1, *n, "S") && cluster.send(1, *n, "A")));
    cluster.step(TURN);
    let counts = [1, 2, 3, 4].map(|number| cluster.movable(number));
    assert!(counts.iter().all(|count| count.abs_diff(50) <= 5), "{counts:?}");
}
