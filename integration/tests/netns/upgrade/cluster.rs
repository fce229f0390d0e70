//! A cluster of the previous release as users run it: admin sockets, state directories, applied services with source NAT, a
//! drain and a block.
//!
//! Site N has the members from 10.N.0.11 up, the backends 10.N.0.21 and .22, and the clients 10.N.9.2 and .3. The second
//! backend is drained, and the second client is blocked.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::bgp_router::{BgpRouter, Neighbour};
use phalanx_integration::clients::{self, Idle, PORT, Server, Traffic};
use phalanx_integration::{Daemons, FLOWS, SMALL_TABLE, SOON, SiteDirectory, ip, stdout_of, until, within};
use phalanx_lab::member::HASH_SEED;
use phalanx_lab::netns::Netns;
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};

use super::previous;
use crate::local_sites::network::Router;

/// The ID with which the backend that is not drained greets its clients.
const USED_BACKEND: u8 = 21;
const DRAINED_BACKEND: u8 = 22;

/// A blocked client waits this long for a connection, which is many round trips.
const BLOCKED_FOR: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recipe {
    /// One member that answers ARP.
    Lone,
    /// The README's: two members that answer ARP.
    Pair,
    /// Three members behind an ECMP route, which they advertise by their own BGP speaker with BFD.
    Bgp,
    /// Two sites of two members each, with `owner_site = "local"`.
    LocalSites,
}

impl Recipe {
    const fn sites(self) -> u32 {
        if matches!(self, Self::LocalSites) { 2 } else { 1 }
    }

    const fn members_per_site(self) -> u32 {
        match self {
            Self::Lone => 1,
            Self::Pair | Self::LocalSites => 2,
            Self::Bgp => 3,
        }
    }

    fn addresses_of_members(self, site: u32) -> Vec<String> {
        (1..=self.members_per_site()).map(|number| format!("10.{site}.0.{}", 10 + number)).collect()
    }

    /// The first three bytes of a site's VIP and source prefix. With BGP they are on no LAN.
    fn subnet(self, site: u32) -> String {
        format!("10.{site}.{}", if self == Self::Bgp { 8 } else { 0 })
    }

    fn service(self, site: u32, name: &str, port: u16) -> String {
        let subnet = self.subnet(site);
        let sites = if self == Self::LocalSites { format!("sites = ['site{site}']") } else { String::new() };
        format!(
            "[[service]]\nname = '{name}'\naddress = '{subnet}.100'\nport = {port}\nmethod = 'snat'\n\
             source = '{subnet}.224/29'\n{sites}\nhealth = {{ kind = 'tcp', port = {PORT}, timeout = '2s' }}\n\
             backend = [{{ address = '10.{site}.0.{USED_BACKEND}' }}, {{ address = '10.{site}.0.{DRAINED_BACKEND}' }}]\n"
        )
    }
}

pub(super) struct Cluster {
    pub(super) daemons: Daemons,
    recipe: Recipe,
    /// The program that is installed on each member's host.
    programs: Vec<PathBuf>,
    hosts: Vec<Arc<Netns>>,
    sites: Vec<Site>,
    /// The number of changes that [`Self::assert_takes_changes`] has made.
    changes: u16,
    _bgp_router: Option<BgpRouter>,
    router: Router,
}

impl Cluster {
    /// Starts members of the previous release with this forwarder, and applies each site's service.
    pub(super) fn start(recipe: Recipe, forwarder: ForwarderKind) -> Self {
        let router = Router::new();
        router.0.sysctl(&[("net/ipv4/fib_multipath_hash_policy", "1")]).expect("sysctl");
        let hosts: Vec<_> = (1..=recipe.sites())
            .flat_map(|site| (1..=recipe.members_per_site()).map(move |number| (site, 10 + number)))
            .map(|(site, number)| router.add_host(site, 0, number).netns)
            .collect();
        let mut cluster = Self {
            daemons: Daemons::new(hosts.clone(), &previous(), SiteDirectory::temporary().with_pins()),
            recipe,
            programs: vec![previous(); hosts.len()],
            hosts,
            sites: (1..=recipe.sites()).map(|number| Site::build(&router, recipe, number)).collect(),
            changes: 0,
            _bgp_router: (recipe == Recipe::Bgp).then(|| start_bgp_router(&router)),
            router,
        };
        for id in cluster.daemons.ids() {
            cluster.configure(id, forwarder);
            cluster.daemons.spawn(id);
        }
        cluster.until_settled();
        let services = cluster.sites.iter().map(|site| recipe.service(site.number, &site.service(), PORT));
        cluster.apply(1, &services.collect::<String>());
        for (index, site) in cluster.sites.iter().enumerate() {
            for id in cluster.daemons.ids() {
                cluster.daemons.until_health(id, index, ["healthy"; 2]);
            }
            until("both backends serve", || {
                site.backends_in_use() == Some(vec![USED_BACKEND, DRAINED_BACKEND])
            });
            assert!(site.admits_second_client(SOON), "the client is refused before it is blocked");
        }
        cluster
    }

    /// Opens connections to both backends of each site, and then drains the second backend and blocks the second client.
    pub(super) fn put_to_use(&self) -> Clients {
        let clients = Clients(self.sites.iter().map(SiteClients::start).collect());
        for Site { number, .. } in &self.sites {
            self.run(1, &["drain", &format!("10.{number}.0.{DRAINED_BACKEND}")]);
            self.run(1, &["block", &format!("10.{number}.9.3")]);
        }
        self.until_settled();
        self.assert_in_force();
        clients
    }

    /// Installs a program on a member's host, and lets it validate the member's file. A running daemon is not affected.
    pub(super) fn install(&mut self, id: u32, program: &Path) {
        program.clone_into(&mut self.programs[id as usize - 1]);
        self.daemons.member_mut(id).set_program(program);
        let mut check = Command::new(program);
        stdout_of(&self.hosts[id as usize - 1], check.arg("check").arg(self.daemons.config_path(id)));
    }

    pub(super) fn stop(&mut self, id: u32) {
        self.daemons.member_mut(id).leave().expect("SIGTERM");
        until("the daemon has exited", || self.daemons.has_left(id));
    }

    /// Stops these daemons together, and starts each as soon as it has exited, as `systemctl restart` does.
    pub(super) fn restart(&mut self, ids: &[u32]) {
        let mut stopping = ids.to_vec();
        for id in ids {
            self.daemons.member_mut(*id).leave().expect("SIGTERM");
        }
        until("the daemons have exited", || {
            for id in stopping.extract_if(.., |id| self.daemons.has_left(*id)).collect::<Vec<_>>() {
                self.daemons.spawn(id);
            }
            stopping.is_empty()
        });
    }

    /// Runs `phalanx wait --safe` on each member, and waits until each lists all members with their installed versions.
    pub(super) fn until_settled(&self) {
        for id in self.daemons.ids() {
            let alone: &[&str] = if self.recipe == Recipe::Lone { &["--or-alone"] } else { &[] };
            self.run(id, &[&["wait", "--safe", "--timeout", "60s"], alone].concat());
        }
        let installed: Vec<Value> =
            self.daemons.ids().map(|id| json!([id, self.installed_version(id), "active"])).collect();
        for id in self.daemons.ids() {
            until_equal(&format!("the members that member {id} lists"), &installed, || {
                let status = self.daemons.ask(id, "/v1/status");
                let members = status["members"].as_array().into_iter().flatten();
                members.map(|member| json!([member["id"], member["version"], member["state"]])).collect()
            });
        }
        self.daemons.assert_hooks();
    }

    /// Asserts that each member has the services, the drains and the blocks, that clients notice them, and that no member
    /// reports a problem.
    pub(super) fn assert_in_force(&self) {
        if self.recipe == Recipe::Bgp {
            until("the router has a route through each member", || {
                ip(&self.router.0, "route show 10.1.8.100").matches("nexthop").count() == self.hosts.len()
            });
        }
        let export = self.run(1, &["export"]);
        for id in self.daemons.ids() {
            assert_eq!(self.run(id, &["export"]), export, "the services of members 1 and {id}");
            until_equal(
                &format!("the drains and blocks of member {id}"),
                &[Some(self.sites.len()); 2],
                || {
                    let status = self.daemons.ask(id, "/v1/status");
                    ["overrides", "blocks"].map(|list| status[list].as_array().map(Vec::len))
                },
            );
        }
        for site in &self.sites {
            until("clients are served", || clients::is_served_from(&site.client, site.vip));
            assert_eq!(site.backends_in_use(), Some(vec![USED_BACKEND]), "the backends of new connections");
            assert!(!site.admits_second_client(BLOCKED_FOR), "the blocked client has connected");
        }
        until_equal("the problems", &[].into(), || self.daemons.problem_codes());
    }

    /// Replaces a service that no client uses through member `id`, and asserts that every running member gets the change.
    pub(super) fn assert_takes_changes(&mut self, id: u32) {
        if self.changes > 0 {
            self.run(id, &["service", "remove", &format!("change{}", self.changes)]);
        }
        self.changes += 1;
        let name = format!("change{}", self.changes);
        self.apply(id, &self.recipe.service(1, &name, PORT + self.changes));
        for other in self.daemons.ids().filter(|other| self.daemons.member(*other).is_running()) {
            assert!(
                self.run(other, &["export"]).contains(&name),
                "member {other} lacks the change of member {id}"
            );
        }
    }

    /// Runs the installed program of a member's host against its socket. The command must succeed.
    pub(super) fn run(&self, id: u32, words: &[&str]) -> String {
        let mut command = Command::new(&self.programs[id as usize - 1]);
        command.args(words).arg("--socket").arg(self.daemons.member(id).socket());
        stdout_of(&self.hosts[id as usize - 1], &mut command)
    }

    fn apply(&self, id: u32, services: &str) {
        let path = self.daemons.directory.path().join("services.toml");
        std::fs::write(&path, services).expect("write");
        self.run(id, &["apply", &path.display().to_string()]);
    }

    fn installed_version(&self, id: u32) -> String {
        let index = id as usize - 1;
        let line = stdout_of(&self.hosts[index], Command::new(&self.programs[index]).arg("--version"));
        line.split_whitespace().nth(1).expect("a version").to_owned()
    }

    fn configure(&self, id: u32, forwarder: ForwarderKind) {
        let recipe = self.recipe;
        let site = id.div_ceil(recipe.members_per_site());
        let seeds = recipe.addresses_of_members(site);
        let remote_seeds = if site == 1 { Vec::new() } else { recipe.addresses_of_members(1) };
        let advertising = match recipe {
            Recipe::Bgp => "[bgp]\nasn = 65001\n[[bgp.peer]]\naddress = 'gateway'\nasn = 65000\nbfd = true",
            _ => "answer_arp = true",
        };
        let cluster_lines = match recipe {
            // A single member need not wait for peers.
            Recipe::Lone => "bootstrap_wait = '100ms'",
            Recipe::LocalSites => "owner_site = 'local'",
            Recipe::Pair | Recipe::Bgp => "",
        };
        let text = format!(
            "[member]\nid = {id}\nsite = 'site{site}'\nseeds = {seeds:?}\nremote_seeds = {remote_seeds:?}\n{advertising}\n\
             [cluster]\nname = 'upgrade'\nkey_file = 'cluster.key'\nhash_seed = '{HASH_SEED}'\n{cluster_lines}\n\
             [forwarder]\nkind = '{}'\n{SMALL_TABLE}\npin_dir = '{}'\n[admin]\n",
            forwarder.as_str(),
            self.daemons.directory.pin_dir(id).display(),
        );
        let member = self.daemons.member(id);
        member.configure(&member.with_state_dir(&member.with_socket(&text))).expect("write");
    }
}

/// The clients of all sites.
pub(super) struct Clients(Vec<SiteClients>);

impl Clients {
    /// Uses the connections that are idle during each step.
    pub(super) fn assert_alive(&self) {
        self.0.iter().for_each(|site| site.idle_in_steps.assert_alive());
    }

    /// Like [`Self::assert_alive`], but returns the number of broken connections.
    pub(super) fn count_broken(&self) -> usize {
        self.0.iter().map(|site| site.idle_in_steps.count_broken()).sum()
    }

    /// Asserts that no connection has broken. Returns the number of short connections that could not be opened.
    pub(super) fn finish(self) -> usize {
        self.assert_alive();
        let mut not_opened = 0;
        for site in self.0 {
            site.idle_throughout.assert_alive();
            let outcome = site.traffic.finish();
            assert_eq!(outcome.broken(None, |_| false), [""; 0]);
            not_opened += outcome.not_opened();
        }
        not_opened
    }
}

struct SiteClients {
    traffic: Traffic,
    idle_in_steps: Idle,
    /// No packet of these refreshes a record, so only the members carry their records through all steps.
    idle_throughout: Idle,
}

impl SiteClients {
    fn start(Site { client, vip, .. }: &Site) -> Self {
        let traffic = Traffic::start(client, client, *vip, false);
        traffic.until_open();
        Self {
            traffic,
            idle_in_steps: Idle::open(client, *vip, FLOWS),
            idle_throughout: Idle::open(client, *vip, FLOWS),
        }
    }
}

/// A site's VIP, its clients' host and its backends.
struct Site {
    number: u32,
    vip: SocketAddr,
    client: Arc<Netns>,
    _backends: [(Server, Arc<Netns>); 2],
}

impl Site {
    fn build(router: &Router, recipe: Recipe, number: u32) -> Self {
        let client = router.add_host(number, 9, 2).netns;
        ip(&client, &format!("address add 10.{number}.9.3/24 dev eth0"));
        let backends = [USED_BACKEND, DRAINED_BACKEND].map(|id| {
            let host = router.add_host(number, 0, id.into()).netns;
            (Server::start(&host, id, None), host)
        });
        let vip = format!("{}.100:{PORT}", recipe.subnet(number)).parse().expect("a socket");
        Self { number, vip, client, _backends: backends }
    }

    fn service(&self) -> String {
        format!("app{}", self.number)
    }

    /// Returns the sorted IDs of the backends that get new connections, or `None` if a connection fails.
    fn backends_in_use(&self) -> Option<Vec<u8>> {
        let connect = |_| clients::connect(self.vip, SOON / 5).ok().map(|(_, id)| id);
        let mut ids: Vec<u8> =
            self.client.enter(|| (0..FLOWS).map(connect).collect::<Option<_>>()).expect("enter")?;
        ids.sort_unstable();
        ids.dedup();
        Some(ids)
    }

    /// Tries enough connections at once that each member behind an ECMP route gets some.
    fn admits_second_client(&self, timeout: Duration) -> bool {
        let source: SocketAddr = format!("10.{}.9.3:0", self.number).parse().expect("a socket");
        let connects = || {
            let open = || Socket::new(Domain::IPV4, Type::STREAM, None);
            let socket = self.client.enter(open).expect("enter").expect("a socket");
            socket.bind(&source.into()).expect("bind");
            socket.connect_timeout(&self.vip.into(), timeout).is_ok()
        };
        thread::scope(|scope| {
            let attempts = [(); FLOWS].map(|()| scope.spawn(connects));
            attempts.map(|attempt| attempt.join().expect("a client")).contains(&true)
        })
    }
}

fn start_bgp_router(router: &Router) -> BgpRouter {
    let neighbour =
        |address: &String| Neighbour { bfd: true, ..Neighbour::new(address.parse().expect("an address")) };
    let neighbours: Vec<_> = Recipe::Bgp.addresses_of_members(1).iter().map(neighbour).collect();
    BgpRouter::bird(&router.0, &neighbours, "protocol kernel { merge paths; ipv4 { export all; }; }")
}

/// Waits until `read` returns `expected`. A failing test's output has each other value.
fn until_equal<T: PartialEq + std::fmt::Debug>(what: &str, expected: &T, read: impl Fn() -> T) {
    let mut last = None;
    within(SOON, Duration::from_millis(100), &format!("{what} are {expected:?}"), || {
        let found = read();
        let is_equal = found == *expected;
        if !is_equal && last.as_ref() != Some(&found) {
            println!("{what} are {found:?}");
        }
        last = Some(found);
        is_equal
    });
}
