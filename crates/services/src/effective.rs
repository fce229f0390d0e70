//! The services that a member's drivers put in force.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use phalanx_config::EffectiveServices;
use phalanx_control::overrides::Overrides;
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
        Self {
            services: EffectiveServices::new(configured.effective(overrides, now, lost)),
            weight: if overrides.is_site_drained(now, &configured.site) {
                0
            } else {
                overrides.weight_of(now, local, configured.weight)
            },
            configured,
        }
    }
}
