//! Sets this host up as a backend of the services with `backends = "members"`, and undoes that.
//!
//! ```text
//!   client ─► a member's forwarder ─► phx-in, eth0 or phx-decap ─► VIP on lo ─► server
//!   program on this host ─► rule before the local table ─► hairpin ─► this member's forwarder ─► any member's server
//! ```
//! With the VIP on `lo`, the kernel would deliver the host's own connections to its own server, even a failed or drained
//! one. The hairpin balances them like any others. Its routes end with the process, and the local table then applies,
//! except to a VIP with one active member: that is unreachable, because this host's server may be on standby.
//!
//! A standby also routes the packets of its containers and of other networks to the VIP, as a host without the VIP would.
//! It exempts them and its own from destination NAT, which would lead them to a port that one of its containers publishes.
//! The same holds for the frames of guests that only cross its bridge.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use phalanx_config::Config;
use phalanx_forwarder_rawsock::STATIC_POD_HANDOFF_PORT;
use phalanx_linux::{
    Address, Exemption, Exemptions, Family, KERNEL, LOOPBACK, Mac, NatExemptions, Netlink, NetworkLink,
    Route, RouteKind,
};
use phalanx_status::{Code, Problems, Reporter, Severity, condition, lock};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::local_delivery::DELIVERY_INTERFACES;
use crate::local_delivery::interface_settings::InterfaceSettings;
use crate::local_delivery::redirect::is_neighbour;
use crate::node::TunnelEnd;
use crate::{Hairpin, open_sockets};

/// The interval at which the setup is repaired, because network managers remove what they do not know.
const REPAIR_EVERY: Duration = Duration::from_secs(2);

/// How long an expiring VIP outlives a killed daemon. Two repairs may be late.
const LIFETIME: Duration = Duration::from_secs(7);

/// How long an expiring VIP stays for the server's connections after an orderly exit, so that a restart breaks none.
const LIFETIME_AFTER_EXIT: Duration = Duration::from_secs(300);

/// The longest that the thread waits before it notices a new hairpin device, or that it should end.
const IDLE_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// The metric of the unreachable routes, which is above the hairpin's in both families.
const UNREACHABLE_METRIC: u32 = 4096;

/// What the services on the members need from this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// The services' VIPs.
    pub vips: BTreeSet<IpAddr>,
    /// Those of `vips` that have a service with one active member.
    pub exclusive: BTreeSet<IpAddr>,
    /// Those of `exclusive` whose active member is another one.
    pub standby: BTreeSet<IpAddr>,
    /// The VIPs of other services whose backend on this host has been out of service. If they are on `lo`, they get only
    /// the hairpin.
    pub bypassed: BTreeSet<IpAddr>,
    /// The members' addresses, if a service uses GUE.
    pub tunnel_senders: Option<HashSet<IpAddr>>,
    /// The member has joined, so it knows all services and its forwarder serves them.
    pub has_joined: bool,
    /// The cookie that authenticates hand-offs.
    pub cookie: u64,
}

impl Needs {
    fn is_empty(&self) -> bool {
        self.vips.is_empty() && self.bypassed.is_empty()
    }
}

/// Owns the setup. Dropping it undoes the setup, except for the VIPs on which the server still has connections.
pub struct OwnServerSetup {
    state: Arc<Mutex<State>>,
    needs: Needs,
    has_thread: bool,
}

struct State {
    netlink: Netlink,
    reporter: Reporter,
    member: IpAddr,
    /// `forwarder.interfaces`.
    interfaces: Vec<String>,
    /// See [`tag`].
    tag: u32,
    /// The VIPs expire without the daemon.
    expires: bool,
    needs: Needs,
    /// The VIPs that have an unreachable route.
    guarded: BTreeSet<IpAddr>,
    settings: InterfaceSettings,
    hairpin: Hairpin,
    nat_exemptions: NatExemptions,
    /// The last change of `nat_exemptions` has failed.
    lacks_exemptions: bool,
    tunnel_end: Option<TunnelEnd>,
    /// Why clients' packets do not reach the server, by VIP.
    obstacles: BTreeMap<IpAddr, String>,
}

impl OwnServerSetup {
    /// Changes nothing until [`Self::set_needs`].
    pub fn new(config: &Config, problems: &Problems) -> anyhow::Result<Self> {
        let state = State {
            netlink: Netlink::open()?,
            reporter: problems.reporter(),
            member: config.member.address,
            interfaces: config.forwarder.interfaces.clone(),
            tag: tag(config),
            // `kubeadm reset` kills the static pod, and the node must then reach the other nodes through the VIP.
            expires: config.cluster.handoff_port == STATIC_POD_HANDOFF_PORT,
            needs: Needs::default(),
            guarded: BTreeSet::new(),
            settings: InterfaceSettings::default(),
            hairpin: Hairpin::in_table(
                SocketAddr::new(config.member.address, config.cluster.handoff_port),
                tag(config),
            ),
            nat_exemptions: NatExemptions::new(format!("phalanx-{}", config.cluster.handoff_port)),
            lacks_exemptions: false,
            tunnel_end: None,
            obstacles: BTreeMap::new(),
        };
        Ok(Self { state: Arc::new(Mutex::new(state)), needs: Needs::default(), has_thread: false })
    }

    /// Changes the host before it returns, so that the first health check finds the VIP.
    pub fn set_needs(&mut self, needs: Needs) {
        if needs == self.needs {
            return;
        }
        if !self.has_thread && !needs.is_empty() {
            let state = Arc::downgrade(&self.state);
            let thread = std::thread::Builder::new().name("own-server".to_owned());
            self.has_thread = thread.spawn(move || run(&state)).is_ok();
        }
        let mut state = lock(&self.state);
        state.needs.clone_from(&needs);
        state.apply();
        self.needs = needs;
    }

    /// Returns the host's addresses.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        lock(&self.state).netlink.addresses().unwrap_or_default().iter().map(|own| own.address).collect()
    }

    /// Returns why clients' packets to `vip` do not reach this host's server.
    pub fn obstacle(&self, vip: IpAddr) -> Option<String> {
        lock(&self.state).obstacles.get(&vip).cloned()
    }
}

impl Drop for OwnServerSetup {
    fn drop(&mut self) {
        if self.needs.is_empty() {
            return;
        }
        // The other members go on forwarding these connections, so that a restart of the daemon breaks none.
        let in_use = &self.needs.vips & &open_sockets::local_addresses();
        let State { netlink, tag, expires, needs, guarded, settings, .. } = &mut *lock(&self.state);
        *needs = Needs::default();
        for vip in guarded.difference(&in_use) {
            let _ = netlink.delete_route(&unreachable(*vip, *tag));
            let _ = netlink.deliver_local_address(*vip);
        }
        if guarded.is_disjoint(&in_use) {
            remove_rules(netlink, *tag);
        }
        remove_addresses(netlink, *tag, &in_use);
        for vip in in_use.iter().filter(|_| *expires) {
            let _ = netlink.add_passive_address(&on_loopback(*vip), *tag, Some(LIFETIME_AFTER_EXIT));
        }
        if in_use.is_empty() {
            settings.restore();
        } else {
            tracing::info!(
                vips = in_use.len(),
                "VIPs stay on lo for the server's open connections (undo with `phalanx detach`)"
            );
        }
    }
}

/// Removes the VIPs and rules that a member has left on its host. Returns true if there were any.
pub fn remove(config: &Config) -> bool {
    Netlink::open().is_ok_and(|mut netlink| {
        remove_rules(&mut netlink, tag(config))
            | remove_addresses(&mut netlink, tag(config), &BTreeSet::new())
    })
}

/// Returns the metric of this member's addresses, which is also the number of its routing table. It has "PX" in ASCII
/// and the hand-off port, in which members on one host differ.
fn tag(config: &Config) -> u32 {
    0x5058_0000 | u32::from(config.cluster.handoff_port)
}

/// Relays the host's own packets and repairs the setup, until the [`OwnServerSetup`] is dropped.
fn run(state: &Weak<Mutex<State>>) {
    let mut repair_at = Instant::now() + REPAIR_EVERY;
    while let Some(shared) = state.upgrade() {
        let mut state = lock(&shared);
        if repair_at <= Instant::now() && !state.needs.is_empty() {
            repair_at = Instant::now() + REPAIR_EVERY;
            state.apply();
        }
        let cookie = state.needs.cookie;
        state.hairpin.relay(cookie);
        let device = state.hairpin.descriptor().and_then(|device| device.try_clone_to_owned().ok());
        drop(state);
        drop(shared);
        let mut polls: Vec<_> = device.iter().map(|device| PollFd::new(device, PollFlags::IN)).collect();
        let _ = poll(&mut polls, Some(&IDLE_WAIT));
    }
}

impl State {
    /// Makes the host match the needs, and reports what is missing.
    fn apply(&mut self) {
        let addresses = self.netlink.addresses().unwrap_or_default();
        let bypassed = self.needs.bypassed.iter().filter(|vip| addresses.contains(&on_loopback(**vip)));
        let vips: BTreeSet<IpAddr> = self.needs.vips.iter().chain(bypassed).copied().collect();
        let shared = self.prepare_interfaces(&vips, &addresses).and_then(|()| self.end_tunnels());
        self.obstacles.clear();
        for &vip in &self.needs.vips {
            let address = on_loopback(vip);
            let obstacle = match &shared {
                Err(error) => Some(format!("{error:#}")),
                Ok(()) if addresses.contains(&address) && !self.expires => None,
                Ok(()) => self
                    .netlink
                    .add_passive_address(&address, self.tag, self.expires.then_some(LIFETIME))
                    .err()
                    .map(|error| error.to_string()),
            };
            self.obstacles.extend(obstacle.map(|why| (vip, format!("its host is not set up: {why}"))));
        }
        let problem = self
            .obstacles
            .first_key_value()
            .map(|(vip, why)| format!("this member's server gets no connections to {vip}, because {why}"));
        let mut result = self.guard_standby().and_then(|()| self.route_past_standby(&addresses));
        // Before it has joined, the member may not know the services for which its predecessor kept a VIP.
        if self.needs.has_joined {
            remove_addresses(&mut self.netlink, self.tag, &self.needs.vips);
            if vips.is_empty() {
                remove_rules(&mut self.netlink, self.tag);
                self.settings.restore();
            }
            result = result.and(self.route_own_connections(&vips, &addresses));
        }
        let own_programs = |error| {
            format!(
                "programs and containers on this host reach only its own server through the VIPs: {error:#}"
            )
        };
        let problem = problem.or_else(|| result.err().map(own_programs));
        let incomplete = |detail: String| {
            condition!(Code::HostSetup, Severity::Warning, "cannot set this host up as a backend", detail)
        };
        self.reporter.report(Instant::now(), problem.map(incomplete));
    }

    /// Prepares the forwarder's interfaces, and all others on the subnet of an IPv4 VIP. The kernel answers NDP only for
    /// the addresses of the receiving interface, and has no reverse path filter for IPv6.
    fn prepare_interfaces(&mut self, vips: &BTreeSet<IpAddr>, addresses: &[Address]) -> anyhow::Result<()> {
        let vips: Vec<IpAddr> = vips.iter().copied().filter(IpAddr::is_ipv4).collect();
        if vips.is_empty() {
            return Ok(());
        }
        for link in self.netlink.links()?.iter().filter(|link| link.ethernet && !link.loopback) {
            let is_on_subnet =
                |own: &Address| own.index == link.index && vips.iter().any(|vip| is_neighbour(own, *vip));
            if self.interfaces.contains(&link.name) || addresses.iter().any(is_on_subnet) {
                self.settings.apply(&mut self.netlink, link)?;
            }
        }
        Ok(())
    }

    fn end_tunnels(&mut self) -> anyhow::Result<()> {
        let Some(senders) = &self.needs.tunnel_senders else {
            self.tunnel_end = None;
            return Ok(());
        };
        if self.tunnel_end.is_none() {
            self.tunnel_end = TunnelEnd::start()?;
        }
        if let Some(tunnel_end) = &self.tunnel_end {
            tunnel_end.accept(senders.clone(), self.needs.vips.iter().copied().collect());
        }
        Ok(())
    }

    /// Makes the exclusive VIPs unreachable for this host's programs whenever the hairpin is missing.
    fn guard_standby(&mut self) -> anyhow::Result<()> {
        // The previous daemon may have left a route for any of the VIPs.
        let before = &std::mem::replace(&mut self.guarded, self.needs.exclusive.clone()) | &self.needs.vips;
        for vip in before.difference(&self.needs.exclusive) {
            let _ = self.netlink.delete_route(&unreachable(*vip, self.tag));
        }
        for vip in &self.needs.exclusive {
            self.netlink.replace_route(&unreachable(*vip, self.tag))?;
        }
        self.add_rules(&self.needs.exclusive.iter().copied().collect::<Vec<_>>())
    }

    /// Has the host route packets to the VIPs of its standby servers, except those that members deliver to it.
    fn route_past_standby(&mut self, addresses: &[Address]) -> anyhow::Result<()> {
        for vip in self.needs.vips.difference(&self.needs.standby) {
            self.netlink.deliver_local_address(*vip)?;
        }
        let mut exemptions = Exemptions::new();
        for &vip in &self.needs.standby {
            let mut local_on: BTreeSet<String> = DELIVERY_INTERFACES.map(str::to_owned).into();
            local_on.extend(self.interfaces.iter().cloned());
            for own in addresses.iter().filter(|own| is_neighbour(own, vip) || own.address == self.member) {
                let link = self.netlink.link_by_index(own.index)?;
                if vip.is_ipv6()
                    && is_neighbour(own, vip)
                    && let Err(error) = self.settings.keep_ipv6_sources(&link)
                {
                    tracing::debug!(interface = link.name, %error, "cannot set use_oif_addrs_only");
                }
                local_on.extend((!link.loopback).then_some(link.name));
            }
            if vip.is_ipv6() {
                // An IPv6 address on `lo` brings a route in the main table that rejects its packets.
                let _ = self
                    .netlink
                    .delete_route(&Route { protocol: KERNEL, ..Route::new(vip, 128, Vec::new()) });
            }
            self.netlink.route_local_address(vip, &local_on)?;
            let bridges = bridges_among(&mut self.netlink, &local_on);
            exemptions.insert(vip, Exemption { translated_on: local_on, bridges });
        }
        // Most hosts with NAT publish no port on the VIP, so an old kernel is no problem of the cluster.
        let result = self.nat_exemptions.set(&exemptions);
        if let Err(error) = &result
            && !self.lacks_exemptions
        {
            tracing::warn!(%error, "cannot exempt the VIPs of standby servers from destination NAT");
        }
        self.lacks_exemptions = result.is_err();
        Ok(())
    }

    /// Puts this member's table before the local one, in the families of `vips`.
    fn add_rules(&mut self, vips: &[IpAddr]) -> anyhow::Result<()> {
        for family in [Family::V4, Family::V6] {
            if vips.iter().any(|vip| Family::of(*vip) == family) {
                self.netlink.add_output_table(family, self.tag)?;
            }
        }
        Ok(())
    }

    fn route_own_connections(
        &mut self,
        vips: &BTreeSet<IpAddr>,
        addresses: &[Address],
    ) -> anyhow::Result<()> {
        let source = |vip: &IpAddr| {
            let usable = addresses.iter().filter(|own| {
                let is_link_local =
                    matches!(own.address, IpAddr::V6(address) if address.is_unicast_link_local());
                own.address.is_ipv4() == vip.is_ipv4()
                    && !(own.address.is_loopback() || is_link_local || vips.contains(&own.address))
            });
            let best = usable.min_by_key(|own| (!is_neighbour(own, *vip), own.address != self.member))?;
            Some((*vip, best.address))
        };
        let routes: BTreeMap<IpAddr, IpAddr> = vips.iter().filter_map(source).collect();
        self.hairpin.set_routes(&mut self.netlink, &routes);
        anyhow::ensure!(
            !self.hairpin.has_failed(),
            "cannot route them through a TUN device; check /dev/net/tun"
        );
        self.add_rules(&routes.into_keys().collect::<Vec<_>>())
    }
}

fn on_loopback(vip: IpAddr) -> Address {
    Address { index: LOOPBACK, address: vip, prefix: IpNet::from(vip).prefix_len() }
}

fn unreachable(vip: IpAddr, table: u32) -> Route {
    let to_vip = Route::new(vip, IpNet::from(vip).prefix_len(), Vec::new());
    Route { kind: RouteKind::Unreachable, table, metric: Some(UNREACHABLE_METRIC), ..to_vip }
}

/// Removes this member's VIPs and their routes and rules, except those to `keep`. Returns true if it removed any.
fn remove_addresses(netlink: &mut Netlink, tag: u32, keep: &BTreeSet<IpAddr>) -> bool {
    let own = netlink.passive_addresses(tag).unwrap_or_default();
    let mut has_removed = false;
    for own in own.iter().filter(|own| !keep.contains(&own.address)) {
        has_removed |= netlink.delete_address(own).is_ok();
        let _ = netlink.delete_route(&unreachable(own.address, tag));
        let _ = netlink.deliver_local_address(own.address);
    }
    has_removed
}

fn remove_rules(netlink: &mut Netlink, tag: u32) -> bool {
    netlink.delete_output_table(Family::V4, tag) | netlink.delete_output_table(Family::V6, tag)
}

/// Returns the bridges among these interfaces, each with the destination MAC addresses of the frames for this host.
fn bridges_among(netlink: &mut Netlink, names: &BTreeSet<String>) -> BTreeMap<u32, Vec<Mac>> {
    let links: Vec<NetworkLink> = names.iter().filter_map(|name| netlink.link(name).ok()).collect();
    // What the member delivers to its own server returns on the bridge with the address of a delivery interface.
    let delivery = links.iter().filter(|link| DELIVERY_INTERFACES.contains(&link.name.as_str()));
    let delivery_macs: Vec<Mac> = delivery.filter_map(|link| link.mac).collect();
    let bridges = links.iter().filter(|link| link.is_bridge());
    bridges.map(|bridge| (bridge.index, bridge.mac.iter().chain(&delivery_macs).copied().collect())).collect()
}
