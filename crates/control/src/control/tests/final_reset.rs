//! Tests of the reset of all connections by the last member, with real frames.

use phalanx_flow::packet::Packet;
use phalanx_flow::packet::tcp_flags::{ACK, RST, SYN};

use super::source_nat::{CLIENT, SERVER, snat_service};
use super::*;
use crate::control::final_reset::ANSWER_WITHIN;

fn flags(packet: Option<Packet>) -> Option<u8> {
    packet.map(|packet| packet.tcp_flags())
}

/// Returns a lone member that has probed the client of flow 0, and the tuple of the server's segments.
fn after_first_probe() -> (Cluster, FlowKey) {
    let mut cluster = Cluster::new(&[1]);
    cluster.reload(1, &[snat_service(1, 0)]);
    cluster.forwarder(1).renew_lease(Duration::from_secs(3600));
    cluster.see(&[1], &[], 1, None);
    cluster.pass(LINGER + 20 * TICK);
    cluster.set_next_hops();
    let reply = cluster.open_translated(1, 0);
    cluster.step(TICK);

    let now = cluster.now;
    cluster.control(1).begin_final_reset(now);
    assert_eq!(flags(cluster.sent_after(Duration::from_millis(2), 0).to_client), Some(SYN | ACK));
    cluster.step(Duration::from_millis(2));
    (cluster, reply)
}

#[test]
fn answer_of_a_client_resets_both_ends_and_syns_are_dropped() {
    let (mut cluster, _) = after_first_probe();
    let left = cluster.segment(1, key(0), ACK, CLIENT + 1, SERVER + 1);
    assert!(flags(left.to_client).is_some_and(|flags| flags & RST != 0), "{left:?}");
    assert!(flags(left.to_server).is_some_and(|flags| flags & RST != 0), "{left:?}");

    let left = cluster.segment(1, key(1), SYN, CLIENT, 0);
    assert_eq!((flags(left.to_client), flags(left.to_server)), (None, None));

    assert_eq!(flags(cluster.sent_after(ANSWER_WITHIN, 0).to_server), None);
    assert!(!cluster.control(1).has_finished_final_reset());
    cluster.step(ANSWER_WITHIN);
    assert!(cluster.control(1).has_finished_final_reset());
}

#[test]
fn server_is_reset_although_its_client_does_not_answer() {
    let (mut cluster, reply) = after_first_probe();
    assert_eq!(flags(cluster.sent_after(ANSWER_WITHIN, 0).to_server), Some(SYN));
    let reset = cluster.segment(1, reply, ACK, SERVER + 1, CLIENT + 1).to_server.expect("a RST");
    assert_eq!((reset.tcp_flags() & RST, reset.tcp_sequence), (RST, CLIENT + 1));
}
