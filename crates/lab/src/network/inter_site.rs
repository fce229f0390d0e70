//! Connects the sites (data centres) of the lab's network to each other.

use std::net::{IpAddr, Ipv6Addr};

use anyhow::Result;
use phalanx_linux::{Address, NextHop, Route};

use super::fabric::inter_site_link;
use super::{Host, SiteNamespaces, Topology, WorldOptions, clients_of, service_address};
use crate::wan::{End, QUEUE, Quality, Wan, client_packet};

/// Links the sites' routers and adds routes to the hosts of other sites. Returns the next hop from each site to each
/// other site, and the relay if there are several sites.
pub(super) fn connect<'a>(
    options: &WorldOptions,
    sites: &[SiteNamespaces],
    hosts: impl Iterator<Item = &'a Host> + Clone,
) -> Result<(Vec<Vec<NextHop>>, Option<Wan>)> {
    let (mut ends, mut inter_site_hops) = (Vec::new(), Vec::new());
    for (from, SiteNamespaces { router, .. }) in sites.iter().enumerate() {
        let mut netlink = router.netlink()?;
        let mut hops_from_site = Vec::new();
        for to in 0..sites.len() {
            if to == from {
                hops_from_site.push(NextHop::direct(0));
                continue;
            }
            let name = format!("site{}", to + 1);
            ends.push(End::new(router, &name, from, to)?);
            let index = netlink.link(&name)?.index;
            netlink.set_mtu(index, options.site_mtu)?;
            netlink.set_queue(index, QUEUE)?;
            netlink.set_up(index)?;
            if options.topology == Topology::Fabric {
                netlink.add_address(&Address { index, address: inter_site_link(from, to), prefix: 31 })?;
            }
            let way = NextHop::direct(index);
            let (v4, v6) = clients_of(to);
            let there = hosts.clone().filter(|host| host.site == to).flat_map(|host| [host.v4, host.v6]);
            for address in there.chain([v4(0), v6(0)]) {
                let (network, prefix) = network_of(address);
                netlink.add_route(&Route::new(network, prefix, vec![way]))?;
            }
            hops_from_site.push(way);
        }
        inter_site_hops.push(hops_from_site);
    }
    let service = service_address(options.ipv6);
    let quality = Quality { delay: options.site_delay, loss: options.site_loss, largest: usize::MAX };
    let wan = (sites.len() > 1)
        .then(|| Wan::start(ends, quality, move |packet| client_packet(packet, service)))
        .transpose()?;
    Ok((inter_site_hops, wan))
}

/// Returns the subnet of an address in the lab's address plan.
fn network_of(address: IpAddr) -> (IpAddr, u8) {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, _] = address.octets();
            ([a, b, c, 0].into(), 24)
        }
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            (Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into(), 64)
        }
    }
}
