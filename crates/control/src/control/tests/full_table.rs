//! Tests of connections with source NAT that meet a full flow table.

use phalanx_flow::packet::tcp_flags::{ACK, FIN, SYN};
use phalanx_forwarder::engine::entry::PENDING_FOR_MS;

use super::source_nat::{CLIENT, SERVER, snat_service};
use super::*;

/// Each of the table's 64 shards has room for one flow.
const CAPACITY: usize = 64;

/// The first of the flows that fill a table. They are active, so no member evicts them.
const FILLERS: u16 = 20_000;

fn pair() -> Cluster {
    let mut cluster = Cluster::with_capacity(&[1, 2], 1, CAPACITY);
    for id in [1, 2] {
        cluster.reload(id, &[snat_service(1, 0)]);
        cluster.forwarder(id).renew_lease(Duration::from_secs(3600));
    }
    cluster.see(&[1, 2], &[], 1, None);
    cluster.pass(LINGER + 20 * TICK);
    cluster.set_next_hops();
    cluster
}

fn fill(cluster: &Cluster, member: u32) {
    let backend = snat_service(1, 0).backends[0];
    let filler = |n| Record { backend, created_at: 1 << 30, ..record(n) };
    cluster.forwarder(member).upsert(&(FILLERS..FILLERS + 1_000).map(filler).collect::<Vec<_>>());
}

fn empty(cluster: &Cluster) {
    for (member, n) in
        [1, 2].into_iter().flat_map(|member| (FILLERS..FILLERS + 1_000).map(move |n| (member, n)))
    {
        cluster.forwarder(member).remove(&key(n), 0, Duration::ZERO);
    }
}

fn takes_syn(cluster: &Cluster, n: u16) -> bool {
    cluster.segment(1, key(n), SYN, CLIENT, 0).to_server.is_some()
}

#[test]
fn syn_is_dropped_while_either_holder_has_no_room() {
    for rank in [0, 1] {
        let mut cluster = pair();
        let full = cluster.holders(0)[rank];
        fill(&cluster, full);
        let refused = cluster.forwarder(full).counters().table_full;
        assert!(!takes_syn(&cluster, 0), "holder {rank}");
        assert_eq!(cluster.forwarder(full).counters().table_full, refused + 1);
        cluster.step(TICK);
        assert!(!takes_syn(&cluster, 0), "holder {rank}: the retransmission");
        empty(&cluster);
        cluster.open_translated(1, 0);
    }
}

#[test]
fn pending_handshakes_take_room_until_they_are_abandoned() {
    let mut cluster = pair();
    let admitted: Vec<u16> = (0..1_000).filter(|n| takes_syn(&cluster, *n)).collect();
    assert_eq!(admitted.len(), CAPACITY);
    assert!(admitted.iter().all(|n| takes_syn(&cluster, *n)), "a retransmission has its room");
    cluster.pass(Duration::from_millis(PENDING_FOR_MS) + TICK);
    assert_eq!((1_000..2_000).filter(|n| takes_syn(&cluster, *n)).count(), CAPACITY);
}

#[test]
fn reused_tuple_needs_no_further_room() {
    let mut cluster = pair();
    cluster.open_translated(1, 0);
    cluster.segment(1, key(0), FIN | ACK, CLIENT + 1, SERVER + 1);
    cluster.step(TICK);
    for member in [1, 2] {
        fill(&cluster, member);
    }
    assert!(takes_syn(&cluster, 0));
}

#[test]
fn connection_that_has_found_no_room_gets_its_record_when_room_returns() {
    for (flags, state) in [(ACK, FlowState::Established), (FIN | ACK, FlowState::Closing)] {
        let mut cluster = pair();
        let [owner, backup] = cluster.holders(0);
        let reply = cluster.segment(owner, key(0), SYN, CLIENT, 0).to_server.expect("a SYN").key.reversed();
        cluster.segment(owner, reply, SYN | ACK, SERVER, CLIENT + 1);
        for member in [owner, backup] {
            fill(&cluster, member);
        }
        assert!(cluster.segment(owner, key(0), flags, CLIENT + 1, SERVER + 1).to_server.is_some());
        // The client stays silent for longer than a half-open record lasts.
        cluster.pass(Duration::from_secs(90));
        assert_eq!(cluster.forwarder(owner).half_open().len(), 1);
        assert!(cluster.members[&owner].0.replicator().is_unprotected(&key(0)), "`wait --safe` must wait");

        empty(&cluster);
        cluster.pass(2 * RETRANSMIT_EVERY);
        for member in [owner, backup] {
            assert_eq!(cluster.forwarder(member).get(&key(0)).map(|record| record.state), Some(state));
            assert_eq!(cluster.forwarder(member).half_open(), []);
        }
        assert!(cluster.segment(backup, reply, ACK, SERVER + 1, CLIENT + 1).to_client.is_some());
    }
}
