//! The services as a member's drivers must see them.

use std::ops::Deref;
use std::sync::Arc;

use crate::ServiceSpec;

/// The services of all sources, with the overrides and the servers' roles applied, and without the checks of services
/// that are kept to other sites. Cheap to clone.
///
/// Drivers accept only this type, so that a caller cannot pass the services of a file or of the catalog by mistake.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EffectiveServices(Arc<Vec<ServiceSpec>>);

impl EffectiveServices {
    /// Declares `services` effective. In the daemon, only `phalanx_services::Effective::new` calls this.
    pub fn new(services: impl Into<Arc<Vec<ServiceSpec>>>) -> Self {
        Self(services.into())
    }

    /// Returns true if both are the same list, without comparing their contents.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns the services for a change, after copying them if they are shared.
    pub fn make_mut(&mut self) -> &mut [ServiceSpec] {
        Arc::make_mut(&mut self.0).as_mut_slice()
    }
}

impl Deref for EffectiveServices {
    type Target = [ServiceSpec];

    fn deref(&self) -> &[ServiceSpec] {
        &self.0
    }
}
