//! Derives from the services' sources where and how a member may advertise each VIP.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;

use phalanx_config::{Config, Placement, Placements, Restriction};
use phalanx_control::Destination;
use phalanx_flow::BackendId;

use crate::Configured;

/// Returns where this member may advertise each restricted VIP. A VIP without an entry may use any of the member's
/// links.
pub fn placements(file: &Config, configured: &Configured) -> Placements {
    let vips = configured.kubernetes_services().iter().map(|service| service.address);
    let placement = |vip| {
        if configured.kubernetes.is_network_unavailable {
            Placement::Barred("the node has the condition NetworkUnavailable".to_owned())
        } else {
            file.placement(vip, &configured.kubernetes.labels)
        }
    };
    let mut placements: Placements = vips.map(|vip| (vip, placement(vip))).collect();
    // A VIP that a service of the file or the catalog has too is not bound by the rules of Kubernetes.
    for service in configured.outside_kubernetes() {
        placements.remove(&service.address);
    }
    for service in configured.outside_kubernetes() {
        if let Some(interface) = &service.interface {
            placements.insert(service.address, Placement::Interfaces(vec![interface.clone()]));
        }
    }
    // A VIP is left to other sites only if none of its services is at this site, because one service must not withdraw
    // the VIP of another.
    let (here, elsewhere): (Vec<_>, Vec<_>) =
        configured.services.iter().partition(|service| service.is_at(&file.member.site));
    for service in
        elsewhere.iter().filter(|service| here.iter().all(|other| other.address != service.address))
    {
        let why = format!("service {} is only for these sites: {}", service.name, service.sites.join(", "));
        placements.insert(service.address, Placement::OtherSites(why));
    }
    placements
}

/// Marks the backends that only other sites' services have, so that a missing path to them is no problem of this member.
pub fn excuse_foreign_backends(configured: &Configured, backends: &mut [Destination]) {
    let backends_of = |is_foreign: bool| -> HashSet<BackendId> {
        let services =
            configured.services.iter().filter(|service| configured.is_foreign(service) == is_foreign);
        services
            .flat_map(|service| service.backends.iter().map(|backend| service.backend_id(backend)))
            .collect()
    };
    let foreign = backends_of(true);
    if foreign.is_empty() {
        return;
    }
    let own = backends_of(false);
    for destination in backends {
        if destination.backend.is_some_and(|id| foreign.contains(&id) && !own.contains(&id)) {
            destination.is_needed = false;
        }
    }
}

/// Returns how the VIPs of Kubernetes Services may be advertised.
pub fn restrictions(file: &Config, configured: &Configured) -> BTreeMap<IpAddr, Restriction> {
    let mut restrictions = BTreeMap::new();
    for vip in configured.kubernetes_services().iter().map(|service| service.address) {
        let pool = file.kubernetes.as_ref().and_then(|kubernetes| kubernetes.pool_of(vip));
        restrictions.entry(vip).or_insert_with(|| Restriction {
            methods: pool.map(|pool| pool.advertise).unwrap_or_default(),
            peers: pool.map(|pool| pool.peers.clone()).unwrap_or_default(),
            lacks_endpoints: configured.kubernetes.without_endpoints.contains(&vip),
        });
    }
    // A service of the file or the catalog needs its VIP even if a Kubernetes Service on it has no endpoints.
    for service in configured.outside_kubernetes() {
        restrictions.entry(service.address).and_modify(|restriction| restriction.lacks_endpoints = false);
    }
    restrictions
}
