//! The name `NAME`, which stands for the service `NAME-SITE` of each site.
//!
//! Nothing stores the relation. It follows from the services' names and sites, so it also holds for those that each site has
//! imported and applied by itself.

use crate::ServiceSpec;

/// Returns the name of one site's service.
pub fn name_at_site(common_name: &str, site: &str) -> String {
    format!("{common_name}-{site}")
}

/// Returns the service with this name, or else those that have it as their common name.
pub fn services_named<'a>(services: &'a [ServiceSpec], name: &str) -> Vec<&'a ServiceSpec> {
    match services.iter().find(|service| service.name == name) {
        Some(service) => vec![service],
        None => services.iter().filter(|service| service.common_name() == Some(name)).collect(),
    }
}

impl ServiceSpec {
    /// The service's site, if it names exactly one.
    pub fn only_site(&self) -> Option<&str> {
        match &self.sites[..] {
            [only] => Some(only),
            _ => None,
        }
    }

    /// `NAME`, if the service is named `NAME-SITE` after its only site.
    pub fn common_name(&self) -> Option<&str> {
        without_site(&self.name, self.only_site()?)
    }
}

pub(super) fn without_site<'a>(name: &'a str, site: &str) -> Option<&'a str> {
    name.strip_suffix(site)?.strip_suffix('-').filter(|name| !name.is_empty())
}
