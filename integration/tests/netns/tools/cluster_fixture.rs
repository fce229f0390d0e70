//! A cluster with traffic, whose members are reachable as in production: over the network and through their Unix
//! sockets.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use phalanx::lab::member::{ClusterFile, Member, write_key};
use phalanx::lab::metrics::{self, ADMIN};
use phalanx::lab::netns::Netns;
use phalanx::lab::network::World;
use phalanx::lab::router::Router;
use phalanx::lab::traffic::{Traffic, TrafficOptions};
use phalanx_integration::manual_cluster::{cluster_file, directory, hosts};
use phalanx_integration::{PrintLogsOnPanic, program, until};
use serde_json::Value;
use tempfile::TempDir;

/// The number of members, and of backends.
pub(crate) const COUNT: u32 = 2;

/// The number of connections that stay open during the test.
const CONNECTIONS: u32 = 50;

/// Members and backends with continuous traffic.
pub(crate) struct Site {
    members: Vec<Member>,
    router: Router,
    pub(crate) traffic: Traffic,
    pub(crate) world: World,
    _logs: PrintLogsOnPanic,
    pub(crate) directory: TempDir,
}

impl Site {
    pub(crate) fn start() -> Self {
        Self::start_with(|_, _| String::new())
    }

    /// Starts a site whose last member has further `[admin]` settings. `admin_lines` can put files in the directory.
    pub(crate) fn start_with(admin_lines: impl Fn(&World, &Path) -> String) -> Self {
        let world = World::build(hosts(COUNT, COUNT)).expect("a site: these tests need root");
        let directory = directory();
        let key = directory.path().join("cluster.key");
        write_key(&key).expect("a key");
        let file = ClusterFile {
            service_lines: "[service.health]\nkind = \"http\"\npath = \"/\"\ninterval = \"1s\"".to_owned(),
            ..cluster_file(&world)
        };
        let mut traffic = Traffic::new(world.listeners().expect("servers")).expect("traffic");
        let mut router = Router::new(&world.router, world.service(), Duration::ZERO).expect("a router");
        let mut members = Vec::new();
        for host in &world.members {
            router.add(host.number, host.next_hop(false));
            router.handle_liveness(host.number, true, Instant::now());
            let mut member = Member::new(host.number, host.netns.clone(), &program(), directory.path());
            let text = member.with_socket(&file.to_toml(host.number, host.v4, 100, &key));
            // Replace the lab's loopback listener with one that is reachable from other hosts.
            let more =
                if host.number == COUNT { admin_lines(&world, directory.path()) } else { String::new() };
            let reachable = format!("listen = \"0.0.0.0:7980\"\nallow_remote = true\n{more}");
            member.configure(&text.replacen(&format!("listen = \"{ADMIN}\""), &reachable, 1)).expect("write");
            member.start().expect("start");
            members.push(member);
        }
        until("the members are one cluster", || {
            world.members.iter().all(|host| {
                let health: Option<Value> = metrics::ask(&host.netns, "/healthz");
                let seen: Option<Value> = metrics::ask(&world.members[0].netns, "/v1/members");
                health.is_some_and(|health| health["safe_to_lose"] == true)
                    && seen
                        .is_some_and(|seen| seen["members"].as_array().map(Vec::len) == Some(COUNT as usize))
            })
        });
        router.poll(Instant::now()).expect("a route");
        let options = TrafficOptions {
            target: world.target(),
            connections: CONNECTIONS,
            uploads: 0,
            idle: 0,
            half_closed: 0,
            short_rate: 20,
            interval: Duration::from_millis(200),
            ramp: 1000,
            addresses: 0,
        };
        traffic.start_clients(&world.client, options).expect("clients");
        until("all connections are open", || traffic.ledger().counts().long_live >= u64::from(CONNECTIONS));
        Self {
            members,
            router,
            traffic,
            world,
            _logs: PrintLogsOnPanic(directory.path().to_owned()),
            directory,
        }
    }

    /// Returns the path of a member's admin socket.
    pub(crate) fn socket(&self, member: u32) -> PathBuf {
        self.members[member as usize - 1].socket()
    }

    /// Kills a member and removes it from the router's route to the VIP.
    pub(crate) fn kill(&mut self, member: u32) {
        self.members[member as usize - 1].kill().expect("SIGKILL");
        self.router.withdraw(member);
        self.router.poll(Instant::now()).expect("a route");
    }

    /// Stops the traffic and asserts that no connection broke.
    pub(crate) fn finish(self) {
        let counts = self.traffic.join().expect("the end of the traffic").counts();
        assert_eq!(counts.broken, 0, "broken connections");
    }
}

/// Runs a command in a host's namespace, and returns its status and output.
pub(crate) fn output(netns: &Netns, command: &mut Command) -> Output {
    let child = netns.spawn(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()));
    child.expect("it is in PATH").wait_with_output().expect("an end")
}
