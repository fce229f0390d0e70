//! The lab's network: namespaces, links and addresses.
//!
//! ```text
//!   lan                                        routed
//!   client ── router ═╦═ member 1..N           client ── router ─┬─ member 1    each on a
//!            (bridge) ╚═ backend 1..M                             ├─ member 2    subnet of
//!                                                                 └─ backend 1   its own
//! ```
//! With several sites, each is laid out as `routed` with its own client and router, and the routers are connected. All
//! links within a site are veth pairs with the kernel's default offloads. Every host has IPv4 and IPv6 addresses.
//! The module `fabric` describes the topology with two further routers for each site.

use std::iter::once;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::num::NonZero;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use fabric::{RackRouter, UPLINKS};
use phalanx_linux::classic_bpf::{JEQ, JGE, LD_B_ABS, LD_H_ABS, RET};
use phalanx_linux::{
    Address, BpfFilter, BpfInstruction, Family, Netlink, NextHop, Route, Veth, switch_offloads_off,
};

use super::netns::Netns;
use super::services::addable;
use super::topology::{added_vip, service_address};
use super::wan::Wan;

mod client_addresses;
mod client_lan;
mod drawn_servers;
pub(crate) mod fabric;
mod inter_site;
mod member_firewall;
mod nat_gateway;
mod xdp_links;

pub use super::topology::{
    CLIENT_MTU, INNER_MTU, INTERFACE, MAX_HOSTS, MAX_SITES, SERVICE_PORT, Topology, client_address,
};
pub(crate) use client_lan::CLIENT_BRIDGE;
pub use client_lan::CLIENT_INTERFACE;

/// The servers' listen backlog.
const BACKLOG: i32 = 4096;
/// The router's interface towards the client.
const CLIENT_LINK: &str = "client";

/// The parameters of the lab's network.
#[derive(Clone, Copy, Debug)]
pub struct WorldOptions {
    /// The number of sites, 1 to 8. Members and backends are assigned to them round-robin.
    pub sites: u32,
    /// One-way delay between sites.
    pub site_delay: Duration,
    /// Packet loss between sites, in percent.
    pub site_loss: u32,
    /// MTU of the links between sites, in bytes.
    pub site_mtu: u32,
    /// The number of a site whose members advertise a longer AS path. Only valid with BGP.
    pub reserve_site: Option<u32>,
    /// The network topology.
    pub topology: Topology,
    /// Hosts for members, 0 to 99.
    pub members: u32,
    /// Hosts for backends, 1 to 99.
    pub backends: u32,
    /// MTU of the links of members, and of backends in `routed`, in bytes.
    pub mtu: u32,
    /// Use an IPv6 VIP.
    pub ipv6: bool,
    /// Keeps the kernel's default offloads on the client's interface.
    pub client_offloads: bool,
    /// Prepares the links for members that use XDP.
    pub xdp: bool,
    /// Drops ICMP errors at the client.
    pub filter_icmp: bool,
    /// The MSS that the servers advertise, in bytes. Operators lower it to cope with filtered ICMP.
    pub server_mss: Option<u32>,
    /// Processes all packets of a backend on one CPU (RPS), which real TCP servers need.
    pub backend_rps: bool,
    /// Sets backends up for method `nat`: they lack the VIP, and route through the members.
    pub nat: bool,
    /// With `nat`, leaves the backends' routes alone, for method `snat`.
    pub source_nat: bool,
}

impl WorldOptions {
    /// Returns true if members and backends share one segment. Labs with several sites are always routed.
    const fn has_segment(&self) -> bool {
        self.sites == 1 && !matches!(self.topology, Topology::Routed | Topology::Fabric)
    }
}

/// A member's or backend's host.
#[derive(Clone, Debug)]
pub struct Host {
    /// The host's number, starting at 1.
    pub number: u32,
    /// The index of the host's site.
    pub site: usize,
    /// The host's network namespace.
    pub netns: Arc<Netns>,
    /// The host's IPv4 address.
    pub v4: IpAddr,
    /// The host's IPv6 address.
    pub v6: IpAddr,
    gateway_v4: IpAddr,
    gateway_v6: IpAddr,
    prefix_v4: u8,
    server_mss: Option<u32>,
    /// The router's layer 3 interface towards the host.
    router_link: u32,
    /// The router's end of the host's veth pair. On a shared segment this is a port of the bridge `router_link`.
    pub port: u32,
    /// The router's end of a member's link to the client-side LAN, in the arp topology.
    pub client_port: Option<u32>,
    /// The rack routers' ends of a member's uplinks, in the fabric topology.
    uplink_ports: Vec<u32>,
}

impl Host {
    /// Returns the host's IPv6 address if `v6` is set, or else its IPv4 address.
    pub const fn address(&self, v6: bool) -> IpAddr {
        if v6 { self.v6 } else { self.v4 }
    }

    /// Returns the host's default gateway for the address family.
    pub const fn gateway(&self, v6: bool) -> IpAddr {
        if v6 { self.gateway_v6 } else { self.gateway_v4 }
    }

    /// Returns the router's next hop to the host.
    pub const fn next_hop(&self, v6: bool) -> NextHop {
        NextHop::via(self.router_link, self.address(v6))
    }

    /// Returns the names of the host's interfaces.
    pub const fn interfaces(&self) -> &'static [&'static str] {
        if !self.uplink_ports.is_empty() {
            &UPLINKS
        } else if self.client_port.is_some() {
            &[INTERFACE, CLIENT_INTERFACE]
        } else {
            &[INTERFACE]
        }
    }

    /// Takes the host's links down.
    pub fn cut(&self) -> Result<()> {
        let mut netlink = self.netns.netlink()?;
        for name in self.interfaces() {
            let index = netlink.link(name)?.index;
            netlink.set_down(index)?;
        }
        Ok(())
    }

    /// Brings the host's links up, and restores the addresses and routes that taking them down removed.
    pub fn restore(&self) -> Result<()> {
        let mut netlink = self.netns.netlink()?;
        if !self.uplink_ports.is_empty() {
            // Uplinks keep their IPv4 addresses, and BGP restores the routes.
            for name in UPLINKS {
                let index = netlink.link(name)?.index;
                netlink.set_up(index)?;
            }
            return Ok(());
        }
        let index = netlink.link(INTERFACE)?.index;
        netlink.set_up(index)?;
        netlink.add_address(&Address { index, address: self.v4, prefix: self.prefix_v4 })?;
        netlink.add_address(&Address { index, address: self.v6, prefix: 64 })?;
        for gateway in [self.gateway_v4, self.gateway_v6] {
            let mut route = Route::default_via(index, gateway);
            route.advmss = self.server_mss;
            netlink.replace_route(&route)?;
        }
        self.restore_client_link()
    }
}

/// The client and router namespaces of one site.
#[derive(Debug)]
pub struct SiteNamespaces {
    /// The clients' namespace.
    pub client: Netns,
    /// The router's namespace.
    pub router: Netns,
}

/// The lab's whole network.
#[derive(Debug)]
pub struct World {
    /// The options that the network was built with.
    pub options: WorldOptions,
    /// The namespace of the first site's clients.
    pub client: Netns,
    /// The namespace of the first site's router.
    pub router: Netns,
    /// The namespaces of the other sites.
    pub other_sites: Vec<SiteNamespaces>,
    /// The two rack routers of each site, in the fabric topology.
    pub(crate) rack_routers: Vec<RackRouter>,
    /// The next hop from each site's router to each other site.
    pub(crate) inter_site_hops: Vec<Vec<NextHop>>,
    /// The links between sites, if there are several sites.
    pub wan: Option<Wan>,
    /// Hosts for members, in order of number.
    pub members: Vec<Host>,
    /// Hosts for backends, in order of number.
    pub backends: Vec<Host>,
    /// Links to the pass-through XDP programs on the router's interfaces, if members use XDP.
    passes: Vec<OwnedFd>,
}

impl World {
    /// Builds the network. Its namespaces are anonymous and disappear with this process.
    pub fn build(options: WorldOptions) -> Result<Self> {
        for (what, count) in [("members", options.members), ("backends", options.backends)] {
            if count > MAX_HOSTS {
                bail!("{count} {what} are too many: the lab's address plan has room for {MAX_HOSTS}");
            }
        }
        if !(1..=MAX_SITES).contains(&options.sites) {
            bail!("the lab has 1 to {MAX_SITES} sites, not {}", options.sites);
        }
        if options.sites > 1 && matches!(options.topology, Topology::Lan | Topology::Arp) {
            bail!("several sites need routed links between them: use the routed or bgp topology");
        }
        if options.source_nat && options.topology != Topology::Bgp && !options.has_segment() {
            bail!(
                "method snat needs members that advertise the source addresses: use the lan, arp or bgp topology"
            );
        }
        if options.nat && !options.source_nat && !options.has_segment() {
            bail!(
                "method nat needs members and backends on one segment, where a member answers for the backends' \
                 gateway: use one site, and the lan, arp or bgp topology"
            );
        }
        if let Some(number) = options.reserve_site
            && (options.topology != Topology::Bgp || !(1..=options.sites).contains(&number))
        {
            bail!("a reserve site needs the bgp topology, and must be one of the lab's sites");
        }
        let (mut members, mut backends, mut passes) = (Vec::new(), Vec::new(), Vec::new());
        let mut rack_routers = Vec::new();
        let mut sites = (0..options.sites as usize)
            .map(|site| {
                Self::site(options, site, &mut members, &mut backends, &mut rack_routers, &mut passes)
            })
            .collect::<Result<Vec<_>>>()?;
        for hosts in [&mut members, &mut backends] {
            hosts.sort_by_key(|host| host.number);
        }
        let (inter_site_hops, wan) = inter_site::connect(&options, &sites, members.iter().chain(&backends))?;
        let SiteNamespaces { client, router } = sites.remove(0);
        Ok(Self {
            options,
            client,
            router,
            other_sites: sites,
            rack_routers,
            inter_site_hops,
            wan,
            members,
            backends,
            passes,
        })
    }

    /// Builds one site, and appends its hosts to `members`, `backends` and `rack_routers`.
    fn site(
        options: WorldOptions,
        site: usize,
        members: &mut Vec<Host>,
        backends: &mut Vec<Host>,
        rack_routers: &mut Vec<RackRouter>,
        passes: &mut Vec<OwnedFd>,
    ) -> Result<SiteNamespaces> {
        let router = Netns::new(&format!("router{}", site + 1))?;
        router.sysctl(COMMON)?;
        router.sysctl(FORWARDING)?;
        router.sysctl(&[
            ("net/ipv4/fib_multipath_hash_policy", "1"),
            ("net/ipv6/fib_multipath_hash_policy", "1"),
        ])?;
        let mut builder = Builder {
            options,
            site,
            netlink: router.netlink()?,
            router: &router,
            bridge: None,
            passes: Vec::new(),
        };
        let client = builder.client()?;
        builder.segment()?;
        let here = |number: &u32| (number - 1) % options.sites == site as u32;
        let numbers = (1..=options.members).filter(here);
        if options.topology == Topology::Fabric {
            rack_routers.extend(builder.rack(numbers, members)?);
        } else {
            for number in numbers {
                members.push(builder.member(number)?);
            }
        }
        for number in (1..=options.backends).filter(here) {
            backends.push(builder.backend(number)?);
        }
        builder.client_lan(members)?;
        passes.append(&mut builder.passes);
        Ok(SiteNamespaces { client, router })
    }

    /// Moves a backend to a member's host. Both are given by their numbers, and the backend must need no VIP.
    pub fn share_host(&mut self, backend: u32, member: u32) {
        self.backends[backend as usize - 1] =
            Host { number: backend, ..self.members[member as usize - 1].clone() };
    }

    /// The routers of all sites.
    pub fn routers(&self) -> impl Iterator<Item = &Netns> {
        once(&self.router).chain(self.other_sites.iter().map(|site| &site.router))
    }

    /// The client namespaces of all sites.
    pub fn clients(&self) -> impl Iterator<Item = &Netns> {
        once(&self.client).chain(self.other_sites.iter().map(|site| &site.client))
    }

    /// The router of a host's site.
    pub fn router_of(&self, host: &Host) -> &Netns {
        self.routers().nth(host.site).unwrap_or(&self.router)
    }

    /// Returns the routers' ends of a host's links, except its link to a client-side LAN.
    pub(crate) fn ports_of(&self, host: &Host) -> Vec<(&Netns, u32)> {
        if host.uplink_ports.is_empty() {
            return vec![(self.router_of(host), host.port)];
        }
        let routers = self.rack_routers_of(host.site).map(|router| &router.netns);
        routers.zip(host.uplink_ports.iter().copied()).collect()
    }

    /// The VIP of the lab's service.
    pub const fn service(&self) -> IpAddr {
        service_address(self.options.ipv6)
    }

    /// The VIP and the service's port.
    pub const fn target(&self) -> SocketAddr {
        SocketAddr::new(self.service(), SERVICE_PORT)
    }

    /// Returns the next hops of the first site's router for an advertised address.
    pub fn next_hops(&self, address: IpAddr) -> Result<Vec<NextHop>> {
        next_hops(&self.router, address)
    }

    /// Listening sockets of all backends, each with its backend's number.
    pub fn listeners(&self) -> Result<Vec<(u32, TcpListener)>> {
        self.backends
            .iter()
            .map(|host| Ok((host.number, host.netns.listen(self.server_address(host), BACKLOG)?)))
            .collect()
    }

    /// Prepares all backends for the services that reloads may add, and returns their listening sockets.
    pub(crate) fn listeners_for_added_services(&self) -> Result<Vec<(u32, TcpListener)>> {
        let mut listeners = Vec::new();
        for host in &self.backends {
            if !self.options.nat {
                add_to_loopback(&host.netns, &[added_vip(self.options.ipv6)])?;
            }
            for service in addable(self.target()) {
                let address = self.server_address_for(host, service);
                listeners.push((host.number, host.netns.listen(address, BACKLOG)?));
            }
        }
        Ok(listeners)
    }

    /// Returns the member to whose `member_interface` a neighbour's table maps `address`. If the table has no usable
    /// entry, makes the neighbour resolve the address and returns `None`.
    fn resolve_member(
        &self,
        (neighbour, interface): (&Netns, &str),
        address: IpAddr,
        member_interface: &str,
    ) -> Result<Option<u32>> {
        let mut netlink = neighbour.netlink()?;
        let index = netlink.link(interface)?.index;
        let Some(mac) = netlink.neighbour(index, address)?.and_then(|entry| entry.usable_mac()) else {
            netlink.resolve_neighbour(index, address)?;
            return Ok(None);
        };
        for host in &self.members {
            if host.netns.netlink()?.link(member_interface)?.mac == Some(mac) {
                return Ok(Some(host.number));
            }
        }
        Ok(None)
    }
}

/// Adds addresses to a host's loopback interface.
fn add_to_loopback(netns: &Netns, addresses: &[IpAddr]) -> Result<()> {
    let mut netlink = netns.netlink()?;
    let index = netlink.link("lo")?.index;
    for &address in addresses {
        netlink.add_address(&Address { index, address, prefix: host_prefix(address) })?;
    }
    Ok(())
}

/// Returns the length of the prefix that contains only `address`.
pub(crate) const fn host_prefix(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// Returns a router's next hops for an advertised address.
pub(crate) fn next_hops(router: &Netns, address: IpAddr) -> Result<Vec<NextHop>> {
    let routes = router.netlink()?.routes(Family::of(address))?;
    Ok(routes.into_iter().filter(|route| route.destination == address).flat_map(|route| route.hops).collect())
}

/// Uses RPS to steer all packets of future interfaces in `netns` to one CPU, as a single NIC queue would.
///
/// Otherwise two CPUs may process a client's final handshake ACK and its first data at once. Linux can then find no
/// connection for the data while the ACK is turning the request into a socket, and sends a RST. That broke about one
/// connection in 100,000, 40 us after the SYN-ACK. Kernels before 6.3 lack this setting.
fn steer_to_one_cpu(netns: &Netns, number: u32) -> Result<()> {
    const SETTING: &str = "net/core/rps_default_mask";
    if !std::fs::exists(format!("/proc/sys/{SETTING}"))? {
        return Ok(());
    }
    let processors = std::thread::available_parallelism().map_or(1, NonZero::get).min(32);
    let mask = 1u32 << (number as usize % processors);
    netns.sysctl(&[(SETTING, &format!("{mask:x}"))])
}

/// Sysctls for every host. They allow asymmetric routing, and make IPv6 addresses usable immediately.
const COMMON: &[(&str, &str)] = &[
    ("net/ipv4/conf/all/rp_filter", "0"),
    ("net/ipv4/conf/default/rp_filter", "0"),
    ("net/ipv6/conf/all/accept_dad", "0"),
    ("net/ipv6/conf/default/accept_dad", "0"),
    ("net/ipv6/conf/all/accept_ra", "0"),
    ("net/ipv6/conf/default/accept_ra", "0"),
];

/// Sysctls for routers, and for members with NAT.
const FORWARDING: &[(&str, &str)] = &[
    ("net/ipv4/ip_forward", "1"),
    ("net/ipv6/conf/all/forwarding", "1"),
    ("net/ipv4/conf/all/send_redirects", "0"),
    ("net/ipv4/conf/default/send_redirects", "0"),
];

struct Builder<'a> {
    options: WorldOptions,
    site: usize,
    netlink: Netlink,
    router: &'a Netns,
    bridge: Option<u32>,
    passes: Vec<OwnedFd>,
}

impl Builder<'_> {
    fn client(&mut self) -> Result<Netns> {
        let client = Netns::new("client")?;
        client.sysctl(COMMON)?;
        client.sysctl(&[
            // Allow thousands of connections to one destination, even right after others have closed.
            ("net/ipv4/ip_local_port_range", "1024 65535"),
            ("net/ipv4/tcp_tw_reuse", "1"),
            ("net/ipv4/tcp_no_metrics_save", "1"),
        ])?;
        // A socket's hash travels with its packets through a veth, and the router uses it for ECMP. Rehashing after
        // a timeout would move the connection to another next hop, which a real router would not do. Before Linux 5.18
        // that cannot be turned off.
        if client.enter(|| std::path::Path::new("/proc/sys/net/core/txrehash").exists())? {
            client.sysctl(&[("net/core/txrehash", "0")])?;
        }
        let link = self.link(&client, CLIENT_LINK, INTERFACE, CLIENT_MTU)?;
        let (v4, v6) = clients_of(self.site);
        self.add_addresses(link, v4(1), 24, v6(1))?;
        let host = Host {
            number: 0,
            site: self.site,
            netns: Arc::new(client),
            v4: v4(2),
            v6: v6(2),
            gateway_v4: v4(1),
            gateway_v6: v6(1),
            prefix_v4: 24,
            server_mss: None,
            router_link: link,
            port: link,
            client_port: None,
            uplink_ports: Vec::new(),
        };
        host.restore()?;
        let client = Arc::into_inner(host.netns).context("the client's namespace is shared")?;
        if !self.options.client_offloads {
            client
                .enter(|| switch_offloads_off(INTERFACE))?
                .context("cannot disable the client's offloads")?;
        }
        if self.options.filter_icmp {
            filter_icmp(&client)?;
        }
        Ok(client)
    }

    /// Creates the bridge of a LAN. It is also the router's interface on that LAN.
    fn segment(&mut self) -> Result<()> {
        if self.options.has_segment() {
            self.netlink.create_bridge("lan")?;
            let bridge = self.netlink.link("lan")?.index;
            self.netlink.set_mtu(bridge, self.options.mtu)?;
            self.netlink.set_up(bridge)?;
            self.add_addresses(bridge, v4(10, 0, 1, 0)(1), 24, v6(1, 0)(1))?;
            self.bridge = Some(bridge);
        }
        Ok(())
    }

    fn member(&mut self, number: u32) -> Result<Host> {
        let netns = Netns::new(&format!("member{number}"))?;
        netns.sysctl(COMMON)?;
        if self.options.nat {
            netns.sysctl(FORWARDING)?;
        }
        self.host(netns, number, 1, 10, self.options.mtu)
    }

    fn backend(&mut self, number: u32) -> Result<Host> {
        let netns = Netns::new(&format!("backend{number}"))?;
        netns.sysctl(COMMON)?;
        netns.sysctl(&[
            // The VIP is on loopback, and the backend must not answer ARP for it.
            ("net/ipv4/conf/all/arp_ignore", "1"),
            ("net/ipv4/conf/all/arp_announce", "2"),
            ("net/core/somaxconn", "65535"),
            ("net/ipv4/tcp_max_syn_backlog", "65535"),
        ])?;
        if self.options.backend_rps {
            steer_to_one_cpu(&netns, number)?;
        }
        // On a LAN only replies and unencapsulated packets use this link, so it has the client's MTU.
        let mtu = if self.options.has_segment() { CLIENT_MTU } else { self.options.mtu };
        let mut host = self.host(netns, number, 2, 100, mtu)?;
        if !self.options.nat {
            add_to_loopback(&host.netns, &[service_address(self.options.ipv6)])?;
        } else if !self.options.source_nat {
            self.put_behind_nat(&mut host)?;
        }
        Ok(host)
    }

    fn host(&mut self, netns: Netns, number: u32, subnet: u8, first: u32, mtu: u32) -> Result<Host> {
        let link = self.link(&netns, netns.name(), INTERFACE, mtu)?;
        let number_byte = u8::try_from(number).context("too many hosts")?;
        let (plan_v4, plan_v6, own, router_link) = match self.bridge {
            Some(bridge) => {
                self.netlink.set_master(link, Some(bridge))?;
                let own = u8::try_from(first + number).context("too many hosts")?;
                (v4(10, 0, 1, 0), v6(1, 0), own, bridge)
            }
            None => {
                let plan_v4 = v4(10, subnet, number_byte, 0);
                let plan_v6 = v6(u16::from(subnet), number_byte.into());
                self.add_addresses(link, plan_v4(1), 24, plan_v6(1))?;
                (plan_v4, plan_v6, 2, link)
            }
        };
        let host = Host {
            number,
            site: self.site,
            netns: Arc::new(netns),
            v4: plan_v4(own),
            v6: plan_v6(own),
            gateway_v4: plan_v4(1),
            gateway_v6: plan_v6(1),
            prefix_v4: 24,
            server_mss: self.options.server_mss.filter(|_| subnet == 2),
            router_link,
            port: link,
            client_port: None,
            uplink_ports: Vec::new(),
        };
        host.restore()?;
        Ok(host)
    }

    /// Creates a veth pair from the router to `peer` in `netns`, and returns the index of the router's end.
    fn link(&mut self, netns: &Netns, name: &str, peer: &str, mtu: u32) -> Result<u32> {
        self.netlink.create_veth(&Veth {
            name,
            peer,
            peer_netns: Some(netns.as_fd()),
            mtu: Some(mtu),
            mac: None,
            peer_mac: None,
        })?;
        let index = self.netlink.link(name)?.index;
        self.netlink.set_up(index)?;
        // The `default` sysctls do not apply to interfaces that already exist.
        let setting = format!("net/ipv4/conf/{name}/rp_filter");
        self.router.sysctl(&[(&setting, "0")])?;
        if self.options.xdp {
            self.passes.extend(xdp_links::prepare_port(self.router, name, index)?);
            if netns.name().starts_with("member") {
                xdp_links::prepare_member(netns, peer)?;
            }
        }
        Ok(index)
    }

    fn add_addresses(&mut self, index: u32, v4: IpAddr, prefix_v4: u8, v6: IpAddr) -> Result<()> {
        self.netlink.add_address(&Address { index, address: v4, prefix: prefix_v4 })?;
        self.netlink.add_address(&Address { index, address: v6, prefix: 64 })?;
        Ok(())
    }
}

/// Returns functions that map a host byte to an IPv4 and an IPv6 address in a site's client network.
pub(crate) fn clients_of(site: usize) -> (impl Fn(u8) -> IpAddr + Copy, impl Fn(u8) -> IpAddr + Copy) {
    (v4(198, 18, site as u8, 0), v6(0, site as u16))
}

/// Returns the index of the site that a client address belongs to.
pub(crate) fn site_of_client(address: IpAddr) -> usize {
    match address {
        IpAddr::V4(address) => address.octets()[2].into(),
        IpAddr::V6(address) => address.segments()[2].into(),
    }
}

/// Returns a function that maps a host byte to an address in an IPv4 network.
fn v4(a: u8, b: u8, c: u8, _: u8) -> impl Fn(u8) -> IpAddr + Copy {
    move |d| IpAddr::V4(Ipv4Addr::new(a, b, c, d))
}

/// Returns a function that maps a host byte to an address in an IPv6 network.
fn v6(site: u16, subnet: u16) -> impl Fn(u8) -> IpAddr + Copy {
    move |host| IpAddr::V6(Ipv6Addr::new(0xfd00, site, subnet, 0, 0, 0, 0, host.into()))
}

/// Drops ICMP packets and ICMPv6 errors before the host's IP stack sees them. Neighbour discovery still works.
pub fn filter_icmp(host: &Netns) -> Result<()> {
    /// `TC_ACT_SHOT`, and `TC_ACT_UNSPEC` as a classic program returns it.
    const DROP: u32 = 2;
    const PASS: u32 = u32::MAX;
    let op = |code, jt, jf, k| BpfInstruction { code, jt, jf, k };
    let program = vec![
        op(LD_H_ABS, 0, 0, 12),
        op(JEQ, 0, 2, 0x0800),
        op(LD_B_ABS, 0, 0, 23),
        op(JEQ, 6, 5, 1),
        op(JEQ, 0, 4, 0x86dd),
        op(LD_B_ABS, 0, 0, 20),
        op(JEQ, 0, 2, 58),
        // ICMPv6 errors are types below 128 (RFC 4443 §2.1).
        op(LD_B_ABS, 0, 0, 54),
        op(JGE, 0, 1, 128),
        op(RET, 0, 0, PASS),
        op(RET, 0, 0, DROP),
    ];
    let mut netlink = host.netlink()?;
    let index = netlink.link(INTERFACE)?.index;
    netlink.ensure_clsact(index)?;
    Ok(netlink.add_bpf_filter(&BpfFilter { index, priority: 1, handle: 1, program })?)
}
