//! Tests of what the owner does with a server's refusals, FINs and RSTs, with real frames.

use std::task::Waker;

use phalanx_flow::encap::{BareSegment, IcmpError, icmp_error};
use phalanx_flow::packet::tcp_flags::{ACK, FIN, RST, SYN};
use phalanx_flow::packet::{FrameBuf, HEADROOM, Link, Packet, parse};
use phalanx_forwarder::WakeOn;
use phalanx_forwarder::rewrite::bare_packet;
use phalanx_testkit::conformance::frames::{OUR_MAC, ROUTER_MAC};
use phalanx_testkit::in_memory::Output;

use super::*;
use crate::control::settled_handover::CALM_FOR;
use crate::control::source_nat::server_probes::{CLOSED_UNSEEN_WITHIN, MIN_AGE, PER_SECOND, TIME_WAIT};
use crate::control::source_nat::syn_retries::ANSWER_WITHIN;
use crate::control::source_nat::withheld_refusals::WITHHELD_FOR;

/// The initial sequence numbers.
pub(super) const CLIENT: u32 = 1_000;
pub(super) const SERVER: u32 = 5_000;

const POLL: Duration = Duration::from_millis(2);

pub(super) fn snat_service(backends: u8, retries: u32) -> Service {
    let backends = (1..=backends).map(|n| BackendId::new([10, 0, 1, n].into(), Method::Snat, 80)).collect();
    let settings = ServiceSettings { source: "10.0.3.16/29".parse().ok(), ..service().settings };
    Service { settings, backends, retries, ..service() }
}

/// A service whose connections do not outlast their idle timeout in a test.
fn patient_service() -> Service {
    let mut service = snat_service(1, 0);
    service.settings.idle = 10 * TIME_WAIT;
    service.settings.dormant = 10 * TIME_WAIT;
    service
}

pub(super) fn snat(backends: u8, retries: u32) -> Cluster {
    Cluster::of_three(&[snat_service(backends, retries)])
}

/// A packet that has left the cluster.
#[derive(Debug, Default)]
pub(super) struct Left {
    pub(super) to_server: Option<Packet>,
    pub(super) to_client: Option<Packet>,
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
            // An answer from `OUR_MAC` returns to the router, which has the MAC address of member 2.
            [Output::Frame { bytes, .. }]
                if bytes[6..12] != OUR_MAC && self.members.contains_key(&bytes[5].into()) =>
            {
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
            // An evicted flow's client gets one RST, and its server two.
            [client, server, _] => {
                let to_client = self.follow(std::slice::from_ref(client)).to_client;
                Left { to_client, ..self.follow(std::slice::from_ref(server)) }
            }
            _ => panic!("{outputs:?}"),
        }
    }

    pub(super) fn segment(
        &self,
        member: u32,
        key: FlowKey,
        flags: u8,
        sequence: u32,
        acknowledgment: u32,
    ) -> Left {
        self.packet(member, &bare_packet(&BareSegment { key, sequence, acknowledgment, flags }))
    }

    /// Sends "port unreachable" about a SYN with this tuple and sequence number.
    fn reject(&self, member: u32, key: FlowKey, sequence: u32) -> Left {
        let syn = bare_packet(&BareSegment { key, sequence, acknowledgment: 0, flags: SYN });
        let packet = parse(&syn[..], Link::Ip).expect("a SYN");
        let mut bytes = [&[0; HEADROOM], &syn[..]].concat();
        let mut frame = FrameBuf::new(&mut bytes, HEADROOM, syn.len()).expect("a frame");
        icmp_error(&mut frame, &packet, IcmpError::PortUnreachable, key.destination, None).expect("room");
        self.packet(member, frame.bytes())
    }

    /// Has the only backend refuse a SYN of flow `n`, and returns what the owner then sends.
    pub(super) fn refuse(&mut self, n: u16) -> Left {
        let syn = self.segment(1, key(n), SYN, CLIENT, 0).to_server.expect("a SYN");
        self.segment(1, syn.key.reversed(), RST | ACK, 0, CLIENT + 1);
        self.sent_after(POLL, n)
    }

    fn packet(&self, member: u32, packet: &[u8]) -> Left {
        let frame = [&OUR_MAC[..], &ROUTER_MAC, &[8, 0], packet].concat();
        self.follow(&self.forwarder(member).inject(&frame, Link::Ethernet, 1))
    }

    /// Runs the daemons for this long, and returns what the owner of flow `n` has sent.
    pub(super) fn sent_after(&mut self, time: Duration, n: u16) -> Left {
        self.step(time);
        self.follow(&self.forwarder(self.holders(n)[0]).take_sent())
    }

    /// Opens flow `n` through `member`, and returns the tuple of the server's segments.
    pub(super) fn open_translated(&mut self, member: u32, n: u16) -> FlowKey {
        let reply = self.segment(member, key(n), SYN, CLIENT, 0).to_server.expect("a SYN").key.reversed();
        assert!(self.segment(member, reply, SYN | ACK, SERVER, CLIENT + 1).to_client.is_some());
        assert!(self.segment(member, key(n), ACK, CLIENT + 1, SERVER + 1).to_server.is_some());
        reply
    }

    /// Whether flow `n` is dormant at its owner and its backup, once they have replicated.
    fn are_dormant(&mut self, n: u16) -> [bool; 2] {
        self.step(POLL);
        self.holders(n)
            .map(|holder| self.forwarder(holder).get(&key(n)).is_some_and(|record| record.is_dormant()))
    }

    /// Sends the SYN of flow `n` to a backend that stays silent, and waits for a second. Returns where the SYN went, and
    /// where the owner has then sent it.
    fn ignore_syn(&mut self, n: u16) -> ([u8; 16], Option<[u8; 16]>) {
        let syn = self.segment(1, key(n), SYN, CLIENT, 0).to_server.expect("a SYN");
        let sent: Vec<_> = (0..10).map(|_| self.sent_after(ANSWER_WITHIN / 2, n)).collect();
        assert!(sent.iter().all(|left| left.to_client.is_none()));
        (syn.key.destination, sent.iter().find_map(|left| left.to_server).map(|moved| moved.key.destination))
    }

    /// The states of flow `n` at its owner and its backup, once they have replicated.
    pub(super) fn states(&mut self, n: u16) -> [Option<FlowState>; 2] {
        self.step(POLL);
        self.holders(n).map(|holder| self.forwarder(holder).get(&key(n)).map(|record| record.state))
    }
}

#[test]
fn refused_syn_tries_other_backends_and_then_the_client_is_refused() {
    for (backends, retries, expected) in [(4, 2, 3), (2, 2, 2), (4, 0, 1)] {
        let mut cluster =
            Cluster::of_three(&[Service { fails_fast: true, ..snat_service(backends, retries) }]);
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
        assert_eq!(owner.counters().retries.refused, 3 * (expected as u64 - 1));
        assert_eq!(owner.completed_handshakes().take_refused().values().sum::<u64>(), 3 * expected as u64);
        assert_eq!(owner.completed_handshakes().take_last_refused().values().sum::<u64>(), 3);
        assert!(cluster.emitted.iter().any(|(_, event)| matches!(event, Event::HandshakesStalled(..))));
    }
}

#[test]
fn last_refusal_is_withheld_only_at_the_start_of_an_outage() {
    let mut cluster = snat(1, 2);
    let flows: Vec<u16> = (0..FLOWS).filter(|n| cluster.holders(*n) == [1, 2]).collect();
    assert!(cluster.refuse(flows[0]).to_client.is_none());
    cluster.pass(2 * TICK);
    assert!(cluster.refuse(flows[0]).to_client.is_none(), "the retransmission");
    let refused: Vec<_> =
        (1..10).filter(|_| cluster.sent_after(TICK, flows[0]).to_client.is_some()).collect();
    assert_eq!(refused.iter().map(|ticks| TICK * (ticks + 2)).collect::<Vec<_>>(), [WITHHELD_FOR]);
    assert_eq!(cluster.states(flows[0])[0], Some(FlowState::Reset));
    assert!(cluster.refuse(flows[1]).to_client.is_some(), "the outage goes on");

    // A handshake ends the outage, also one that another member owns.
    let other = (0..FLOWS).find(|n| cluster.holders(*n) == [2, 1]).expect("such a flow");
    cluster.step(TICK);
    cluster.open_translated(2, other);
    cluster.step(TICK);
    assert!(cluster.refuse(flows[2]).to_client.is_none());
    cluster.open_translated(1, flows[2]);
    assert!(
        (0..10).all(|_| cluster.sent_after(TICK, flows[2]).to_client.is_none()),
        "the retransmission was accepted"
    );
    assert_eq!(cluster.states(flows[2]), [Some(FlowState::Established); 2]);
}

#[test]
fn service_without_retries_or_that_fails_fast_withholds_no_refusal() {
    for (retries, fails_fast, is_refused) in [(2, false, false), (0, false, true), (2, true, true)] {
        let mut cluster = Cluster::of_three(&[Service { fails_fast, ..snat_service(1, retries) }]);
        assert_eq!(cluster.refuse(0).to_client.is_some(), is_refused, "{retries} {fails_fast}");
    }
}

#[test]
fn icmp_error_is_a_refusal_only_if_it_quotes_the_pending_syn() {
    let mut cluster = snat(2, 2);
    for (member, n) in [(1, 0), (2, 1), (3, 2)] {
        let syn = cluster.segment(member, key(n), SYN, CLIENT, 0).to_server.expect("a SYN");
        assert!(cluster.reject(member, syn.key, CLIENT + 1).to_client.is_some());
        assert!(cluster.sent_after(POLL, n).to_server.is_none());
        assert!(cluster.reject(member, syn.key, CLIENT).to_client.is_none());
        let again = cluster.sent_after(POLL, n).to_server.expect("the SYN again");
        assert_ne!(again.key.destination, syn.key.destination);

        let reply = cluster.open_translated(member, n);
        assert!(cluster.reject(member, reply.reversed(), CLIENT).to_client.is_some());
        assert!(cluster.sent_after(POLL, n).to_server.is_none());
        assert_eq!(cluster.states(n), [Some(FlowState::Established); 2]);
    }
}

#[test]
fn owners_syn_displaces_only_a_reset_record_on_the_backup() {
    for (is_reset, passes) in [(true, true), (false, false)] {
        let mut cluster = snat(1, 0);
        let [owner, backup] = cluster.holders(0);
        let source = cluster.open_translated(owner, 0);
        if is_reset {
            cluster.segment(owner, key(0), RST, CLIENT + 1, 0);
        }
        cluster.step(TICK);
        cluster.forwarder(owner).remove(&key(0), 0, Duration::ZERO);
        // The owner gives a flow the first free source from one that its hash selects.
        let plan = cluster.forwarder(owner).engine().plan();
        let choice = |n: u16| {
            let hash = phalanx_flow::flow_hash(plan.plan.seed, &key(n));
            (plan.plan.row_function.row_of(&key(n), hash, 0), ((hash >> 40) & 7).max(1))
        };
        let rival = (1..).find(|n| choice(*n) == choice(0)).expect("such a flow");
        let syn = cluster.segment(owner, key(rival), SYN, CLIENT, 0).to_server;
        assert_eq!(syn.map(|syn| syn.key.reversed()), passes.then_some(source));
        if passes {
            let answer = cluster.segment(backup, source, SYN | ACK, SERVER, CLIENT + 1).to_client;
            assert_eq!(answer.map(|answer| answer.key), Some(key(rival).reversed()));
        }
    }
}

#[test]
fn only_a_completed_handshake_pins_its_client() {
    for is_completed in [false, true] {
        let mut sticky = Service { affinity_timeout: Some(LINGER), ..snat_service(2, 0) };
        sticky.affinity = Some(32);
        let mut cluster = Cluster::of_three(&[sticky]);
        let syn = cluster.segment(1, key(0), SYN, CLIENT, 0).to_server.expect("a SYN");
        cluster.segment(1, syn.key.reversed(), SYN | ACK, SERVER, CLIENT + 1);
        if is_completed {
            cluster.segment(1, key(0), ACK, CLIENT + 1, SERVER + 1);
        }
        cluster.segment(1, key(0), RST, CLIENT + 1, 0);
        cluster.pass(4 * TICK);
        assert_eq!(cluster.control(1).pin_of(&key(0)).is_some(), is_completed);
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
fn refusal_passes_to_the_client_if_the_syn_had_data() {
    let mut cluster = snat(2, 2);
    let syn = cluster.segment(1, key(0), SYN, CLIENT, 0).to_server.expect("a SYN");
    assert!(cluster.segment(1, syn.key.reversed(), RST | ACK, 0, CLIENT + 1 + 100).to_client.is_some());
    assert!(cluster.sent_after(POLL, 0).to_server.is_none());
}

#[test]
fn refused_syn_ends_the_sleep_of_an_idle_or_batching_member() {
    for is_batching in [false, true] {
        let mut cluster = snat(2, 1);
        cluster.configure(|settings| settings.flush_interval = 25 * POLL);
        cluster.pass(LINGER + 20 * TICK);
        let [owner, _] = cluster.holders(0);
        if is_batching {
            let other = (1..u16::MAX).find(|n| cluster.holders(*n)[0] == owner).expect("a flow");
            cluster.open_translated(owner, other);
            cluster.step(POLL);
        }
        let wake_on = cluster.members[&owner].0.sleep().wake_on.expect("the member sleeps");
        assert_eq!(wake_on == WakeOn::FailedSyn, is_batching);
        let is_ready =
            |cluster: &Cluster| cluster.forwarder(owner).poll_ready(wake_on, Waker::noop()).is_ready();
        assert!(!is_ready(&cluster));
        let syn = cluster.segment(owner, key(0), SYN, CLIENT, 0).to_server.expect("a SYN");
        cluster.segment(owner, syn.key.reversed(), RST | ACK, 0, CLIENT + 1);
        // The waker has been used, so this call looks at the queue again.
        assert!(is_ready(&cluster));
    }
}

#[test]
fn occupied_source_is_replaced_a_bounded_number_of_times() {
    let mut cluster = snat(1, 0);
    cluster.pass(20 * TICK);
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
fn half_closed_connection_is_not_probed() {
    let mut cluster = snat(1, 0);
    cluster.open_translated(1, 0);
    cluster.segment(1, key(0), FIN | ACK, CLIENT + 1, SERVER + 1);
    assert!((0..30).all(|_| cluster.sent_after(TICK, 0).to_server.is_none()));
}

#[test]
fn closed_connections_leave_the_budget_of_probes_to_others() {
    let mut cluster = snat(1, 0);
    cluster.open_translated(1, 0);
    cluster.step(TICK);
    let owner = cluster.holders(0)[0];
    let open = cluster.forwarder(owner).get(&key(0)).expect("a record");
    let now = cluster.now;
    let probes = &mut cluster.control(owner).source_nat.probes;
    for n in 1..=PER_SECOND as u16 {
        probes.ask_once(now, &Record { key: key(n), ..open });
    }
    probes.ask_once(now + POLL, &open);
    assert!((0..100).any(|_| cluster.sent_after(POLL, 0).to_server.is_some()));
}

#[test]
fn only_the_answer_to_a_probe_ends_a_record_and_only_a_dormant_one() {
    let mut cluster = Cluster::of_three(&[patient_service()]);
    let cases = (1..=3).flat_map(|member| [(member, SYN | ACK), (member, RST | ACK)]);
    for (n, (member, answer)) in (0..).zip(cases) {
        let reply = cluster.open_translated(member, n);
        assert!(cluster.segment(member, reply, RST, SERVER + 1, 0).to_client.is_some());
        assert!(cluster.sent_after(POLL, n).to_server.is_none(), "the connection is too young");
        let probe =
            (0..4).filter_map(|_| cluster.sent_after(MIN_AGE / 4, n).to_server).last().expect("a probe");
        assert_eq!((probe.key, probe.tcp_flags()), (reply.reversed(), SYN));
        let acknowledgment = probe.tcp_sequence.wrapping_add(1);

        for (flags, acknowledgment) in
            [(answer, !acknowledgment), (RST, acknowledgment), (ACK, acknowledgment)]
        {
            assert!(cluster.segment(member, reply, flags, SERVER + 1, acknowledgment).to_client.is_some());
        }
        let further = (0..60).map(|_| cluster.sent_after(TICK, n)).filter(|left| left.to_server.is_some());
        let to_client: Vec<_> = further.map(|left| left.to_client.map(|probe| probe.tcp_flags())).collect();
        assert_eq!(to_client, [None, None, Some(SYN | ACK)]);
        assert_eq!(cluster.are_dormant(n), [true; 2]);

        cluster.segment(member, key(n), ACK, CLIENT + 1, SERVER + 1);
        assert_eq!(cluster.are_dormant(n), [false; 2]);
        for expected in [FlowState::Established, FlowState::Reset] {
            // A RST to a packet that was handed off leaves by the host's routes, as one to a client does.
            let left = cluster.segment(member, reply, answer, 7, acknowledgment);
            let sent =
                left.to_server.or(left.to_client).map(|one| (one.key, one.tcp_flags(), one.tcp_sequence));
            assert_eq!(sent, (answer & SYN != 0).then_some((probe.key, RST, acknowledgment)));
            assert_eq!(cluster.states(n), [Some(expected); 2]);
            assert_eq!(cluster.are_dormant(n), [expected == FlowState::Established; 2]);
        }
    }
}

/// A member can keep a half-open record of a row that it no longer holds, for example from before a partition healed.
#[test]
fn answer_to_a_syn_reaches_the_holders_past_a_member_with_a_leftover_record() {
    let cluster = snat(1, 0);
    let n = (0..).find(|n| cluster.holders(*n) == [1, 2]).expect("such a flow");
    let syn = cluster.segment(1, key(n), SYN, CLIENT, 0).to_server.expect("a SYN");
    let record = |member| cluster.forwarder(member).get(&key(n)).expect("a record");
    cluster.forwarder(3).upsert(&[record(1)]);
    assert!(cluster.segment(3, syn.key.reversed(), SYN | ACK, SERVER, CLIENT + 1).to_client.is_some());
    assert_eq!([1, 2, 3].map(|member| record(member).handshake().is_answered()), [true, true, false]);
}

#[test]
fn unknown_connection_is_reset_once_the_handover_is_calm() {
    let mut cluster = snat(1, 0);
    cluster.members.remove(&3);
    cluster.cut = vec![(1, 3), (2, 3)];
    cluster.see(&[1, 2], &[], 2, None);
    cluster.set_version(2, "0.9.0");
    cluster.set_next_hops();
    let is_reset = |cluster: &Cluster| cluster.segment(1, key(0), ACK, 1, 1).to_client.is_some();
    cluster.pass(CALM_FOR - TICK);
    assert!(!is_reset(&cluster));
    cluster.pass(CALM_FOR);
    assert!(cluster.members[&1].0.in_handover());
    assert!(is_reset(&cluster));
    let lost = [1, 2].map(|id| cluster.forwarder(id).lost_flows(TICK)).concat();
    assert_eq!(lost, [key(0)]);

    cluster.suspect(2, true);
    cluster.suspect(2, false);
    assert!(!is_reset(&cluster), "a suspicion ends the calm");
}

#[test]
fn short_connection_has_its_backup_from_the_syn_and_is_replicated_once() {
    let mut cluster = snat(1, 2);
    cluster.pass(24 * TICK);
    cluster.configure(|settings| settings.flush_interval = 25 * POLL);
    let flows: Vec<u16> = (0..u16::MAX).filter(|n| cluster.holders(*n) == [1, 2]).take(20).collect();
    let before = *cluster.members[&1].0.replicator().counters();
    for &n in &flows {
        let reply = cluster.open_translated(1, n);
        assert!(cluster.forwarder(2).get(&key(n)).is_some_and(|record| record.handshake().is_answered()));
        cluster.segment(1, reply, FIN | ACK, SERVER + 1, CLIENT + 1);
        cluster.segment(1, key(n), FIN | ACK, CLIENT + 1, SERVER + 1);
        cluster.segment(1, key(n), ACK, CLIENT + 2, SERVER + 2);
        cluster.step(POLL);
    }
    cluster.step(25 * POLL);
    let after = cluster.members[&1].0.replicator().counters();
    assert_eq!(after.items_sent - before.items_sent, 20);
    assert_eq!(after.frames_sent - before.frames_sent, 2, "the first connection, and all others");
    assert!(flows.iter().all(|n| cluster.states(*n) == [Some(FlowState::Reset); 2]));
}

#[test]
fn survivor_asks_the_server_about_the_newest_connections_of_a_lost_owner() {
    let mut cluster = Cluster::of_three(&[patient_service()]);
    let flows: Vec<u16> = (0..u16::MAX).filter(|n| cluster.holders(*n) == [3, 1]).take(2).collect();
    cluster.open_translated(3, flows[0]);
    cluster.pass(CLOSED_UNSEEN_WITHIN + TICK);
    let reply = cluster.open_translated(3, flows[1]);
    // In a rolling restart, the owner may be about to probe it for the previous member's leave.
    cluster.pass(TIME_WAIT - TICK);
    cluster.members.remove(&3);
    cluster.cut = vec![(1, 3), (2, 3)];
    cluster.see(&[1, 2], &[], 2, None);
    cluster.set_next_hops();
    cluster.pass(TIME_WAIT - TICK);
    assert_eq!(cluster.members[&1].0.counters().server_probes.sent, 0);
    let probe = cluster.sent_after(2 * TICK, flows[1]).to_server;
    assert_eq!(probe.map(|probe| probe.key), Some(reply.reversed()));
    assert_eq!(cluster.members[&1].0.counters().server_probes.sent, 1);
}

#[test]
fn new_owner_asks_the_server_about_the_newest_connections_after_a_join() {
    let mut cluster = Cluster::of_three(&[patient_service()]);
    let moved = (0..u16::MAX).find(|n| cluster.holders(*n) == [3, 1]).expect("a flow");
    let kept = (0..u16::MAX).find(|n| cluster.holders(*n) == [2, 1]).expect("a flow");
    cluster.see(&[1, 2], &[3], 2, None);
    cluster.set_next_hops();
    cluster.pass(TIME_WAIT + CLOSED_UNSEEN_WITHIN);
    cluster.open_translated(1, moved);
    cluster.open_translated(1, kept);
    cluster.step(TICK);
    cluster.see(&[1, 2, 3], &[], 3, None);
    cluster.set_next_hops();
    cluster.pass(TIME_WAIT + 2 * TICK);
    assert_eq!([1, 2, 3].map(|id| cluster.members[&id].0.counters().server_probes.sent), [0, 0, 1]);
}

#[test]
fn restarted_owner_asks_the_server_once_about_its_newest_connections() {
    let mut cluster = Cluster::of_three(&[patient_service()]);
    let flow = (0..u16::MAX).find(|n| cluster.holders(*n) == [1, 2]).expect("a flow");
    cluster.pass(CLOSED_UNSEEN_WITHIN);
    cluster.open_translated(1, flow);
    let view = View::clone(cluster.members[&1].0.view());
    // Two changes in quick succession share one probe.
    for _ in 0..2 {
        for member in &view.members {
            let (control, forwarder) = cluster.members.remove(&member.id.0).expect("a member");
            cluster.members.insert(member.id.0, (control.resumed(member.boot), forwarder));
        }
        cluster.show(view.clone());
        cluster.pass(TICK);
    }
    cluster.set_next_hops();
    cluster.pass(TIME_WAIT + 2 * TICK);
    assert_eq!([1, 2, 3].map(|id| cluster.members[&id].0.counters().server_probes.sent), [1, 0, 0]);
}

#[test]
fn further_reset_after_the_probe_of_the_client_begins_the_probes_again() {
    let mut cluster = Cluster::of_three(&[patient_service()]);
    let reply = cluster.open_translated(1, 0);
    cluster.pass(MIN_AGE);
    let probes_within = |cluster: &mut Cluster, seconds: u32| {
        cluster.segment(1, reply, RST, SERVER + 1, 0);
        (0..2 * seconds).filter(|_| cluster.sent_after(TICK, 0).to_server.is_some()).count()
    };
    assert_eq!(probes_within(&mut cluster, 20), 4);
    assert_eq!(probes_within(&mut cluster, 100), 5);
}

#[test]
fn silent_backend_loses_a_syn_at_its_first_retransmission_within_the_retries() {
    for (backends, retries, moves) in [(4, 2, 2), (2, 2, 1), (1, 2, 0), (4, 0, 0)] {
        let mut cluster = snat(backends, retries);
        cluster.pass(LINGER + 40 * TICK);
        let syns: Vec<_> = (0..6).map(|_| cluster.ignore_syn(0)).collect();
        let moved: Vec<_> = (0..6).filter(|syn| syns[*syn].1.is_some()).collect();
        assert_eq!(moved, Vec::from_iter(1..1 + moves), "{backends} backends, {retries} retries");
        assert_eq!(syns.iter().map(|(backend, _)| backend).collect::<BTreeSet<_>>().len(), moves + 1);
        let owner = &cluster.members[&cluster.holders(0)[0]].0;
        assert_eq!((owner.counters().retries.silent, owner.counters().retries.refused), (moves as u64, 0));
        assert_eq!(owner.completed_handshakes().take_ignored().values().sum::<u64>(), moves as u64);
        assert!(owner.completed_handshakes().take_refused().is_empty());
    }
}

#[test]
fn syn_stays_if_its_retransmission_is_answered_or_a_member_is_suspected() {
    let mut cluster = snat(2, 2);
    cluster.pass(LINGER + 40 * TICK);
    cluster.ignore_syn(0);
    let reply = cluster.segment(1, key(0), SYN, CLIENT, 0).to_server.expect("a SYN").key.reversed();
    cluster.step(POLL);
    assert!(cluster.segment(1, reply, SYN | ACK, SERVER, CLIENT + 1).to_client.is_some());
    assert!(cluster.sent_after(2 * ANSWER_WITHIN, 0).to_server.is_none());

    let n = (1..u16::MAX).find(|n| cluster.holders(*n) == [1, 2]).expect("a flow");
    let mut view = View::clone(cluster.members[&1].0.view());
    view.members[2].suspected = true;
    cluster.show(view);
    assert!((0..5).all(|_| cluster.ignore_syn(n).1.is_none()));
}

/// Sources belong to a row and a backend. If the row decided the backend, all backends would share one backend's capacity.
#[test]
fn connections_of_one_row_reach_different_backends() {
    let cluster = snat(10, 0);
    let mut rows = BTreeMap::<u16, Vec<u16>>::new();
    for n in 0..60_000 {
        rows.entry(phalanx_flow::flow_hash(FlowSeed([1, 2]), &key(n)) as u16).or_default().push(n);
    }
    let fullest = rows.into_values().max_by_key(Vec::len).expect("a row");
    let backend_of = |n: &u16| {
        let syn = cluster.segment(1, key(*n), SYN, CLIENT, 0).to_server.expect("a SYN");
        let hashed =
            cluster.members[&1].0.planner().hashed_backend(&key(*n)).and_then(|(_, backend)| backend);
        assert_eq!(hashed.map(|backend| backend.address), Some(syn.key.destination), "the daemon agrees");
        syn.key.destination
    };
    assert!(fullest.iter().map(backend_of).collect::<BTreeSet<_>>().len() > 1, "{fullest:?}");
}
