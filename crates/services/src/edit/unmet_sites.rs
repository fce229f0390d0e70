//! Keeps an edit from overwriting the services of a site that this member has never met.
//!
//! A site that is rebuilt while the WAN is down has an empty catalog. To it, each service in a backup is new, and its write is
//! the latest. When the catalogs merge, that write would replace whatever the healthy site has changed since the backup.

use std::collections::BTreeSet;

use phalanx_admin::{Edit, EditRefusal, EditRequest, EditWarning, Refusal};
use phalanx_config::{ServiceSpec, first};

use super::{Desired, Editor};

/// How an edit would add a service to a site that the member has never met.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unmet {
    /// Only such sites have the service.
    Only,
    /// Other sites need the service too.
    Shared,
}

impl Editor<'_> {
    /// Refuses to add services of unmet sites, or leaves them out of a document that is forced or limited to one site.
    ///
    /// A service that the catalog has is exempt, because the edit then starts from what its sites have written.
    pub(super) fn spare_unmet_sites(
        &self,
        request: &EditRequest,
        desired: &mut Desired,
        warnings: &mut Vec<EditWarning>,
    ) -> Result<(), EditRefusal> {
        if self.local_sites.is_empty() {
            return Ok(());
        }
        // A member that has restarted in a cut still has the services of the sites that it met before.
        let of_catalog = self.applied.services.iter().filter_map(ServiceSpec::only_site);
        let met: BTreeSet<&str> = self.local_sites.iter().map(String::as_str).chain(of_catalog).collect();
        let is_limited = request.site.is_some();
        let mut spared = Vec::new();
        let mut has_shared = false;
        desired.retain(|identity, service| {
            let Some(service) = service.as_ref().filter(|_| self.applied.service(identity).is_none()) else {
                return true;
            };
            match self.unmet(service, &met) {
                None => return true,
                Some(Unmet::Shared) if request.force && !is_limited => return true,
                Some(unmet) => has_shared |= unmet == Unmet::Shared,
            }
            spared.push(service.name.clone());
            false
        });
        if spared.is_empty() {
            return Ok(());
        }
        let reason = format!(
            "this member has never met a site of these services, and would overwrite what that site has: {}",
            first::<String>(spared.into_iter()).join(", ")
        );
        let is_document = matches!(request.edit, Edit::Apply { .. });
        if is_document && (is_limited || request.force) && desired.values().any(Option::is_some) {
            warnings.push(format!("{reason}; they are left out").into());
            return Ok(());
        }
        let force = if has_shared { "; --force applies those that this site shares with it" } else { "" };
        Err(EditRefusal::Other(Refusal::Conflict(format!(
            "{reason}; nothing was changed: check the names in `sites`, and wait until `phalanx members` lists that site, or \
             use --site to apply only this site's services{force}"
        ))))
    }

    fn unmet(&self, service: &ServiceSpec, met: &BTreeSet<&str>) -> Option<Unmet> {
        let is_unmet = |site: &String| !site.is_empty() && !met.contains(site.as_str());
        if service.sites.is_empty() {
            let has_others = self.has_remote_seeds || service.backends.iter().any(|one| is_unmet(&one.site));
            (met.len() == 1 && has_others).then_some(Unmet::Shared)
        } else if service.sites.iter().all(is_unmet) {
            Some(Unmet::Only)
        } else {
            service.sites.iter().any(is_unmet).then_some(Unmet::Shared)
        }
    }
}
