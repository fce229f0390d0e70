//! Tests of how the holders keep each other able to check a connection's replies, with real frames.

use phalanx_flow::packet::tcp_flags::{ACK, RST, SYN};
use phalanx_flow::position::UNKNOWN_BLOCK;

use super::source_nat::{CLIENT, SERVER, snat};
use super::*;
use crate::control::source_nat::reply_check::{PROBE_EVERY, REPLICATE_AFTER};
use crate::control::source_nat::server_probes::MIN_AGE;

const POLL: Duration = Duration::from_millis(2);
const FOREIGN: u32 = 0x7777_7777;

/// A cluster with flow 0 open and replicated, and the tuple of its server's segments.
fn opened() -> (Cluster, FlowKey) {
    let mut cluster = snat(1, 0);
    let reply = cluster.open_translated(cluster.holders(0)[0], 0);
    cluster.pass(TICK);
    (cluster, reply)
}

/// The blocks of flow 0 at its owner and its backup.
fn blocks(cluster: &Cluster) -> [u16; 2] {
    cluster.holders(0).map(|holder| cluster.forwarder(holder).get(&key(0)).expect("a record").block)
}

/// Has the server acknowledge the beginning of this block through the owner. Returns whether the client gets that.
fn acknowledge(cluster: &Cluster, reply: FlowKey, block: u16) -> bool {
    cluster.segment(cluster.holders(0)[0], reply, ACK, SERVER + 1, u32::from(block) << 16).to_client.is_some()
}

#[test]
fn backup_learns_a_block_from_a_step_or_from_the_daemon() {
    let (mut cluster, reply) = opened();
    assert!(acknowledge(&cluster, reply, 10));
    assert_eq!(blocks(&cluster), [10, 10]);
    assert!(acknowledge(&cluster, reply, 20) && acknowledge(&cluster, reply, 30));
    cluster.step(POLL);
    assert_eq!(blocks(&cluster), [30, 10], "the interval has had its step");
    cluster.step(REPLICATE_AFTER);
    cluster.step(POLL);
    assert_eq!(blocks(&cluster), [30, 30]);
    assert!(
        cluster
            .forwarder(cluster.holders(0)[0])
            .get(&key(0))
            .is_some_and(|own| own.flags.has(FlowFlags::PROTECTED))
    );
}

#[test]
fn holder_that_is_behind_learns_the_block_from_the_one_that_passed_its_reply() {
    let (mut cluster, reply) = opened();
    let [owner, backup] = cluster.holders(0);
    cluster.segment(backup, key(0), ACK, CLIENT + 1, SERVER + 1);
    let (sequence, acknowledgment) = (SERVER + 1_000, 10 << 16);
    cluster.segment(backup, key(0), ACK, acknowledgment, sequence);
    assert!(cluster.segment(owner, reply, ACK, sequence, acknowledgment).to_client.is_some());
    assert_eq!(blocks(&cluster), [1, 10]);
    for time in [POLL, REPLICATE_AFTER, POLL] {
        cluster.step(time);
    }
    assert_eq!(blocks(&cluster), [10, 10]);
}

#[test]
fn foreign_reply_reaches_no_client_and_resets_no_server_through_any_member() {
    let (cluster, reply) = opened();
    for member in [1, 2, 3] {
        let left = cluster.segment(member, reply, ACK, FOREIGN, FOREIGN);
        assert!(left.to_client.is_none() && left.to_server.is_none(), "{member}: {left:?}");
    }
}

#[test]
fn last_holder_probes_the_client_twice_per_second_and_its_answer_lets_the_reply_pass() {
    let (mut cluster, reply) = opened();
    let [owner, backup] = cluster.holders(0);
    let mut probe_after = |pause| {
        cluster.step(pause);
        assert!(cluster.segment(backup, reply, ACK, FOREIGN, FOREIGN).to_client.is_none());
        let probe = cluster.sent_after(POLL, 0).to_client;
        assert!(cluster.forwarder(backup).take_sent().is_empty());
        probe
    };
    let probe = probe_after(POLL).expect("a probe");
    assert_eq!(probe.tcp_flags(), SYN | ACK);
    assert!(![probe.tcp_sequence, probe.tcp_acknowledgment].contains(&FOREIGN));
    assert_eq!([PROBE_EVERY / 2, PROBE_EVERY / 2].map(|pause| probe_after(pause).is_some()), [false, true]);

    cluster.segment(owner, key(0), ACK, FOREIGN, FOREIGN);
    assert!(cluster.segment(backup, reply, ACK, FOREIGN, FOREIGN).to_client.is_some());
}

#[test]
fn stray_reset_ends_no_record_but_a_client_without_a_socket_confirms_a_real_one() {
    let (mut cluster, reply) = opened();
    let [_, backup] = cluster.holders(0);
    assert!(cluster.segment(backup, key(0), RST, FOREIGN, 0).to_server.is_some());
    let probe = cluster.sent_after(POLL, 0).to_client.expect("a probe of the client");
    let asked =
        (0..4).find_map(|_| cluster.sent_after(MIN_AGE / 4, 0).to_server).expect("a probe of the server");
    assert_eq!((asked.key, asked.tcp_flags()), (reply.reversed(), SYN));
    cluster.step(POLL);
    for holder in cluster.holders(0) {
        let record = cluster.forwarder(holder).get(&key(0)).expect("a record");
        assert!(record.is_active() && !record.flags.has(FlowFlags::STALE), "{holder}: {record:?}");
    }

    cluster.segment(backup, key(0), RST, probe.tcp_acknowledgment, 0);
    assert_eq!(cluster.states(0), [Some(FlowState::Reset); 2]);
}

#[test]
fn records_have_no_block_beside_a_member_of_0_9_and_get_one_from_the_next_reply_after_it() {
    let (mut cluster, reply) = opened();
    assert!(acknowledge(&cluster, reply, 10));
    cluster.set_version(3, "0.9.0");
    assert_eq!(blocks(&cluster), [UNKNOWN_BLOCK; 2]);
    assert!(cluster.segment(1, reply, ACK, FOREIGN, FOREIGN).to_client.is_some());
    cluster.open_translated(1, 1);
    cluster.pass(TICK);
    assert_eq!(blocks(&cluster), [UNKNOWN_BLOCK; 2]);
    for holder in cluster.holders(1) {
        assert_eq!(cluster.forwarder(holder).get(&key(1)).map(|record| record.block), Some(UNKNOWN_BLOCK));
    }

    cluster.set_version(3, "0.10.0");
    cluster.segment(1, key(0), ACK, CLIENT + 1, SERVER + 1);
    assert_eq!(blocks(&cluster), [UNKNOWN_BLOCK; 2]);
    assert!(acknowledge(&cluster, reply, 5_000));
    assert_eq!(blocks(&cluster), [5_000; 2]);
    assert!(cluster.segment(1, reply, ACK, FOREIGN, FOREIGN).to_client.is_none());
}
