//! Members with different services form one cluster, unless a member of version 0.1 or 0.2 is involved.

use std::time::{Duration, Instant};

use phalanx_membership::{Config, Digest, Event, MemberState, OfferSummary, Refusal, SharedField, Timing};
use phalanx_testkit::harness::{Cluster, Network, address, config};

const SECOND: Duration = Duration::from_secs(1);

/// A member that behaves like version 0.2. Its only seed is member 1.
fn old(id: u32, services: u64) -> Config {
    let mut config = Config { seeds: vec![address(1)], ..config(id, &Timing::lan()) };
    config.shared.services = Digest(services);
    config
}

fn new(id: u32, services: u64) -> Config {
    let mut config = old(id, services);
    config.metadata.offer = Some(OfferSummary { serial: 0, answers_any: false });
    config
}

fn started(members: impl IntoIterator<Item = Config>) -> Cluster {
    #[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
    let mut cluster = Cluster::new(Instant::now(), 1, Network::lan(0.0));
    for config in members {
        cluster.add(config).unwrap();
    }
    cluster.run_until(10 * SECOND, Cluster::agrees).expect("one cluster");
    cluster
}

/// Adds a member, and returns the setting for which the cluster refuses it.
fn join(cluster: &mut Cluster, config: Config) -> Option<SharedField> {
    let node = cluster.add(config).unwrap();
    cluster.run_for(5 * SECOND);
    let refusal = cluster.nodes[node].events.iter().find_map(|(_, event)| match event {
        Event::Refused { reason: Refusal::Differs(field), .. } => Some(*field),
        _ => None,
    });
    assert_eq!(cluster.membership(node).unwrap().state() == MemberState::Active, refusal.is_none());
    refusal
}

#[test]
fn member_with_other_services_joins_without_a_refused_datagram() {
    let mut cluster = started((1..=10).map(|id| new(id, 7)));
    assert_eq!(join(&mut cluster, new(11, 8)), None);
    assert!(cluster.agrees());
    for node in 0..11 {
        let membership = cluster.membership(node).unwrap();
        assert_eq!((membership.counters().refused, membership.counters().suspicions), (0, 0), "node {node}");
    }
}

#[test]
fn other_settings_must_still_match() {
    let mut wrong_seed = new(3, 8);
    wrong_seed.shared.hash_seed = Digest(99);
    let mut wrong_timing = new(3, 8);
    wrong_timing.timing.confirm_after = 3 * SECOND;
    for (joiner, field) in [(wrong_seed, SharedField::HashSeed), (wrong_timing, SharedField::Timing)] {
        assert_eq!(join(&mut started([new(1, 7), new(2, 7)]), joiner), Some(field));
    }
}

#[test]
fn services_must_match_if_an_old_member_is_involved() {
    type Version = fn(u32, u64) -> Config;
    let cases: [[Version; 3]; 3] = [[old, old, new], [new, new, old], [new, old, new]];
    for [seed, other, joiner] in cases {
        let cluster = || started([seed(1, 7), other(2, 7)]);
        assert_eq!(join(&mut cluster(), joiner(3, 8)), Some(SharedField::Services));
        assert_eq!(join(&mut cluster(), joiner(3, 7)), None);
    }
}

#[test]
fn refused_joiner_is_admitted_once_the_last_old_member_is_gone() {
    let mut cluster = started([new(1, 7), old(2, 7)]);
    assert_eq!(join(&mut cluster, new(3, 8)), Some(SharedField::Services));
    cluster.kill(1);
    cluster.run_until(10 * SECOND, Cluster::agrees).expect("the member is admitted");
}

#[test]
fn partition_heals_without_a_seed_after_one_side_changed_its_services() {
    let mut cluster = started((1..=5).map(|id| new(id, 7)));
    cluster.kill(0);
    (3..5).for_each(|node| cluster.set_group(node, 1));
    cluster.run_for(20 * SECOND);
    for node in 3..5 {
        cluster.with(node, |membership, _| membership.set_shared(new(1, 8).shared));
    }
    assert!(!cluster.agrees());
    cluster.heal();
    cluster.run_until(60 * SECOND, Cluster::agrees).expect("one cluster");
}
