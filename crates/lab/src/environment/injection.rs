//! Applies the faults of the environment to the lab's network, and removes them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd as _;

use anyhow::{Context as _, Result, bail, ensure};
use phalanx_linux::{Route, RouteKind, Veth};

use super::{Channel, Fault};
use crate::fault_injection::LinkFault;
use crate::network::{CLIENT_BRIDGE, CLIENT_INTERFACE, CLIENT_MTU, Host, INTERFACE, Topology, World};

/// An MTU below the clients', as on an overlay network.
const SMALL_MTU: u32 = 1400;

/// The share of frames that a lossy link drops, in percent.
const LOSS_PERCENT: u32 = 7;

impl Channel {
    /// The configuration's default, which the lab's members use.
    const fn port(self) -> u16 {
        match self {
            Self::Gossip => 7946,
            Self::Quic => 7947,
            Self::HandOffs => 6081,
        }
    }
}

impl World {
    /// Returns true if the network has a LAN on which a backend can answer ARP for the VIP.
    fn has_arp_lan(&self) -> bool {
        self.options.topology == Topology::Arp && !self.options.ipv6 && !self.options.nat
    }

    /// Returns true if the network has what the fault needs.
    pub(crate) fn supports(&self, fault: Fault) -> bool {
        match fault {
            Fault::BackendArp(_) => self.has_arp_lan(),
            Fault::IsolateFromRouter(_) => self.options.topology == Topology::Arp,
            _ => true,
        }
    }

    /// Applies a fault of the network, or removes it.
    pub(crate) fn set_fault(&self, fault: Fault, is_active: bool) -> Result<()> {
        let (hosts, noun) =
            if fault.is_at_backend() { (&self.backends, "backend") } else { (&self.members, "member") };
        let mut hosts =
            hosts.iter().filter(|host| fault.target().is_none_or(|it| it == host.number)).peekable();
        hosts.peek().with_context(|| format!("there is no such {noun} in this lab"))?;
        hosts.try_for_each(|host| match fault {
            Fault::FilterSources(_) => {
                self.set_filter(host, &LinkFault::OwnSources([host.v4, host.v6]), is_active)
            }
            Fault::Block(channel, direction, _) => {
                self.set_filter(host, &LinkFault::Port(channel.port(), direction), is_active)
            }
            Fault::DropReplyRoute(_) => self.set_client_blackholes(host, is_active),
            Fault::DropSomeClients(_) => {
                let members = self.members.iter().flat_map(|member| [member.v4, member.v6]).collect();
                self.set_filter(host, &LinkFault::HalfOfSyns(members), is_active)
            }
            Fault::DropMemberRoutes(_) => {
                let others =
                    self.members.iter().filter(|other| other.number != host.number).chain(&self.backends);
                let prefixes: Vec<_> = others.flat_map(|other| [(other.v4, 32), (other.v6, 128)]).collect();
                set_routes(host, RouteKind::Unreachable, &prefixes, is_active)
            }
            Fault::SmallMemberMtu(_) => {
                let small = if self.options.mtu > CLIENT_MTU { CLIENT_MTU } else { SMALL_MTU };
                self.set_port_mtu(host, is_active.then_some(small))
            }
            Fault::SmallBackendMtu(_) => self.set_port_mtu(host, is_active.then_some(SMALL_MTU)),
            Fault::BackendArp(_) => self.set_answers_arp(host, is_active),
            Fault::IsolateFromRouter(_) => self.set_isolated_from_router(host, is_active),
            Fault::LossyLink(_) => self.set_filter(host, &LinkFault::Loss(LOSS_PERCENT), is_active),
            Fault::HangDisk(_) => bail!("{fault} is no fault of the network"),
        })
    }

    fn set_filter(&self, host: &Host, filter: &LinkFault, is_active: bool) -> Result<()> {
        let mut netlink = self.router_of(host).netlink()?;
        if is_active { filter.begin(&mut netlink, host.port) } else { filter.end(&mut netlink, host.port) }
    }

    fn set_isolated_from_router(&self, member: &Host, is_active: bool) -> Result<()> {
        let port = member.client_port.context("this needs --topology arp")?;
        let mut switch = self.router.netlink()?;
        let filter =
            LinkFault::NotFrom(switch.link(CLIENT_BRIDGE)?.mac.context("the router has no MAC address")?);
        if is_active { filter.begin(&mut switch, port) } else { filter.end(&mut switch, port) }
    }

    /// Hides the clients' prefixes from a backend's default route, which health checks may need.
    fn set_client_blackholes(&self, backend: &Host, is_active: bool) -> Result<()> {
        let prefixes: &[(IpAddr, u8)] = if self.options.ipv6 {
            &[
                (Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 0).into(), 32),
                (Ipv6Addr::new(0x2001, 2, 0, 0, 0, 0, 0, 0).into(), 48),
            ]
        } else {
            &[(Ipv4Addr::new(198, 18, 0, 0).into(), 15)]
        };
        set_routes(backend, RouteKind::Blackhole, prefixes, is_active)
    }

    /// Sets the MTU of the host's switch port, or restores the host's own. A bridge and a veth drop larger frames silently.
    fn set_port_mtu(&self, host: &Host, mtu: Option<u32>) -> Result<()> {
        let own = host.netns.netlink()?.link(INTERFACE)?.mtu;
        Ok(self.router_of(host).netlink()?.set_mtu(host.port, mtu.unwrap_or(own))?)
    }

    /// Connects a backend to the client-side LAN if necessary, and sets its `arp_ignore`.
    fn set_answers_arp(&self, backend: &Host, is_active: bool) -> Result<()> {
        ensure!(self.has_arp_lan(), "this needs --topology arp, an IPv4 VIP, and a method other than nat");
        let (mut router, mut own) = (self.router.netlink()?, backend.netns.netlink()?);
        let bridge = router.link(CLIENT_BRIDGE)?.index;
        if own.link(CLIENT_INTERFACE).is_err() {
            let name = format!("{}-arp", backend.netns.name());
            router.create_veth(&Veth {
                name: &name,
                peer: CLIENT_INTERFACE,
                peer_netns: Some(backend.netns.as_fd()),
                mtu: Some(self.options.mtu),
                mac: None,
                peer_mac: None,
            })?;
            let (port, interface) = (router.link(&name)?.index, own.link(CLIENT_INTERFACE)?.index);
            router.set_master(port, Some(bridge))?;
            router.set_up(port)?;
            own.set_up(interface)?;
            // The bridge learns of the carrier asynchronously, and drops the router's request until then.
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
        backend.netns.sysctl(&[("net/ipv4/conf/all/arp_ignore", if is_active { "0" } else { "1" })])?;
        if is_active {
            // The router's entry expires, so it takes whichever reply comes first.
            router.delete_neighbour(bridge, self.service())?;
        }
        Ok(())
    }
}

/// Adds or deletes routes that lead nowhere.
fn set_routes(host: &Host, kind: RouteKind, prefixes: &[(IpAddr, u8)], is_active: bool) -> Result<()> {
    let mut netlink = host.netns.netlink()?;
    for &(network, length) in prefixes {
        let route = Route { kind, ..Route::new(network, length, Vec::new()) };
        if is_active {
            netlink.add_route(&route)?;
        } else {
            netlink.delete_route(&route)?;
        }
    }
    Ok(())
}
