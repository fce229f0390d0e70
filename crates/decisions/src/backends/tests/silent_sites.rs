use phalanx_config::Protocol;

use super::*;
use crate::backends::selection::silent_sites::{SilentSites, leave_out_lost_sites};

fn backends_at_two_sites(backends: &str) -> Cluster {
    Cluster::with(backends, |service| {
        for (backend, site) in service.backends.iter_mut().zip(["a", "a", "b"]) {
            site.clone_into(&mut backend.site);
        }
    })
}

#[test]
fn failing_open_leaves_out_lost_sites_if_other_backends_remain() {
    let cluster = backends_at_two_sites("xxx");
    let service = cluster.service();
    for (lost, expected) in [("", 3), ("b", 2), ("a", 1), ("ab", 3)] {
        let ids = service.backends.iter().map(|backend| service.backend_id(backend));
        let mut usable = ids.map(|id| phalanx_flow::RankedBackend { id, weight: 1 }).collect();
        leave_out_lost_sites(&mut usable, service, &lost.chars().map(String::from).collect());
        assert_eq!(usable.len(), expected, "{lost}");
    }
}

#[test]
fn backend_of_a_silent_site_is_unconfirmed_until_it_passes_a_later_check() {
    // Two backends are at site a, and one at site b. A row lists the silent sites of each second.
    let cluster = backends_at_two_sites("...");
    for (history, passed_at, expected) in [
        (&["", ""][..], Some(0), 0),
        (&["", "b"], Some(0), 1),
        (&["", "b"], None, 1),
        (&["", "ab"], Some(0), 3),
        (&["", "b", ""], Some(0), 0),
        (&["b", "b", "b"], Some(1), 0),
        (&["b", "b", "ab"], Some(1), 2),
        (&["b", "", "b"], Some(1), 1),
    ] {
        let at = |second: u32| cluster.now + SECOND * second;
        let mut silent = SilentSites::default();
        for (second, sites) in (0..).zip(history) {
            silent.update(at(second), sites.chars().map(String::from).collect());
        }
        let unconfirmed = silent.unconfirmed_backends(&cluster.services, |_, _| passed_at.map(at));
        assert_eq!(unconfirmed.len(), expected, "{history:?}, passed at {passed_at:?}");
    }
}

#[test]
fn silent_site_affects_only_checked_tcp_services_without_affinity() {
    let cluster = backends_at_two_sites("...");
    let mut silent = SilentSites::default();
    silent.update(cluster.now, ["b".to_owned()].into());
    let plain = || cluster.service().clone();
    for (service, expected) in [
        (plain(), 1),
        (ServiceSpec { protocol: Protocol::Udp, ..plain() }, 0),
        (ServiceSpec { affinity: Some(32), ..plain() }, 0),
        (ServiceSpec { health: None, ..plain() }, 0),
    ] {
        assert_eq!(silent.unconfirmed_backends(&[service], |_, _| None).len(), expected);
    }
}
