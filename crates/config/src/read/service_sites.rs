//! Reads `service.sites`.

use std::collections::HashMap;

use crate::ServiceSpec;
use crate::error::ConfigErrorKind as Kind;
use crate::lookalike_characters::shown;
use crate::read::kubernetes::values_of;
use crate::syntax::toml_reader::Section;
use crate::syntax::values;

/// Reads the names, in alphabetical order.
pub(crate) fn read(section: &mut Section<'_, '_>) -> Vec<String> {
    let mut sites = values_of(section.short_list("sites", |name| {
        if values::is_name(name) {
            Ok(name.to_owned())
        } else {
            Err(format!("expected names of {}, not \"{}\"", values::NAME, shown(name)))
        }
    }));
    sites.sort_unstable();
    sites.dedup();
    sites
}

/// Rejects services that keep one VIP to different sites, because a route is for the whole VIP.
pub(crate) fn check_across(root: &Section<'_, '_>, services: &[ServiceSpec], lines: &[usize]) {
    let mut by_vip = HashMap::new();
    for (service, line) in services.iter().zip(lines) {
        let first = *by_vip.entry(service.address).or_insert(service);
        if first.sites != service.sites {
            let message = format!(
                "services {} and {} have the same VIP: give them the same sites",
                first.name, service.name
            );
            root.fail(*line, "service.sites", Kind::Conflict, message);
        }
        if !service.sites.is_empty() && service.on_members.is_some() {
            let message =
                "does not apply with backends = \"members\": put the service only into those members' files";
            root.fail(*line, "service.sites", Kind::Conflict, message);
        }
    }
}

/// Rejects the names that `cluster.sites` lacks, if the cluster lists its sites.
pub(crate) fn check_names(root: &Section<'_, '_>, known: &[String], services: &[ServiceSpec]) {
    for service in services.iter().filter(|_| !known.is_empty()) {
        if let Some(site) = service.sites.iter().find(|site| !known.contains(site)) {
            let message =
                format!("site {site} of service {} is not in cluster.sites: correct the name", service.name);
            root.fail(0, "service.sites", Kind::Conflict, message);
        }
    }
}
