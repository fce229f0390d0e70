//! Looks up how this host reaches an address.

use std::net::IpAddr;

use phalanx_linux::{Address, Lookup, Mac, Netlink, NetworkLink, ResolvedRoute, RouteKind};

/// The kernel's routes and neighbours, and a snapshot of its interfaces.
pub(crate) struct Routes {
    pub(crate) netlink: Netlink,
    links: Vec<NetworkLink>,
    addresses: Vec<Address>,
}

impl Routes {
    pub(crate) fn open() -> phalanx_linux::Result<Self> {
        let mut netlink = Netlink::open()?;
        Ok(Self { links: netlink.links()?, addresses: netlink.addresses()?, netlink })
    }

    /// Returns the route to another host.
    pub(crate) fn hop(&mut self, to: IpAddr) -> Option<ResolvedRoute> {
        self.netlink.lookup(&Lookup::to(to)).ok().filter(|hop| hop.kind == RouteKind::Unicast)
    }

    /// Returns the route to a VIP through a router. A lookup for an interface passes over this host's own routes to it.
    pub(crate) fn router_to(&mut self, vip: IpAddr, interfaces: &[String]) -> Option<ResolvedRoute> {
        let listed = self.links.iter().filter(|link| interfaces.contains(&link.name)).map(|link| link.index);
        [0].into_iter().chain(listed).find_map(|index| {
            let hop = self.netlink.lookup(&Lookup { index, ..Lookup::to(vip) }).ok()?;
            (hop.kind == RouteKind::Unicast && hop.gateway.is_some()).then_some(hop)
        })
    }

    /// Returns the largest packet that this host would send to `to`.
    pub(crate) fn mtu(&mut self, to: IpAddr) -> Option<u16> {
        let hop = self.hop(to)?;
        let mtu = self.link(hop.index)?.mtu.min(hop.mtu.unwrap_or(u32::MAX));
        Some(u16::try_from(mtu).unwrap_or(u16::MAX))
    }

    /// Returns the MAC address of a hop's router, or of `to` if it is on-link.
    pub(crate) fn next_mac(&mut self, hop: &ResolvedRoute, to: IpAddr) -> Option<Mac> {
        self.netlink.neighbour(hop.index, hop.gateway.unwrap_or(to)).ok()??.usable_mac()
    }

    pub(crate) fn link(&self, index: u32) -> Option<&NetworkLink> {
        self.links.iter().find(|link| link.index == index)
    }

    pub(crate) fn is_own(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|own| own.address == address)
    }

    pub(crate) fn is_own_mac(&self, mac: Mac) -> bool {
        self.links.iter().any(|link| link.mac == Some(mac))
    }

    /// Returns an interface's address in the family of `like`, other than `like` itself. It is link-local only if need be.
    pub(crate) fn own_address(&self, index: u32, like: IpAddr) -> Option<IpAddr> {
        let own = self.addresses.iter().filter(|own| own.index == index).map(|own| own.address);
        own.filter(|own| own.is_ipv6() == like.is_ipv6() && *own != like)
            .min_by_key(|own| matches!(own, IpAddr::V6(own) if own.is_unicast_link_local()))
    }
}
