//! Tests of the estimate of a backend's sources, and of the fate of dormant flows when they run low.

use super::*;

const DORMANT: u16 = 1_000;
const SHORT_IDLE: Duration = Duration::from_secs(30);

/// Returns two members that hold `count` records with source NAT, after two scans. The first are dormant, and of those
/// every other one has outlasted its idle timeout.
fn holding(count: u16) -> Cluster {
    let backend = BackendId::new(backend().ip(), Method::Snat, 80);
    let hour = Duration::from_secs(3_600);
    let settings = ServiceSettings {
        source: "10.0.3.16/29".parse().ok(),
        idle: SHORT_IDLE,
        dormant: hour,
        ..service().settings
    };
    let service = Service { settings, backends: vec![backend], ..service() };
    let mut cluster = Cluster::with_capacity(&[1, 2], 1, 100_000);
    for id in [1, 2] {
        cluster.reload(id, std::slice::from_ref(&service));
        cluster.forwarder(id).renew_lease(hour);
    }
    cluster.see(&[1, 2], &[], 1, None);
    cluster.pass(LINGER + 20 * TICK);
    cluster.set_next_hops();
    let flags = |n| FlowFlags::default().with(FlowFlags::DORMANT, n < DORMANT);
    let idle_ms = |n: u16| if n < DORMANT && n.is_multiple_of(2) { SHORT_IDLE.as_millis() as u32 } else { 0 };
    let records: Vec<Record> = (0..count)
        .map(|n| Record {
            backend,
            flags: flags(n),
            idle_ms: idle_ms(n),
            created_at: (1 << 30) + 1,
            ..record(n)
        })
        .collect();
    for id in [1, 2] {
        cluster.forwarder(id).upsert(&records);
    }
    cluster.pass(Duration::from_secs(20));
    cluster
}

#[test]
fn each_member_estimates_the_total_and_asks_once_about_idle_dormant_flows_above_half() {
    for (count, is_high) in [(27_000, false), (40_000, true)] {
        let cluster = holding(count);
        for (id, (control, _)) in &cluster.members {
            let usage = *control.source_usage().values().next().expect("an estimate");
            assert!(usage.records.abs_diff(count.into()) < u64::from(count) / 10, "{usage:?}");
            assert_eq!(usage.is_high(), is_high);
            assert!((0..=DORMANT).all(|n| cluster.has(*id, n)));
        }
        let probes: usize = cluster.members.values().map(|(_, forwarder)| forwarder.take_sent().len()).sum();
        assert_eq!(probes, if is_high { usize::from(DORMANT / 2) } else { 0 });
    }
}

#[test]
fn sources_are_counted_again_only_after_many_changes() {
    let mut cluster = holding(30_000);
    let estimate =
        |cluster: &Cluster| cluster.members[&1].0.source_usage().values().next().map(|usage| usage.records);
    let counted = estimate(&cluster).expect("an estimate");
    let mut estimate_without = |flows: std::ops::Range<u16>| {
        for n in flows {
            for id in [1, 2] {
                cluster.forwarder(id).remove(&key(n), 0, Duration::ZERO);
            }
        }
        cluster.pass(Duration::from_secs(12));
        estimate(&cluster)
    };
    assert_eq!(estimate_without(2_000..2_100), Some(counted));
    assert!(estimate_without(2_100..4_000).is_some_and(|estimate| estimate < counted));
    assert_eq!(estimate_without(4_000..30_000), None, "no backend can be running low");
}
