//! Writes the services of several sites as one with `site_addresses`.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::common_name::without_site;
use crate::{DocumentFormat, ServiceDefinition, ServiceDefinitions, Validator};

impl ServiceDefinitions {
    /// Like [`Self::to_toml`], for a cluster with `owner_site = "local"`. Services that have a common name, and differ only in
    /// their addresses, become one.
    pub fn to_folded_toml(&self) -> String {
        let names: HashSet<&str> =
            self.service.iter().filter_map(|service| service.name.as_deref()).collect();
        let mut groups: HashMap<&str, BTreeMap<&str, &ServiceDefinition>> = HashMap::new();
        for service in &self.service {
            if let Some((name, site)) = name_and_site(service).filter(|(name, _)| !names.contains(name)) {
                groups.entry(name).or_default().insert(site, service);
            }
        }
        let mut folded: HashMap<&str, Option<String>> =
            groups.iter().filter_map(|(name, group)| Some((*name, Some(fold(name, group)?)))).collect();
        if folded.is_empty() {
            return self.to_toml();
        }
        // A folded service takes the place of the first that it stands for.
        let sections = self.service.iter().filter_map(|service| {
            match name_and_site(service).and_then(|(name, _)| folded.get_mut(name)) {
                Some(text) => text.take(),
                None => Some(text_of(service.clone())),
            }
        });
        sections.collect::<Vec<_>>().join("\n")
    }
}

fn name_and_site(service: &ServiceDefinition) -> Option<(&str, &str)> {
    let [site] = &service.sites[..] else { return None };
    Some((without_site(service.name.as_deref()?, site)?, site))
}

/// Returns the text of one service for all of `group`, if the reader accepts it and expands it to exactly those.
fn fold(name: &str, group: &BTreeMap<&str, &ServiceDefinition>) -> Option<String> {
    let first = *group.values().next().filter(|_| group.len() > 1)?;
    let by_site = |value: fn(&ServiceDefinition) -> Option<String>| {
        group.iter().filter_map(|(site, service)| Some(((*site).to_owned(), value(service)?))).collect()
    };
    let folded = ServiceDefinition {
        name: Some(name.to_owned()),
        site_addresses: by_site(|service| Some(service.address.to_string())),
        site_sources: by_site(|service| service.source.clone()),
        site_gateways: by_site(|service| Some(service.gateway?.to_string())),
        sites: Vec::new(),
        source: None,
        gateway: None,
        ..first.clone()
    };
    // A definition always has `address`, because the API's clients rely on it.
    let text = text_of(folded).replacen(&format!("\naddress = \"{}\"", first.address), "", 1);
    let expanded = Validator::default().services(&text, DocumentFormat::Toml).ok()?.value;
    let is_same = expanded.iter().map(|service| service.definition()).eq(group.values().copied().cloned());
    is_same.then_some(text)
}

fn text_of(service: ServiceDefinition) -> String {
    ServiceDefinitions { service: vec![service] }.to_toml()
}
