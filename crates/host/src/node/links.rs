//! Finds out what is on a node's own links, and lets other members forward to the node.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use phalanx_config::{Config, source_address};
use phalanx_linux::{Lookup, Netlink, ResolvedRoute, RouteKind};

use crate::local_delivery::loosen_reverse_path;

/// Returns true if the route to `address` has a gateway. A missing route is no sign of that.
pub fn is_behind_router(netlink: &mut Netlink, address: IpAddr) -> bool {
    route(netlink, address).is_some_and(|hop| hop.gateway.is_some_and(|gateway| gateway != address))
}

/// Returns true if there is a route to `address` without a gateway.
pub fn is_on_link(netlink: &mut Netlink, address: IpAddr) -> bool {
    route(netlink, address).is_some_and(|hop| hop.gateway.is_none())
}

/// Returns the gateways of the host's default routes.
pub fn default_gateways() -> Vec<IpAddr> {
    let Ok(mut netlink) = Netlink::open() else { return Vec::new() };
    let outside = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()].map(source_address::outside);
    let routes = outside.into_iter().filter_map(|address| netlink.lookup_route(&Lookup::to(address)).ok());
    routes.flat_map(|route| route.hops).filter_map(|hop| hop.gateway).collect()
}

/// Makes a strict reverse path filter loose on the interface that has the member's address, if clients may be on
/// another one. With `l2`, other members forward all clients' packets to that interface, wherever they arrived.
///
/// The setting stays when the member stops, because the node keeps receiving such packets.
pub fn accept_forwarded_clients(netlink: &mut Netlink, config: &Config) -> phalanx_linux::Result<()> {
    let Some(kubernetes) = config.kubernetes.as_ref().filter(|_| config.forwarder.interfaces.len() > 1)
    else {
        return Ok(());
    };
    let Some(own) = netlink.addresses()?.into_iter().find(|own| own.address == config.member.address) else {
        return Ok(());
    };
    let ranges = kubernetes.pools.iter().flat_map(|pool| &pool.addresses);
    let is_elsewhere =
        |address| route(netlink, address).is_none_or(|hop| hop.gateway.is_some() || hop.index != own.index);
    if ranges.map(|range| range.bounds().1).filter(IpAddr::is_ipv4).any(is_elsewhere)
        && loosen_reverse_path(netlink, own.index)?
    {
        let interface = netlink.link_by_index(own.index)?.name;
        tracing::info!(interface, "strict rp_filter changed to loose for the clients of other interfaces");
    }
    Ok(())
}

fn route(netlink: &mut Netlink, address: IpAddr) -> Option<ResolvedRoute> {
    netlink.lookup(&Lookup::to(address)).ok().filter(|hop| hop.kind == RouteKind::Unicast)
}
