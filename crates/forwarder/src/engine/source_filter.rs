//! Decides whether a service accepts packets from a client.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use super::prefix_set::PrefixSet;
use crate::plan::{Plan, PlanService};

/// The lists that restrict a service's clients.
#[derive(Debug)]
pub(super) struct SourceFilter {
    allowed: Option<PrefixSet>,
    denied: Option<PrefixSet>,
    /// The prefixes that are blocked in all services, which share this set.
    blocked: Option<Arc<PrefixSet>>,
}

impl SourceFilter {
    /// Returns a function that compiles the filter of a service of `plan`, or `None` if it accepts all clients.
    pub(super) fn compiler(plan: &Plan) -> impl Fn(&PlanService) -> Option<Box<Self>> {
        let [ipv4, ipv6] =
            [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()].map(|family| {
                let of_family =
                    plan.blocked(None).filter(|prefix| prefix.addr().is_ipv4() == family.is_ipv4());
                PrefixSet::new(family, &of_family.collect::<Vec<_>>()).map(Arc::new)
            });
        move |service| {
            let allowed = PrefixSet::new(service.address, &service.allowed_sources);
            let denied = PrefixSet::new(service.address, &plan.denied(service).collect::<Vec<_>>());
            let blocked = if service.address.is_ipv4() { ipv4.clone() } else { ipv6.clone() };
            (allowed.is_some() || denied.is_some() || blocked.is_some())
                .then(|| Box::new(Self { allowed, denied, blocked }))
        }
    }

    #[inline]
    pub(super) fn accepts(&self, client: [u8; 16]) -> bool {
        self.allowed.as_ref().is_none_or(|set| set.contains(client))
            && !self.denied.as_ref().is_some_and(|set| set.contains(client))
            && !self.blocked.as_ref().is_some_and(|set| set.contains(client))
    }
}
