//! The options that select a service's packets and backends: affinity, port ranges, allowed sources and takeover.

/// Runs `$test` with each forwarder, address family and source of services. Each pair of those occurs once.
macro_rules! test_variants {
    ($test:ident) => {
        test_variants! {
            $test:
            raw_sockets_ipv4_from_files(Rawsock, false, Files),
            raw_sockets_ipv6_applied(Rawsock, true, Applied),
            xdp_ipv4_applied(Xdp, false, Applied),
            xdp_ipv6_from_files(Xdp, true, Files)
        }
    };
    ($test:ident: $($name:ident($forwarder:ident, $ipv6:literal, $source:ident)),+) => {$(
        #[test]
        fn $name() {
            let forwarder = phalanx_forwarder::ForwarderKind::$forwarder;
            $test(super::Variant { forwarder, ipv6: $ipv6, source: super::Source::$source });
        }
    )+};
}

mod affinity;
mod allowed_sources;
mod ftp;
mod port_ranges;
mod takeover;

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use phalanx::lab::network::client_address;
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{SOON, until};
use socket2::{Domain, Socket, Type};

use crate::service_site::{Site, answers, udp_answers};

/// How long a test waits for a reply that must not come.
const SILENCE: Duration = Duration::from_millis(500);
/// The lines that make a service UDP, with flows that outlast a test.
const UDP: &str = "protocol = \"udp\"\nidle_timeout = \"15m\"";

#[derive(Clone, Copy, Debug)]
struct Variant {
    forwarder: ForwarderKind,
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
        let mut site = Site::with_backends(members, backends, self.forwarder, self.ipv6);
        for backend in 0..backends as usize {
            ports.iter().for_each(|port| site.serve(backend, *port));
        }
        site.start("");
        site
    }

    /// Replaces the services of the running cluster.
    fn deploy(self, site: &Site, services: &str) {
        match self.source {
            Source::Files => (0..site.members.len()).for_each(|member| site.reload(member, services)),
            Source::Applied => {
                let path = site.directory.path().join("services.toml");
                std::fs::write(&path, services).expect("write");
                site.phalanx(&["apply", "--prune", "--force", &path.display().to_string()]);
            }
        }
    }
}

impl Site {
    /// Gives the client `hosts` addresses in each of `subnets` /24 or /64 subnets, and returns them in order.
    fn add_clients(&self, subnets: u16, hosts: u16) -> Vec<IpAddr> {
        let numbers = (1..=subnets).flat_map(|subnet| (1..=hosts).map(move |host| subnet << 8 | host));
        let clients: Vec<IpAddr> =
            numbers.map(|number| client_address(self.world.options.ipv6, number)).collect();
        self.world.add_client_addresses(clients.iter().copied()).expect("client addresses");
        clients
    }

    /// Routes the VIP to the next hops with these numbers.
    fn route(&mut self, numbers: &[u32]) {
        let now = Instant::now();
        for number in 1..=(self.world.members.len() + self.world.backends.len()) as u32 {
            self.router.handle_liveness(number, numbers.contains(&number), now);
        }
        self.router.poll(now).expect("a route");
    }

    /// Kills the last of three members once that is safe, and waits until the others have taken its rows.
    fn kill_third_member(&mut self) {
        // A member is safe to lose even if the records of its newest flows have not reached their backups yet.
        std::thread::sleep(SILENCE);
        self.until_settled();
        self.members[2].kill().expect("SIGKILL");
        self.route(&[1, 2]);
        until("the member is confirmed down", || {
            (0..2).all(|member| {
                let view = self.ask(member, "/v1/members");
                let is_live = |peer: &serde_json::Value| peer["id"] == 3 && peer["liveness"] != "down";
                view["members"].as_array().is_some_and(|peers| !peers.iter().any(is_live))
            })
        });
    }

    fn try_connect_from(&self, client: IpAddr, port: u16, timeout: Duration) -> io::Result<TcpStream> {
        let socket = self.client_socket(client, Type::STREAM);
        socket.connect_timeout(&self.vip(port).into(), timeout)?;
        Ok(socket.into())
    }

    /// Opens a connection from each client.
    fn connect_from(&self, clients: &[IpAddr], port: u16) -> Vec<TcpStream> {
        clients
            .iter()
            .map(|client| self.try_connect_from(*client, port, SOON).expect("a connection"))
            .collect()
    }

    /// Opens a UDP socket for each client.
    fn udp_flows_from(&self, clients: &[IpAddr], port: u16) -> Vec<UdpSocket> {
        let open = |client: &IpAddr| {
            let socket = self.client_socket(*client, Type::DGRAM);
            socket.connect(&self.vip(port).into()).expect("connect");
            socket.set_read_timeout(Some(SILENCE)).expect("a timeout");
            socket.into()
        };
        clients.iter().map(open).collect()
    }

    fn client_socket(&self, client: IpAddr, kind: Type) -> Socket {
        let source = SocketAddr::new(client, 0);
        let open = || Socket::new(Domain::for_address(source), kind, None);
        let socket = self.world.client.enter(open).expect("enter").expect("a socket");
        until("the client's address is usable", || socket.bind(&source.into()).is_ok());
        socket
    }
}

/// A TCP connection and a UDP flow from each of some clients.
struct Flows {
    tcp: Vec<TcpStream>,
    udp: Vec<UdpSocket>,
}

impl Flows {
    fn open(site: &Site, clients: &[IpAddr], port: u16) -> Self {
        Self { tcp: site.connect_from(clients, port), udp: site.udp_flows_from(clients, port) }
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
