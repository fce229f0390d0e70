//! Reads `service.sites`.

use std::collections::BTreeMap;
use std::collections::HashMap;
use toml::de::DeValue;

use crate::ServiceSpec;
use crate::error::ConfigErrorKind as Kind;
use crate::lookalike_characters::shown;
use crate::read::kubernetes::values_of;
use crate::syntax::toml_reader::At;
use crate::syntax::toml_reader::Section;
use crate::syntax::values;
use crate::syntax::values::Read;

/// A setting with two fields: one for a single value, and one for a table with a value for each site.
pub(crate) struct BySite<T> {
    pub(crate) one: Option<T>,
    pub(crate) sites: BTreeMap<String, T>,
}

impl<T: Copy> BySite<T> {
    pub(crate) const NONE: Self = Self { one: None, sites: BTreeMap::new() };

    /// Reads whichever of the two fields the section has, and returns its name too.
    pub(crate) fn read(
        section: &mut Section<'_, '_>,
        single: &'static str,
        table: &'static str,
        read: impl Fn(&DeValue<'_>) -> Read<T>,
    ) -> Option<(&'static str, At<Self>)> {
        let one = section.take(single, |value| {
            if value.as_table().is_some() {
                return Err((
                    Kind::Value,
                    format!("expected one value: for a value for each site, write {table}"),
                ));
            }
            Ok(Self { one: Some(read(value)?), ..Self::NONE })
        });
        let Some(sites) = section.take(table, |value| Self::read_table(value, &read)) else {
            return Some((single, one?));
        };
        if one.is_some() {
            section.fail(sites.line, table, Kind::Conflict, format!("{single} is set too: remove one"));
        }
        Some((table, sites))
    }

    pub(crate) fn read_table(value: &DeValue<'_>, read: impl Fn(&DeValue<'_>) -> Read<T>) -> Read<Self> {
        let Some(table) = value.as_table().filter(|table| !table.is_empty()) else {
            return Err(values::wrong("a table with a value for each site".to_owned(), value));
        };
        let mut sites = BTreeMap::new();
        for (site, value) in table {
            let site: &str = site.get_ref();
            if !values::is_name(site) {
                return Err((
                    Kind::Value,
                    format!("expected site names of {}, not \"{}\"", values::NAME, shown(site)),
                ));
            }
            let value =
                read(value.get_ref()).map_err(|(kind, why)| (kind, format!("for site {site}: {why}")))?;
            sites.insert(site.to_owned(), value);
        }
        Ok(Self { one: None, sites })
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = T> {
        self.one.into_iter().chain(self.sites.values().copied())
    }
}

/// Gives a service the sites of its source prefixes and gateways, and rejects lists that contradict each other.
pub(crate) fn follow_addresses(section: &mut Section<'_, '_>, service: &mut ServiceSpec) {
    let lists: [(_, Vec<String>); 2] = [
        ("site_sources", service.site_sources.keys().cloned().collect()),
        ("site_gateways", service.site_gateways.keys().cloned().collect()),
    ];
    for (field, sites) in lists.into_iter().filter(|(_, sites)| !sites.is_empty()) {
        if service.sites.is_empty() {
            service.sites = sites;
        } else if service.sites != sites {
            let message = format!(
                "names the sites {}, but the service has the sites {}: name the same, or remove sites",
                sites.join(", "),
                service.sites.join(", ")
            );
            let line = section.skip(field).unwrap_or(section.line());
            section.fail(line, field, Kind::Conflict, message);
        }
    }
}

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
        if service.sites.len() > 1 && service.on_members.is_some() {
            let message =
                "a service with backends = \"members\" has at most one site: give each site its own service";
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
