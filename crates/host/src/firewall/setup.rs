//! The parts on the host that lead a first packet through its firewall.
//!
//! The tables, the device and its routes end with the process. The routing rules and the filters on `lo` outlive a killed
//! daemon, and then match nothing.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::os::fd::AsFd as _;

use anyhow::Context as _;
use ipnet::IpNet;
use phalanx_config::{Config, ForwarderKind};
use phalanx_forwarder::firewall::{MAX_INTERFACES, Marks};
use phalanx_forwarder::{Forwarder, ServiceSettings};
use phalanx_linux::{
    Address, AddressPorts, DetourRules, Entrance, Family, HiddenRoutes, InputDetour, KERNEL, LOCAL_TABLE,
    LOOPBACK, LateClose, Netlink, NetworkLink, NextHop, Route, RouteKind, Tun, bond_port_macs,
};

use super::OWN_TABLES;
use super::probe::{ProbeEntrance, ProbeRoute};
use super::return_path::{Asker, ReturnPath};
use crate::local_delivery::enable_ipv6;
use crate::local_delivery::interface_settings::InterfaceSettings;
use crate::local_delivery::redirect::is_neighbour;

/// The device of the VIPs' local routes. The kernel fills in the first free number.
const DEVICE: &str = "phx-fw%d";

/// The device's group and the table of the IPv6 routes: "PP" in ASCII.
const TAG: u32 = 0x5050;

/// The table in which the hairpin repeats its IPv4 routes, because the VIPs' hidden routes hide the whole local table.
pub(crate) const UNMARKED_TABLE: u32 = TAG + 1;

/// The metric of the hidden routes. That of a real address is lower, and that of the hairpin's routes higher.
const METRIC: u32 = 5;

/// The bit of the mark is one that kube-proxy, Calico, Cilium and Tailscale leave free.
const HIDDEN: HiddenRoutes =
    HiddenRoutes { mark: 0x2000, group: TAG, ipv6_table: TAG, unmarked_table: UNMARKED_TABLE };

/// What the services need from the host.
#[derive(Debug, Default)]
pub(super) struct Needs {
    /// The ports of the services that the firewall applies to.
    pub(super) asked: Vec<AddressPorts>,
    /// The ports of the other services on the same VIPs.
    exempt: Vec<AddressPorts>,
    /// Further addresses that need a route, for a probe.
    pub(super) probed: BTreeSet<IpAddr>,
    /// See [`super::Firewall::set_balanced`].
    pub(super) members: Vec<[u8; 6]>,
    pub(super) served: BTreeSet<IpAddr>,
    pub(super) has_nat: bool,
}

impl Needs {
    pub(super) fn set_services<'a>(&mut self, services: impl IntoIterator<Item = &'a ServiceSettings>) {
        self.asked.clear();
        self.exempt.clear();
        for service in services {
            let ports = AddressPorts {
                address: service.address,
                protocol: service.protocol,
                range: service.port..=service.last_port,
            };
            if service.asks_firewall {
                self.asked.push(ports);
            } else if ports.range != (0..=u16::MAX) {
                // A service with all ports gets only those that no other has, so it is no exception from one.
                self.exempt.push(ports);
            }
        }
        let vips = self.vips();
        self.exempt.retain(|ports| vips.contains(&ports.address));
    }

    /// Adds the ports of `services`, and drops the exemptions that they do not share. Returns true if either has changed.
    pub(super) fn add_services<'a>(
        &mut self,
        services: impl IntoIterator<Item = &'a ServiceSettings>,
    ) -> bool {
        let mut next = Self::default();
        next.set_services(services);
        let before = (self.asked.len(), self.exempt.len());
        let (asked, exempt): (HashSet<_>, HashSet<_>) =
            (self.asked.iter().collect(), next.exempt.iter().collect());
        next.asked.retain(|ports| !asked.contains(ports));
        self.asked.append(&mut next.asked);
        self.exempt.retain(|ports| exempt.contains(ports));
        before != (self.asked.len(), self.exempt.len())
    }

    pub(super) fn vips(&self) -> BTreeSet<IpAddr> {
        self.asked.iter().map(|ports| ports.address).collect()
    }
}

/// Owns the parts, and removes them on drop.
pub(super) struct Setup {
    netlink: Netlink,
    /// `forwarder.interfaces`.
    interfaces: Vec<String>,
    kind: ForwarderKind,
    marks: Marks,
    table_name: String,
    detour: InputDetour,
    device: Option<Device>,
    asker: Option<Asker>,
    return_path: ReturnPath,
    settings: InterfaceSettings,
    /// The forwarder's interfaces that exist, each with its position in `interfaces`.
    links: Vec<(u8, NetworkLink)>,
    /// Initially true, because a killed daemon leaves its rules behind.
    may_have_rules: bool,
}

struct Device {
    tun: Tun,
    /// After a crash, a kernel worker empties the BPF tail call table that passes packets to the firewall. The kernel sleeps
    /// while it removes this device, so that worker runs before the nftables tables are removed.
    _late_close: LateClose,
    index: u32,
    /// The VIPs that have a route through it.
    routed: BTreeSet<IpAddr>,
}

impl Setup {
    /// Changes nothing until [`Self::apply`] or [`Self::remove`].
    pub(super) fn new(config: &Config) -> anyhow::Result<Self> {
        let port = config.cluster.handoff_port;
        let table_name = format!("{OWN_TABLES}-firewall-{port}");
        Ok(Self {
            netlink: Netlink::open()?,
            interfaces: config.forwarder.interfaces.clone(),
            kind: config.forwarder.kind,
            marks: Marks::of(port),
            detour: InputDetour::new(&table_name),
            table_name,
            device: None,
            asker: None,
            return_path: ReturnPath::new(port),
            settings: InterfaceSettings::default(),
            links: Vec::new(),
            may_have_rules: true,
        })
    }

    /// Installs or repairs every part. After an error it goes on with the others, and returns the first.
    pub(super) fn apply(&mut self, needs: &Needs, forwarder: &dyn Forwarder) -> anyhow::Result<()> {
        let result = if needs.asked.is_empty() && needs.probed.is_empty() {
            self.remove();
            Ok(())
        } else {
            self.prepare_host(needs, forwarder)
        };
        // Even without a service, because loading the programs for the first one would delay a reload.
        let asker = match self.asker.take() {
            Some(asker) => asker,
            None => forwarder.ask_firewall().context("cannot load the forwarder's programs")?.into(),
        };
        let asker = self.asker.insert(asker);
        let Some(device) = &self.device else { return result };
        let filters = self.return_path.apply(&mut self.netlink, asker, &self.links, device.index);
        result.and(filters.context("cannot add the tc filters on lo"))
    }

    fn prepare_host(&mut self, needs: &Needs, forwarder: &dyn Forwarder) -> anyhow::Result<()> {
        self.may_have_rules = true;
        let links = self.netlink.links()?;
        let addresses = self.netlink.addresses()?;
        let own: Vec<IpAddr> =
            addresses.iter().map(|own| own.address).filter(|own| !own.is_loopback()).collect();
        forwarder.set_host_addresses(&own);
        let named = (0..MAX_INTERFACES).zip(&self.interfaces).filter_map(|(position, name)| {
            Some((position, links.iter().find(|link| link.name == *name && !link.loopback)?.clone()))
        });
        self.links = named.collect();
        let vips = &needs.vips() | &needs.probed;
        let rules = self.detour_rules(needs, &links, &addresses);
        let tables = self.detour.set(&rules).map_err(anyhow::Error::from);
        let routes = self.keep_arp_silent(&vips, &links, &addresses).and_then(|()| self.route(&vips, &links));
        tables.and(routes)
    }

    fn detour_rules(&self, needs: &Needs, links: &[NetworkLink], addresses: &[Address]) -> DetourRules {
        let mut entrances = Vec::new();
        for (position, link) in &self.links {
            // Raw sockets and XDP also receive the frames of their interfaces' VLANs.
            let vlans = links.iter().filter(|vlan| {
                self.kind != ForwarderKind::Tc
                    && vlan.kind.as_deref() == Some("vlan")
                    && vlan.lower == Some(link.index)
                    && !self.interfaces.contains(&vlan.name)
            });
            let mark = self.marks.admitted(*position);
            let entrance = |link: &NetworkLink| {
                // A `balance-alb` bond gives each neighbour the address of one of its ports.
                let macs = [vec![link.mac?], bond_port_macs(links, link.index)].concat();
                Some(Entrance { index: link.index, macs, mark })
            };
            entrances.extend([link].into_iter().chain(vlans).filter_map(entrance));
        }
        let vips = needs.vips();
        let own = addresses.iter().map(|own| own.address).chain(needs.served.iter().copied());
        DetourRules {
            routing_mark: HIDDEN.mark,
            mark_without_df: if self.kind.is_in_kernel() { Marks::WITHOUT_DF } else { 0 },
            entrances,
            ports: needs.asked.clone(),
            exempt_ports: needs.exempt.clone(),
            senders: needs.members.iter().copied().map(phalanx_linux::Mac).collect(),
            served: needs.served.clone(),
            translated: needs.has_nat.then(|| own.filter(|own| vips.contains(own)).collect()),
            cleared_marks: if self.kind.is_in_kernel() { Vec::new() } else { self.injected_marks() },
        }
    }

    fn injected_marks(&self) -> Vec<u32> {
        self.links.iter().map(|(position, _)| self.marks.injected(*position)).collect()
    }

    /// ARP reads the local routes too, to answer a request and to choose its own sender.
    fn keep_arp_silent(
        &mut self,
        vips: &BTreeSet<IpAddr>,
        links: &[NetworkLink],
        addresses: &[Address],
    ) -> anyhow::Result<()> {
        let vips: Vec<IpAddr> = vips.iter().copied().filter(IpAddr::is_ipv4).collect();
        for link in links.iter().filter(|link| link.ethernet && !link.loopback && !vips.is_empty()) {
            let is_on_subnet =
                |own: &Address| own.index == link.index && vips.iter().any(|vip| is_neighbour(own, *vip));
            if self.interfaces.contains(&link.name) || addresses.iter().any(is_on_subnet) {
                self.settings.keep_arp_silent(&mut self.netlink, link)?;
            }
        }
        Ok(())
    }

    /// Makes the VIPs local for marked packets.
    fn route(&mut self, vips: &BTreeSet<IpAddr>, links: &[NetworkLink]) -> anyhow::Result<()> {
        // The rules come first, because a route that they do not hide would open this host's own ports at the VIP.
        for family in [Family::V4, Family::V6] {
            if vips.iter().any(|vip| Family::of(*vip) == family)
                && let Err(error) = self.netlink.add_hiding_rules(family, &HIDDEN)
            {
                self.device = None;
                return Err(error.into());
            }
        }
        let is_up = |device: &Device| links.iter().any(|link| link.index == device.index && link.up);
        let device = match self.device.take().filter(is_up) {
            Some(device) => device,
            None => Device::open(&mut self.netlink)?,
        };
        let Device { tun, index, routed, .. } = self.device.insert(device);
        if vips.iter().any(IpAddr::is_ipv6) {
            // Adding the route fails, if this does.
            let _ = enable_ipv6(tun.name());
        }
        for vip in routed.difference(vips) {
            let _ = self.netlink.delete_route(&local_route(*vip, *index));
        }
        routed.clone_from(vips);
        let mut result = Ok(());
        for vip in vips {
            match self.netlink.add_route(&local_route(*vip, *index)) {
                Err(error) if !error.is_exists() => result = Err(error.into()),
                Ok(()) | Err(_) => {}
            }
        }
        result
    }

    /// What a probe needs, if the host is set up.
    pub(super) fn probe_route(&self) -> Option<ProbeRoute> {
        let entrances = self.links.iter().filter(|(_, link)| link.running);
        let entrances = entrances.filter_map(|(position, link)| {
            Some(ProbeEntrance { index: link.index, mac: link.mac?, mark: self.marks.injected(*position) })
        });
        Some(ProbeRoute {
            table_name: format!("{}-probe", self.table_name),
            entrances: entrances.collect(),
            routing_mark: HIDDEN.mark,
            mark: self.marks.probed(),
            device: self.device.as_ref()?.tun.as_fd().try_clone_to_owned().ok()?.into(),
        })
    }

    /// Removes every part.
    pub(super) fn remove(&mut self) {
        if !std::mem::take(&mut self.may_have_rules) {
            return;
        }
        // The routes must go before the rule that hides them, also while a probe keeps the device open.
        if let Some(device) = self.device.take() {
            let _ = self.netlink.set_down(device.index);
        }
        let _ = self.detour.set(&DetourRules::default());
        self.return_path.remove(&mut self.netlink);
        remove_rules(&mut self.netlink);
        // The VIPs of this host's own servers need the same settings, and may outlive the daemon.
        let is_vip =
            |own: &Address| own.index == LOOPBACK && own.address.is_ipv4() && !own.address.is_loopback();
        if self.netlink.addresses().is_ok_and(|addresses| !addresses.iter().any(is_vip)) {
            self.settings.restore();
        }
    }
}

impl Drop for Setup {
    fn drop(&mut self) {
        self.remove();
    }
}

impl Device {
    fn open(netlink: &mut Netlink) -> anyhow::Result<Self> {
        let tun = Tun::open(DEVICE)?;
        let index = netlink.link(tun.name())?.index;
        netlink.set_group(index, HIDDEN.group)?;
        netlink.disable_link_local_address(index)?;
        netlink.set_up(index)?;
        Ok(Self { _late_close: LateClose::new(&tun)?, tun, index, routed: BTreeSet::new() })
    }
}

/// Removes the routing rules and filters that a killed member has left. Returns true if there were any.
pub fn remove(config: &Config) -> bool {
    Netlink::open().is_ok_and(|mut netlink| {
        ReturnPath::new(config.cluster.handoff_port).remove(&mut netlink) | remove_rules(&mut netlink)
    })
}

/// Removes the rules, unless another member on this host still has routes that they hide.
fn remove_rules(netlink: &mut Netlink) -> bool {
    let is_in_use = |link: &NetworkLink| link.up && link.name.starts_with(DEVICE.trim_end_matches("%d"));
    if netlink.links().is_ok_and(|links| links.iter().any(is_in_use)) {
        return false;
    }
    [Family::V4, Family::V6]
        .map(|family| netlink.delete_hiding_rules(family, &HIDDEN).unwrap_or(false))
        .contains(&true)
}

/// systemd-networkd removes other programs' routes, but not those that look like the kernel's.
fn local_route(vip: IpAddr, device: u32) -> Route {
    Route {
        kind: RouteKind::Local,
        table: if vip.is_ipv4() { LOCAL_TABLE } else { HIDDEN.ipv6_table },
        protocol: KERNEL,
        metric: Some(METRIC),
        ..Route::new(vip, IpNet::from(vip).prefix_len(), vec![NextHop::direct(device)])
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::ops::RangeInclusive;
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;

    fn asking(ports: RangeInclusive<u16>) -> ServiceSettings {
        ServiceSettings {
            address: Ipv4Addr::new(192, 0, 2, 1).into(),
            port: *ports.start(),
            last_port: *ports.end(),
            protocol: 6,
            affinity: None,
            allowed_sources: Arc::default(),
            denied_sources: Arc::default(),
            direct_clients: Arc::default(),
            source: None,
            mss: None,
            idle: Duration::ZERO,
            dormant: Duration::ZERO,
            linger: Duration::ZERO,
            reset_linger: Duration::ZERO,
            half_open: Duration::ZERO,
            is_stateless: false,
            asks_firewall: true,
            has_picks: false,
            replicate_syn: false,
            fragment: false,
        }
    }

    fn bypassing(ports: RangeInclusive<u16>) -> ServiceSettings {
        ServiceSettings { asks_firewall: false, ..asking(ports) }
    }

    #[test]
    fn firewall_applies_to_the_present_and_the_next_services_during_a_reload() {
        const ALL: RangeInclusive<u16> = 0..=u16::MAX;
        const WEB: RangeInclusive<u16> = 80..=80;
        const TLS: RangeInclusive<u16> = 443..=443;
        let ranges = |ports: &[AddressPorts]| ports.iter().map(|one| one.range.clone()).collect::<Vec<_>>();
        let with_exemption = || vec![asking(ALL), bypassing(WEB)];
        // The present and the next services; whether the needs change, and the asked and the exempt ports.
        for (present, next, expected) in [
            (vec![asking(WEB)], vec![asking(WEB)], (false, vec![WEB], vec![])),
            (vec![asking(WEB)], vec![asking(TLS)], (true, vec![WEB, TLS], vec![])),
            (vec![asking(WEB)], vec![], (false, vec![WEB], vec![])),
            (vec![asking(WEB)], vec![bypassing(WEB)], (false, vec![WEB], vec![])),
            (vec![asking(ALL)], with_exemption(), (false, vec![ALL], vec![])),
            (with_exemption(), with_exemption(), (false, vec![ALL], vec![WEB])),
            (with_exemption(), vec![asking(ALL)], (true, vec![ALL], vec![])),
            (with_exemption(), vec![asking(ALL), asking(WEB)], (true, vec![ALL, WEB], vec![])),
        ] {
            let mut needs = Needs::default();
            needs.set_services(&present);
            let has_changed = needs.add_services(&next);
            let actual = (has_changed, ranges(&needs.asked), ranges(&needs.exempt));
            assert_eq!(actual, expected, "from {present:?} to {next:?}");
        }
    }
}
