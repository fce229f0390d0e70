//! Tests of the lifetime of NAT reply entries.

use phalanx_forwarder::{NatReply, ServiceKey};

use super::super::nat_retention::SCAN_EVERY;
use super::*;

fn nat(port: u16) -> BackendId {
    BackendId::new([10, 0, 1, 1].into(), Method::Nat, port)
}

fn with_ports(ports: &[u16]) -> Service {
    Service { backends: ports.iter().copied().map(nat).collect(), ..service() }
}

fn entry(port: u16) -> NatReply {
    NatReply { backend: ([10, 0, 1, 1], port).into(), service: service().key() }
}

/// The reply table in the forwarder of member `id`.
fn installed(cluster: &Cluster, id: u32) -> Vec<NatReply> {
    cluster.forwarder(id).read(&key(0)).plan.plan.nat_replies.to_vec()
}

#[test]
fn entry_lasts_as_long_as_its_flows_when_the_port_or_method_changes() {
    for (changed, configured) in [(with_ports(&[9090]), vec![entry(9090)]), (service(), vec![])] {
        let mut cluster = Cluster::of_three(&[with_ports(&[8080])]);
        assert!(cluster.send(1, 0, "S") && cluster.send(1, 0, "A"));
        (1..=3).for_each(|id| cluster.reload(id, std::slice::from_ref(&changed)));
        let both: Vec<_> = [entry(8080)].into_iter().chain(configured.clone()).collect();
        let [owner, backup] = cluster.holders(0);
        let other = 6 - owner - backup;
        cluster.pass(3 * SCAN_EVERY - TICK);
        assert_eq!(installed(&cluster, other), both, "an entry is not dropped at once");
        let list = cluster.control(owner).nat_replies();
        cluster.pass(12 * SCAN_EVERY);
        assert!(Arc::ptr_eq(&list, &cluster.control(owner).nat_replies()));
        assert_eq!([owner, backup, other].map(|id| installed(&cluster, id)), [&both[..], &both, &configured]);

        let now = cluster.now;
        cluster.control(other).set_peer_nat_replies(now, list.to_vec());
        assert_eq!(installed(&cluster, other), both);
        assert_eq!(*cluster.control(other).nat_replies(), configured[..], "a peer's entry is not passed on");

        assert!(cluster.send(other, 0, "A len=10"));
        assert_eq!(cluster.recorded(0), [Some(nat(8080)); 2]);
        assert!(cluster.send(other, 0, "R"));
        cluster.pass(6 * SCAN_EVERY);
        assert_eq!([owner, backup].map(|id| installed(&cluster, id)), [&configured[..]; 2]);
    }
}

#[test]
fn backup_lists_the_entry_of_a_backend_that_only_the_owner_has() {
    let mut cluster = Cluster::of_three(&[service()]);
    let [owner, backup] = cluster.holders(0);
    cluster.reload(owner, &[with_ports(&[8080])]);
    cluster.set_next_hops();
    assert!(cluster.send(owner, 0, "S") && installed(&cluster, backup).is_empty());
    cluster.step(Duration::from_millis(1));
    assert_eq!(*cluster.control(backup).nat_replies(), [entry(8080)]);
    assert_eq!(installed(&cluster, backup), [entry(8080)]);
}

#[test]
fn configured_entry_wins_a_conflict() {
    let mut cluster = Cluster::of_three(&[with_ports(&[8080])]);
    let of_port = |port| NatReply { service: ServiceKey { port, ..service().key() }, ..entry(8080) };
    let now = cluster.now;
    cluster.control(1).set_peer_nat_replies(now, vec![of_port(79), of_port(80)]);
    assert_eq!(installed(&cluster, 1), [of_port(80)]);
    cluster.reload(
        1,
        &[Service {
            settings: ServiceSettings { port: 81, last_port: 81, ..with_ports(&[8080]).settings },
            ..with_ports(&[8080])
        }],
    );
    assert_eq!(installed(&cluster, 1), [of_port(81)]);
}

#[test]
fn draft_leaves_no_entry_behind() {
    let mut cluster = Cluster::of_three(&[service()]);
    let now = cluster.now;
    let draft = cluster.control(1).draft(now, Some(&[with_ports(&[8080])]), &[], &[]);
    assert_eq!(*draft.plan.nat_replies, [entry(8080)]);
    assert!(cluster.control(1).nat_replies().is_empty());
}

#[test]
fn resumed_member_has_the_entries_of_adopted_records_in_its_first_plan() {
    let (mut control, forwarder) = Cluster::new(&[1]).members.remove(&1).expect("the member exists");
    control.planner.register(nat(8080));
    control.install();
    forwarder.upsert(&[Record { backend: nat(8080), ..record(0) }]);
    assert!(control.planner().plan().nat_replies.is_empty());
    assert_eq!(*control.resumed(1).planner().plan().nat_replies, [entry(8080)]);
}
