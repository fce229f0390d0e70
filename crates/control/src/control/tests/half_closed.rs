//! Tests of half-closed and dormant connections with source NAT, and of the probes that a drain sends for them.

use phalanx_flow::packet::tcp_flags::{ACK, FIN, RST, SYN};
use phalanx_forwarder::engine::entry::with_report_delay;

use super::source_nat::{CLIENT, SERVER, snat_service};
use super::*;

const STEP: Duration = Duration::from_millis(200);
const SHORT_IDLE: Duration = LINGER.saturating_mul(8);
const DORMANCY: Duration = SHORT_IDLE.saturating_mul(3);

/// How one end of a connection answers a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Living,
    /// It has no socket. A SYN proxy in front of a living server answers in the same way.
    Gone,
    Silent,
}

/// A connection that the first two of three members hold.
struct Connection {
    cluster: Cluster,
    n: u16,
    /// The tuple of the server's segments.
    reply: FlowKey,
    /// The number after the client's last segment.
    client_end: u32,
    server_probes: usize,
    client_probes: usize,
}

fn pooled_service() -> Service {
    let mut service = snat_service(2, 0);
    service.settings.idle = SHORT_IDLE;
    service.settings.dormant = DORMANCY;
    service
}

impl Connection {
    fn open() -> Self {
        let mut cluster = Cluster::of_three(&[pooled_service()]);
        let n = (0..).find(|n| cluster.holders(*n) == [1, 2]).expect("such a flow");
        let reply = cluster.open_translated(1, n);
        cluster.step(STEP);
        Self { cluster, n, reply, client_end: CLIENT + 1, server_probes: 0, client_probes: 0 }
    }

    fn half_closed() -> Self {
        let mut this = Self::open();
        this.cluster.segment(1, key(this.n), FIN | ACK, CLIENT + 1, SERVER + 1);
        this.client_end += 1;
        this.cluster.step(STEP);
        this
    }

    fn dormant() -> Self {
        Self::open().until_dormant()
    }

    fn until_dormant(mut self) -> Self {
        self.run(with_report_delay(SHORT_IDLE) + 6 * TICK, End::Silent, End::Silent);
        assert_eq!(self.phases(), ["dormant"; 2]);
        Self { server_probes: 0, client_probes: 0, ..self }
    }

    fn record(&self, member: u32) -> Option<Record> {
        self.cluster.forwarder(member).get(&key(self.n))
    }

    /// The state at both holders.
    fn phases(&self) -> [&'static str; 2] {
        [1, 2].map(|member| match self.record(member) {
            Some(record) if record.is_dormant() => "dormant",
            Some(record) if record.is_active() => "active",
            Some(record) if record.is_half_closed() => "half-closed",
            _ => "ended",
        })
    }

    fn set_failed(&mut self, failed: impl Fn(Vec<BackendId>) -> FailedBackends) {
        let failed = [failed(vec![self.record(1).expect("a record").backend])];
        for (control, _) in self.cluster.members.values_mut() {
            control.set_failed(self.cluster.now, &failed);
        }
    }

    fn drain(&mut self) {
        self.set_failed(|drained| FailedBackends { drained, ..FailedBackends::default() });
    }

    /// Lets time pass, and answers the owner's probes. The server's answers arrive at the backup.
    fn run(&mut self, time: Duration, server: End, client: End) {
        let until = self.cluster.now + time;
        while self.cluster.now < until {
            let sent = self.cluster.sent_after(STEP, self.n);
            let mut to_client = sent.to_client.inspect(|_| self.client_probes += 1);
            if let Some(probe) = sent.to_server {
                self.server_probes += 1;
                let answered = probe.tcp_sequence.wrapping_add(1);
                match server {
                    End::Living => {
                        let passed = self.cluster.segment(2, self.reply, ACK, SERVER + 1, self.client_end);
                        // A living client does not answer an ACK.
                        to_client = to_client.or(passed.to_client.filter(|_| client == End::Gone));
                    }
                    End::Gone => drop(self.cluster.segment(2, self.reply, SYN | ACK, 7, answered)),
                    End::Silent => {}
                }
            }
            match (to_client, client) {
                (Some(_), End::Living) => {
                    self.cluster.segment(1, key(self.n), ACK, self.client_end, SERVER + 1);
                }
                (Some(segment), End::Gone) => {
                    self.cluster.segment(1, key(self.n), RST, segment.tcp_acknowledgment, 0);
                }
                _ => {}
            }
        }
        self.cluster.step(STEP);
    }

    fn passes_a_reply(&self, member: u32) -> bool {
        let left = self.cluster.segment(member, self.reply, FIN | ACK, SERVER + 1, self.client_end);
        left.to_client.is_some_and(|reply| reply.key == key(self.n).reversed())
    }
}

/// A SYN could confuse the connection tracking of its server.
#[test]
fn half_closed_connection_gets_its_reply_and_its_server_no_probe() {
    for client in [End::Living, End::Silent] {
        let mut connection = Connection::half_closed();
        connection.drain();
        connection.run(5 * LINGER, End::Gone, client);
        assert_eq!(connection.phases(), ["half-closed"; 2], "{client:?}");
        assert!(connection.server_probes == 0 && connection.client_probes >= 3, "{client:?}");
        assert!(connection.passes_a_reply(2), "{client:?}");
        connection.cluster.segment(1, key(connection.n), ACK, CLIENT + 2, SERVER + 2);
        connection.cluster.step(STEP);
        assert_eq!(connection.phases(), ["ended"; 2], "{client:?}");
    }
}

#[test]
fn client_without_a_socket_ends_a_half_closed_record() {
    let mut connection = Connection::half_closed();
    connection.run(LINGER / 2, End::Living, End::Gone);
    assert_eq!(connection.phases(), ["half-closed"; 2]);
    connection.run(LINGER, End::Living, End::Gone);
    assert_eq!(connection.phases(), ["ended"; 2]);

    // A drain does not wait for the linger time.
    let mut connection = Connection::half_closed();
    connection.drain();
    connection.run(LINGER / 2, End::Living, End::Gone);
    assert_eq!(connection.phases(), ["ended"; 2]);
}

/// This is also the negative control of keeping half-closed records.
#[test]
fn beside_an_older_member_the_linger_time_removes_a_half_closed_record() {
    // An older member may also join when the record has outlasted its linger time.
    for kept_for in [Duration::ZERO, 2 * LINGER] {
        let mut connection = Connection::half_closed();
        connection.run(kept_for, End::Living, End::Living);
        connection.cluster.set_version(3, "0.9.0");
        let probes = connection.client_probes;
        connection.run(2 * LINGER, End::Living, End::Living);
        assert_eq!([1, 2].map(|member| connection.record(member)), [None; 2], "{kept_for:?}");
        assert_eq!(connection.client_probes, probes);
    }
}

#[test]
fn repeated_answer_to_a_harmless_probe_ends_nothing() {
    let mut connection = Connection::dormant();
    connection.drain();
    let n = connection.n;
    let probe = (0..200).find_map(|_| connection.cluster.sent_after(STEP, n).to_server).expect("a probe");
    for member in [1, 2, 3] {
        let answered = probe.tcp_sequence.wrapping_add(1);
        assert!(
            connection.cluster.segment(member, connection.reply, RST | ACK, 0, answered).to_client.is_none()
        );
        connection.cluster.step(STEP);
        assert_eq!(connection.phases(), ["dormant"; 2]);
    }
}

#[test]
fn silent_half_closed_connection_becomes_dormant_and_then_expires() {
    let mut connection = Connection::half_closed();
    connection.run(with_report_delay(SHORT_IDLE) + 6 * TICK, End::Silent, End::Silent);
    assert_eq!(connection.phases(), ["dormant"; 2]);
    connection.run(DORMANCY, End::Silent, End::Silent);
    assert_eq!([1, 2].map(|member| connection.record(member)), [None; 2]);
}

#[test]
fn holder_that_has_lost_a_half_closed_record_gets_it_back() {
    for member in [1, 2] {
        let mut connection = Connection::half_closed();
        connection.cluster.forwarder(member).remove(&key(connection.n), 0, Duration::ZERO);
        connection.run(2 * LINGER, End::Living, End::Living);
        assert_eq!(connection.phases(), ["half-closed"; 2], "member {member}");
    }
}

#[test]
fn drain_finds_out_which_connections_are_open() {
    use End::{Gone, Living, Silent};
    // The ends, and what becomes of a dormant connection that is half-closed, and of one that is not.
    for (server, client, expected) in [
        (Living, Living, ["half-closed", "active"]),
        (Living, Silent, ["half-closed", "active"]),
        (Gone, Living, ["half-closed", "active"]),
        (Silent, Living, ["half-closed", "active"]),
        (Living, Gone, ["ended"; 2]),
        (Gone, Gone, ["ended"; 2]),
        (Gone, Silent, ["dormant"; 2]),
        (Silent, Silent, ["dormant"; 2]),
    ] {
        for (mut connection, phase) in
            [Connection::half_closed().until_dormant(), Connection::dormant()].into_iter().zip(expected)
        {
            connection.drain();
            for _ in 0..3 {
                connection.run(LINGER / 4, server, client);
                assert_eq!(connection.phases(), [phase; 2], "{server:?} {client:?}");
            }
            assert!(connection.server_probes + connection.client_probes <= 4, "{server:?} {client:?}");
            assert_eq!(connection.server_probes == 0, client != Silent, "{server:?} {client:?}");
        }
    }
}

#[test]
fn drain_stops_waiting_for_a_server_that_stops_answering() {
    let mut connection = Connection::half_closed();
    connection.drain();
    connection.run(2 * SHORT_IDLE, End::Living, End::Silent);
    assert_eq!((connection.phases(), connection.server_probes), (["half-closed"; 2], 1));
    connection.run(SHORT_IDLE + LINGER, End::Silent, End::Silent);
    assert_eq!(connection.phases(), ["dormant"; 2]);
}

#[test]
fn connection_that_becomes_dormant_during_a_drain_is_probed_too() {
    let mut connection = Connection::open();
    connection.drain();
    connection.run(SHORT_IDLE, End::Living, End::Silent);
    assert_eq!(connection.server_probes, 0, "an active connection gets no probe");
    connection.run(SHORT_IDLE / 2, End::Living, End::Silent);
    assert_eq!((connection.phases(), connection.server_probes), (["active"; 2], 1));
}

#[test]
fn server_alone_keeps_a_record_for_a_bounded_time() {
    for (client, is_kept) in [(End::Silent, false), (End::Living, true)] {
        let mut connection = Connection::dormant();
        connection.drain();
        connection.run(2 * (DORMANCY + SHORT_IDLE), End::Living, client);
        assert_eq!([1, 2].map(|member| connection.record(member).is_some()), [is_kept; 2], "{client:?}");
    }
}

#[test]
fn removed_backend_is_probed_like_a_drained_one() {
    let mut connection = Connection::dormant();
    let mut service = pooled_service();
    service.backends.retain(|backend| Some(*backend) != connection.record(1).map(|record| record.backend));
    for member in 1..=3 {
        connection.cluster.reload(member, std::slice::from_ref(&service));
    }
    connection.cluster.set_next_hops();
    connection.run(LINGER / 4, End::Living, End::Silent);
    assert_eq!(connection.phases(), ["active"; 2]);
}

#[test]
fn only_a_drain_lets_a_reply_revive_a_record() {
    for is_evicted in [false, true] {
        let mut connection = Connection::dormant();
        if is_evicted {
            connection.set_failed(|all| FailedBackends {
                evicted: all.clone(),
                drained: all,
                ..Default::default()
            });
        }
        connection.cluster.segment(2, connection.reply, ACK, SERVER + 1, CLIENT + 1);
        connection.run(LINGER / 4, End::Living, End::Silent);
        assert_eq!((connection.phases(), connection.server_probes), (["dormant"; 2], 0), "{is_evicted}");
    }
}

#[test]
fn beside_an_older_member_a_drain_probes_only_the_clients() {
    let mut connection = Connection::dormant();
    connection.cluster.set_version(3, "0.9.0");
    connection.drain();
    connection.run(LINGER / 4, End::Living, End::Living);
    assert_eq!((connection.phases(), connection.server_probes), (["active"; 2], 0));
}

#[test]
fn server_that_has_missed_a_reset_is_probed_when_it_returns_and_its_answer_is_reset() {
    for was_unreachable in [true, false] {
        let mut connection = Connection::open();
        let backend = connection.record(1).expect("a record").backend;
        let unreachable = Vec::from_iter(was_unreachable.then_some(backend));
        connection.set_failed(|evicted| FailedBackends {
            evicted,
            unreachable: unreachable.clone(),
            ..FailedBackends::default()
        });
        connection.run(SHORT_IDLE, End::Silent, End::Living);
        assert!(connection.record(1).is_none() && connection.server_probes == 0);

        for (control, _) in connection.cluster.members.values_mut() {
            control.set_failed(connection.cluster.now, &[FailedBackends::default()]);
        }
        connection.run(5 * STEP, End::Silent, End::Silent);
        assert_eq!(connection.server_probes, usize::from(was_unreachable));
        let answer = connection.cluster.segment(1, connection.reply, ACK, SERVER + 1, connection.client_end);
        let reset = answer.to_client.or(answer.to_server).expect("a RST");
        assert_eq!((reset.key, reset.tcp_sequence), (connection.reply.reversed(), connection.client_end));
        assert_ne!(reset.tcp_flags() & RST, 0);
    }
}
