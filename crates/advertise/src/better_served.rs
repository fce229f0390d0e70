//! Finds the VIPs whose routes this member leaves to peers that have the better backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use phalanx_config::{AllDown, BackendSpec, ServiceSpec};
use phalanx_flow::MemberId;

use crate::vip_offer::Member;

/// The peers that serve a VIP better than this member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BetterServed {
    /// The member withdraws its route only while one of these advertises one.
    pub peers: BTreeSet<MemberId>,
    /// The reason, as a clause.
    pub why: String,
}

impl BetterServed {
    pub(crate) fn is_routed(&self, vip: IpAddr, members: &[Member]) -> bool {
        members
            .iter()
            .any(|peer| self.peers.contains(&peer.id) && peer.eligible && peer.routes(vip) == Some(true))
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
        vips.entry(service.address).or_insert(BetterServed { peers, why });
    }
    vips
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend_monitor::tests::service;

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
