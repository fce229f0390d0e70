//! Decides through which routers this member sends, from what their BGP sessions show (sans-io).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use phalanx_bgp::{DefaultRoute, DefaultRoutes};
use phalanx_linux::NextHop;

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

/// The last next hops of a default route. They outlast a reset of all sessions, after which a router may need more than a
/// second to send its default route again.
#[derive(Debug, Default)]
pub(super) struct LastHops(Option<(Vec<NextHop>, Instant)>);

impl LastHops {
    const KEPT_FOR: Duration = Duration::from_secs(3);

    /// Returns the next hops to install, given those that the sessions show now.
    pub(super) fn bridge(&mut self, now: Instant, hops: Vec<NextHop>) -> Vec<NextHop> {
        if !hops.is_empty() {
            self.0 = Some((hops, now));
        }
        self.0.take_if(|(_, seen)| now >= *seen + Self::KEPT_FOR);
        self.0.as_ref().map(|(hops, _)| hops.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use DefaultRoute::{Absent, Present, ShuttingDown};

    use super::*;

    #[test]
    fn only_the_last_next_hops_outlast_their_sessions() {
        let (mut last, start) = (LastHops::default(), Instant::now());
        let hops = |routers: &[u8]| {
            routers.iter().map(|last| NextHop::via(2, [10, 0, 0, *last].into())).collect::<Vec<_>>()
        };
        for (second, shown, installed) in
            [(0, &[][..], &[][..]), (1, &[1, 2], &[1, 2]), (2, &[2], &[2]), (4, &[], &[2]), (5, &[], &[])]
        {
            assert_eq!(
                last.bridge(start + Duration::from_secs(second), hops(shown)),
                hops(installed),
                "{second}"
            );
        }
    }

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
