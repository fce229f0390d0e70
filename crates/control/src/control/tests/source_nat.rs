//! Tests of what the owner does with a server's refusals, FINs and RSTs, with real frames.

use phalanx_flow::encap::BareSegment;
use phalanx_flow::packet::tcp_flags::{ACK, FIN, RST, SYN};
use phalanx_flow::packet::{Link, Packet, parse};
use phalanx_forwarder::rewrite::bare_packet;
use phalanx_testkit::conformance::frames::{OUR_MAC, ROUTER_MAC};
use phalanx_testkit::in_memory::Output;

use super::*;
use crate::control::flush_pacing::RETRY_WITHIN;
use crate::control::server_probes::MIN_AGE;
use crate::control::settled_handover::CALM_FOR;

/// The initial sequence numbers.
const CLIENT: u32 = 1_000;
const SERVER: u32 = 5_000;

const POLL: Duration = Duration::from_millis(2);

fn snat(backends: u8, retries: u32) -> Cluster {
    let backends = (1..=backends).map(|n| BackendId::new([10, 0, 1, n].into(), Method::Snat, 80)).collect();
    let settings = ServiceSettings { source: "10.0.3.16/29".parse().ok(), ..service().settings };
    Cluster::of_three(&[Service { settings, backends, retries, ..service() }])
}

/// A packet that has left the cluster.
#[derive(Debug, Default)]
struct Left {
    to_server: Option<Packet>,
    to_client: Option<Packet>,
}

impl Cluster {
    /// Makes all members see member `id` with this version.
    pub(super) fn set_version(&mut self, id: u32, version: &str) {
        let mut view = View::clone(self.members[&1].0.view());
        for member in view.members.iter_mut().filter(|member| member.id == MemberId(id)) {
            Arc::make_mut(&mut member.metadata).version = version.to_owned();
        }
        self.show(view);
    }

    /// Carries a member's outputs through the cluster.
    fn follow(&self, outputs: &[Output]) -> Left {
        match outputs {
            [] => Left::default(),
            [Output::ToClient(bytes)] => {
                Left { to_client: parse(&bytes[..], Link::Ip).ok(), to_server: None }
            }
            [Output::Frame { bytes, .. }] if self.members.contains_key(&bytes[5].into()) => {
                self.follow(&self.forwarder(bytes[5].into()).inject(bytes, Link::Ethernet, 1))
            }
            [Output::Frame { bytes, .. }] => {
                let packet = parse(&bytes[..], Link::Ethernet).ok();
                if bytes[..6] == ROUTER_MAC && packet.is_some_and(|one| one.key.source == key(0).destination)
                {
                    Left { to_client: packet, to_server: None }
                } else {
                    Left { to_server: packet, to_client: None }
                }
            }
            [first, second] => {
                let to_client = self.follow(std::slice::from_ref(second)).to_client;
                Left { to_client, ..self.follow(std::slice::from_ref(first)) }
            }
            _ => panic!("{outputs:?}"),
        }
    }

    fn segment(&self, member: u32, key: FlowKey, flags: u8, sequence: u32, acknowledgment: u32) -> Left {
        let packet = bare_packet(&BareSegment { key, sequence, acknowledgment, flags });
        let frame = [&OUR_MAC[..], &ROUTER_MAC, &[8, 0], &packet].concat();
        self.follow(&self.forwarder(member).inject(&frame, Link::Ethernet, 1))
    }

    /// Runs the daemons for this long, and returns what the owner of flow `n` has sent.
    fn sent_after(&mut self, time: Duration, n: u16) -> Left {
        self.step(time);
        self.follow(&self.forwarder(self.holders(n)[0]).take_sent())
    }

    /// Opens flow `n` through `member`, and returns the tuple of the server's segments.
    fn open_translated(&mut self, member: u32, n: u16) -> FlowKey {
        let reply = self.segment(member, key(n), SYN, CLIENT, 0).to_server.expect("a SYN").key.reversed();
        assert!(self.segment(member, reply, SYN | ACK, SERVER, CLIENT + 1).to_client.is_some());
        assert!(self.segment(member, key(n), ACK, CLIENT + 1, SERVER + 1).to_server.is_some());
        reply
    }

    /// The states of flow `n` at its owner and its backup, once they have replicated.
    fn states(&mut self, n: u16) -> [Option<FlowState>; 2] {
        self.step(POLL);
        self.holders(n).map(|holder| self.forwarder(holder).get(&key(n)).map(|record| record.state))
    }
}

#[test]
fn refused_syn_tries_other_backends_and_then_the_client_is_refused() {
    for (backends, retries, expected) in [(4, 2, 3), (2, 2, 2), (4, 0, 1)] {
        let mut cluster = snat(backends, retries);
        // The second round reuses the tuple, and the third its sequence number too.
        for (member, sequence) in [(1, CLIENT), (2, 7), (3, 7)] {
            let mut tried = BTreeSet::new();
            let mut left = cluster.segment(member, key(0), SYN, sequence, 0);
            while let Some(syn) = left.to_server {
                assert!(tried.insert(syn.key.destination) && syn.tcp_sequence == sequence);
                let passed = cluster.segment(member, syn.key.reversed(), RST | ACK, 0, sequence + 1);
                assert!(passed.to_client.is_none());
                left = cluster.sent_after(POLL, 0);
            }
            let refusal = left.to_client.expect("a refusal");
            assert_eq!((refusal.key, refusal.tcp_flags()), (key(0).reversed(), RST | ACK));
            assert_eq!((refusal.tcp_acknowledgment, tried.len()), (sequence + 1, expected));
            // A record that is reset while half-open is not replicated.
            assert_eq!(cluster.states(0)[0], Some(FlowState::Reset));
        }
        let owner = &cluster.members[&cluster.holders(0)[0]].0;
        assert_eq!(owner.retry_counters().refused, 3 * (expected as u64 - 1));
        assert_eq!(owner.completed_handshakes().take_refused().values().sum::<u64>(), 3 * expected as u64);
        assert!(cluster.emitted.iter().any(|(_, event)| matches!(event, Event::HandshakesStalled(..))));
    }
}

#[test]
fn reply_that_has_waited_for_a_paused_daemon_causes_no_retry() {
    for (flags, acknowledgment) in [(RST | ACK, CLIENT + 1), (ACK, 99)] {
        for (pause, is_retried) in [(POLL, true), (STALE_AFTER, false)] {
            for takes_events_first in [false, true] {
                let mut cluster = snat(2, 2);
                cluster.step(POLL);
                let syn = cluster.segment(1, key(0), SYN, CLIENT, 0).to_server.expect("a SYN");
                cluster.segment(1, syn.key.reversed(), flags, 0, acknowledgment);
                if takes_events_first {
                    let (owner, now) = (cluster.holders(0)[0], cluster.now + pause);
                    cluster.control(owner).take_events(now);
                }
                let left = cluster.sent_after(pause, 0);
                assert_eq!(left.to_server.is_some(), is_retried, "{flags} {pause:?} {takes_events_first}");
                assert!(left.to_client.is_none());
            }
        }
    }
}

#[test]
fn refusal_passes_to_the_client_if_the_syn_had_data_or_a_member_is_older() {
    for (version, data) in [("0.6.0", 100), ("0.5.0", 0)] {
        let mut cluster = snat(2, 2);
        cluster.set_version(3, version);
        let syn = cluster.segment(1, key(0), SYN, CLIENT, 0).to_server.expect("a SYN");
        assert!(cluster.segment(1, syn.key.reversed(), RST | ACK, 0, CLIENT + 1 + data).to_client.is_some());
        assert!(cluster.sent_after(POLL, 0).to_server.is_none());
    }
}

#[test]
fn occupied_source_is_replaced_a_bounded_number_of_times() {
    let mut cluster = snat(1, 0);
    cluster.pass(20 * TICK);
    assert!(cluster.members[&1].0.poll_interval() <= RETRY_WITHIN);
    let mut sources = Vec::new();
    let mut left = cluster.segment(1, key(0), SYN, CLIENT, 0);
    while let Some(syn) = left.to_server {
        assert!(sources.last() != Some(&syn.key) && sources.len() < 20);
        sources.push(syn.key);
        cluster.segment(2, syn.key.reversed(), ACK, 77, 99);
        left = cluster.sent_after(POLL, 0);
    }
    assert_eq!((sources.len(), sources.iter().collect::<BTreeSet<_>>().len()), (17, 7));

    let syn = cluster.segment(1, key(1), SYN, CLIENT, 0).to_server.expect("a SYN");
    cluster.segment(2, syn.key.reversed(), ACK, 77, CLIENT + 500);
    assert!(cluster.sent_after(POLL, 1).to_server.is_none(), "the socket is that of this SYN");
    assert!(cluster.segment(2, syn.key.reversed(), ACK, 77, CLIENT + 500).to_client.is_none(), "no RST");
    assert!(
        cluster.segment(2, syn.key.reversed(), ACK, 77, 99).to_client.is_some(),
        "a RST, by the host's routes"
    );
}

#[test]
fn record_is_reset_once_the_client_has_closed_and_acknowledged_the_servers_fin() {
    let mut cluster = snat(1, 0);
    let cases = [(true, SERVER + 2), (false, SERVER + 2), (true, SERVER + 1), (false, SERVER + 3)];
    let cases = (1..=3).flat_map(|member| cases.map(|case| (member, case)));
    for (n, (member, (is_server_first, acknowledged))) in (0..).zip(cases) {
        let reply = cluster.open_translated(member, n);
        if !is_server_first {
            cluster.segment(member, key(n), FIN | ACK, CLIENT + 1, SERVER + 1);
        }
        assert!(cluster.segment(member, reply, FIN | ACK, SERVER + 1, CLIENT + 1).to_client.is_some());
        // Replication must not erase the FIN.
        cluster.step(POLL);
        let flags = if is_server_first { FIN | ACK } else { ACK };
        assert!(cluster.segment(member, key(n), flags, CLIENT + 1, acknowledged).to_server.is_some());
        let expected = if acknowledged == SERVER + 2 { FlowState::Reset } else { FlowState::Closing };
        assert_eq!(cluster.states(n), [Some(expected); 2], "flow {n}");
    }
    // A client that only acknowledges the FIN may still send.
    let reply = cluster.open_translated(1, 99);
    cluster.segment(1, reply, FIN | ACK, SERVER + 1, CLIENT + 1);
    cluster.segment(1, key(99), ACK, CLIENT + 1, SERVER + 2);
    assert_eq!(cluster.states(99), [Some(FlowState::Established); 2]);
}

#[test]
fn connection_that_stays_half_closed_is_probed_once() {
    let mut cluster = snat(1, 0);
    cluster.open_translated(1, 0);
    cluster.segment(1, key(0), FIN | ACK, CLIENT + 1, SERVER + 1);
    let probed: Vec<_> = (0..30).filter(|_| cluster.sent_after(TICK, 0).to_server.is_some()).collect();
    assert_eq!(probed, [4], "the event is read after the first tick");
}

#[test]
fn only_the_answer_to_a_probe_ends_a_record() {
    let mut cluster = snat(1, 0);
    for (member, n) in [(1, 0), (2, 1), (3, 2)] {
        let reply = cluster.open_translated(member, n);
        assert!(cluster.segment(member, reply, RST, SERVER + 1, 0).to_client.is_some());
        assert!(cluster.sent_after(POLL, n).to_server.is_none(), "the connection is too young");
        let probe =
            (0..4).filter_map(|_| cluster.sent_after(MIN_AGE / 4, n).to_server).last().expect("a probe");
        assert_eq!((probe.key, probe.tcp_flags()), (reply.reversed(), ACK));

        cluster.segment(member, reply, RST, probe.tcp_acknowledgment + 1, 0);
        let further = (0..60).map(|_| cluster.sent_after(TICK, n)).filter(|left| left.to_server.is_some());
        let to_client: Vec<_> = further.map(|left| left.to_client.map(|probe| probe.tcp_flags())).collect();
        assert_eq!(to_client, [None, None, Some(SYN | ACK)]);
        assert_eq!(cluster.states(n), [Some(FlowState::Established); 2]);

        cluster.segment(member, key(n), ACK, CLIENT + 1, SERVER + 1);
        cluster.segment(member, reply, RST, probe.tcp_acknowledgment, 0);
        assert_eq!(cluster.states(n), [Some(FlowState::Reset); 2]);
    }
}

#[test]
fn unknown_connection_is_reset_once_the_handover_is_calm() {
    for (version, is_reset_early) in [("0.6.0", true), ("0.5.0", false)] {
        let mut cluster = snat(1, 0);
        cluster.members.remove(&3);
        cluster.cut = vec![(1, 3), (2, 3)];
        cluster.see(&[1, 2], &[], 2, None);
        cluster.set_version(2, version);
        cluster.set_next_hops();
        let is_reset = |cluster: &Cluster| cluster.segment(1, key(0), ACK, 1, 1).to_client.is_some();
        cluster.pass(CALM_FOR - TICK);
        assert!(!is_reset(&cluster));
        cluster.pass(CALM_FOR);
        assert!(cluster.members[&1].0.in_handover());
        assert_eq!(is_reset(&cluster), is_reset_early, "{version}");
        let lost = [1, 2].map(|id| cluster.forwarder(id).lost_flows(TICK)).concat();
        assert_eq!(lost == [key(0)], is_reset_early);

        cluster.suspect(2, true);
        cluster.suspect(2, false);
        assert!(!is_reset(&cluster), "a suspicion ends the calm");
    }
}
