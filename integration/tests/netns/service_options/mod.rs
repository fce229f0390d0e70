//! The options that select a service's packets and backends: affinity, port ranges, allowed and denied sources, and takeover.

/// Runs `$test` with each address family and each source of services.
macro_rules! test_variants {
    ($test:ident) => {
        test_variants! {
            $test:
            ipv4_from_files(false, Files),
            ipv6_applied(true, Applied),
            ipv4_applied(false, Applied),
            ipv6_from_files(true, Files)
        }
    };
    ($test:ident: $($name:ident($ipv6:literal, $source:ident)),+) => {$(
        #[test]
        fn $name() {
            $test(super::Variant { ipv6: $ipv6, source: super::Source::$source });
        }
    )+};
}

mod affinity;
mod allowed_sources;
mod balance;
mod beside_haproxy;
mod denied_sources;
mod ftp;
mod port_ranges;
mod stateless;
mod takeover;
mod tftp;

use std::net::{IpAddr, TcpStream, UdpSocket};
use std::time::Duration;

use phalanx_integration::{Site, answers, udp_answers, until};

/// How long a test waits for a reply that must not come.
const SILENCE: Duration = Duration::from_millis(500);
/// The lines that make a service UDP, with flows that outlast a test.
const UDP: &str = "protocol = \"udp\"\nidle_timeout = \"15m\"";

#[derive(Clone, Copy, Debug)]
struct Variant {
    ipv6: bool,
    source: Source,
}

/// Where the members get their services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Files,
    Applied,
}

impl Variant {
    /// Builds a site whose backends all serve these ports, and starts its members without services.
    fn site(self, members: u32, backends: u32, ports: &[u16]) -> Site {
        let mut site = Site::builder(members).backends(backends).ipv6(self.ipv6).build();
        for backend in 0..backends as usize {
            ports.iter().for_each(|port| site.serve(backend, *port));
        }
        site.start("");
        site
    }

    /// Replaces the services of the running cluster.
    fn deploy(self, site: &Site, services: &str) {
        match self.source {
            Source::Files => site.ids().for_each(|member| site.reload(member, services)),
            Source::Applied => {
                let path = site.directory.path().join("services.toml");
                std::fs::write(&path, services).expect("write");
                site.run_ok(1, &["apply", "--prune", "--force", &path.display().to_string()]);
            }
        }
    }
}

/// Kills the last of three members once that is safe, and waits until the others have taken its rows.
fn kill_third_member(site: &mut Site) {
    // A member is safe to lose even if the records of its newest flows have not reached their backups yet.
    std::thread::sleep(SILENCE);
    site.until_settled();
    site.kill(3);
    site.route(&[1, 2]);
    until("the member is confirmed down", || {
        (1..=2).all(|member| {
            let view = site.ask(member, "/v1/members");
            let is_live = |peer: &serde_json::Value| peer["id"] == 3 && peer["liveness"] != "down";
            view["members"].as_array().is_some_and(|peers| !peers.iter().any(is_live))
        })
    });
}

/// A TCP connection and a UDP flow from each of some clients.
struct Flows {
    tcp: Vec<TcpStream>,
    udp: Vec<UdpSocket>,
}

impl Flows {
    fn open(site: &Site, clients: &[IpAddr], port: u16) -> Self {
        let udp = site.udp_flows_from(clients, port, SILENCE);
        // A UDP flow is half-open until its second datagram, and would expire on a slow machine.
        (0..2).for_each(|_| drop(udp_answers(&udp)));
        Self { tcp: site.connect_from(clients, port), udp }
    }

    /// Returns the backend of each client, and asserts that its two flows agree.
    #[track_caller]
    fn backends(&self) -> Vec<u8> {
        let backends = backends_of(&self.tcp);
        assert_eq!(udp_answers(&self.udp), backends, "UDP and TCP reach different backends");
        backends
    }
}

/// Returns the index of the backend that answers on each connection, and asserts that none is broken.
#[track_caller]
fn backends_of(connections: &[TcpStream]) -> Vec<u8> {
    answers(connections).into_iter().collect::<Option<_>>().expect("no connection is broken")
}

/// Sends one datagram, and returns true if it is answered.
fn is_answered(socket: &UdpSocket) -> bool {
    socket.send(&[0]).and_then(|_| socket.recv(&mut [0])).is_ok()
}
