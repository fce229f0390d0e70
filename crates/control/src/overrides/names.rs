//! Keeps the names of services for messages. Overrides follow a service's identity.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_forwarder::ServiceKey;

/// The names of the configured services, and of other services that have overrides.
#[derive(Clone, Debug, Default)]
pub(super) struct ServiceNames {
    names: BTreeMap<ServiceKey, String>,
    /// The services in this member's configuration.
    configured: BTreeSet<ServiceKey>,
}

impl ServiceNames {
    /// Applies the names of a configuration.
    pub(super) fn configure(&mut self, services: impl IntoIterator<Item = (ServiceKey, String)>) {
        self.configured.clear();
        for (key, name) in services {
            self.configured.insert(key);
            self.names.insert(key, name);
        }
    }

    /// Notes the name that a peer uses for a service, unless it has one.
    pub(super) fn learn(&mut self, key: ServiceKey, name: &str) {
        self.names.entry(key).or_insert_with(|| name.to_owned());
    }

    /// Forgets the services that are neither configured nor `is_needed`.
    pub(super) fn prune(&mut self, is_needed: impl Fn(&ServiceKey) -> bool) {
        self.names.retain(|key, _| self.configured.contains(key) || is_needed(key));
    }

    pub(super) fn name(&self, key: ServiceKey) -> &str {
        self.names.get(&key).map_or("", String::as_str)
    }
}
