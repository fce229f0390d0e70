//! The services that a member's drivers put in force.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use phalanx_config::{Config, EffectiveServices, ServiceSpec};
use phalanx_control::overrides::Overrides;
use phalanx_decisions::backends::MemberServices;
use phalanx_flow::MemberId;

use crate::Configured;

/// The services of all sources and the member's weight, with the overrides applied. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Effective {
    /// The values without overrides.
    pub configured: Arc<Configured>,
    /// The services, in the order of [`Configured::services`].
    pub services: EffectiveServices,
    /// The member's weight.
    pub weight: u32,
    /// See [`Self::of_all_sites`].
    all_sites: Option<Box<Self>>,
}

impl Effective {
    /// Applies the overrides that are active at `now` on member `local`. Kubernetes services also drain the nodes of the
    /// members with the addresses `lost`.
    pub fn new(
        configured: Arc<Configured>,
        local: MemberId,
        overrides: &Overrides,
        now: Instant,
        lost: &[IpAddr],
    ) -> Self {
        // The flows of a site with its own row table cannot move to another.
        let gives_up_flows =
            !configured.has_local_sites() && overrides.is_site_drained(now, &configured.site);
        Self {
            all_sites: configured
                .all_sites
                .clone()
                .map(|all| Box::new(Self::new(all, local, overrides, now, lost))),
            services: EffectiveServices::new(configured.effective(overrides, now, lost)),
            weight: if gives_up_flows { 0 } else { overrides.weight_of(now, local, configured.weight) },
            configured,
        }
    }

    /// See [`Configured::of_all_sites`].
    pub fn of_all_sites(&self) -> &Self {
        self.all_sites.as_deref().unwrap_or(self)
    }

    /// Returns the services as the verdicts on their backends need them, on the member with this `file`.
    pub fn for_verdicts(&self, file: &Config) -> MemberServices {
        let all = self.of_all_sites();
        let foreign = all.services.iter().filter(|service| all.configured.is_foreign(service));
        MemberServices {
            served: self.services.clone(),
            of_all_sites: all.services.clone(),
            foreign: foreign.map(ServiceSpec::key).collect(),
            site: file.member.site.clone(),
            sites: file.cluster.sites.clone(),
            owner_site: file.cluster.owner_site,
        }
    }

    /// Changes this site's services and those of all sites alike.
    pub fn update_services(&mut self, update: impl Fn(&mut EffectiveServices)) {
        update(&mut self.services);
        if let Some(all) = &mut self.all_sites {
            update(&mut all.services);
        }
    }
}
