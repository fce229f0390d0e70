//! Reads `service.site_addresses`, the shorthand for one service at each site.
//!
//! The section is read once for each site, so each of its services passes all the checks of a single one.

use std::collections::BTreeMap;
use std::net::IpAddr;

use phalanx_flow::Method;

use crate::error::ConfigErrorKind as Kind;
use crate::host::checks::HostChecks;
use crate::read::service_sites::BySite;
use crate::syntax::toml_reader::{At, Section};
use crate::syntax::values;
use crate::{ServiceSpec, method_name, name_at_site};

pub(crate) const FIELD: &str = "site_addresses";

/// The most sites of one service. It bounds the factor by which a document grows when it is read.
const MAX_SITES: usize = 32;

/// The VIP of each site.
pub(crate) struct SiteAddresses(At<BTreeMap<String, IpAddr>>);

/// The site for which a section is being read.
#[derive(Clone, Copy)]
pub(crate) struct Site<'a> {
    pub(crate) name: &'a str,
    address: IpAddr,
    all: &'a SiteAddresses,
}

impl SiteAddresses {
    /// Reads the field of the service with this name. Returns `None` if it is absent or invalid.
    pub(crate) fn read(section: &mut Section<'_, '_>, name: &str, host: &HostChecks<'_>) -> Option<Self> {
        let table = section.take(FIELD, |value| {
            let sites = BySite::read_table(value, values::unicast)?.sites;
            if sites.len() > MAX_SITES {
                return Err((Kind::Range, format!("too many sites: list at most {MAX_SITES}")));
            }
            match sites.keys().map(|site| name_at_site(name, site)).find(|name| !values::is_name(name)) {
                Some(long) => {
                    Err((Kind::Range, format!("the name {long} is too long: shorten the service's name")))
                }
                None => Ok(sites),
            }
        })?;
        if host.lacks_local_sites() {
            section.conflict(FIELD, "needs cluster.owner_site = \"local\"");
        }
        for field in ["address", "sites"] {
            section.conflict(field, format!("{FIELD} is set too: remove one"));
        }
        if table.value.len() > 1 {
            for (field, table) in [("source", "site_sources"), ("gateway", "site_gateways")] {
                section.conflict(field, format!("each site in {FIELD} needs its own: write {table}"));
            }
        }
        Some(Self(table))
    }

    pub(crate) fn sites(&self) -> impl Iterator<Item = Site<'_>> {
        self.0.value.iter().map(|(name, address)| Site { name, address: *address, all: self })
    }
}

impl Site<'_> {
    pub(crate) const fn address(self) -> At<IpAddr> {
        At { value: self.address, line: self.all.0.line }
    }

    /// Returns true if the backend in `section` serves only another site. Members there must share its LAN, or be its gateway.
    pub(crate) fn excludes_backend(self, section: &mut Section<'_, '_>, method: Option<Method>) -> bool {
        let Some(method @ (Method::L2 | Method::Nat)) = method.filter(|_| self.all.0.value.len() > 1) else {
            return false;
        };
        let site = section.take("site", values::site).map(|at| at.value).unwrap_or_default();
        if self.all.0.value.contains_key(&site) {
            return site != self.name;
        }
        let message = format!(
            "with method \"{}\", a backend serves only its own site: set this to one of those in {FIELD}",
            method_name(method)
        );
        section.fail(section.line(), "site", Kind::Conflict, message);
        false
    }

    /// Gives `service` this site's source prefix and gateway, and rejects what the sites cannot share.
    pub(crate) fn finish(self, section: &mut Section<'_, '_>, service: &mut ServiceSpec) {
        let sites = &self.all.0.value;
        let differences = [
            (
                "site_sources",
                !service.site_sources.is_empty() && !service.site_sources.keys().eq(sites.keys()),
            ),
            (
                "site_gateways",
                !service.site_gateways.is_empty() && !service.site_gateways.keys().eq(sites.keys()),
            ),
        ];
        for (field, _) in differences.into_iter().filter(|(_, differs)| *differs) {
            section.conflict(field, format!("names other sites than {FIELD}: name the same"));
        }
        if sites.len() > 1 {
            // These already have an error, which the checks across services would repeat.
            service.source = None;
            service.gateway = None;
        }
        service.select_addresses(self.name);
        service.site_sources.clear();
        service.site_gateways.clear();
        if sites.len() > 1 && service.has_one_writer() && service.role.is_none() {
            let message = "the service has one writer, and each site would choose its own: set primary_only with a check \
                           that only the primary passes, or serve it at one site";
            section.conflict(FIELD, message);
        }
    }
}
