//! What the log and the metrics show of connections with source NAT.

use std::io::{ErrorKind, Read as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::thread::sleep;
use std::time::Duration;

use phalanx_integration::network::Family;
use phalanx_integration::{nft, until};
use socket2::SockRef;

use super::source_nat::{ANSWER_ARP, open_to, source_nat_alone};
use super::source_nat_servers::{PORT, open, services};
use super::{MEMBERS, NatSite, web, web_backends};

const BYTES: usize = 300_000;

#[test]
fn connection_is_counted_in_both_directions_and_logged_once() {
    let mut site = NatSite::new();
    site.start(ANSWER_ARP, &source_nat_alone().replace("method =", "log_connections = true\nmethod ="));
    site.until_healthy(6);
    for (family, service) in [(Family::V4, "port80-v4"), (Family::V6, "port80-v6")] {
        until("the VIP is advertised", || site.answering(1, family.vip()).is_some());
        let sum = |metric, label: &str| {
            MEMBERS.iter().map(|id| site.metric(*id, metric, label)).sum::<f64>() as usize
        };
        let [backend, ..] = web_backends(family);
        let (connection, source) = open_to(&site.network.client, family, backend);
        connection.assert_echoes(BYTES, "a transfer");
        let replies = sum("phalanx_service_reply_bytes_total", service);
        assert!((BYTES..2 * BYTES).contains(&replies), "{replies}");
        until("the cluster shows the rate", || {
            site.ask(1, "/v1/status")["usage"]["rates"]["reply_bytes_per_second"].as_f64() > Some(0.0)
        });
        until("one connection is active", || sum("phalanx_backend_active_connections", service) == 1);

        let label = backend.to_string();
        assert_eq!([sum("phalanx_backend_weight", &label), sum("phalanx_backend_drained", &label)], [200, 0]);
        until("the connection uses one source", || sum("phalanx_backend_used_sources", &label) == 1);
        let capacity = if family == Family::V4 { 310_000 } else { 69_000 };
        assert_eq!(sum("phalanx_backend_max_sources", &label), MEMBERS.len() * capacity);
        site.run_ok(1, &["drain", &label]);
        until("both members export the drain", || sum("phalanx_backend_drained", &label) == 2);

        let fields = format!(
            "service={service} protocol=tcp client={} vip={} source={source} backend={backend} ",
            connection.client(),
            web(family)
        );
        let logged = || -> Vec<String> {
            MEMBERS
                .map(|id| site.log(id))
                .concat()
                .lines()
                .filter(|line| line.contains(&fields))
                .map(str::to_owned)
                .collect()
        };
        assert_eq!(logged(), [""; 0]);
        drop(connection);
        until("the connection has ended", || {
            !logged().is_empty() && sum("phalanx_backend_active_connections", service) == 0
        });
        assert!(matches!(&logged()[..], [line] if line.ends_with(" end=closed")), "{:?}", logged());
    }
}

/// Returns the lines of the connection log that contain `words`.
fn lines_with(site: &NatSite, words: &str) -> Vec<String> {
    let log = MEMBERS.map(|id| site.log(id)).concat();
    log.lines()
        .filter(|line| line.contains("connection ended") && line.contains(words))
        .map(str::to_owned)
        .collect()
}

#[test]
fn log_has_one_line_for_each_client_that_fails() {
    const EACH: usize = 3;
    let mut site = NatSite::new();
    let rule = format!(
        "table inet t {{ chain c {{ type filter hook input priority 0; tcp dport {PORT} drop; }}; }}"
    );
    nft(&site.network.near, &rule);
    let logging = |port, lines: &str| {
        let lines = format!("log_connections = true\n{lines}");
        services(port, &lines, |family| vec![(family.near(), PORT).into()])
            .replace(" }]", ", name = \"app1\" }]")
    };
    let drained = |services: String| services.replace(" }]", ", drain = true }]");
    let all = [logging(80, ""), drained(logging(81, "all_down = \"refuse\"")), drained(logging(82, ""))];
    site.start(ANSWER_ARP, &all.concat());
    let vip = Family::V4.vip();
    until("the VIP is advertised", || site.answering(1, vip).is_some());
    let outages = [
        (80, ErrorKind::TimedOut, " end=unanswered backend_name=app1"),
        (81, ErrorKind::ConnectionRefused, " end=no_backend"),
        (82, ErrorKind::TimedOut, " end=no_backend"),
    ];
    for (port, expected, _) in outages {
        for _ in 0..EACH {
            // That is time for a retransmission.
            let connect = || TcpStream::connect_timeout(&(vip, port).into(), Duration::from_millis(1_500));
            let result = site.network.client.enter(connect).unwrap();
            assert_eq!(result.err().map(|error| error.kind()), Some(expected), "port {port}");
        }
    }
    until("all clients have their line", || lines_with(&site, "").len() >= outages.len() * EACH);
    for (port, _, end) in outages {
        let lines = lines_with(&site, &format!("vip={vip}:{port} "));
        assert!(lines.len() == EACH && lines.iter().all(|line| line.ends_with(end)), "{lines:#?}");
    }
}

#[test]
fn log_and_list_tell_a_servers_reset_from_its_close_after_a_silence() {
    const EACH: usize = 6;
    const SILENCE: Duration = Duration::from_secs(3);
    let mut site = NatSite::new();
    let backend = |family: Family| SocketAddr::new(family.near(), PORT);
    site.start(ANSWER_ARP, &services(80, "log_connections = true", |family| vec![backend(family)]));
    let listener = site.network.near.listen(backend(Family::V4), 128).unwrap();
    listener.set_nonblocking(true).unwrap();
    // Whether the client half-closes, and whether the server resets.
    let kinds = [(false, true), (true, true), (true, false), (false, false)];
    let mut connections = Vec::new();
    for (half_closes, resets) in kinds.repeat(EACH) {
        let [client, server] = open(&site, web(Family::V4), &listener);
        if half_closes {
            client.shutdown(Shutdown::Write).unwrap();
        }
        connections.push((client, server, resets));
    }
    // The members' clocks are coarse, so a logged duration can be a few milliseconds short.
    sleep(SILENCE + Duration::from_millis(50));
    let mut expected = Vec::new();
    for (mut client, server, resets) in connections {
        SockRef::from(&server).set_linger(resets.then_some(Duration::ZERO)).unwrap();
        drop(server);
        expected.push((client.local_addr().unwrap(), resets));
        assert_eq!(client.read(&mut [0]).is_err(), resets);
    }
    let mut listed = std::collections::BTreeSet::new();
    until("all connections have their line, and both kinds were listed", || {
        let list = site.run_ok(1, &["connections", "--state", "reset"]);
        for (client, resets) in &expected {
            if let Some(row) = list.lines().find(|row| row.contains(&format!("{client} "))) {
                assert!(row.contains(if *resets { " reset " } else { " closed " }), "{row}");
                listed.insert(*resets);
            }
        }
        listed.len() == 2 && lines_with(&site, "").len() >= expected.len()
    });
    for (client, resets) in expected {
        let lines = lines_with(&site, &format!("client={client} "));
        let [line] = &lines[..] else { panic!("{client}: {lines:#?}") };
        let (duration, end) = line.split_once("duration_ms=").unwrap().1.split_once(" end=").unwrap();
        assert_eq!(end, if resets { "server_reset" } else { "closed" }, "{line}");
        assert!(Duration::from_millis(duration.parse().unwrap()) >= SILENCE, "{line}");
    }
}
