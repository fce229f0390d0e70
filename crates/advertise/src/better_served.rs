//! Finds the VIPs whose routes this member leaves to peers that have the better backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_config::{AllDown, BackendSpec, ServiceSpec};
use phalanx_decisions::backends::HealthTable;
use phalanx_flow::MemberId;

use crate::vip_offer::Member;

/// A site keeps a route for this long after its last backend has become unhealthy, because a withdrawal resets the site's
/// connections, and so does the return. The default check takes another 2 to 3 s to find the failure.
const WITHDRAW_AFTER: Duration = Duration::from_secs(8);

/// The peers that serve a VIP better than this member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BetterServed {
    /// The member withdraws its route only while one of these advertises one.
    pub peers: BTreeSet<MemberId>,
    /// That peer must also report a healthy backend, because this member cannot check the backends that it uses.
    pub needs_healthy_backend: bool,
    /// The reason, as a clause.
    pub why: String,
}

impl BetterServed {
    pub(crate) fn is_routed(&self, vip: IpAddr, members: &[Member]) -> bool {
        let is_healthy = |peer: &Member| {
            peer.offer.as_ref().is_some_and(|offer| offer.with_healthy_backends.contains(&vip))
        };
        let mut peers = members.iter().filter(|peer| self.peers.contains(&peer.id) && peer.eligible);
        peers.any(|peer| peer.routes(vip) && (is_healthy(peer) || !self.needs_healthy_backend))
    }
}

/// What a site's own checks say about the VIPs that other sites may have too, with `owner_site = "local"`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AnycastHealth {
    /// One of their services has a healthy backend that takes new connections.
    pub served: BTreeSet<IpAddr>,
    /// All backends of all their services fail their checks. A drain is no failure.
    pub failed: BTreeSet<IpAddr>,
}

impl AnycastHealth {
    /// Judges the site's share of the `services`.
    pub fn new(services: &[ServiceSpec], health: &HealthTable) -> Self {
        let mut vips = Self::default();
        let mut not_failed = BTreeSet::new();
        for service in services.iter().filter(|service| service.sites.len() != 1) {
            for backend in &service.backends {
                let id = service.backend_id(backend);
                if health.is_unhealthy(service.key(), id) {
                    vips.failed.insert(service.address);
                    continue;
                }
                not_failed.insert(service.address);
                if backend.effective_weight() > 0 && health.is_usable(service.key(), id) {
                    vips.served.insert(service.address);
                }
            }
        }
        vips.failed.retain(|vip| !not_failed.contains(vip));
        vips
    }

    /// Returns the failed VIPs, which are left to those of the `remote` members that have a healthy backend.
    pub fn better_served(&self, remote: &BTreeSet<MemberId>) -> impl Iterator<Item = (IpAddr, BetterServed)> {
        let why = "all of its backends fail their checks at this site, but another site has a healthy one";
        let better = BetterServed { peers: remote.clone(), needs_healthy_backend: true, why: why.to_owned() };
        self.failed.iter().map(move |vip| (*vip, better.clone()))
    }
}

/// Keeps a short failure of a site's backends from withdrawing its routes.
#[derive(Debug, Default)]
pub struct WithdrawalDelay {
    /// When each VIP last had a healthy backend, within [`WITHDRAW_AFTER`].
    served_at: BTreeMap<IpAddr, Instant>,
}

impl WithdrawalDelay {
    /// Removes the VIPs that have only just failed from [`AnycastHealth::failed`], unless a service asks for the withdrawal.
    ///
    /// A member that starts during the failure has never served the VIP, so it attracts no clients meanwhile.
    pub fn apply(&mut self, now: Instant, services: &[ServiceSpec], vips: &mut AnycastHealth) {
        self.served_at.extend(vips.served.iter().map(|vip| (*vip, now)));
        self.served_at.retain(|_, at| now < *at + WITHDRAW_AFTER);
        let withdrawing = services.iter().filter(|service| service.all_down == AllDown::Withdraw);
        let at_once: BTreeSet<IpAddr> = withdrawing.map(|service| service.address).collect();
        vips.failed.retain(|vip| at_once.contains(vip) || !self.served_at.contains_key(vip));
    }
}

/// Returns the VIPs of which a service with `all_down = "withdraw"` has backends at `site`, but none that takes new
/// connections. The better peers are those at the sites where each such service has one.
pub fn without_local_backends(
    site: &str,
    services: &[ServiceSpec],
    members: &[(MemberId, &str)],
    has_failed: impl Fn(&ServiceSpec, &BackendSpec) -> bool,
) -> BTreeMap<IpAddr, BetterServed> {
    let withdrawing = || services.iter().filter(|service| service.all_down == AllDown::Withdraw);
    let is_up_at = |service: &ServiceSpec, site: &str| {
        let takes_new =
            |backend: &BackendSpec| backend.effective_weight() > 0 && !has_failed(service, backend);
        service.backends.iter().any(|backend| backend.site == site && takes_new(backend))
    };
    let is_down_at = |service: &ServiceSpec, site: &str| {
        service.backends.iter().any(|backend| backend.site == site) && !is_up_at(service, site)
    };
    let mut vips = BTreeMap::new();
    for service in withdrawing().filter(|service| is_down_at(service, site)) {
        let is_better = |site: &str| {
            let mut siblings = withdrawing().filter(|sibling| sibling.address == service.address);
            is_up_at(service, site) && !siblings.any(|sibling| is_down_at(sibling, site))
        };
        let peers = members.iter().filter(|(_, site)| is_better(site)).map(|(id, _)| *id).collect();
        let why = format!(
            "no backend of service {} at this site takes new connections, but another site's do",
            service.name
        );
        vips.entry(service.address).or_insert(BetterServed { peers, needs_healthy_backend: false, why });
    }
    vips
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend_monitor::tests::service;
    use crate::vip_offer::tests::member;
    use crate::vip_offer::{Offer, VipOffer};

    #[test]
    fn vip_has_failed_only_if_all_backends_of_all_its_services_have() {
        // Each word is a service of the VIP. A backend is healthy (`.`), unhealthy (`x`), drained (`d`) or not checked yet (`?`).
        for (backends, is_served, has_failed) in [
            ("x.", true, false),
            ("xx", false, true),
            ("xx x", false, true),
            ("xx .", true, false),
            ("xd", false, false),
            ("dd", false, false),
            ("x?", false, false),
            ("", false, false),
        ] {
            let mut services = Vec::new();
            let mut results = Vec::new();
            for (port, states) in (80..).zip(backends.split(' ')) {
                let drained: Vec<bool> = states.chars().map(|state| state == 'd').collect();
                let one = service(&drained).with_port(port);
                for (backend, state) in one.backends.iter().zip(states.chars()) {
                    let result = match state {
                        'x' => phalanx_decisions::backends::Health::Unhealthy,
                        '?' => phalanx_decisions::backends::Health::Starting,
                        _ => phalanx_decisions::backends::Health::Healthy,
                    };
                    results.push((one.key(), one.backend_id(backend), result));
                }
                services.push(one);
            }
            let vips = AnycastHealth::new(&services, &HealthTable::default().next(&services, results));
            assert_eq!(
                [!vips.served.is_empty(), !vips.failed.is_empty()],
                [is_served, has_failed],
                "{backends}"
            );
        }
    }

    #[test]
    fn failure_withdraws_a_route_only_once_it_has_lasted() {
        // In each second the VIP is served (`.`) or has failed (`x`), and its route is withdrawn (`w`) or not.
        for (all_down, states, expected) in [
            (AllDown::Use, ".xxxxx.xxxxx.", "............."),
            (AllDown::Use, ".xxxxxxxxx.", "........ww."),
            (AllDown::Refuse, ".xxxxxxxxx.", "........ww."),
            (AllDown::Withdraw, ".xx.", ".ww."),
            (AllDown::Use, "xx.x", "ww.."),
        ] {
            let services = [ServiceSpec { all_down, ..service(&[false]) }];
            let mut delay = WithdrawalDelay::default();
            let mut now = Instant::now();
            let mut routes = String::new();
            for state in states.chars() {
                now += Duration::from_secs(1);
                let mut vips = AnycastHealth::default();
                let set = if state == 'x' { &mut vips.failed } else { &mut vips.served };
                set.insert(services[0].address);
                delay.apply(now, &services, &mut vips);
                routes.push(if vips.failed.is_empty() { '.' } else { 'w' });
            }
            assert_eq!(routes, expected, "{all_down:?} {states}");
        }
    }

    #[test]
    fn failed_vip_is_left_only_to_a_site_that_advertises_it_and_has_a_healthy_backend() {
        let vip = IpAddr::from([192, 0, 2, 1]);
        let own = AnycastHealth { failed: [vip].into(), ..AnycastHealth::default() };
        let (_, better) = own.better_served(&[MemberId(2)].into()).next().unwrap();
        for (route, is_healthy) in [(true, true), (true, false), (false, true)] {
            let services = phalanx_membership::Digest(0);
            let offer = Offer {
                vips: [(vip, VipOffer { services, agreed: true, l2: false, route })].into(),
                with_healthy_backends: is_healthy.then_some(vip).into_iter().collect(),
                ..Offer::default()
            };
            assert_eq!(better.is_routed(vip, &[member(2, offer)]), route && is_healthy);
        }
    }

    #[test]
    fn site_without_usable_backends_yields_only_to_sites_that_have_some() {
        let members = [(MemberId(1), "berlin"), (MemberId(2), "paris"), (MemberId(3), "oslo")];
        let mut web = service(&[false; 3]);
        for (backend, site) in web.backends.iter_mut().zip(["berlin", "berlin", "paris"]) {
            backend.site = site.to_owned();
        }
        let better = |site, web: &ServiceSpec, failed: &[usize]| {
            let has_failed =
                |_: &ServiceSpec, one: &BackendSpec| failed.iter().any(|at| web.backends[*at] == *one);
            let vips = without_local_backends(site, std::slice::from_ref(web), &members, has_failed);
            vips.into_values().flat_map(|better| better.peers).map(|peer| peer.0).collect::<Vec<_>>()
        };
        assert_eq!(better("berlin", &web, &[0, 1]), [2]);
        assert_eq!(better("berlin", &web, &[0]), [0; 0]);
        assert_eq!(better("berlin", &web, &[0, 1, 2]), [0; 0]);
        assert_eq!(better("oslo", &web, &[0, 1]), [0; 0], "it has no backends of its own");
        assert_eq!(better("berlin", &ServiceSpec { all_down: AllDown::Use, ..web }, &[0, 1]), [0; 0]);
    }
}
