//! Turns the evaluation into the routes that each peer gets (sans-io).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use phalanx_bgp::{Attributes, Routes, Shutdown};
use phalanx_config::{Community, Config, RouteAttributes, ServiceSpec};

use crate::vip_state::Reason;

/// The VIPs that have a route.
#[derive(Debug, Default)]
pub(super) struct VipRoutes {
    /// Each VIP, with the stage of its planned withdrawal.
    vips: BTreeMap<IpAddr, Option<Shutdown>>,
    /// The attributes that each VIP has from its services and its pool. The evaluation may still or already have other
    /// VIPs, which must not be advertised without their communities.
    attributes: BTreeMap<IpAddr, RouteAttributes>,
    /// The VIPs whose pool names the peers that get them.
    peers: BTreeMap<IpAddr, Vec<String>>,
}

impl VipRoutes {
    pub(super) fn set_attributes(&mut self, config: &Config, services: &[ServiceSpec]) {
        self.attributes.clear();
        self.peers.clear();
        for service in services.iter().filter(|_| config.bgp.is_some()) {
            self.attributes.entry(service.address).or_default().merge(&service.bgp);
            // A service's communities may ask for its VIP to be announced to the clients' networks.
            self.attributes
                .extend(service.source_addresses().map(|address| (address, RouteAttributes::default())));
        }
        for (vip, attributes) in &mut self.attributes {
            if let Some(pool) = config.kubernetes.as_ref().and_then(|kubernetes| kubernetes.pool_of(*vip)) {
                *attributes = pool.bgp.refined_by(attributes);
                if !pool.peers.is_empty() {
                    self.peers.insert(*vip, pool.peers.clone());
                }
            }
        }
    }

    /// Follows the verdicts, and returns true if the routes have changed. A planned withdrawal waits while there is a `shutdown`.
    pub(super) fn update<'a>(
        &mut self,
        verdicts: impl Iterator<Item = (IpAddr, &'a Result<(), Reason>)>,
        shutdown: Option<Shutdown>,
    ) -> bool {
        let vips = verdicts.filter_map(|(vip, verdict)| match verdict {
            // A session sends its routes as soon as it is established.
            Ok(()) | Err(Reason::NoPeering(_)) => Some((vip, None)),
            Err(Reason::Leaving | Reason::SiteDrained)
                if shutdown.is_some() && self.vips.contains_key(&vip) =>
            {
                Some((vip, shutdown))
            }
            Err(_) => None,
        });
        let vips: BTreeMap<_, _> = vips.collect();
        std::mem::replace(&mut self.vips, vips) != self.vips
    }

    /// Returns true while the VIP's route stays for a planned withdrawal.
    pub(super) fn is_shutting_down(&self, vip: IpAddr) -> bool {
        self.vips.get(&vip).is_some_and(Option::is_some)
    }

    /// Returns the routes of the peer with this name and these attributes.
    pub(super) fn for_peer(&self, name: &str, common: &RouteAttributes) -> Routes {
        let shared = Arc::new(convert(common, None));
        let route = |(vip, shutdown): (&IpAddr, &Option<Shutdown>)| match self.attributes.get(vip)? {
            own if own.is_empty() && shutdown.is_none() => Some((*vip, Arc::clone(&shared))),
            own => Some((*vip, Arc::new(convert(&common.refined_by(own), *shutdown)))),
        };
        self.vips
            .iter()
            .filter(|(vip, _)| self.peers.get(vip).is_none_or(|peers| peers.iter().any(|peer| peer == name)))
            .filter_map(route)
            .collect()
    }
}

fn convert(settings: &RouteAttributes, shutdown: Option<Shutdown>) -> Attributes {
    let RouteAttributes { ref communities, local_pref, med, prepend } = *settings;
    let mut attributes =
        Attributes { local_pref, med, prepend: prepend.unwrap_or(0), shutdown, ..Attributes::default() };
    for community in communities {
        match *community {
            Community::Standard(high, low) => {
                attributes.communities.insert(u32::from(high) << 16 | u32::from(low))
            }
            Community::Large(parts) => attributes.large_communities.insert(parts),
        };
    }
    attributes
}

#[cfg(test)]
mod tests {
    use phalanx_config::{AddressPool, AddressRange, KubernetesConfig};
    use phalanx_testkit::config::small;

    use super::*;

    #[test]
    fn only_a_planned_withdrawal_of_an_advertised_route_is_graceful() {
        let vip = IpAddr::from([192, 0, 2, 1]);
        let mut routes = VipRoutes::default();
        routes.attributes.insert(vip, RouteAttributes::default());
        let [first, second] = [Shutdown::Lengthened, Shutdown::Graceful].map(Some);
        for (verdict, shutdown, expected) in [
            (Err(Reason::SiteDrained), first, None),
            (Ok(()), None, Some(None)),
            (Err(Reason::NotReady), first, None),
            (Ok(()), None, Some(None)),
            (Err(Reason::SiteDrained), first, Some(first)),
            (Err(Reason::Leaving), second, Some(second)),
            (Err(Reason::Leaving), None, None),
            (Err(Reason::Leaving), first, None),
        ] {
            routes.update([(vip, &verdict)].into_iter(), shutdown);
            let route = routes.for_peer("gateway", &RouteAttributes::default()).remove(&vip);
            assert_eq!(route.map(|route| route.shutdown), expected, "{verdict:?}");
        }
    }

    #[test]
    fn service_refines_its_pool_and_the_pool_the_peer() {
        let with = |community, med, local_pref| RouteAttributes {
            communities: vec![Community::Standard(0, community)],
            local_pref,
            med,
            prepend: Some(1),
        };
        let mut config = small("");
        let (service, mut routes) = (config.services.remove(0), VipRoutes::default());
        let vip = service.address;
        let addresses = vec![AddressRange::Prefix(vip.into())];
        let pools = vec![AddressPool {
            addresses,
            peers: vec!["gateway".to_owned()],
            bgp: with(2, Some(20), Some(20)),
            ..AddressPool::default()
        }];
        config.kubernetes = Some(KubernetesConfig { pools, ..KubernetesConfig::default() });
        config.bgp = Some(phalanx_config::BgpConfig {
            asn: 1,
            router_id: None,
            install_default_route: false,
            advertise_address: false,
            attributes: RouteAttributes::default(),
            peers: Vec::new(),
        });
        let services = [with(3, Some(4), None), with(4, Some(3), None)]
            .map(|bgp| ServiceSpec { bgp, ..service.clone() });
        routes.set_attributes(&config, &services);
        routes.update([(vip, &Ok(()))].into_iter(), None);
        let expected = Attributes {
            communities: [1, 2, 3, 4].into(),
            local_pref: Some(20),
            med: Some(4),
            prepend: 3,
            ..Attributes::default()
        };
        assert_eq!(*routes.for_peer("gateway", &with(1, Some(10), Some(10)))[&vip], expected);
        assert_eq!(
            routes.for_peer("10.0.1.2", &RouteAttributes::default()).len(),
            0,
            "the pool names another peer"
        );
        routes.set_attributes(&config, &[]);
        assert_eq!(
            routes.for_peer("gateway", &RouteAttributes::default()).len(),
            0,
            "no route without its attributes"
        );
    }
}
