//! A fixture for the operator's commands: a cluster, and connections whose both ends the test holds.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Output};
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx::lab::bpffs::Pins;
use phalanx::lab::member::{ClusterFile, Member, write_key};
use phalanx::lab::metrics;
use phalanx::lab::network::{World, WorldOptions};
use phalanx::lab::router::Router;
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::manual_cluster::{cluster_file, directory, hosts};
use phalanx_integration::{PrintLogsOnPanic, SOON, program, until};
use serde_json::Value;
use tempfile::TempDir;

/// The number of members that [`Site::start`] starts.
pub(crate) const MEMBERS: u32 = 3;

/// The number of connections opened to see which backends are in use. The chance of missing one of two is 2^-40.
pub(crate) const MANY: usize = 40;

/// Both ends of a connection.
pub(crate) struct Connection {
    pub(crate) backend: u32,
    pub(crate) client: TcpStream,
    pub(crate) server: TcpStream,
}

/// Members, each with its own admin socket, and two backends.
pub(crate) struct Site {
    pub(crate) members: Vec<Member>,
    /// The settings from which [`Site::configure`] writes the members' files.
    pub(crate) file: ClusterFile,
    router: Router,
    servers: Vec<(u32, TcpListener)>,
    pub(crate) world: World,
    pins: Option<Pins>,
    _logs: PrintLogsOnPanic,
    pub(crate) directory: TempDir,
}

impl Site {
    /// Starts three members that have the service in their files.
    pub(crate) fn start(replication: bool) -> Self {
        Self::start_with(replication, ForwarderKind::Rawsock)
    }

    /// Like [`Self::start`], with this forwarder.
    pub(crate) fn start_with(replication: bool, forwarder: ForwarderKind) -> Self {
        let mut site = Self::stopped(MEMBERS, forwarder);
        site.file.replication = replication;
        for id in 1..=MEMBERS {
            site.configure(id, |_, settings| settings + &site.file.services_toml());
            site.member(id).start().expect("start");
        }
        site.until_ready(&[1, 2, 3]);
        site
    }

    /// Builds a site whose members are neither configured nor started.
    pub(crate) fn stopped(members: u32, forwarder: ForwarderKind) -> Self {
        let (directory, xdp) = (directory(), forwarder == ForwarderKind::Xdp);
        let path = directory.path();
        let pins = xdp.then(|| Pins::mount(path).expect("a BPF file system"));
        let world =
            World::build(WorldOptions { xdp, ..hosts(members, 2) }).expect("a site: these tests need root");
        write_key(&path.join("cluster.key")).expect("a key");
        let mut router = Router::new(&world.router, world.service(), Duration::ZERO).expect("a router");
        let mut members = Vec::new();
        for host in &world.members {
            router.add(host.number, host.next_hop(false));
            members.push(Member::new(host.number, host.netns.clone(), &program(), path));
        }
        // A single member need not wait for peers.
        let cluster_lines = if members.len() == 1 { "bootstrap_wait = \"100ms\"" } else { "" }.to_owned();
        Self {
            members,
            file: ClusterFile { forwarder, cluster_lines, ..cluster_file(&world) },
            router,
            servers: world.listeners().expect("servers"),
            world,
            pins,
            _logs: PrintLogsOnPanic(path.to_owned()),
            directory,
        }
    }

    /// Writes a member's file. `complete` receives the settings without services, and returns the file's text.
    pub(crate) fn configure(&self, id: u32, complete: impl Fn(&Member, String) -> String) {
        let (member, host) = (&self.members[id as usize - 1], &self.world.members[id as usize - 1]);
        let file = ClusterFile { pin_dir: self.pins.as_ref().map(|pins| pins.of(id)), ..self.file.clone() };
        let settings = file.settings_toml(id, host.v4, 100, &self.directory.path().join("cluster.key"));
        member.configure(&complete(member, member.with_socket(&settings))).expect("write");
    }

    pub(crate) fn member(&mut self, id: u32) -> &mut Member {
        &mut self.members[id as usize - 1]
    }

    pub(crate) fn ask(&self, member: u32, path: &str) -> Value {
        let netns = &self.world.members[member as usize - 1].netns;
        metrics::get(netns, path)
            .ok()
            .and_then(|(_, body)| serde_json::from_str(&body).ok())
            .unwrap_or_default()
    }

    /// Routes to exactly these members, and waits until they see each other and are safe to lose.
    pub(crate) fn until_ready(&mut self, members: &[u32]) {
        self.route(members);
        until("the members are one cluster", || {
            members.iter().all(|id| {
                let active = self.ask(*id, "/v1/members")["members"].as_array().map_or(0, |all| {
                    all.iter()
                        .filter(|member| member["state"] == "active" && member["liveness"] == "alive")
                        .count()
                });
                // A member without peers is never safe to lose.
                let wanted = if members.len() > 1 { "safe_to_lose" } else { "ready" };
                active == members.len() && self.ask(*id, "/healthz")[wanted] == true
            })
        });
    }

    pub(crate) fn route(&mut self, members: &[u32]) {
        let now = Instant::now();
        for id in 1..=self.members.len() as u32 {
            self.router.handle_liveness(id, members.contains(&id), now);
        }
        self.router.poll(now).expect("a route");
    }

    pub(crate) fn phalanx(&self, member: u32, words: &[&str]) -> Output {
        let mut command = Command::new(program());
        command.args(words).arg("--socket").arg(self.members[member as usize - 1].socket());
        let output = command.env("SUDO_USER", "alice").output().expect("run");
        println!("phalanx {}: {}{}", words.join(" "), text(&output.stdout), text(&output.stderr));
        output
    }

    /// Runs a command that must succeed without warnings, and returns its output.
    pub(crate) fn run_ok(&self, member: u32, words: &[&str]) -> String {
        let output = self.phalanx(member, words);
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        text(&output.stdout)
    }

    /// Runs a command that must be refused, and returns its error output.
    pub(crate) fn run_refused(&self, member: u32, words: &[&str]) -> String {
        let output = self.phalanx(member, words);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        text(&output.stderr)
    }

    pub(crate) fn connect(&self) -> Connection {
        let client = self.world.client.connect(self.world.target(), SOON).expect("a connection");
        let start = Instant::now();
        loop {
            for (backend, server) in &self.servers {
                if let Ok((server, _)) = server.accept() {
                    server.set_nonblocking(false).expect("a blocking socket");
                    for stream in [&client, &server] {
                        stream.set_read_timeout(Some(SOON)).expect("a timeout");
                    }
                    return Connection { backend: *backend, client, server };
                }
            }
            assert!(start.elapsed() < SOON, "no backend has it");
            sleep(Duration::from_millis(1));
        }
    }

    pub(crate) fn connect_often(&self) -> Vec<Connection> {
        (0..MANY).map(|_| self.connect()).collect()
    }

    pub(crate) fn backend(&self, number: usize) -> String {
        self.world.backends[number - 1].v4.to_string()
    }
}

impl Connection {
    /// Asserts that data flows in both directions.
    pub(crate) fn assert_works(&mut self) {
        let mut buffer = [0; 4];
        self.client.write_all(b"ping").expect("the client writes");
        self.server.read_exact(&mut buffer).expect("the server reads");
        self.server.write_all(b"pong").expect("the server writes");
        self.client.read_exact(&mut buffer).expect("the client reads");
    }
}

pub(crate) fn backends(connections: &[Connection]) -> BTreeSet<u32> {
    connections.iter().map(|connection| connection.backend).collect()
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
