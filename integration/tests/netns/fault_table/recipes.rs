//! The manual's recipes, with the default settings.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use phalanx_integration::bgp_router::{BgpRouter, Neighbour};
use phalanx_integration::clients::{self, PORT, Server};
use phalanx_integration::network::{Family, Network};
use phalanx_integration::{Daemons, SMALL_TABLE, SiteDirectory, forwarder, ip, program, until, within};
use phalanx_lab::member::HASH_SEED;
use phalanx_lab::metrics;
use phalanx_lab::netns::Netns;

const V4: Family = Family::V4;

/// The number of a host on the members' LAN that has no part in the service.
pub(super) const BYSTANDER: u8 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recipe {
    /// The README's: two members, ARP and `snat`.
    Pair,
    /// The same, with the backend and the cluster's traffic on a second NIC.
    TwoNics,
    /// Two members with the method `l2`.
    Direct,
    FloatingIp,
    /// Three members with BGP, BFD and `snat`.
    Bgp,
    /// Three members with ARP and `snat`, each beside a server.
    SharedHosts,
}

impl Recipe {
    pub(super) fn members(self) -> u32 {
        if matches!(self, Self::Bgp | Self::SharedHosts) { 3 } else { 2 }
    }

    pub(super) fn cluster_subnet(self) -> u8 {
        if self == Self::TwoNics { 2 } else { 1 }
    }

    pub(super) fn vip(self) -> SocketAddr {
        (V4.address(if self == Self::Bgp { 9 } else { 1 }, 100), PORT).into()
    }

    pub(super) fn has_servers_on_members(self) -> bool {
        matches!(self, Self::FloatingIp | Self::SharedHosts)
    }

    pub(super) fn has_source_nat(self) -> bool {
        !matches!(self, Self::Direct | Self::FloatingIp)
    }

    pub(super) fn has_udp(self) -> bool {
        self == Self::Direct
    }

    fn backend(self) -> IpAddr {
        V4.address(self.cluster_subnet(), 21)
    }

    fn services(self) -> String {
        let backend = format!("backend = [{{ address = \"{}\" }}]", self.backend());
        let source = V4.address(if self == Self::Bgp { 9 } else { self.cluster_subnet() }, 224);
        let service = |name: &str, lines: String| {
            let address = self.vip().ip();
            format!("[[service]]\nname = \"{name}\"\naddress = \"{address}\"\nport = {PORT}\n{lines}\n")
        };
        let checked = |lines: String| service("app", lines + "\nhealth = { kind = \"tcp\" }");
        match self {
            Self::Direct => {
                let direct = format!("method = \"l2\"\n{backend}");
                service("datagrams", format!("protocol = \"udp\"\n{direct}")) + &checked(direct)
            }
            Self::FloatingIp => checked("backends = \"members\"".to_owned()),
            Self::SharedHosts => {
                let own = [1, 2, 3].map(|id| format!("{{ address = \"{}\" }}", V4.member(id))).join(", ");
                checked(format!("method = \"snat\"\nsource = \"{source}/29\"\nbackend = [{own}]"))
            }
            _ => checked(format!("method = \"snat\"\nsource = \"{source}/29\"\n{backend}")),
        }
    }
}

/// A recipe's running members, and its servers.
pub(super) struct Site {
    pub(super) recipe: Recipe,
    pub(super) daemons: Daemons,
    _servers: Vec<Server>,
    _router: Option<BgpRouter>,
    _bystander: Netns,
    pub(super) network: Network,
}

impl Site {
    pub(super) fn start(recipe: Recipe) -> Self {
        Self::start_in(recipe, |_| {})
    }

    /// Lets `prepare` change the network before anything runs in it.
    pub(super) fn start_in(recipe: Recipe, prepare: impl FnOnce(&Network)) -> Self {
        let mut network = network(recipe);
        prepare(&network);
        let servers = if recipe.has_servers_on_members() {
            network.members.iter().zip(1..).map(|(host, id)| Server::start(host, id, None)).collect()
        } else {
            vec![Server::start(&network.near, 0, recipe.has_udp().then(|| recipe.vip()))]
        };
        let router = (recipe == Recipe::Bgp).then(|| {
            let neighbours = [1, 2, 3].map(|id| Neighbour { bfd: true, ..Neighbour::new(V4.member(id)) });
            BgpRouter::bird(
                &network.router,
                &neighbours,
                "protocol kernel { merge paths; ipv4 { export all; }; }",
            )
        });
        let mut site = Self {
            recipe,
            daemons: Daemons::new(
                network.members.clone(),
                &program(),
                SiteDirectory::temporary().with_pins(),
            ),
            _servers: servers,
            _router: router,
            _bystander: network.add_host(BYSTANDER),
            network,
        };
        for id in 1..=recipe.members() {
            site.configure(id);
            site.daemons.spawn(id);
        }
        site.until_settled();
        site
    }

    fn configure(&self, id: u32) {
        let recipe = self.recipe;
        let seeds = [1, 2].map(|seed| V4.address(recipe.cluster_subnet(), 10 + seed).to_string());
        let interfaces = if recipe == Recipe::TwoNics { &["eth0", "eth1"][..] } else { &["eth0"] };
        let advertising = if recipe == Recipe::Bgp {
            format!(
                "[bgp]\nasn = 65001\n[[bgp.peer]]\naddress = \"{}\"\nasn = 65000\nbfd = true",
                V4.router()
            )
        } else {
            "answer_arp = true".to_owned()
        };
        let text = format!(
            "[member]\nid = {id}\nname = \"lb{id}\"\nseeds = {seeds:?}\n{advertising}\n\
             [cluster]\nname = \"faults\"\nkey_file = \"cluster.key\"\nhash_seed = \"{HASH_SEED}\"\n\
             [forwarder]\nkind = \"{}\"\ninterfaces = {interfaces:?}\n{SMALL_TABLE}\npin_dir = \"{}\"\n\
             [admin]\nlisten = \"{}\"\n{}",
            forwarder().as_str(),
            self.daemons.directory.pin_dir(id).display(),
            metrics::ADMIN,
            recipe.services(),
        );
        let member = self.daemons.member(id);
        member.configure(&member.with_state_dir(&member.with_socket(&text))).unwrap();
    }

    pub(super) fn host(&self, id: u32) -> &Netns {
        &self.network.members[id as usize - 1]
    }

    /// The member to which the router sends the VIP's packets. With BGP that is each, so this returns the first.
    pub(super) fn holder(&self) -> u32 {
        let entry = ip(&self.network.router, &format!("neighbour show {}", self.recipe.vip().ip()));
        let mac = |id| self.host(id).netlink().unwrap().link("eth0").unwrap().mac.unwrap().to_string();
        self.daemons.ids().find(|id| entry.contains(&mac(*id))).unwrap_or(1)
    }

    pub(super) fn until_settled(&self) {
        self.daemons.until_settled();
        within(phalanx_integration::SOON, Duration::from_millis(300), "clients are served", || {
            self.is_served()
        });
    }

    pub(super) fn is_served(&self) -> bool {
        clients::is_served_from(&self.network.client, self.recipe.vip())
    }

    /// The codes of the problems that any running member lists.
    pub(super) fn problems(&self) -> BTreeSet<String> {
        self.daemons.problem_codes()
    }

    pub(super) fn stop(&mut self, id: u32) {
        self.daemons.member_mut(id).leave().unwrap();
        until("the daemon has exited", || self.daemons.has_left(id));
    }

    /// Stops the daemons together, and starts each as soon as it has exited.
    pub(super) fn restart(&mut self, ids: &[u32]) {
        ids.iter().for_each(|id| self.daemons.member_mut(*id).leave().unwrap());
        let mut stopping = ids.to_vec();
        until("the daemons have exited", || {
            for id in stopping.extract_if(.., |id| self.daemons.has_left(*id)).collect::<Vec<_>>() {
                self.daemons.spawn(id);
            }
            stopping.is_empty()
        });
    }

    pub(super) fn pause(&mut self, id: u32) {
        self.daemons.member_mut(id).pause().unwrap();
    }

    pub(super) fn resume(&mut self, id: u32) {
        self.daemons.member_mut(id).resume().unwrap();
    }
}

/// Builds the network, with a distribution's defaults on the members. Without a second NIC, the backend is on their LAN.
fn network(recipe: Recipe) -> Network {
    let mut network = Network::build(recipe.members());
    network.use_defaults_of_distributions();
    network.router.sysctl(&[("net/ipv4/fib_multipath_hash_policy", "1")]).unwrap();
    if recipe != Recipe::TwoNics {
        network.use_one_lan();
    }
    if recipe == Recipe::Direct {
        network
            .near
            .sysctl(&[("net/ipv4/conf/all/arp_ignore", "1"), ("net/ipv4/conf/all/arp_announce", "2")])
            .unwrap();
        ip(&network.near, &format!("address add {}/32 dev lo", recipe.vip().ip()));
    }
    network
}
