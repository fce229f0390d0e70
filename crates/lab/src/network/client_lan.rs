//! The client-side LAN of the arp topology. It contains the VIPs, so the router resolves them by ARP or NDP.
//!
//! ```text
//!   client ── router ═╦═ client-side LAN ═══ eth1 of member 1..N
//!                     ╚═ LAN ═══════════════ eth0 of member 1..N and of backend 1..M
//! ```

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use phalanx_linux::{Address, Route};

use super::{Builder, Host, Topology, World};
use crate::topology::vip_subnet;

/// A member's interface on the client-side LAN.
pub const CLIENT_INTERFACE: &str = "eth1";
/// The bridge, which is also the router's interface on the client-side LAN.
pub(crate) const CLIENT_BRIDGE: &str = "client-lan";
/// The last byte of the router's addresses.
const ROUTER: u8 = 254;
/// The last byte of a member's addresses is its number plus this. Lower ones are VIPs.
const FIRST_MEMBER: u32 = 10;
/// It exceeds the default metric of both address families.
const FALLBACK_METRIC: u32 = 2048;

impl Builder<'_> {
    /// Creates the client-side LAN and connects the members to it, if the topology has one.
    pub(super) fn client_lan(&mut self, members: &mut [Host]) -> Result<()> {
        if self.options.topology != Topology::Arp {
            return Ok(());
        }
        self.netlink.create_bridge(CLIENT_BRIDGE)?;
        let bridge = self.netlink.link(CLIENT_BRIDGE)?.index;
        self.netlink.set_mtu(bridge, self.options.mtu)?;
        self.netlink.set_up(bridge)?;
        self.add_addresses(bridge, vip_subnet(false, ROUTER), 24, vip_subnet(true, ROUTER))?;
        for host in members {
            let port = self.link(&host.netns, &port_name(host), CLIENT_INTERFACE, self.options.mtu)?;
            self.netlink.set_master(port, Some(bridge))?;
            host.client_port = Some(port);
            host.restore_client_link()?;
        }
        Ok(())
    }
}

impl Host {
    /// Brings the host's client-side link up with its addresses, if it has one.
    pub(super) fn restore_client_link(&self) -> Result<()> {
        if self.client_port.is_none() {
            return Ok(());
        }
        let own = u8::try_from(FIRST_MEMBER + self.number).context("too many hosts")?;
        let mut netlink = self.netns.netlink()?;
        let index = netlink.link(CLIENT_INTERFACE)?.index;
        netlink.set_up(index)?;
        netlink.add_address(&Address { index, address: vip_subnet(false, own), prefix: 24 })?;
        Ok(netlink.add_address(&Address { index, address: vip_subnet(true, own), prefix: 64 })?)
    }
}

impl World {
    /// Gives the members a second default route, by which they know the router of the client-side LAN. Only runs whose
    /// links stay up may have it, because gossip would take it when a member's other link is cut.
    pub(crate) fn add_client_lan_routes(&self) -> Result<()> {
        for host in self.members.iter().filter(|host| host.client_port.is_some()) {
            let mut netlink = host.netns.netlink()?;
            let index = netlink.link(CLIENT_INTERFACE)?.index;
            let route = Route::default_via(index, vip_subnet(self.options.ipv6, ROUTER));
            netlink.add_route(&Route { metric: Some(FALLBACK_METRIC), ..route })?;
        }
        Ok(())
    }

    /// Returns the member to which the router's neighbour table maps a VIP. If the table has no usable entry, makes the
    /// router resolve the VIP and returns `None`.
    pub fn answering_member(&self, vip: IpAddr) -> Result<Option<u32>> {
        self.resolve_member((&self.router, CLIENT_BRIDGE), vip, CLIENT_INTERFACE)
    }
}

/// Returns the name of the router's end of a member's link to this LAN.
pub(super) fn port_name(host: &Host) -> String {
    format!("{}-client", host.netns.name())
}
