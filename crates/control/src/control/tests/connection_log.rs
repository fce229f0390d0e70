//! `log_connections`: the cluster reports each connection once, with its end.

use phalanx_flow::packet::tcp_flags::{ACK, FIN, RST, SYN};

use super::source_nat::{CLIENT, SERVER, snat_service};
use super::*;
use crate::ConnectionEnd::{
    ClientReset, Closed, Evicted, Idle, Incomplete, NoBackend, Refused, ServerReset, Unanswered,
    WriterUndecided,
};
use crate::control::source_nat::server_probes::MIN_AGE;

const SECOND: Duration = Duration::from_secs(1);

fn logging(service: Service) -> Cluster {
    Cluster::of_three(&[Service { logs_connections: true, ..service }])
}

impl Cluster {
    fn logged(&mut self) -> Vec<EndedConnection> {
        self.members.values_mut().flat_map(|(control, _)| control.take_ended_connections()).collect()
    }

    fn ends_within(&mut self, time: Duration) -> Vec<ConnectionEnd> {
        self.pass(time);
        self.logged().iter().map(|connection| connection.end).collect()
    }

    /// Sends segments of flow `n` to `member`. A dot stands for a pause of three seconds.
    fn play(&mut self, member: u32, n: u16, segments: &str) {
        for segment in segments.split(' ') {
            if segment == "." {
                self.pass(6 * TICK);
            } else {
                self.send(member, n, segment);
            }
        }
    }
}

#[test]
fn connection_is_logged_once_wherever_it_enters() {
    for replicate_after in [Duration::ZERO, 4 * TICK] {
        let mut cluster = logging(service());
        cluster.configure(|settings| settings.replicate_after = replicate_after);
        cluster.pass(TICK);
        for (segments, expected) in [
            ("S A FA A", &[Closed][..]),
            ("S A . FA . A . FA . R", &[Closed]),
            ("S A R", &[ClientReset]),
            ("S A . R . FA", &[ClientReset]),
            ("S A FA . S A FA", &[Closed, Closed]),
            ("S . S A FA", &[Closed]),
            ("S R", &[]),
        ] {
            for member in 1..=3 {
                cluster.play(member, 0, segments);
                assert_eq!(
                    cluster.ends_within(2 * LINGER),
                    expected,
                    "{segments} at {member}, {replicate_after:?}"
                );
            }
        }
    }
}

#[test]
fn service_without_the_option_logs_nothing() {
    let mut cluster = Cluster::of_three(&[service()]);
    cluster.play(1, 0, "S A FA");
    assert_eq!(cluster.ends_within(2 * LINGER), []);
}

#[test]
fn duration_includes_a_download_after_the_clients_fin() {
    let mut cluster = logging(service());
    cluster.play(1, 0, "S A . FA");
    for _ in 0..20 {
        cluster.step(Duration::from_millis(200));
        cluster.play(1, 0, "A");
    }
    cluster.pass(6 * TICK);
    let [logged] = cluster.logged()[..] else { panic!("one connection") };
    assert_eq!((logged.key, logged.backend, logged.source), (key(0), Some(backend()), None));
    assert!(logged.duration_ms.abs_diff(7_000) <= 2, "{logged:?}");
}

#[test]
fn idle_and_evicted_connections_are_logged() {
    let mut cluster = logging(service());
    cluster.play(1, 0, "S A");
    assert_eq!(cluster.ends_within(2 * IDLE), [Idle]);
    cluster.play(1, 1, "S A .");
    let failed = [FailedBackends { evicted: vec![backend()], ..Default::default() }];
    for (control, _) in cluster.members.values_mut() {
        control.set_failed(cluster.now, &failed);
    }
    cluster.play(cluster.holders(1)[1], 1, "A");
    assert_eq!(cluster.ends_within(2 * LINGER), [Evicted]);
}

#[test]
fn failover_neither_loses_an_open_connection_nor_repeats_an_ended_one() {
    let mut cluster = logging(service());
    let flows: Vec<u16> = (0..FLOWS).filter(|n| cluster.holders(*n)[0] == 3).collect();
    cluster.play(1, flows[0], "S A FA");
    cluster.play(1, flows[1], "S A");
    assert_eq!(cluster.ends_within(6 * TICK), [Closed]);
    cluster.members.remove(&3);
    cluster.see(&[1, 2], &[], 2, None);
    cluster.set_next_hops();
    cluster.play(1, flows[1], ". R");
    assert_eq!(cluster.ends_within(2 * LINGER), [ClientReset]);
}

#[test]
fn source_nat_adds_the_source_and_the_servers_part() {
    let mut cluster = logging(snat_service(1, 0));
    let reply = cluster.open_translated(1, 0);
    cluster.step(TICK);
    cluster.segment(1, reply, FIN | ACK, SERVER + 1, CLIENT + 1);
    cluster.segment(1, key(0), FIN | ACK, CLIENT + 1, SERVER + 2);
    cluster.step(TICK);
    let [logged] = cluster.logged()[..] else { panic!("one connection") };
    let source = (reply.destination_address(), u16::from_be_bytes(reply.destination_port));
    assert_eq!((logged.end, logged.source), (Closed, Some(source.into())));

    let reply = cluster.open_translated(1, 1);
    cluster.pass(2 * MIN_AGE);
    cluster.segment(1, reply, RST, SERVER + 1, 0);
    let probe = cluster.sent_after(TICK, 1).to_server.expect("a probe");
    assert_eq!(cluster.logged(), [], "the RST may be forged");
    cluster.segment(1, reply, RST | ACK, 0, probe.tcp_sequence.wrapping_add(1));
    assert_eq!(cluster.ends_within(2 * LINGER), [ServerReset]);

    cluster.refuse(2);
    assert_eq!(cluster.ends_within(2 * LINGER), [Refused]);
}

/// A cluster whose service has source NAT, and outlasts the probes.
fn logging_snat() -> Cluster {
    let mut service = snat_service(1, 0);
    service.settings.idle = 600 * SECOND;
    service.settings.dormant = 600 * SECOND;
    service.settings.linger = 60 * SECOND;
    logging(service)
}

#[test]
fn servers_reset_is_logged_once_with_its_time_wherever_the_probe_is_answered() {
    for is_half_closed in [false, true] {
        for holder in 0..2 {
            let mut cluster = logging_snat();
            let member = cluster.holders(0)[holder];
            let reply = cluster.open_translated(member, 0);
            if is_half_closed {
                cluster.segment(member, key(0), FIN | ACK, CLIENT + 1, SERVER + 1);
            }
            cluster.pass(5 * SECOND);
            cluster.segment(member, reply, RST, SERVER + 1, 0);
            for _ in 0..20 {
                if let Some(probe) = cluster.sent_after(SECOND / 10, 0).to_server {
                    cluster.segment(member, reply, RST | ACK, 0, probe.tcp_sequence.wrapping_add(1));
                }
            }
            cluster.pass(2 * SECOND);
            let logged = cluster.logged();
            let case = format!("half closed: {is_half_closed}, holder {holder}: {logged:?}");
            assert!(matches!(logged[..], [EndedConnection { end: ServerReset, .. }]), "{case}");
            assert!((5_000..5_200).contains(&logged[0].duration_ms), "{case}");
            assert_eq!(cluster.ends_within(100 * SECOND), [], "{case}");
        }
    }
}

#[test]
fn forged_reset_does_not_change_a_clean_close() {
    let mut cluster = logging_snat();
    let reply = cluster.open_translated(1, 0);
    cluster.segment(1, key(0), FIN | ACK, CLIENT + 1, SERVER + 1);
    cluster.segment(1, reply, RST, SERVER + 1, 0);
    cluster.pass(4 * SECOND);
    assert_eq!(cluster.logged(), []);
    cluster.segment(1, reply, FIN | ACK, SERVER + 1, CLIENT + 2);
    cluster.pass(2 * SECOND);
    let [logged] = cluster.logged()[..] else { panic!("one connection") };
    assert!(logged.end == Closed && (4_000..=5_000).contains(&logged.duration_ms), "{logged:?}");
}

#[test]
fn failed_handshake_gets_one_line_for_all_its_retransmissions() {
    let plain = || {
        let mut service = service();
        service.settings.half_open = 10 * SECOND;
        logging(service)
    };
    for (mut cluster, is_answered, expected) in [
        (logging_snat(), false, Unanswered),
        (logging_snat(), true, Incomplete),
        (plain(), false, Incomplete),
    ] {
        for attempt in 0..2 {
            let mut logged = Vec::new();
            for pause in [1, 2, 4, 8, 16, 32, 90] {
                let syn = cluster.segment(1, key(0), SYN, CLIENT + attempt, 0).to_server.expect("a SYN");
                if is_answered {
                    cluster.segment(1, syn.key.reversed(), SYN | ACK, SERVER, CLIENT + attempt + 1);
                }
                cluster.pass(pause * SECOND);
                logged.extend(cluster.logged());
                assert_eq!(logged.len(), usize::from(pause >= 16), "after {pause} s: {logged:?}");
            }
            assert!(
                matches!(logged[..], [one] if one.end == expected && one.backend.is_some()),
                "{logged:?}"
            );
            // The daemon learns of the first retransmission with source NAT, and otherwise of the second.
            assert!((12_000..=15_100).contains(&logged[0].duration_ms), "{logged:?}");
        }
    }
}

#[test]
fn client_without_a_backend_gets_one_line_for_each_attempt() {
    for (logs_connections, refuses) in [(true, true), (true, false), (false, true)] {
        let mut cluster = Cluster::of_three(&[Service { logs_connections, ..service() }]);
        for (control, _) in cluster.members.values_mut() {
            control.set_usable(cluster.now, &[Vec::new()]);
            control.planner.set_refusing(0, refuses);
            control.install();
        }
        for sequence in [CLIENT, CLIENT, CLIENT + 1] {
            assert_eq!(cluster.segment(1, key(0), SYN, sequence, 0).to_server, None);
            cluster.segment(1, key(1), ACK, sequence, SERVER);
            cluster.pass(SECOND);
        }
        let logged: Vec<_> = cluster.logged().iter().map(|one| (one.key, one.backend, one.end)).collect();
        assert_eq!(logged, vec![(key(0), None, NoBackend); if logs_connections { 2 } else { 0 }]);
    }
}

#[test]
fn client_that_waits_for_a_writer_gets_one_line_with_the_time() {
    // The client pauses for these seconds between its SYNs. The last SYN is accepted, or the client gives up after it.
    for (pauses, is_accepted) in [(&[1, 2, 4][..], true), (&[1, 2], false), (&[1, 2, 4, 8, 16], false)] {
        let mut cluster = logging(service());
        for (control, _) in cluster.members.values_mut() {
            control.withhold(cluster.now, &[service().key()]);
        }
        for pause in pauses {
            assert_eq!(cluster.segment(1, key(0), SYN, CLIENT, 0).to_server, None);
            assert_eq!(cluster.ends_within(*pause * SECOND), []);
        }
        for (control, _) in cluster.members.values_mut().filter(|_| is_accepted) {
            let backend = RankedBackend { id: service().backends[0], weight: 1 };
            control.set_usable(cluster.now, &[vec![backend]]);
            control.set_undecided_writers(&[]);
        }
        assert_eq!(cluster.segment(1, key(0), SYN, CLIENT, 0).to_server.is_some(), is_accepted);
        cluster.pass(if is_accepted { SECOND } else { 40 * SECOND });
        let [line] = cluster.logged()[..] else { panic!("not one line for {pauses:?}") };
        assert_eq!((line.end, line.backend), (WriterUndecided, None));
        // A dropped SYN gets the time of the next tick, and timestamps are whole milliseconds.
        let error = Duration::from_millis(line.duration_ms).abs_diff(pauses.iter().sum::<u32>() * SECOND);
        assert!(error <= TICK + Duration::from_millis(1), "{line:?}");
    }
}

#[test]
fn service_whose_writer_is_decided_again_logs_a_lack_of_backends() {
    let mut cluster = logging(service());
    for (control, _) in cluster.members.values_mut() {
        control.withhold(cluster.now, &[service().key()]);
        control.set_undecided_writers(&[]);
    }
    cluster.pass(SECOND);
    cluster.segment(1, key(0), SYN, CLIENT, 0);
    assert_eq!(cluster.ends_within(SECOND), [NoBackend]);
}
