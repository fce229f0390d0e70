//! The manual's recipes for several sites. Each service has a backend at every site, unless its method is `l2`.

pub mod network;

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::ops::Range;
use std::process::{Command, Stdio};
use std::time::Duration;

use phalanx_lab::member::HASH_SEED;
use phalanx_lab::{OwnerSite, metrics};

use self::network::{BACKEND, FIRST_SOURCE, LAN, MemberHost, Network, ROUTED, ROUTER, address, name};
use crate::bgp_router::{BgpRouter, Neighbour};
use crate::clients::{self, PORT, Server};
use crate::{Daemons, KillOnDrop, SMALL_TABLE, SOON, SiteDirectory, forwarder, ip, program, within};

/// The interval of polls, which cross the WAN.
pub const PERIOD: Duration = Duration::from_millis(500);

/// The shape and the settings of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Recipe {
    /// The value of `cluster.owner_site`.
    pub owner_site: OwnerSite,
    /// The number of members at each site.
    pub sizes: &'static [u8],
    /// All sites advertise one VIP by BGP. Otherwise each has its own, by ARP.
    pub is_anycast: bool,
    /// The method of the TCP service. The UDP service has `gue`.
    pub method: &'static str,
}

impl Recipe {
    /// Two sites with ARP. They use `snat`, which `"entry"` does not have.
    pub fn two_sites(owner_site: OwnerSite) -> Self {
        let method = if owner_site == OwnerSite::Entry { "gue" } else { "snat" };
        Self { owner_site, sizes: &[2, 2], is_anycast: false, method }
    }

    /// Three sites with BGP, one of a single member.
    pub fn three_sites(owner_site: OwnerSite) -> Self {
        Self { sizes: &[2, 2, 1], is_anycast: true, ..Self::two_sites(owner_site) }
    }

    /// The indexes of the sites.
    pub const fn sites(self) -> Range<usize> {
        0..self.sizes.len()
    }

    /// The address to which a site's clients connect.
    pub fn vip(self, site: usize) -> SocketAddr {
        (if self.is_anycast { [192, 0, 2, 1].into() } else { address(site, LAN, 100) }, PORT).into()
    }

    fn services(self) -> String {
        let mut text = String::new();
        for site in if self.is_anycast { 0..1 } else { self.sites() } {
            for (protocol, method) in [("tcp", self.method), ("udp", "gue")] {
                let vip = self.vip(site).ip();
                let _ = writeln!(
                    text,
                    "[[service]]\nname = \"{protocol}-{}\"\naddress = \"{vip}\"\nport = {PORT}\nprotocol = \"{protocol}\"\nmethod = \"{method}\"",
                    name(site)
                );
                let serving = self.sites().filter(|at| self.is_anycast || *at == site);
                let _ = writeln!(text, "sites = {:?}", Vec::from_iter(serving.map(name)));
                if method == "snat" {
                    let _ = writeln!(text, "{}", self.source(site));
                }
                if protocol == "tcp" {
                    text += "health = { kind = \"tcp\" }\n";
                }
                // With "any", members prefer no site's backends.
                let has_remote = method != "l2" && self.owner_site != OwnerSite::Any;
                for at in self.sites().filter(|at| *at == site || has_remote) {
                    let _ = writeln!(
                        text,
                        "[[service.backend]]\naddress = \"{}\"\nsite = {:?}",
                        address(at, LAN, BACKEND),
                        name(at)
                    );
                }
            }
        }
        text
    }

    fn source(self, site: usize) -> String {
        let prefix = |site, subnet| format!("\"{}/29\"", address(site, subnet, FIRST_SOURCE));
        if !self.is_anycast {
            return format!("source = {}", prefix(site, LAN));
        }
        let each: Vec<_> =
            self.sites().map(|site| format!("{} = {}", name(site), prefix(site, ROUTED))).collect();
        format!("site_sources = {{ {} }}", each.join(", "))
    }
}

/// A recipe's running members, routers and servers.
#[derive(Debug)]
pub struct Sites {
    /// What runs.
    pub recipe: Recipe,
    /// The members' processes.
    pub daemons: Daemons,
    _servers: Vec<(Server, KillOnDrop)>,
    _routers: Vec<BgpRouter>,
    /// The hosts, and the WAN between them.
    pub network: Network,
}

impl Sites {
    /// Returns once all sites serve.
    pub fn start(recipe: Recipe) -> Self {
        let network = Network::build(recipe.sizes);
        let hosts = network.members.iter().map(|member| member.netns.clone()).collect();
        let mut sites = Self {
            recipe,
            daemons: Daemons::new(hosts, &program(), SiteDirectory::temporary().with_pins()),
            _servers: recipe.sites().map(|site| start_server(recipe, &network, site)).collect(),
            _routers: recipe
                .sites()
                .filter(|_| recipe.is_anycast)
                .map(|site| start_router(recipe, &network, site))
                .collect(),
            network,
        };
        sites.network.members.iter().for_each(|member| sites.configure(member));
        sites.daemons.ids().for_each(|id| sites.daemons.spawn(id));
        sites.until_joined();
        let file = sites.daemons.directory.path().join("services.toml");
        std::fs::write(&file, recipe.services()).unwrap();
        // `run_ok` would print the services between a benchmark's results.
        let applied = sites.daemons.command(1, &["apply", file.to_str().unwrap()]).output().unwrap();
        assert!(applied.status.success(), "{applied:?}");
        sites.until_settled();
        sites.daemons.assert_hooks();
        sites
    }

    fn configure(&self, host: &MemberHost) {
        let seeds = |is_seed: &dyn Fn(usize) -> bool| -> Vec<String> {
            self.network
                .members
                .iter()
                .filter(|seed| is_seed(seed.site))
                .map(|seed| seed.address.to_string())
                .collect()
        };
        let seeds = if self.recipe.owner_site == OwnerSite::Local {
            format!(
                "seeds = {:?}\nremote_seeds = {:?}",
                seeds(&|site| site == host.site),
                seeds(&|site| site != host.site)
            )
        } else {
            format!("seeds = {:?}", seeds(&|_| true))
        };
        let mode = match self.recipe.owner_site {
            OwnerSite::Any => "profile = \"wan\"".to_owned(),
            OwnerSite::Entry => format!(
                "profile = \"wan\"\nowner_site = \"entry\"\nsites = {:?}",
                Vec::from_iter(self.recipe.sites().map(name))
            ),
            OwnerSite::Local => "owner_site = \"local\"".to_owned(),
        };
        let advertising = if self.recipe.is_anycast {
            format!(
                "[bgp]\nasn = 65001\n[[bgp.peer]]\naddress = \"{}\"\nasn = 65000\nbfd = true",
                address(host.site, LAN, ROUTER)
            )
        } else {
            "answer_arp = true".to_owned()
        };
        let id = host.id;
        let text = format!(
            "[member]\nid = {id}\nname = \"lb{id}\"\nsite = {:?}\n{seeds}\n{advertising}\n\
             [cluster]\nname = \"faults\"\nkey_file = \"cluster.key\"\nhash_seed = \"{HASH_SEED}\"\n{mode}\n\
             [forwarder]\nkind = \"{}\"\ninterfaces = [\"eth0\"]\n{SMALL_TABLE}\npin_dir = \"{}\"\n\
             [admin]\nlisten = \"{}\"\n",
            name(host.site),
            forwarder().as_str(),
            self.daemons.directory.pin_dir(id).display(),
            metrics::ADMIN,
        );
        let member = self.daemons.member(id);
        member.configure(&member.with_state_dir(&member.with_socket(&text))).unwrap();
    }

    fn until_joined(&self) {
        within(2 * SOON, PERIOD, "each member sees all as active", || {
            self.daemons.ids().all(|id| {
                let list = self.daemons.ask(id, "/v1/members");
                let members = list["members"].as_array().into_iter().flatten();
                members.filter(|one| one["state"] == "active" && one["liveness"] == "alive").count()
                    == self.network.members.len()
            })
        });
    }

    /// Waits until the members are one cluster, and all sites serve.
    pub fn until_settled(&self) {
        self.until_joined();
        // With `l2` and owners at other sites, some members reach no backend.
        if self.recipe.method != "l2" {
            within(2 * SOON, PERIOD, "each member is ready, and safe to lose if it has a neighbour", || {
                self.network.members.iter().all(|member| {
                    let wanted = if self.recipe.sizes[member.site] > 1 { "safe_to_lose" } else { "ready" };
                    self.daemons.ask(member.id, "/healthz")[wanted] == true
                })
            });
            within(SOON, PERIOD, "clients are served", || {
                self.recipe.sites().all(|site| self.is_served(site))
            });
        }
    }

    /// Returns true if a site's client can connect.
    pub fn is_served(&self, site: usize) -> bool {
        clients::is_served_from(&self.network.sites[site].client, self.recipe.vip(site))
    }

    /// Cuts a member's power.
    pub fn power_off(&mut self, id: u32) {
        self.daemons.cut_power(id, || self.network.set_port(id, "down"));
    }

    /// Restores a member's power.
    pub fn power_on(&mut self, id: u32) {
        self.network.set_port(id, "up");
        self.daemons.spawn(id);
    }

    /// Cuts the power of all members of a site, and restores it.
    pub fn cold_start(&mut self, site: usize) {
        let ids: Vec<u32> = self.network.members_at(site).map(|member| member.id).collect();
        ids.iter().for_each(|id| self.power_off(*id));
        ids.iter().for_each(|id| self.power_on(*id));
    }
}

/// Starts a site's server, and the end of its tunnels.
fn start_server(recipe: Recipe, network: &Network, site: usize) -> (Server, KillOnDrop) {
    let backend = &network.sites[site].backend;
    backend
        .sysctl(&[("net/ipv4/conf/all/arp_ignore", "1"), ("net/ipv4/conf/all/arp_announce", "2")])
        .unwrap();
    for at in recipe.sites() {
        ip(backend, &format!("address replace {}/32 dev lo", recipe.vip(at).ip()));
    }
    let decap =
        backend.spawn(Command::new(program()).arg("decap").stdout(Stdio::null()).stderr(Stdio::null()));
    (Server::start(backend, site as u8, Some(recipe.vip(site))), KillOnDrop(decap.unwrap()))
}

/// Starts BIRD. While none of its members advertises the VIP, the router sends the clients to the next site.
fn start_router(recipe: Recipe, network: &Network, site: usize) -> BgpRouter {
    let router = &network.sites[site].router;
    ip(
        router,
        &format!(
            "route add {} dev wan{} metric 1000",
            recipe.vip(site).ip(),
            (site + 1) % recipe.sizes.len()
        ),
    );
    let neighbours: Vec<_> = network
        .members_at(site)
        .map(|member| Neighbour { bfd: true, ..Neighbour::new(member.address) })
        .collect();
    BgpRouter::bird(router, &neighbours, "protocol kernel { merge paths; ipv4 { export all; }; }")
}
