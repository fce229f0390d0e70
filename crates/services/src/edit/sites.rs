//! Keeps an edit at the sites that it is meant for.

use std::collections::BTreeSet;

use phalanx_config::{ServiceSpec, first, shown};

/// One service that an edit states.
#[derive(Clone, Copy)]
pub(super) struct Stated<'a> {
    pub(super) before: Option<&'a ServiceSpec>,
    pub(super) after: Option<&'a ServiceSpec>,
    pub(super) is_changed: bool,
}

impl<'a> Stated<'a> {
    pub(super) fn versions(self) -> impl Iterator<Item = &'a ServiceSpec> {
        self.before.into_iter().chain(self.after)
    }

    /// Returns true if the service names sites, and none of them is among `sites`.
    pub(super) fn is_only_outside(self, sites: &BTreeSet<String>) -> bool {
        self.after
            .is_some_and(|one| !one.sites.is_empty() && !one.sites.iter().any(|site| sites.contains(site)))
    }
}

/// Returns why an edit that is limited to `site` is refused, if it is.
pub(super) fn refusal<'a>(site: &str, stated: impl Iterator<Item = Stated<'a>>) -> Option<String> {
    let reasons = stated.filter(|one| one.is_changed).filter_map(|one| {
        let service = one.versions().find(|service| !service.has_only_site(site))?;
        let verb = match (one.before, one.after) {
            (None, _) => "add",
            (_, None) => "remove",
            _ => "change",
        };
        let sites = match &service.sites[..] {
            [] => "all sites".to_owned(),
            [only] => format!("site {only}"),
            several => format!("the sites {}", several.join(", ")),
        };
        Some(format!("it would {verb} service {}, which is for {sites}", service.name))
    });
    let reasons: Vec<String> = first(reasons);
    if reasons.is_empty() {
        return None;
    }
    let site = shown(site);
    Some(format!(
        "the change is limited to site {site}, but {}; nothing was changed: give this site's services sites = [\"{site}\"] \
         and names of their own",
        reasons.join("; ")
    ))
}

/// Returns true if `removed` seems to belong to another site than the `document` that removes it, by name or by pruning.
pub(super) fn is_of_another_site(removed: &ServiceSpec, document: &[&ServiceSpec]) -> bool {
    let shares_site =
        |other: &&ServiceSpec| other.sites.is_empty() || other.sites.iter().any(|site| removed.is_at(site));
    if let Some(replacement) = document.iter().find(|service| service.name == removed.name) {
        return !shares_site(replacement);
    }
    let mut of_one_site = document.iter().filter(|service| service.sites.len() == 1).peekable();
    of_one_site.peek().is_some() && !of_one_site.any(shares_site)
}
