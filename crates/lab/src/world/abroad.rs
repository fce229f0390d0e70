//! How sites reach each other.

use std::net::{IpAddr, Ipv6Addr};

use anyhow::Result;
use phalanx_netlink::{NextHop, Route};

use super::{Abroad, Host, WorldOptions, clients_of, service_address};
use crate::wan::{End, QUEUE, Wan};

/// Connects the sites' routers, and tells each where the others' hosts are; from each to each, and the relay if there are several.
pub(super) fn connect<'a>(
    options: &WorldOptions,
    sites: &[Abroad],
    hosts: impl Iterator<Item = &'a Host> + Clone,
) -> Result<(Vec<Vec<NextHop>>, Option<Wan>)> {
    let (mut ends, mut ways) = (Vec::new(), Vec::new());
    for (from, Abroad { router, .. }) in sites.iter().enumerate() {
        let mut netlink = router.netlink()?;
        let mut ways_from = Vec::new();
        for to in 0..sites.len() {
            if to == from {
                ways_from.push(NextHop::direct(0));
                continue;
            }
            let name = format!("site{}", to + 1);
            ends.push(End::new(router, &name, from, to)?);
            let index = netlink.link(&name)?.index;
            netlink.set_mtu(index, options.site_mtu)?;
            netlink.set_queue(index, QUEUE)?;
            netlink.set_up(index)?;
            let way = NextHop::direct(index);
            let (v4, v6) = clients_of(to);
            let there = hosts.clone().filter(|host| host.site == to).flat_map(|host| [host.v4, host.v6]);
            for address in there.chain([v4(0), v6(0)]) {
                let (network, prefix) = network_of(address);
                netlink.add_route(&Route::new(network, prefix, vec![way]))?;
            }
            ways_from.push(way);
        }
        ways.push(ways_from);
    }
    let service = service_address(options.ipv6);
    let wan = (sites.len() > 1)
        .then(|| Wan::start(ends, service, options.site_delay, options.site_loss))
        .transpose()?;
    Ok((ways, wan))
}

/// The network of an address of the lab's plan.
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
