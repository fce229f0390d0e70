//! Tests of the flows of a backend whose server has terminated.

use super::*;

fn successor() -> BackendId {
    BackendId::new([10, 0, 1, 2].into(), Method::IpIp, 0)
}

/// Returns a cluster with a connection to `backend()`, which `successor()` has then replaced. Another service
/// still has that backend, as is usual for a node.
fn after_replacement() -> Cluster {
    let mut cluster = Cluster::of_three(&[service()]);
    assert!(cluster.send(1, 0, "S") && cluster.send(1, 0, "A"));
    cluster.pass(TICK);
    let services = [
        Service { backends: vec![successor()], ..service() },
        Service { settings: ServiceSettings { port: 81, last_port: 81, ..service().settings }, ..service() },
    ];
    (1..=3).for_each(|id| cluster.reload(id, &services));
    cluster.set_next_hops();
    cluster
}

fn report_termination(cluster: &mut Cluster, member: u32) {
    cluster.control(member).end_flows_of([(service().key(), backend())]);
}

/// The states of the connection at its owner and its backup.
fn states(cluster: &Cluster) -> [Option<FlowState>; 2] {
    cluster.holders(0).map(|holder| cluster.forwarder(holder).get(&key(0)).map(|record| record.state))
}

fn closing_if(is_terminated: bool) -> [Option<FlowState>; 2] {
    [Some(if is_terminated { FlowState::Closing } else { FlowState::Established }); 2]
}

#[test]
fn late_fin_still_reaches_the_terminated_backend() {
    let mut cluster = after_replacement();
    (1..=3).for_each(|member| report_termination(&mut cluster, member));
    cluster.pass(10 * TICK);
    assert_eq!(states(&cluster), closing_if(true));
    assert!(cluster.send(1, 0, "FA"));
    cluster.pass(TICK);
    assert_eq!(cluster.recorded(0), [Some(backend()); 2]);
}

#[test]
fn owner_ends_the_flow_on_all_holders() {
    for is_terminated in [true, false] {
        let mut cluster = after_replacement();
        let [owner, _] = cluster.holders(0);
        if is_terminated {
            report_termination(&mut cluster, owner);
        }
        cluster.pass(2 * TICK);
        assert_eq!(states(&cluster), closing_if(is_terminated));
        assert!(cluster.send(1, 0, "S") && cluster.send(1, 0, "A"));
        cluster.pass(TICK);
        assert_eq!(cluster.recorded(0), [Some(successor()); 2]);
    }
}

#[test]
fn cache_of_the_entry_member_does_not_bring_the_record_back() {
    for is_entry_told in [true, false] {
        let mut cluster = after_replacement();
        let [owner, backup] = cluster.holders(0);
        let entry = 6 - owner - backup;
        let record = cluster.forwarder(owner).get(&key(0)).expect("the owner has the record");
        // The token of the handshake's hand-off would keep the record out.
        cluster.forwarder(entry).flush_cache();
        cluster.forwarder(entry).upsert_cache(&[record]);
        report_termination(&mut cluster, owner);
        if is_entry_told {
            report_termination(&mut cluster, entry);
        }
        cluster.pass(2 * LINGER);
        assert_eq!(states(&cluster), [None; 2]);
        assert_eq!(cluster.forwarder(entry).cached().is_empty(), is_entry_told);
        assert!(cluster.send(entry, 0, "S") && cluster.send(entry, 0, "A"));
        cluster.pass(TICK);
        assert_eq!(cluster.recorded(0), [Some(successor()); 2]);
    }
}

#[test]
fn flows_stay_while_lists_differ_and_for_good_if_the_backend_returns() {
    for returns in [false, true] {
        let mut cluster = after_replacement();
        let [owner, _] = cluster.holders(0);
        let agreeing = View::clone(cluster.control(owner).view());
        let mut differing = agreeing.clone();
        differing.members[0].metadata =
            Arc::new(Metadata { backends: Digest(7), ..Metadata::clone(&agreeing.members[0].metadata) });
        cluster.show(differing);
        report_termination(&mut cluster, owner);
        cluster.pass(2 * TICK);
        assert_eq!(states(&cluster), closing_if(false));
        if returns {
            cluster.reload(owner, &[service()]);
        }
        cluster.show(agreeing);
        cluster.pass(2 * TICK);
        assert_eq!(states(&cluster), closing_if(!returns));
    }
}
