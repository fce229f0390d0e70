use super::*;
use crate::pull_schedule::PullSchedule;
use crate::record::{Key, Update};

mod history;
mod turns;

const LIFETIME_MS: u64 = TOMBSTONE_LIFETIME.as_millis() as u64;

fn replicas<const N: usize>() -> [Catalog; N] {
    std::array::from_fn(|index| Catalog::new(ReplicaId(index as u64 + 1)))
}

fn definition(settings: &str, backends: &[&str]) -> Definition {
    let backends = backends.iter().map(|backend| ((*backend).to_owned(), format!("address {backend}")));
    Definition { settings: settings.to_owned(), backends: backends.collect() }
}

fn set(catalog: &mut Catalog, wall_ms: u64, service: &str, desired: Option<&Definition>) -> Option<Version> {
    catalog.state(wall_ms, statement(wall_ms, service, desired))
}

fn statement(wall_ms: u64, service: &str, desired: Option<&Definition>) -> Statement {
    Statement {
        services: [(service.to_owned(), desired.cloned())].into(),
        restates: false,
        acknowledges: false,
        author: Author { name: format!("at {wall_ms}"), member: 1 },
        stamp: Stamp::default(),
    }
}

/// Adds a backend as version 0.3 does, which writes only that record.
fn add_as_v0_3(catalog: &mut Catalog, wall_ms: u64, service: &str, backend: &str) {
    let key = Key { service: service.to_owned(), backend: Some(backend.to_owned()) };
    let update = Update { key, value: Some(format!("address {backend}")) };
    catalog.write(wall_ms, &Author { name: format!("at {wall_ms}"), member: 3 }, vec![update]);
}

fn get(catalog: &Catalog, service: &str) -> Option<Definition> {
    catalog.service(service)?.definition()
}

fn pull(to: &mut Catalog, from: &Catalog) -> Vec<Conflict> {
    let merged = to.merge(from.answer(&to.pull()));
    if merged.needs_snapshot {
        to.merge(from.snapshot());
    }
    to.record_conflicts(&merged.conflicts);
    merged.conflicts
}

fn sync(a: &mut Catalog, b: &mut Catalog) {
    pull(a, b);
    pull(b, a);
    pull(a, b);
    assert_eq!(a.digest(), b.digest());
}

#[test]
fn writing_the_same_definition_again_changes_nothing() {
    let ([mut a], web) = (replicas(), definition("v1", &["x", "y"]));
    assert!(set(&mut a, 10, "web", Some(&web)).is_some());
    let digest = a.digest();
    assert_eq!(set(&mut a, 20, "web", Some(&web)), None);
    assert_eq!(set(&mut a, 20, "other", None), None);
    assert_eq!(a.digest(), digest);
}

#[test]
fn pull_transfers_only_the_changed_service() {
    let [mut a, mut b] = replicas();
    set(&mut a, 10, "web", Some(&definition("v1", &["first"])));
    set(&mut a, 10, "mail", Some(&definition("v1", &["second"])));
    pull(&mut b, &a);
    set(&mut a, 20, "web", Some(&definition("v1", &["first", "third"])));
    let delta = format!("{:?}", a.answer(&b.pull()));
    assert!(delta.contains("third") && !delta.contains("second"), "{delta}");
}

#[test]
fn later_side_of_a_partition_wins_whole_and_the_loser_is_reported_until_acknowledged() {
    let [mut a, mut b] = replicas();
    set(&mut a, 10, "web", Some(&definition("v1", &["x", "y"])));
    assert_eq!(pull(&mut b, &a), []);
    set(&mut a, 20, "web", Some(&definition("v1", &["x", "new"])));
    set(&mut b, 30, "web", Some(&definition("v1", &["y"])));
    for (mut one, mut other) in [(a.clone(), b.clone()), (b, a)] {
        sync(&mut one, &mut other);
        assert_eq!(get(&other, "web"), Some(definition("v1", &["y"])));
        let [Conflict { loser, winner, .. }] = &other.conflicts().collect::<Vec<_>>()[..] else {
            panic!("one conflict")
        };
        assert_eq!((&*loser.1.name, &*winner.1.name), ("at 20", "at 30"));

        let mut acknowledged = other.clone();
        acknowledged.state(40, Statement { acknowledges: true, ..statement(40, "other", None) });
        set(&mut other, 40, "web", Some(&definition("v1", &["y"])));
        pull(&mut one, &other);
        assert_eq!(one.conflicts().chain(acknowledged.conflicts()).count(), 0);
    }
}

#[test]
fn restated_service_wins_over_an_earlier_removal() {
    for restates in [true, false] {
        let ([mut a, mut b], web) = (replicas(), definition("v1", &["x"]));
        set(&mut a, 10, "web", Some(&web));
        pull(&mut b, &a);
        set(&mut a, 20, "web", None);
        b.state(30, Statement { restates, ..statement(30, "web", Some(&web)) });
        sync(&mut a, &mut b);
        assert_eq!((get(&a, "web"), b.conflicts().count()), (restates.then_some(web), usize::from(restates)));
    }
}

#[test]
fn backend_from_version_0_3_survives_unless_a_later_edit_states_the_service() {
    for (added_ms, backends, conflicts) in [(20, &["x"][..], 1), (40, &["x", "y"], 0)] {
        let [mut a, mut old] = replicas();
        set(&mut a, 10, "web", Some(&definition("v1", &["x"])));
        pull(&mut old, &a);
        add_as_v0_3(&mut old, added_ms, "web", "y");
        set(&mut a, 30, "web", Some(&definition("v2", &["x"])));
        assert_eq!(pull(&mut a, &old).len(), conflicts);
        assert_eq!(get(&a, "web"), Some(definition("v2", backends)));
    }
}

#[test]
fn write_wins_over_one_it_has_seen_despite_a_slow_clock() {
    let [mut a, mut b] = replicas();
    set(&mut a, 9000, "web", Some(&definition("v1", &[])));
    pull(&mut b, &a);
    set(&mut b, 5, "web", Some(&definition("v2", &[])));
    assert_eq!(pull(&mut a, &b), []);
    assert_eq!(get(&a, "web"), Some(definition("v2", &[])));
}

#[test]
fn later_update_restores_a_removed_service_with_its_backends() {
    let [mut a, mut b] = replicas();
    set(&mut a, 10, "web", Some(&definition("v1", &["x"])));
    pull(&mut b, &a);
    set(&mut a, 20, "web", None);
    set(&mut b, 30, "web", Some(&definition("v2", &["x"])));
    sync(&mut a, &mut b);
    assert_eq!(get(&a, "web"), Some(definition("v2", &["x"])));
}

#[test]
fn backend_from_version_0_3_that_a_removal_hides_is_reported_on_either_side() {
    let [mut a, mut b] = replicas();
    set(&mut a, 10, "web", Some(&definition("v1", &["x"])));
    pull(&mut b, &a);
    add_as_v0_3(&mut b, 20, "web", "y");
    set(&mut a, 30, "web", None);
    for (mut to, from) in [(a.clone(), &b), (b.clone(), &a)] {
        assert_eq!((pull(&mut to, from).len(), get(&to, "web")), (1, None));
        assert_eq!(pull(&mut to, from), []);
    }
}

#[test]
fn recreated_service_has_only_its_new_backends_whether_or_not_a_peer_expired_it() {
    let [mut a, mut b] = replicas();
    set(&mut a, 10, "web", Some(&definition("v1", &["x", "y"])));
    set(&mut a, 20, "web", None);
    pull(&mut b, &a);
    b.expire(LIFETIME_MS + 21);
    assert!(b.service("web").is_none());
    set(&mut a, LIFETIME_MS + 22, "web", Some(&definition("v1", &["x"])));
    sync(&mut a, &mut b);
    assert_eq!(get(&b, "web"), Some(definition("v1", &["x"])));
}

#[test]
fn member_that_missed_an_expired_removal_drops_the_service_and_keeps_its_own_write() {
    let [mut a, mut away] = replicas();
    set(&mut a, 10, "old", Some(&definition("v1", &["x"])));
    set(&mut a, 10, "web", Some(&definition("v1", &["x", "y"])));
    pull(&mut away, &a);
    set(&mut away, 15, "unsent", Some(&definition("v1", &["x"])));
    set(&mut a, 20, "old", None);
    set(&mut a, 20, "web", Some(&definition("v1", &["x"])));
    let digest = a.digest();
    a.expire(2 * LIFETIME_MS);
    assert_eq!((a.digest(), a.service("old"), a.service("web").unwrap().records.len()), (digest, None, 3));
    sync(&mut away, &mut a);
    for catalog in [&a, &away] {
        assert_eq!(catalog.services().map(|(name, _)| name).collect::<Vec<_>>(), ["unsent", "web"]);
        assert_eq!(get(catalog, "web"), Some(definition("v1", &["x"])));
    }
}

#[test]
fn long_isolated_new_member_does_not_erase_the_clusters_services() {
    let [mut cluster, mut isolated] = replicas();
    set(&mut cluster, 10, "web", Some(&definition("v1", &["x"])));
    set(&mut isolated, 20, "trial", Some(&definition("v1", &[])));
    set(&mut isolated, 30, "trial", None);
    isolated.expire(2 * LIFETIME_MS);
    cluster.merge(isolated.snapshot());
    sync(&mut cluster, &mut isolated);
    assert_eq!(get(&isolated, "web"), Some(definition("v1", &["x"])));
}

/// Replicas write, pull with delays, expire and restart from old snapshots in a random order, and then converge.
#[test]
fn random_histories_converge() {
    for seed in 1..=400_u64 {
        let mut state = seed;
        let mut random = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % bound
        };
        let mut all = replicas::<3>();
        let (mut late, mut backup, mut wall_ms) = (Vec::new(), all[0].snapshot(), 1);
        for step in 0..60 {
            wall_ms += random(LIFETIME_MS as usize / 8) as u64;
            let (one, other, service) = (random(3), random(3), ["a", "b"][random(2)]);
            match random(8) {
                0 | 1 => {
                    let desired = definition(["v1", "v2"][random(2)], &["x", "y", "z"][random(4)..]);
                    set(&mut all[one], wall_ms, service, Some(&desired));
                }
                2 if random(2) == 0 => add_as_v0_3(&mut all[one], wall_ms, service, ["x", "w"][random(2)]),
                2 => drop(set(&mut all[one], wall_ms, service, None)),
                3 => late.push((one, all[other].answer(&all[one].pull()))),
                4 if !late.is_empty() => {
                    let (to, delta) = late.swap_remove(random(late.len()));
                    all[to].merge(delta);
                }
                5 => all[one].expire(wall_ms),
                6 if random(4) == 0 => {
                    late.retain(|(to, _)| *to != one);
                    all[one] = Catalog::new(ReplicaId(100 + step));
                    all[one].merge(std::mem::replace(&mut backup, all[other].snapshot()));
                }
                _ => {
                    let from = all[other].clone();
                    pull(&mut all[one], &from);
                }
            }
        }
        for turn in 0..18 {
            let from = all[(turn + 1 + turn / 3 % 2) % 3].clone();
            pull(&mut all[turn % 3], &from);
        }
        let content = |catalog: &Catalog| (catalog.digest(), get(catalog, "a"), get(catalog, "b"));
        assert!(all.iter().all(|catalog| content(catalog) == content(&all[0])), "seed {seed}");
    }
}

#[test]
fn schedule_takes_turns_and_skips_peers_that_are_only_behind() {
    let (mut schedule, peers) = (PullSchedule::default(), [(1, 10), (2, 20), (3, 30)]);
    assert_eq!([0; 3].map(|_| schedule.poll_peer(20, &peers)), [Some(1), Some(3), Some(1)]);
    schedule.handle_pulled(1, 10, 20);
    assert!(!schedule.has_caught_up(20, &peers));
    schedule.handle_pulled(3, 30, 20);
    assert!(schedule.has_caught_up(20, &peers));
    assert_eq!(schedule.poll_peer(20, &peers), None);
    assert_eq!(schedule.poll_peer(20, &[(1, 11), (2, 20), (3, 30)]), Some(1));
    assert_eq!(schedule.poll_peer(21, &[(2, 20)]), None);
}
