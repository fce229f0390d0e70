//! A fixture for tests that write their own services: a cluster, and servers that answer with their backend's index.

use std::fmt::Display;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use phalanx::lab::member::{ClusterFile, Member, write_key};
use phalanx::lab::metrics;
use phalanx::lab::netns::Netns;
use phalanx::lab::network::{World, WorldOptions};
use phalanx::lab::router::Router;
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::manual_cluster::{cluster_file, directory, hosts};
use phalanx_integration::{PrintLogsOnPanic, SOON, program, until};
use serde_json::Value;
use tempfile::TempDir;

/// Enough flows that each of two backends gets some, but for a chance of one in a billion.
pub(crate) const FLOWS: usize = 32;

/// Members and backends behind a router.
pub(crate) struct Site {
    pub(crate) members: Vec<Member>,
    pub(crate) file: ClusterFile,
    pub(crate) router: Router,
    pub(crate) world: World,
    _logs: PrintLogsOnPanic,
    pub(crate) directory: TempDir,
}

impl Site {
    /// Builds the network, with two backends. No member or server runs yet.
    pub(crate) fn new(members: u32, forwarder: ForwarderKind, ipv6: bool) -> Self {
        Self::with_backends(members, 2, forwarder, ipv6)
    }

    pub(crate) fn with_backends(members: u32, backends: u32, forwarder: ForwarderKind, ipv6: bool) -> Self {
        let options = WorldOptions { ipv6, xdp: forwarder == ForwarderKind::Xdp, ..hosts(members, backends) };
        let world = World::build(options).expect("a site: these tests need root");
        let directory = directory();
        write_key(&directory.path().join("cluster.key")).expect("a key");
        let mut router = Router::new(&world.router, world.service(), Duration::ZERO).expect("a router");
        let mut members = Vec::new();
        for host in &world.members {
            router.add(host.number, host.next_hop(ipv6));
            router.handle_liveness(host.number, true, Instant::now());
            members.push(Member::new(host.number, host.netns.clone(), &program(), directory.path()));
        }
        router.poll(Instant::now()).expect("a route");
        let forwarder_lines = "max_flows = 4096\npin_dir = \"\"".to_owned();
        let file = ClusterFile { forwarder, forwarder_lines, ..cluster_file(&world) };
        let logs = PrintLogsOnPanic(directory.path().to_owned());
        Self { members, file, router, world, _logs: logs, directory }
    }

    pub(crate) fn vip(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.world.service(), port)
    }

    /// Returns the configuration of a service on all backends. `lines` follow its required fields.
    pub(crate) fn service(&self, name: &str, port: u16, lines: &str) -> String {
        self.service_on(0..self.world.backends.len(), name, port, lines)
    }

    /// Like [`Self::service`], on the backends with these indexes. `port` is a TOML value.
    pub(crate) fn service_on(
        &self,
        backends: Range<usize>,
        name: &str,
        port: impl Display,
        lines: &str,
    ) -> String {
        let vip = self.world.service();
        let mut text = format!(
            "[[service]]\nname = \"{name}\"\naddress = \"{vip}\"\nport = {port}\nmethod = \"l2\"\n{lines}\n"
        );
        for backend in &self.world.backends[backends] {
            text += &format!("[[service.backend]]\naddress = \"{}\"\n", backend.address(vip.is_ipv6()));
        }
        text
    }

    /// Starts a TCP and a UDP server on a backend's VIP. Both answer each byte with the backend's index.
    pub(crate) fn serve(&self, backend: usize, port: u16) {
        let (netns, vip) = (&self.world.backends[backend].netns, self.vip(port));
        let listener = netns.listen(vip, 128).expect("a listener");
        listener.set_nonblocking(false).expect("a listener that waits");
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                std::thread::spawn(move || {
                    while stream.read_exact(&mut [0]).is_ok() && stream.write_all(&[backend as u8]).is_ok() {}
                });
            }
        });
        let socket = netns.enter(|| UdpSocket::bind(vip)).expect("enter").expect("bind");
        std::thread::spawn(move || {
            while let Ok((_, client)) = socket.recv_from(&mut [0]) {
                let _ = socket.send_to(&[backend as u8], client);
            }
        });
    }

    pub(crate) fn configure(&self, member: usize, services: &str) {
        let host = &self.world.members[member];
        let text = self.file.to_toml(host.number, host.v4, 100, &self.directory.path().join("cluster.key"));
        let (head, _) = text.split_once("[[service]]").expect("a service");
        self.members[member]
            .configure(&self.members[member].with_socket(&format!("{head}{services}")))
            .expect("write");
    }

    /// Starts all members, and waits until they are one cluster.
    pub(crate) fn start(&mut self, services: &str) {
        for member in 0..self.members.len() {
            self.configure(member, services);
            self.members[member].start().expect("start");
        }
        self.until_settled();
    }

    pub(crate) fn until_settled(&self) {
        let field = if self.members.len() == 1 { "ready" } else { "safe_to_lose" };
        until("the members are one cluster", || {
            (0..self.members.len()).all(|member| self.ask(member, "/healthz")[field] == true)
        });
    }

    /// Reloads one member, and waits until it has applied the file.
    pub(crate) fn reload(&self, member: usize, services: &str) {
        let reloads = || self.metric(member, "phalanx_reloads_total", "done");
        let before = reloads();
        self.configure(member, services);
        self.members[member].reload().expect("SIGHUP");
        until("the reload is applied", || reloads() > before);
    }

    pub(crate) fn ask(&self, member: usize, path: &str) -> Value {
        metrics::ask(&self.world.members[member].netns, path).unwrap_or_default()
    }

    /// Returns the sum of a metric's samples that have a label with this value.
    pub(crate) fn metric(&self, member: usize, name: &str, value: &str) -> f64 {
        let mut response = None;
        until("the member serves its metrics", || {
            response = metrics::get(&self.world.members[member].netns, "/metrics").ok();
            response.is_some()
        });
        let (_, text) = response.expect("a response");
        let is_match = |sample: &str| sample.starts_with(name) && sample.contains(&format!("\"{value}\""));
        metrics::samples(&text).filter(|(sample, _)| is_match(sample)).map(|(_, value)| value).sum()
    }

    /// Returns a member's status of a backend. Services and backends are in configuration order.
    pub(crate) fn backend(&self, member: usize, service: usize, backend: usize) -> Value {
        self.ask(member, "/v1/services")["services"][service]["backends"][backend].take()
    }

    /// Waits until a member reports this health for the two backends of a service.
    pub(crate) fn until_health(&self, member: usize, service: usize, expected: [&str; 2]) {
        until(&format!("the backends are {expected:?}"), || {
            (0..2).all(|backend| self.backend(member, service, backend)["health"] == expected[backend])
        });
    }

    pub(crate) fn connect(&self, port: u16) -> Vec<TcpStream> {
        let connect = |_| self.world.client.connect(self.vip(port), SOON).expect("a connection");
        (0..FLOWS).map(connect).collect()
    }

    pub(crate) fn udp_flows(&self, port: u16) -> Vec<UdpSocket> {
        let any = if self.vip(port).is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
        let open = |_| {
            let socket = self.world.client.enter(|| UdpSocket::bind(any)).expect("enter").expect("bind");
            socket.connect(self.vip(port)).expect("connect");
            socket.set_read_timeout(Some(SOON / 5)).expect("a timeout");
            socket
        };
        (0..FLOWS).map(open).collect()
    }

    /// Returns a command of the program that talks to the first member.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(program());
        command.args(arguments).arg("--socket").arg(self.members[0].socket());
        command
    }

    /// Runs a command that must succeed, and returns its output.
    pub(crate) fn phalanx(&self, arguments: &[&str]) -> String {
        run(&self.world.members[0].netns, &mut self.command(arguments))
    }
}

/// Returns the index of the backend that answers on each connection, or `None` for one that is broken.
pub(crate) fn answers(connections: &[TcpStream]) -> Vec<Option<u8>> {
    let answer = |mut stream: &TcpStream| {
        let mut byte = [0];
        stream.set_read_timeout(Some(SOON)).expect("a timeout");
        stream.write_all(&byte).and_then(|()| stream.read_exact(&mut byte)).ok().map(|()| byte[0])
    };
    connections.iter().map(answer).collect()
}

/// Returns the index of the backend that answers on each UDP flow.
pub(crate) fn udp_answers(sockets: &[UdpSocket]) -> Vec<u8> {
    let answer = |socket: &UdpSocket| {
        let mut byte = [0];
        until("a datagram is answered", || socket.send(&[0]).and_then(|_| socket.recv(&mut byte)).is_ok());
        byte[0]
    };
    sockets.iter().map(answer).collect()
}

/// Runs a command in a namespace, asserts that it succeeds, and returns its output.
pub(crate) fn run(netns: &Netns, command: &mut Command) -> String {
    let child = netns.spawn(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()));
    let output = child.expect("it is in PATH").wait_with_output().expect("an end");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}
