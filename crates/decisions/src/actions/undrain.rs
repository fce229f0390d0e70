//! Validates an operator's undrain, and turns it into overrides.

use phalanx_admin::{Done, KeptDrain, Order, Refusal};
use phalanx_config::{OnRecovery, counted, services_named};
use phalanx_control::overrides::{
    Cause, OverrideRequest, OverrideSubject, OverrideValue, ReplacedWeight, operator,
};
use phalanx_flow::MemberId;

use super::configured_value::configured_value;
use super::{ActionContext, Target, name_lookup, refuse_if, refuse_keep_others_without_host};
use crate::problems::named;

impl ActionContext<'_> {
    /// Returns the overrides for `phalanx undrain`, and its result.
    pub fn prepare_undrain(&self, order: &Order) -> Result<(Vec<OverrideRequest>, Done), Refusal> {
        refuse_keep_others_without_host(order)?;
        if let Some(site) = &order.site {
            return self.prepare_site_undrain(order, site);
        }
        for (is_present, field) in [
            (order.weight.is_some(), "weight"),
            (order.deadline_ms.is_some(), "deadline_ms"),
            (order.for_ms.is_some(), "for_ms"),
            (order.dry_run, "dry_run"),
        ] {
            refuse_if(
                is_present,
                field,
                "undrain only clears an override and does not take this field; omit it",
            )?;
        }
        // An override can outlast its backend or member, so subjects are looked up among the overrides as well as in
        // the configuration.
        let mut overridden = self.overridden_subjects(order);
        let configured =
            self.targets(order).map(|targets| targets.iter().flat_map(Target::subjects).collect::<Vec<_>>());
        let subjects = match configured {
            Ok(mut named) if let Some(host) = &order.host => {
                overridden.retain(|subject| !named.contains(subject));
                named.extend(overridden);
                return Ok(self.undrain_host(order, host, named));
            }
            // Of several backends on one address, those without an override need no change.
            Ok(named) if named.len() == 1 || overridden.is_empty() => named,
            Err(refusal) if overridden.is_empty() => return Err(refusal),
            _ => overridden,
        };
        let results = subjects.iter().map(|subject| self.validate_undrain(order, subject));
        let done = results.collect::<Result<Vec<_>, _>>()?.join("; ");
        let warnings = subjects.iter().filter_map(|subject| self.warn_of_return(subject)).collect();
        let requests =
            subjects.into_iter().filter_map(|subject| self.undrain_request(order, subject)).collect();
        Ok((requests, Done { done, warnings, ..Done::default() }))
    }

    /// Finds the subjects of the overrides that `order` names. Its service may be the common name of several sites' services.
    fn overridden_subjects(&self, order: &Order) -> Vec<OverrideSubject> {
        let overrides = self.exchange.overrides();
        let mut overridden = name_lookup::overridden_subjects(overrides, self.now, order);
        if let Some(name) = order.service.as_deref().filter(|_| overridden.is_empty()) {
            for service in services_named(self.services, name) {
                let order = Order { service: Some(service.name.clone()), ..order.clone() };
                overridden.extend(name_lookup::overridden_subjects(overrides, self.now, &order));
            }
        }
        overridden
    }

    /// Refuses the undrain of one subject, or describes it.
    fn validate_undrain(&self, order: &Order, subject: &OverrideSubject) -> Result<String, Refusal> {
        let overrides = self.exchange.overrides();
        let name = name_lookup::describe(overrides, subject);
        let file = configured_value(self.configured_services, self.local, self.configured_weight, subject);
        let set = overrides.get(self.now, subject);
        // An undrain clears only the subject's own override, so it would have no effect in these two cases.
        if set.is_none() && file.as_deref() == Some("drain") {
            return Err(Refusal::Conflict(format!(
                "{name} is drained in its service's definition, not by an override; set drain = false there, and reload or apply it; a Kubernetes node drains until it has a ready pod"
            )));
        }
        if set.is_none()
            && let Some(id) = self.drained_member_of(subject)
        {
            let id = named(id);
            return Err(Refusal::Conflict(format!(
                "{name} is drained with its member; run `phalanx undrain --member {id}`"
            )));
        }
        if self.stays_on_standby(subject) {
            return Ok(standby_note(&name));
        }
        let file = file.map(|file| format!(" ({file} on this member)")).unwrap_or_default();
        Ok(match set.and_then(|set| set.weight(self.now)) {
            Some(weight) if order.keep_weight => {
                format!("{name}: no drain is in force; {} applies", describe(&weight))
            }
            Some(weight) => {
                let weight = describe(&weight);
                format!("{name}: override cleared, including {weight}; its configuration applies{file}")
            }
            None if set.is_some() => format!("{name}: override cleared; its configuration applies{file}"),
            None => format!("{name}: no override was set; its configuration applies{file}"),
        })
    }

    /// Returns a warning if `subject` was drained for a failure, and is still unhealthy. After the undrain, it takes
    /// connections beside its substitute as soon as it passes a check.
    fn warn_of_return(&self, subject: &OverrideSubject) -> Option<String> {
        let OverrideSubject::Backend(key, backend) = subject else { return None };
        let overrides = self.exchange.overrides();
        overrides
            .get(self.now, subject)
            .filter(|set| set.cause() == Some(Cause::Failure) && !self.stays_on_standby(subject))?;
        let service = self.services.iter().find(|service| service.key() == *key)?;
        let spec = service.backends.iter().find(|one| one.key() == *backend)?;
        self.health.is_unhealthy(*key, service.backend_id(spec)).then(|| {
            format!(
                "{} is still unhealthy, and takes new connections as soon as it passes its check; if that would make a second \
                 writer, or lose its substitute's writes, run `phalanx drain {} {backend}`",
                overrides.describe(subject),
                service.name
            )
        })
    }

    /// Returns true if an undrain of `subject` must move no writes back.
    fn stays_on_standby(&self, subject: &OverrideSubject) -> bool {
        self.recovery_of_former_writer(subject) == Some(OnRecovery::Stay)
    }

    /// Returns the member whose own server `subject` is, if that member is drained.
    fn drained_member_of(&self, subject: &OverrideSubject) -> Option<MemberId> {
        let OverrideSubject::Backend(key, backend) = subject else { return None };
        let service = self.services.iter().find(|service| service.key() == *key)?;
        let id = service.backends.iter().find(|one| one.key() == *backend)?.member?;
        (self.exchange.overrides().weight_of(self.now, id, 1) == 0).then_some(id)
    }

    /// Clears the overrides of a host's backends, except the [drains that it keeps](Self::drain_to_keep).
    fn undrain_host(
        &self,
        order: &Order,
        host: &str,
        subjects: Vec<OverrideSubject>,
    ) -> (Vec<OverrideRequest>, Done) {
        let overrides = self.exchange.overrides();
        let mut requests = Vec::new();
        let mut warnings = Vec::new();
        let mut weights = Vec::new();
        let mut kept_drains = Vec::new();
        for subject in subjects {
            let Some(set) = overrides.get(self.now, &subject) else { continue };
            if let Some(kept) = self.drain_to_keep(order, &subject) {
                warnings.push(self.warn_of_kept_drain(&subject, kept));
                if let OverrideSubject::Backend(key, backend) = subject {
                    let service = overrides.service_name(key).to_owned();
                    kept_drains.push(KeptDrain { service, backend: backend.to_string() });
                }
                continue;
            }
            if self.stays_on_standby(&subject) {
                warnings.push(standby_note(&overrides.describe(&subject)));
            } else if let Some(weight) = set.weight(self.now) {
                let name = overrides.describe(&subject);
                if order.keep_weight {
                    weights.push(format!("{name} has {}", describe(&weight)));
                } else {
                    warnings.push(format!(
                        "{name}: {} is cleared too; --keep-weight would have kept it",
                        describe(&weight)
                    ));
                }
            }
            requests.extend(self.undrain_request(order, subject));
        }
        let rest = if weights.is_empty() {
            "its configured weights apply".to_owned()
        } else {
            phalanx_config::first::<String>(weights.into_iter()).join("; ")
        };
        let done =
            format!("host {host}: {} cleared; {rest}", counted(requests.len(), "override", "overrides"));
        (
            requests,
            Done {
                done,
                warnings: phalanx_config::first(warnings.into_iter()),
                kept_drains,
                ..Done::default()
            },
        )
    }

    /// Returns the request that undrains `subject`.
    ///
    /// With `keep_weight`, the request restores the weight that the drain has replaced. There is none if the override
    /// is only a weight.
    fn undrain_request(&self, order: &Order, subject: OverrideSubject) -> Option<OverrideRequest> {
        if self.stays_on_standby(&subject) {
            let author = Cause::Failure.author().to_owned();
            return Some(OverrideRequest {
                subject,
                value: OverrideValue::Drain,
                author,
                lasts: None,
                deadline: None,
            });
        }
        if let Some(set) = self.exchange.overrides().get(self.now, &subject).filter(|_| order.keep_weight)
            && let Some(weight) = set.weight(self.now)
        {
            return (set.value == OverrideValue::Drain).then(|| weight.request(self.now, subject));
        }
        let author = operator(&order.author);
        Some(OverrideRequest { subject, value: OverrideValue::File, author, lasts: None, deadline: None })
    }
}

fn describe(ReplacedWeight { weight, author, .. }: &ReplacedWeight) -> String {
    format!("weight {weight} (set by {author})")
}

fn standby_note(name: &str) -> String {
    format!(
        "{name} is on standby, because on_recovery is \"stay\"; it takes the writes when the writer fails or is drained"
    )
}
