//! Validates an operator's edit, and computes the catalog that results from it. Nothing here changes any state.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use phalanx_admin::{Document, Edit, EditRefusal, EditRequest, EditWarning, FieldError, Refusal, Tags};
use phalanx_catalog::{Author, Stamp, Statement, Version};
use phalanx_config::{
    BackendSpec, Claims, ConfigError, ConfigErrorKind, ConfigWarning, DocumentFormat, ForwarderKind,
    ServiceSpec, Validated, Validator, check_limits, first, nearest, parse_socket, services_named, shown,
};
use phalanx_flow::Method;
use phalanx_forwarder::{BackendKey, ServiceKey};

use self::sites::Stated;
use crate::applied::{Applied, definition, describe, identity, parse};
use crate::history;

const fn has_backends(service: &ServiceSpec) -> bool {
    service.on_members.is_some() || !service.backends.is_empty()
}

mod sites;
#[cfg(test)]
mod tests;
mod unmet_sites;

/// What an edit is validated against.
pub(crate) struct Editor<'a> {
    pub(crate) applied: &'a Applied,
    /// The services of this member's configuration file.
    pub(crate) file: &'a [ServiceSpec],
    /// The services in force that are from Kubernetes.
    pub(crate) kubernetes: &'a [ServiceSpec],
    pub(crate) validator: Validator<'a>,
    pub(crate) forwarder: ForwarderKind,
    pub(crate) member: u32,
    pub(crate) wall_ms: u64,
    pub(crate) stamp: Stamp,
    /// A member that this one cannot ask may have made edits.
    pub(crate) has_absent_member: bool,
    /// This member's site, and those of the members that have answered it.
    pub(crate) reachable_sites: BTreeSet<String>,
    /// The sites of the members, if each has its own row table.
    pub(crate) local_sites: Vec<String>,
    /// The member has `remote_seeds`, so the cluster has another site.
    pub(crate) has_remote_seeds: bool,
}

/// The outcome of a valid edit.
#[derive(Debug)]
pub(crate) struct Edited {
    pub(crate) applied: Applied,
    /// The version of the write, unless there was nothing to write.
    pub(crate) version: Option<Version>,
    /// The identities of the services that the edit wants in force.
    pub(crate) stated: BTreeSet<String>,
    /// The identity of the one service that the edit addresses, or `None` if it addresses the catalog.
    pub(crate) target: Option<String>,
    /// The services in force whose connections the edit puts at risk, as they were before it.
    pub(crate) at_risk: Vec<(ServiceSpec, Risk)>,
    /// The sites that have one of the stated or removed services, before or after the edit. `None` stands for all.
    pub(crate) affected_sites: Option<BTreeSet<String>>,
    /// The names of the unchanged services that are written again, because an absent member may have changed them.
    pub(crate) restated: Vec<String>,
    pub(crate) warnings: Vec<EditWarning>,
}

/// Why an edit needs `force` if the service has connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Risk {
    /// The service is removed, or gets another VIP, protocol or first port.
    Removed,
    /// The service is removed by a document that seems to be another site's, so recent clients count too.
    RemovedByOtherSite,
    /// The service's range loses ports at its end.
    Narrowed,
    /// Another service takes one of its NAT backends, and with it the backend's replies.
    BackendMoved(BackendKey),
    /// The service loses its last backend.
    Emptied,
    /// The service's source prefix changes, or is removed.
    SourceChanged,
    /// A site with its own row table no longer has the service.
    SiteRemoved,
}

/// The desired services by identity. `None` removes one.
type Desired = BTreeMap<String, Option<ServiceSpec>>;

impl Editor<'_> {
    pub(crate) fn edit(&self, request: &EditRequest) -> Result<Edited, EditRefusal> {
        self.check_preconditions(request)?;
        let mut warnings = Vec::new();
        let (mut desired, target) = self.desired(request, &mut warnings)?;
        self.spare_unmet_sites(request, &mut desired, &mut warnings)?;
        let other_sites = self.removed_by_other_site(request, &desired);
        self.keep_to_sites(request, &mut desired)?;
        let versions = || self.stated(&desired).flat_map(Stated::versions);
        let affected_sites = versions()
            .all(|service| !service.sites.is_empty())
            .then(|| versions().flat_map(|service| service.sites.iter().cloned()).collect());
        let mut restated = Vec::new();
        if self.has_absent_member {
            let unchanged = self.stated(&desired).filter(|one| !one.is_changed);
            restated.extend(unchanged.filter_map(|one| Some(one.after?.name.clone())));
        }

        let mut catalog = self.applied.catalog.clone();
        let statement = Statement {
            services: desired
                .iter()
                .map(|(identity, service)| (identity.clone(), service.as_ref().map(definition)))
                .collect(),
            restates: self.has_absent_member,
            acknowledges: request.edit == Edit::Acknowledge,
            author: Author { name: request.author.clone(), member: self.member },
            stamp: self.stamp,
        };
        let version = catalog.state(self.wall_ms, statement);
        let applied = Applied::new(catalog, Some(self.applied));

        let in_file: HashSet<ServiceKey> = self.file.iter().map(ServiceSpec::key).collect();
        self.check_together(&applied, &desired, &in_file, &mut warnings)?;
        let touched = desired.keys().filter_map(|identity| self.applied.service(identity));
        let in_force = touched.filter(|service| !in_file.contains(&service.key()));
        let mut at_risk = at_risk(in_force, &desired, &self.local_sites);
        for (service, risk) in &mut at_risk {
            if *risk == Risk::Removed && other_sites.contains(&service.key()) {
                *risk = Risk::RemovedByOtherSite;
            }
        }
        let stated =
            desired.into_iter().filter_map(|(identity, service)| service.map(|_| identity)).collect();
        let warnings = first(warnings.into_iter());
        Ok(Edited { applied, version, stated, target, at_risk, affected_sites, restated, warnings })
    }

    fn stated<'a>(&'a self, desired: &'a Desired) -> impl Iterator<Item = Stated<'a>> {
        desired.iter().map(|(identity, after)| self.compare(identity, after.as_ref()))
    }

    fn compare<'a>(&'a self, identity: &str, after: Option<&'a ServiceSpec>) -> Stated<'a> {
        let stored = self.applied.catalog.service(identity).and_then(|service| service.definition());
        Stated { before: self.applied.service(identity), after, is_changed: stored != after.map(definition) }
    }

    /// Refuses the changes outside the request's site. Drops the unchanged services that only other sites may restate,
    /// because that would undo what those have changed meanwhile.
    fn keep_to_sites(&self, request: &EditRequest, desired: &mut Desired) -> Result<(), EditRefusal> {
        let site = request.site.as_deref();
        if site.is_some() && request.edit == Edit::Acknowledge {
            let message = "the conflicts of all sites are acknowledged together; omit the site".to_owned();
            return Err(EditRefusal::Other(Refusal::Invalid("site", message)));
        }
        if let Some(why) = site.and_then(|site| sites::refusal(site, self.stated(desired))) {
            return Err(EditRefusal::Other(Refusal::Conflict(why)));
        }
        if let Some(why) = self.wrong_document_refusal(request, desired) {
            return Err(EditRefusal::Other(Refusal::Invalid("site", why)));
        }
        if site.is_none() && !self.has_absent_member {
            return Ok(());
        }
        desired.retain(|identity, after| {
            let stated = self.compare(identity, after.as_ref());
            let is_out_of_scope =
                site.is_some_and(|site| !stated.after.is_some_and(|service| service.has_only_site(site)));
            stated.is_changed || !is_out_of_scope && !stated.is_only_outside(&self.reachable_sites)
        });
        Ok(())
    }

    /// Returns why a document without a service of the request's site is refused: it would prune that site, or the site's
    /// name seems to be misspelt.
    fn wrong_document_refusal(&self, request: &EditRequest, desired: &Desired) -> Option<String> {
        let site = request.site.as_deref()?;
        let has_service = desired.values().flatten().any(|service| service.has_only_site(site));
        if request.force || has_service || !matches!(request.edit, Edit::Apply { .. }) {
            return None;
        }
        let shown = shown(site);
        if desired.values().any(Option::is_none) {
            return Some(format!(
                "the document has no service of site {shown}, so pruning would remove all of that site's applied \
                 services; nothing was changed; use --force to remove them all"
            ));
        }
        let of_services = self.applied.services.iter().chain(self.file).flat_map(|service| &service.sites);
        let is_known =
            of_services.chain(&self.reachable_sites).chain(&self.local_sites).any(|name| name == site);
        if is_known {
            return None;
        }
        Some(format!("no member or service has the site {shown}; nothing was changed: check its spelling"))
    }

    /// Returns the services that a document removes, although they seem to be another site's.
    fn removed_by_other_site(&self, request: &EditRequest, desired: &Desired) -> HashSet<ServiceKey> {
        if request.site.is_some() || !matches!(request.edit, Edit::Apply { .. } | Edit::PutService { .. }) {
            return HashSet::new();
        }
        let document: Vec<&ServiceSpec> = desired.values().flatten().collect();
        let removed = desired.iter().filter(|(_, after)| after.is_none());
        let removed = removed.filter_map(|(identity, _)| self.applied.service(identity));
        removed
            .filter(|service| sites::is_of_another_site(service, &document))
            .map(ServiceSpec::key)
            .collect()
    }

    /// Returns the services that an edit wants in force, or none if it is invalid.
    pub(crate) fn wanted_services(&self, request: &EditRequest) -> Vec<ServiceSpec> {
        let desired = self.desired(request, &mut Vec::new());
        desired.map(|(desired, _)| desired.into_values().flatten().collect()).unwrap_or_default()
    }

    /// Evaluates `If-Match` and `If-None-Match` (RFC 9110 §13.2.2).
    fn check_preconditions(&self, request: &EditRequest) -> Result<(), EditRefusal> {
        let (what, etag) = match &request.edit {
            Edit::Apply { .. } | Edit::Rollback { .. } | Edit::Acknowledge => {
                ("the catalog".to_owned(), Some(self.applied.etag()))
            }
            Edit::PutService { service, .. }
            | Edit::RemoveService { service }
            | Edit::PutBackend { service, .. }
            | Edit::RemoveBackend { service, .. } => {
                let etag =
                    self.applied.find(service).and_then(|found| self.applied.etag_of(&identity(found)));
                (format!("service {}", shown(service)), etag)
            }
        };
        let matches = |tags: &Tags| match (tags, &etag) {
            (_, None) => false,
            (Tags::Any, Some(_)) => true,
            (Tags::OneOf(tags), Some(etag)) => tags.contains(etag),
        };
        if request.if_match.as_ref().is_some_and(|tags| !matches(tags)) {
            let state = if etag.is_some() { "has changed since it was read" } else { "does not exist" };
            return Err(EditRefusal::Precondition(format!(
                "{what} {state}: read it again, and repeat the change"
            )));
        }
        if request.if_none_match.as_ref().is_some_and(matches) {
            return Err(EditRefusal::Precondition(format!(
                "{what} already exists: use `phalanx apply` to change it"
            )));
        }
        Ok(())
    }

    /// Returns the desired state of the services that an edit touches, and the identity of the one that it addresses.
    fn desired(
        &self,
        request: &EditRequest,
        warnings: &mut Vec<EditWarning>,
    ) -> Result<(Desired, Option<String>), EditRefusal> {
        let mut services = match &request.edit {
            Edit::Acknowledge => return Ok((Desired::new(), None)),
            Edit::Rollback { revision } => return Ok((self.services_at(revision, warnings)?, None)),
            Edit::Apply { document: Document { text, format }, prune } => {
                let services = self.validator.services_of_site(text, *format, request.site.as_deref());
                let services = accept(services, warnings)?;
                // A generator that fails often yields a document without services.
                if *prune && services.is_empty() && !request.force {
                    let message = "the document has no services, so pruning would remove every applied service; nothing \
                                   was changed; use --force to remove them all";
                    return Err(EditRefusal::Other(Refusal::Invalid("prune", message.to_owned())));
                }
                let mut desired = self.replacing(services);
                if *prune {
                    let is_in_scope = |identity: &str| {
                        request.site.as_deref().is_none_or(|site| {
                            self.applied.service(identity).is_some_and(|service| service.has_only_site(site))
                        })
                    };
                    for (identity, _) in self.applied.catalog.services().filter(|(one, _)| is_in_scope(one)) {
                        desired.entry(identity.to_owned()).or_default();
                    }
                }
                return Ok((desired, None));
            }
            Edit::RemoveService { service } => {
                let services = self.existing(service, request)?;
                return Ok(with_target(services.iter().map(|service| (identity(service), None)).collect()));
            }
            Edit::PutService { service, document: Document { text, format } } => {
                let service = accept(self.validator.service(service, text, *format), warnings)?;
                let identity = identity(&service);
                // The preconditions referred to this name, so they do not protect a service with another one.
                let mut others = self.applied.services.iter().filter(|other| other.name != service.name);
                if let Some(other) = others.find(|other| other.key() == service.key()) {
                    let message = format!(
                        "{} is already service {}: change that service, or rename it with `phalanx apply`",
                        describe(other),
                        other.name
                    );
                    return Err(invalid("service.address", message));
                }
                return Ok((self.replacing(vec![service]), Some(identity)));
            }
            Edit::PutBackend { service, backend, document } => {
                self.with_backend(self.existing(service, request)?, backend, document, warnings)?
            }
            Edit::RemoveBackend { service, backend } => {
                without_backend(self.existing(service, request)?, backend)?
            }
        };
        services.iter_mut().for_each(ServiceSpec::apply_writer_defaults);
        Ok(with_target(services.into_iter().map(|service| (identity(&service), Some(service))).collect()))
    }

    /// Returns those of `services` that can use a backend, each with it.
    fn with_backend(
        &self,
        services: Vec<ServiceSpec>,
        key: &str,
        Document { text, format }: &Document,
        warnings: &mut Vec<EditWarning>,
    ) -> Result<Vec<ServiceSpec>, EditRefusal> {
        let has_several_sites = services.len() > 1;
        let mut changed = Vec::new();
        for mut service in services {
            let mut own_warnings = Vec::new();
            let backend = accept(self.validator.backend(&service, key, text, *format), &mut own_warnings)?;
            if has_several_sites
                && matches!(service.method, Method::L2 | Method::Nat)
                && !service.is_at(&backend.site)
            {
                continue;
            }
            own_warnings.retain(|warning| !warnings.contains(warning));
            warnings.extend(own_warnings);
            let has_name = |other: &&BackendSpec| {
                !other.name.is_empty() && other.name == backend.name && other.key() != backend.key()
            };
            if let Some(other) = service.backends.iter().find(has_name) {
                let message = format!(
                    "the service already has a backend named {}, at {}: remove that first, or give another name",
                    other.name,
                    other.key()
                );
                return Err(invalid("service.backend.name", message));
            }
            match service.backends.iter_mut().find(|other| other.key() == backend.key()) {
                Some(existing) => *existing = backend,
                None => service.backends.push(backend),
            }
            changed.push(service);
        }
        if changed.is_empty() {
            let message =
                "with this method, a backend serves only its own site: give it one of the service's sites";
            return Err(invalid("service.backend.site", message.to_owned()));
        }
        Ok(changed)
    }

    /// Returns what the services were at a revision, for those that have changed since.
    fn services_at(&self, revision: &str, warnings: &mut Vec<EditWarning>) -> Result<Desired, EditRefusal> {
        let version = history::find(&self.applied.catalog, revision).map_err(EditRefusal::Other)?;
        let restore = |(identity, then): (String, Option<_>)| match then.map(|then| parse(&identity, &then)) {
            Some((_, ref problems)) if let Some(problem) = problems.first() => Err(EditRefusal::Other(
                Refusal::Conflict(format!("revision {revision} cannot be restored: {problem}")),
            )),
            parsed => Ok((identity, parsed.and_then(|(service, _)| service))),
        };
        let then = self.applied.catalog.services_at(version);
        let unknown =
            self.applied.catalog.unrecorded_since(version).filter(|identity| !then.contains_key(*identity));
        warnings.extend(unknown.map(|identity| {
            let name = self.applied.service(identity).map_or(identity, |service| &service.name);
            EditWarning::from(format!(
                "service {name} is not restored, because a member of version 0.3 changed it and recorded no history"
            ))
        }));
        then.into_iter().map(restore).collect()
    }

    /// Returns `services`, and the removal of each applied service whose name one of them takes.
    fn replacing(&self, services: Vec<ServiceSpec>) -> Desired {
        let names: HashSet<&str> = services.iter().map(|service| service.name.as_str()).collect();
        let replaced = self.applied.services.iter().filter(|old| names.contains(old.name.as_str()));
        let mut desired: Desired = replaced.map(|old| (identity(old), None)).collect();
        desired.extend(services.into_iter().map(|service| (identity(&service), Some(service))));
        desired
    }

    /// Returns the applied service with this name, or each site's. A request for one site gets only that site's.
    fn existing(&self, name: &str, request: &EditRequest) -> Result<Vec<ServiceSpec>, EditRefusal> {
        let mut found = match self.applied.find(name) {
            Some(service) => vec![service],
            None if self.file.iter().any(|service| service.name == name) => Vec::new(),
            None => services_named(&self.applied.services, name),
        };
        if let Some(site) =
            request.site.as_deref().filter(|site| found.iter().any(|one| one.has_only_site(site)))
        {
            found.retain(|service| service.has_only_site(site));
        }
        if !found.is_empty() {
            return Ok(found.into_iter().cloned().collect());
        }
        Err(EditRefusal::Other(if !services_named(self.file, name).is_empty() {
            Refusal::Conflict(format!(
                "service {name} is defined in the configuration file: edit the file on each member, or move the \
                     service to the catalog with `phalanx apply`"
            ))
        } else if self.kubernetes.iter().any(|service| service.name == name) {
            Refusal::Conflict(format!(
                "service {name} is defined in Kubernetes: change its Service with kubectl, or use `phalanx drain` for \
                     one of its nodes"
            ))
        } else {
            unknown_service(name, self.applied.services.iter().chain(self.file))
        }))
    }

    /// Checks the desired services against the file's, and against the rules that span services.
    fn check_together(
        &self,
        applied: &Applied,
        desired: &Desired,
        in_file: &HashSet<ServiceKey>,
        warnings: &mut Vec<EditWarning>,
    ) -> Result<(), EditRefusal> {
        let file_names: HashMap<&str, &ServiceSpec> =
            self.file.iter().map(|one| (one.name.as_str(), one)).collect();
        for service @ ServiceSpec { name, .. } in desired.values().flatten() {
            if in_file.contains(&service.key()) {
                warnings.push(format!(
                    "the configuration file also defines {}, and stays in force: delete it there and reload, so \
                     that applied service {name} takes over",
                    describe(self.file.iter().find(|one| one.key() == service.key()).unwrap_or(service))
                ).into());
            } else if let Some(other) = file_names.get(name.as_str()) {
                let other = describe(other);
                let message =
                    format!("the configuration file has a service {name} on {other}: choose another name");
                return Err(invalid("service.name", message));
            }
            self.check_against_kubernetes(service, warnings)?;
        }
        let in_force = |applied: &Applied| -> Arc<Vec<ServiceSpec>> {
            if self.file.is_empty() {
                return Arc::clone(&applied.services);
            }
            let applied = applied.services.iter().filter(|service| !in_file.contains(&service.key()));
            Arc::new(self.file.iter().chain(applied).cloned().collect())
        };
        let (after, before) = (in_force(applied), || self.validator.together(&in_force(self.applied)));
        let only_removes = desired.values().all(Option::is_none);
        if !only_removes {
            check_limits(self.forwarder, &after).map_err(|error| invalid("service", error.to_string()))?;
            crate::check_memory(self.forwarder, &in_force(self.applied), &after)
                .map_err(|error| invalid("service", error))?;
        }
        // Only what this edit causes is reported. Concurrent writes can leave an error, which must not block others.
        match self.validator.together(&after) {
            Ok(found) if found.is_empty() => {}
            Ok(found) => {
                let known = before().unwrap_or_default();
                let new = found.iter().filter(|warning| !known.contains(warning)).map(edit_warning);
                let new: Vec<_> =
                    new.filter(|new| !warnings.iter().any(|one| one.message == new.message)).collect();
                warnings.extend(new);
            }
            Err(mut errors) => {
                let known = before().err().unwrap_or_default();
                errors.retain(|error| !known.contains(error));
                if !errors.is_empty() && !only_removes {
                    return Err(refusal(errors));
                }
            }
        }
        Ok(())
    }

    /// Refuses the name of a Kubernetes service, and warns about each one that `service` would displace.
    fn check_against_kubernetes(
        &self,
        service: &ServiceSpec,
        warnings: &mut Vec<EditWarning>,
    ) -> Result<(), EditRefusal> {
        let mut claims = Claims::default();
        let _ = claims.claim_ports(service, 0);
        for other @ ServiceSpec { name, .. } in self.kubernetes {
            if *name == service.name {
                let message = format!(
                    "service {name} is defined in Kubernetes: change its Service with kubectl, or choose another name"
                );
                return Err(invalid("service.name", message));
            }
            if other.address == service.address && claims.claim_ports(other, 1).is_err() {
                warnings.push(
                    format!(
                        "applied service {} takes {} from Kubernetes service {name}",
                        service.name,
                        describe(other)
                    )
                    .into(),
                );
            }
        }
        Ok(())
    }
}

/// Adds the identity of the one service that an edit addresses, unless there are several.
fn with_target(desired: Desired) -> (Desired, Option<String>) {
    let target = desired.keys().next().filter(|_| desired.len() == 1).cloned();
    (desired, target)
}

/// Returns those of `services` that have a backend, each without it.
fn without_backend(services: Vec<ServiceSpec>, backend: &str) -> Result<Vec<ServiceSpec>, EditRefusal> {
    let mut changed = Vec::new();
    let mut unknown = None;
    for mut service in services {
        match find_backend(&service, backend) {
            Ok(index) => {
                service.backends.remove(index);
                changed.push(service);
            }
            Err(refusal @ EditRefusal::Other(Refusal::Unknown(..))) => unknown = Some(refusal),
            Err(refusal) => return Err(refusal),
        }
    }
    unknown.filter(|_| changed.is_empty()).map_or(Ok(changed), Err)
}

/// Lists the services whose connections the desired state puts at risk.
fn at_risk<'a>(
    in_force: impl Iterator<Item = &'a ServiceSpec>,
    desired: &Desired,
    local_sites: &[String],
) -> Vec<(ServiceSpec, Risk)> {
    let nat_services: HashMap<_, _> = desired
        .values()
        .flatten()
        .filter(|new| new.method == Method::Nat)
        .flat_map(|new| new.backends.iter().map(move |backend| ((backend.key(), new.protocol), new.key())))
        .collect();
    let risk = |old: &ServiceSpec| {
        let Some(new) = desired.get(&identity(old))? else { return Some(Risk::Removed) };
        let is_moved = |backend: &BackendKey| {
            old.method == Method::Nat
                && nat_services.get(&(*backend, old.protocol)).is_some_and(|key| *key != old.key())
        };
        let mut serving = local_sites.iter().filter(|site| old.is_at(site));
        let changes_source =
            |site: &str| old.source_at(site).is_some_and(|prefix| new.source_at(site) != Some(prefix));
        if let Some(backend) = old.backends.iter().map(BackendSpec::key).find(is_moved) {
            Some(Risk::BackendMoved(backend))
        } else if serving.clone().any(|site| !new.is_at(site)) {
            Some(Risk::SiteRemoved)
        } else if serving.any(|site| changes_source(site)) || local_sites.is_empty() && changes_source("") {
            Some(Risk::SourceChanged)
        } else if new.last_port < old.last_port {
            Some(Risk::Narrowed)
        } else {
            (!has_backends(new) && has_backends(old)).then_some(Risk::Emptied)
        }
    };
    in_force.filter_map(|service| risk(service).map(|risk| (service.clone(), risk))).collect()
}

/// Returns the index of the backend with this address and port. The port may be omitted if the address is unambiguous.
fn find_backend(service: &ServiceSpec, written: &str) -> Result<usize, EditRefusal> {
    let parsed = Validator::default().backend(service, written, "", DocumentFormat::Toml);
    let address = accept(parsed, &mut Vec::new())?.address;
    let named = BackendKey { address, port: parse_socket(written).map(|socket| socket.port()) };
    let keys = service.backends.iter().map(BackendSpec::key).enumerate();
    let found: Vec<(usize, BackendKey)> = keys.filter(|(_, key)| named.selects(*key)).collect();
    let name = &service.name;
    Err(EditRefusal::Other(match found[..] {
        [(index, _)] => return Ok(index),
        [] => Refusal::Unknown(
            "backend",
            format!("service {name} has no backend {named}: see `phalanx services`"),
        ),
        _ => {
            let choices: Vec<String> = found.iter().map(|(_, key)| key.to_string()).collect();
            Refusal::Conflict(format!(
                "service {name} has several backends on {address}: name one of {}",
                choices.join(", ")
            ))
        }
    }))
}

/// The refusal for a name that none of `services` has.
pub(crate) fn unknown_service<'a>(name: &str, services: impl Iterator<Item = &'a ServiceSpec>) -> Refusal {
    let advice = nearest(name, services.map(|service| service.name.as_str()))
        .map_or_else(|| "see `phalanx services`".to_owned(), |other| format!("did you mean {other}?"));
    Refusal::Unknown("service", format!("there is no service {}: {advice}", shown(name)))
}

fn accept<T>(
    result: Result<Validated<T>, Vec<ConfigError>>,
    warnings: &mut Vec<EditWarning>,
) -> Result<T, EditRefusal> {
    let valid = result.map_err(refusal)?;
    warnings.extend(valid.warnings.iter().map(edit_warning));
    Ok(valid.value)
}

fn edit_warning(ConfigWarning { line, field, message, .. }: &ConfigWarning) -> EditWarning {
    let message = if field.is_empty() { message.clone() } else { format!("{field}: {message}") };
    EditWarning { line: *line, message }
}

fn refusal(errors: Vec<ConfigError>) -> EditRefusal {
    let field = |ConfigError { field, line, message, kind, .. }| FieldError {
        field,
        line,
        message,
        counts_omitted: Some(kind == ConfigErrorKind::More),
    };
    EditRefusal::Invalid(errors.into_iter().map(field).collect())
}

fn invalid(field: &str, message: String) -> EditRefusal {
    EditRefusal::Invalid(vec![FieldError {
        field: field.to_owned(),
        line: 0,
        message,
        counts_omitted: Some(false),
    }])
}
