//! Source addresses in the address family that `member.address` does not belong to.
//!
//! Tunnels and health checks use `member.address` wherever the family matches. For the other family they use the address that the
//! kernel's route selects. The daemon and `phalanx check` both apply the rules in this file.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use phalanx_linux::{Family, remote_addresses};

/// The reason why a tunnel has no outer source address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
pub enum NoSource {
    /// The kernel has no route to the backend.
    #[error("this host has no route to the backend: add an address and a route of the backend's family")]
    NoRoute,
    /// The route selects no address, or one that routers and tunnel devices reject.
    #[error("this host has no routable address of the backend's family: add one")]
    NoAddress,
    /// The route selects a VIP. Backends hold the VIP too, and drop packets that come from one of their own addresses.
    #[error("the route selects the VIP {0}: add another address, or set one as the route's `src`")]
    Vip(IpAddr),
}

impl NoSource {
    /// The explanation for the log and for `phalanx check`.
    pub fn explain(self) -> String {
        format!(
            "no source address for a tunnel in another address family than member.address, because {self}"
        )
    }
}

/// The outer source address of a tunnel, given the address that the route to the backend `selected`.
pub fn for_tunnel(selected: Option<IpAddr>, is_vip: impl Fn(&IpAddr) -> bool) -> Result<IpAddr, NoSource> {
    match selected.filter(|source| is_routable(*source)) {
        None => Err(NoSource::NoAddress),
        Some(source) if is_vip(&source) => Err(NoSource::Vip(source)),
        Some(source) => Ok(source),
    }
}

/// The source address of a health check of `vip` on `backend`. `route_source` returns the address that the route to a destination
/// selects.
///
/// The backend replies to this address directly. The default route comes last: it is needed when the backend is of the other family
/// and this host holds the VIP, so that the route to the VIP selects the VIP itself.
pub fn for_health_check(
    member: IpAddr,
    vip: IpAddr,
    backend: IpAddr,
    route_source: impl Fn(IpAddr) -> Option<IpAddr>,
) -> Option<IpAddr> {
    if member.is_ipv4() == vip.is_ipv4() {
        return Some(member);
    }
    // A member that is a backend has the VIP itself, so only the route to a neighbour shows its address on that subnet.
    [backend, vip, neighbour(vip)]
        .into_iter()
        .chain(remote_addresses(Family::of(vip)))
        .filter(|destination| destination.is_ipv4() == vip.is_ipv4())
        .filter_map(route_source)
        .find(|source| *source != vip && (is_routable(*source) || backend.is_loopback()))
}

/// The address that differs from `address` only in the last bit.
pub(crate) const fn neighbour(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(v4) => IpAddr::V4(Ipv4Addr::from_bits(v4.to_bits() ^ 1)),
        IpAddr::V6(v6) => IpAddr::V6(Ipv6Addr::from_bits(v6.to_bits() ^ 1)),
    }
}

/// A documentation address of the family of `address` (RFC 5737, RFC 3849), which stands for a host on another network.
/// Nothing is sent to it.
pub const fn outside(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1)),
    }
}

pub(crate) fn is_routable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => !v4.is_unspecified() && !v4.is_loopback(),
        // `ip6tnl0` rejects link-local sources even from its own segment (`ip6_tnl_get_cap` in net/ipv6/ip6_tunnel.c). `to_ipv4`
        // matches `::`, `::1` and the IPv4-compatible addresses that `sit0` assigns to itself.
        IpAddr::V6(v6) => !v6.is_unicast_link_local() && v6.to_ipv4().is_none(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn tunnel_source_must_be_routable_and_not_a_vip() {
        let vip = ip("2001:db8::1");
        let source = |text: &str| for_tunnel(text.parse().ok(), |address| *address == vip);
        for good in ["10.0.0.1", "fd00::1", "2001:db8::2"] {
            assert_eq!(source(good), Ok(ip(good)));
        }
        for bad in ["", "0.0.0.0", "127.0.0.1", "::", "::1", "fe80::1", "::10.0.0.1"] {
            assert_eq!(source(bad), Err(NoSource::NoAddress), "{bad}");
        }
        assert_eq!(source("2001:db8::1"), Err(NoSource::Vip(vip)));
    }

    #[test]
    fn health_check_comes_from_loopback_only_for_a_backend_there() {
        let (member, vip, loopback) = (ip("fd00::1"), ip("192.0.2.1"), ip("127.0.0.1"));
        assert_eq!(for_health_check(member, vip, loopback, |_| Some(loopback)), Some(loopback));
        assert_eq!(for_health_check(member, vip, ip("10.0.0.2"), |_| Some(loopback)), None);
    }

    #[test]
    fn health_check_uses_the_default_route_when_the_host_holds_the_vip() {
        let (member, vip, backend, own) = (ip("10.0.0.1"), ip("2001:db8::1"), ip("10.0.0.2"), ip("fd00::1"));
        let with_default_route = |to| Some(if to == vip { vip } else { own });
        assert_eq!(for_health_check(member, vip, backend, with_default_route), Some(own));
        assert_eq!(for_health_check(member, vip, backend, |to| (to == vip).then_some(vip)), None);
        let without_bogons =
            |to: IpAddr| if to == vip { Some(vip) } else { to.to_string().starts_with("24").then_some(own) };
        assert_eq!(for_health_check(member, vip, backend, without_bogons), Some(own));
        assert_eq!(for_health_check(member, ip("192.0.2.1"), backend, |_| None), Some(member));
    }
}
