//! Translates between the identities of services and their names.
//!
//! Overrides follow a service's identity. Names are needed for messages, and for members of version 0.2, whose records
//! have only the name.

use std::collections::BTreeMap;

use phalanx_forwarder::ServiceKey;

/// The names of the configured services, and of other services that have overrides.
#[derive(Clone, Debug, Default)]
pub(super) struct ServiceNames {
    labels: BTreeMap<ServiceKey, Label>,
    /// The services in this member's configuration.
    configured: BTreeMap<String, ServiceKey>,
}

#[derive(Clone, Debug)]
struct Label {
    name: String,
    /// The name before the last rename, or one that a peer uses. Members that have not reloaded yet still use it.
    alias: Option<String>,
}

impl ServiceNames {
    /// Applies the names of a configuration.
    pub(super) fn configure(&mut self, services: impl IntoIterator<Item = (ServiceKey, String)>) {
        self.configured = services.into_iter().map(|(key, name)| (name, key)).collect();
        for (name, key) in &self.configured {
            let label = self.labels.entry(*key).or_insert_with(|| Label { name: name.clone(), alias: None });
            if label.name != *name {
                label.alias = Some(std::mem::replace(&mut label.name, name.clone()));
            }
        }
    }

    /// Notes the name that a peer uses for a service.
    pub(super) fn learn(&mut self, key: ServiceKey, name: &str) {
        let label = self.labels.entry(key).or_insert_with(|| Label { name: name.to_owned(), alias: None });
        if label.name != name {
            label.alias.get_or_insert_with(|| name.to_owned());
        }
    }

    /// Forgets the services that are neither configured nor `is_needed`.
    pub(super) fn prune(&mut self, is_needed: impl Fn(&ServiceKey) -> bool) {
        self.labels.retain(|key, label| self.configured.get(&label.name) == Some(key) || is_needed(key));
    }

    pub(super) fn name(&self, key: ServiceKey) -> &str {
        self.labels.get(&key).map_or("", |label| &label.name)
    }

    /// Returns the service's other name, unless a configured service has it now.
    pub(super) fn alias(&self, key: ServiceKey) -> Option<&str> {
        self.labels.get(&key)?.alias.as_deref().filter(|alias| !self.configured.contains_key(*alias))
    }

    /// Returns the service that a name most likely means. The configuration takes precedence over earlier names.
    pub(super) fn resolve(&self, name: &str) -> Option<ServiceKey> {
        let has_name = |label: &Label| label.name == name || label.alias.as_deref() == Some(name);
        let earlier = || self.labels.iter().find(|(_, label)| has_name(label)).map(|(key, _)| *key);
        self.configured.get(name).copied().or_else(earlier)
    }
}
