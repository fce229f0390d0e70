//! Tells the addresses from which members are clients of a NAT service from those that they check its backends from.
//!
//! A backend's packet to a member looks the same whether it answers a connection to the VIP or a health check. Only its
//! destination differs: the kernel gives each connection a source address on the interface through which it leaves.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use phalanx_control::Destinations;
use phalanx_linux::{Address, Lookup, Netlink, ResolvedRoute};

/// Keeps the value of [`phalanx_forwarder::NextHops::client_subnets`].
pub(super) struct ClientSubnets {
    netlink: Netlink,
    subnets: Vec<IpNet>,
}

impl ClientSubnets {
    pub(super) const fn new(netlink: Netlink) -> Self {
        Self { netlink, subnets: Vec::new() }
    }

    pub(super) fn current(&self) -> &[IpNet] {
        &self.subnets
    }

    /// Reads this host's addresses, and its routes to the NAT backends.
    pub(super) fn update(&mut self, destinations: &Destinations) {
        let backends = destinations.backends.iter().filter_map(|destination| destination.backend);
        let backends: BTreeSet<IpAddr> =
            backends.filter(|id| id.uses(phalanx_flow::Method::Nat)).map(|id| id.ip()).collect();
        let hops: Vec<ResolvedRoute> = backends
            .into_iter()
            .filter_map(|backend| self.netlink.lookup(&Lookup::to(backend)).ok())
            .collect();
        if hops.is_empty() {
            return self.subnets.clear();
        }
        match self.netlink.addresses() {
            Ok(own) => self.subnets = client_subnets(&own, &hops),
            Err(error) => tracing::debug!(%error, "cannot read this host's addresses"),
        }
    }
}

/// The subnets of the `own` addresses that none of the routes to backends uses, as its interface or for its source.
fn client_subnets(own: &[Address], to_backends: &[ResolvedRoute]) -> Vec<IpNet> {
    let subnet = |own: &Address| IpNet::new(own.address, own.prefix).ok().map(|subnet| subnet.trunc());
    let is_used = |own: &&Address| {
        to_backends.iter().any(|hop| hop.index == own.index || hop.source == Some(own.address))
    };
    let used: Vec<IpNet> = own.iter().filter(is_used).filter_map(subnet).collect();
    let overlaps = |subnet: &IpNet| used.iter().any(|used| used.contains(subnet) || subnet.contains(used));
    let subnets: BTreeSet<IpNet> = own.iter().filter_map(subnet).filter(|subnet| !overlaps(subnet)).collect();
    subnets.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use phalanx_linux::RouteKind;

    use super::*;

    #[test]
    fn subnet_that_health_checks_use_has_no_clients() {
        let own = [
            (1, "10.255.0.1/32"),
            (2, "192.0.2.11/24"),
            (2, "fe80::2/64"),
            (3, "10.0.2.11/24"),
            (3, "fe80::3/64"),
        ]
        .map(|(index, text)| {
            let net: IpNet = text.parse().unwrap();
            Address { index, address: net.addr(), prefix: net.prefix_len() }
        });
        let subnets = |index, source: &str| {
            let hop = ResolvedRoute {
                index,
                gateway: None,
                source: source.parse().ok(),
                mtu: None,
                kind: RouteKind::Unicast,
            };
            client_subnets(&own, &[hop]).iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(subnets(3, "10.0.2.11"), ["10.255.0.1/32", "192.0.2.0/24"]);
        assert_eq!(subnets(3, "10.255.0.1"), ["192.0.2.0/24"], "the route has a preferred source");
        assert_eq!(
            subnets(2, "192.0.2.11"),
            ["10.0.2.0/24", "10.255.0.1/32"],
            "backends behind the front router"
        );
    }
}
