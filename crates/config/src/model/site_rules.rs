//! What `cluster.owner_site` requires of the services, and the warnings about their sites.

use std::collections::{BTreeMap, BTreeSet};

use crate::{AddressRole, BackupSite, Config, OwnerSite, Profile, ServiceSpec, method_name};

/// The settings against which a service's sites are judged.
#[derive(Clone, Copy, Debug)]
pub struct SiteRules<'a> {
    pub(crate) owner_site: OwnerSite,
    pub(crate) profile: Profile,
    pub(crate) own_site: &'a str,
}

impl Config {
    /// Returns the rules for the services of this member's cluster.
    pub fn site_rules(&self) -> SiteRules<'_> {
        SiteRules {
            owner_site: self.cluster.owner_site,
            profile: self.cluster.profile,
            own_site: &self.member.site,
        }
    }

    /// Finds a setting that `cluster.owner_site` rules out or lacks. Returns its name and the reason.
    pub fn conflict_with_owner_site(&self) -> Option<(&'static str, &'static str)> {
        if !self.has_local_sites() {
            let reason = "needs cluster.owner_site = \"local\": set that, or list these members in seeds";
            return (!self.member.remote_seeds.is_empty()).then_some(("member.remote_seeds", reason));
        }
        if self.kubernetes.is_some() {
            Some((
                "cluster.owner_site",
                "\"local\" does not work with [kubernetes]: run a cluster for each site",
            ))
        } else if self.member.site.is_empty() {
            Some(("member.site", "owner_site = \"local\" needs the name of this member's site: set it"))
        } else if self.cluster.backup_site == BackupSite::Other {
            Some((
                "cluster.backup_site",
                "owner_site = \"local\" keeps the backup at the owner's site: remove it",
            ))
        } else {
            None
        }
    }

    /// Returns true with `owner_site = "local"`, where each site forwards without the others.
    pub fn has_local_sites(&self) -> bool {
        self.cluster.owner_site == OwnerSite::Local
    }
}

impl SiteRules<'_> {
    /// Finds a service that cannot work. Returns its field, and one sentence without a full stop.
    pub fn conflict<'s>(
        self,
        services: impl IntoIterator<Item = &'s ServiceSpec>,
    ) -> Option<(&'static str, String)> {
        if self.owner_site != OwnerSite::Local {
            return services.into_iter().find_map(|service| self.needs_local_sites(service));
        }
        let mut owners = BTreeMap::new();
        for service in services {
            if let Some(conflict) = lacks_site(service) {
                return Some(conflict);
            }
            for site in &service.sites {
                let gateway = service.site_gateways.get(site).copied().or(service.gateway);
                let addresses = [
                    gateway.map(|gateway| ("service.gateway", AddressRole::Gateway.name(gateway))),
                    service
                        .source_at(site)
                        .map(|prefix| ("service.source", AddressRole::Source(prefix).name(prefix.addr()))),
                ];
                for (field, address) in addresses.into_iter().flatten() {
                    let first = *owners.entry(address.clone()).or_insert(site);
                    if first != site {
                        let name = &service.name;
                        let message = format!(
                            "service {name} has {address} at site {site}, but site {first} has it too: give each site its own"
                        );
                        return Some((field, message));
                    }
                }
            }
        }
        None
    }

    /// Returns one sentence for each likely mistake. `known` has the sites that have members, if the caller can know them.
    pub fn warnings(self, service: &ServiceSpec, known: Option<&BTreeSet<&str>>) -> Vec<String> {
        let of_backends: BTreeSet<&str> =
            service.backends.iter().map(|backend| backend.site.as_str()).collect();
        let mut warnings = Vec::new();
        let mut named = of_backends.clone();
        named.extend(service.sites.iter().map(String::as_str));
        named.remove("");
        for site in named.iter().filter(|site| known.is_some_and(|known| !known.contains(*site))) {
            let effect = if of_backends.contains(site) {
                "no connection prefers its backends"
            } else {
                "it does not advertise the VIP"
            };
            warnings.push(format!("no known member is at site {site}, so {effect}: check the name"));
        }
        let is_one_site = known.is_some_and(|known| known.len() < 2);
        let has_wan = self.owner_site == OwnerSite::Entry || self.profile == Profile::Wan;
        if self.owner_site == OwnerSite::Local {
            warnings.extend(self.local_warnings(service, &of_backends, known));
        } else if let Some(site) = named.first()
            && named.len() == 1
            && has_wan
            && !is_one_site
        {
            warnings.push(format!(
                "it runs at site {site} alone, but its connections depend on members across the WAN: cluster.owner_site = \"local\" keeps them within the site"
            ));
        }
        warnings.into_iter().map(|warning| format!("service {}: {warning}", service.name)).collect()
    }

    fn local_warnings(
        self,
        service: &ServiceSpec,
        of_backends: &BTreeSet<&str>,
        known: Option<&BTreeSet<&str>>,
    ) -> Vec<String> {
        let mut serving: Vec<&str> =
            known.map_or_else(|| vec![self.own_site], |known| known.iter().copied().collect());
        serving.retain(|site| service.is_at(site));
        let has_several_sites = service.sites.len() != 1 && (known.is_none() || serving.len() > 1);
        let mut warnings = Vec::new();
        if of_backends.contains("") {
            // A site without a backend of its own uses all of them.
            if has_several_sites || of_backends.len() > 1 {
                warnings
                    .push("a backend has no site, so connections may cross the WAN: set its site".to_owned());
            }
        } else if !of_backends.is_empty() {
            let effect = if service.keeps_backends_to_their_site() { "fail" } else { "cross the WAN" };
            let bare = serving.iter().filter(|site| !of_backends.contains(*site));
            warnings.extend(bare.map(|site| {
                format!("no backend has site = \"{site}\", so the connections that enter there {effect}")
            }));
        }
        let shares_spares =
            service.backends.iter().any(|backend| backend.spare) && !service.keeps_backends_to_their_site();
        if has_several_sites && shares_spares && service.role.is_none() {
            let warning = "while the WAN is cut, one site may use a spare and another the regular backend: if only one may take writes, use a health check that only the primary passes, or name one site in sites";
            warnings.push(warning.to_owned());
        }
        warnings
    }

    fn needs_local_sites(self, service: &ServiceSpec) -> Option<(&'static str, String)> {
        // A cluster of one site must name that site in its services before it can change to "local".
        let may_prepare = self.owner_site == OwnerSite::Any && service.is_at(self.own_site);
        let (field, setting) = if !service.site_sources.is_empty() {
            ("service.site_sources", "a source for each site")
        } else if !service.site_gateways.is_empty() {
            ("service.site_gateways", "a gateway for each site")
        } else if service.on_members.is_some() && !service.sites.is_empty() && !may_prepare {
            ("service.sites", "sites with backends = \"members\"")
        } else {
            return None;
        };
        Some((
            field,
            format!("service {} has {setting}, which needs cluster.owner_site = \"local\"", service.name),
        ))
    }
}

/// Finds what belongs to one site, in a service that does not say to which.
fn lacks_site(service: &ServiceSpec) -> Option<(&'static str, String)> {
    let unplaced = service.backends.iter().find(|backend| backend.site.is_empty());
    let (field, subject, alternative) = if service.sites.len() == 1 {
        return None;
    } else if service.on_members.is_some() {
        ("service.sites", "backends = \"members\"".to_owned(), "")
    } else if service.source.is_some() && service.site_sources.is_empty() {
        (
            "service.source",
            "one source prefix".to_owned(),
            ", or write site_sources = { SITE = \"PREFIX\", ... }",
        )
    } else if service.gateway.is_some() && service.site_gateways.is_empty() {
        (
            "service.gateway",
            "one gateway".to_owned(),
            ", or write site_gateways = { SITE = \"ADDRESS\", ... }",
        )
    } else {
        let backend = unplaced.filter(|_| service.keeps_backends_to_their_site())?;
        let subject = format!("the {} backend {}", method_name(service.method), backend.key());
        ("service.backend.site", subject, ", or give each backend its site")
    };
    let name = &service.name;
    let message = format!(
        "service {name} has {subject}, which only one site can use with owner_site = \"local\": set sites = [\"SITE\"]{alternative}"
    );
    Some((field, message))
}
