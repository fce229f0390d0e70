//! Decides through which routers this member sends, from what their BGP sessions show (sans-io).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use phalanx_bgp::{DefaultRoute, DefaultRoutes};
use phalanx_netlink::NextHop;

/// The destinations of the IPv4 and the IPv6 default route.
pub(super) const DEFAULTS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];

/// A peer on one of this member's links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Router {
    pub(super) interface: u32,
    pub(super) address: IpAddr,
    /// `None` while the session is down, which includes a failure of BFD.
    pub(super) default_routes: Option<DefaultRoutes>,
}

impl Router {
    /// Returns why packets should take another router. The default routes are compared, and not remembered, so that a member
    /// that has just started also avoids a router without its upstream.
    pub(super) fn why_avoided(&self, all: &[Self]) -> Option<&'static str> {
        let Some(own) = self.default_routes else { return Some("its session is down") };
        let worse = DEFAULTS.iter().find_map(|to| own.to(*to).filter(|own| Some(*own) < best(all, *to)))?;
        Some(match worse {
            DefaultRoute::Absent => "it advertises no default route",
            DefaultRoute::ShuttingDown | DefaultRoute::Present => {
                "its default route has the graceful shutdown community"
            }
        })
    }
}

/// Returns the next hops of the default route to `destination`.
pub(super) fn next_hops(all: &[Router], destination: IpAddr) -> Vec<NextHop> {
    let Some(best) = best(all, destination).filter(|best| *best > DefaultRoute::Absent) else {
        return Vec::new();
    };
    let mut chosen: Vec<&Router> = all
        .iter()
        .filter(|router| router.default_routes.and_then(|routes| routes.to(destination)) == Some(best))
        .collect();
    chosen.sort_unstable_by_key(|router| (router.interface, router.address));
    chosen.into_iter().map(|router| NextHop::via(router.interface, router.address)).collect()
}

fn best(all: &[Router], destination: IpAddr) -> Option<DefaultRoute> {
    all.iter().filter_map(|router| router.default_routes?.to(destination)).max()
}

#[cfg(test)]
mod tests {
    use DefaultRoute::{Absent, Present, ShuttingDown};

    use super::*;

    #[test]
    fn router_is_avoided_while_its_session_is_down_or_another_has_the_better_default_route() {
        for (sessions, avoided, installed) in [
            ([Some(Present), Some(Present)], [false, false], &[0, 1][..]),
            ([Some(Absent), Some(Absent)], [false, false], &[]),
            ([None, Some(Absent)], [true, false], &[]),
            ([None, Some(Present)], [true, false], &[1]),
            ([Some(Absent), Some(Present)], [true, false], &[1]),
            ([Some(ShuttingDown), Some(Present)], [true, false], &[1]),
            ([Some(ShuttingDown), Some(Absent)], [false, true], &[0]),
        ] {
            let routers = [0, 1].map(|number: u8| Router {
                interface: number.into(),
                address: [10, number, 0, 1].into(),
                default_routes: sessions[usize::from(number)]
                    .map(|route| DefaultRoutes { ipv4: Some(route), ipv6: None }),
            });
            assert_eq!(routers.map(|router| router.why_avoided(&routers).is_some()), avoided, "{sessions:?}");
            let hops: Vec<u32> = next_hops(&routers, DEFAULTS[0]).iter().map(|hop| hop.index).collect();
            assert_eq!(hops, installed, "{sessions:?}");
            assert_eq!(next_hops(&routers, DEFAULTS[1]), []);
        }
    }
}
