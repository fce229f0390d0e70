//! What a drain and an undrain mean in a service that has one writer.

use std::time::Instant;

use phalanx_admin::{Order, Refusal};
use phalanx_config::{BackendSpec, OnRecovery, ServiceSpec};
use phalanx_control::overrides::{Cause, OverrideSubject, Overrides};
use phalanx_flow::MemberId;
use phalanx_forwarder::BackendKey;

use super::{ActionContext, FORCE_HINT};

/// Returns true if `on_recovery = "stay"` keeps the backend drained.
pub fn has_standby_drain(
    now: Instant,
    service: &ServiceSpec,
    backend: &BackendSpec,
    overrides: &Overrides,
) -> bool {
    let drain = || overrides.get(now, &OverrideSubject::Backend(service.key(), backend.key()));
    service.recovery_of(backend) == OnRecovery::Stay
        && drain().is_some_and(|set| set.cause() == Some(Cause::Failure))
}

impl ActionContext<'_> {
    /// Returns the server that takes the writes if `drained` has the service's writer.
    pub(super) fn successor<'s>(
        &self,
        service: &'s ServiceSpec,
        drained: &[BackendKey],
    ) -> Option<&'s BackendSpec> {
        if !service.enforces_one_writer() || !drained.contains(&self.writer(service)?.key()) {
            return None;
        }
        let others = || service.backends.iter().filter(|backend| !drained.contains(&backend.key()));
        // A regular backend comes before a spare, and both before a standby, whose drain the members would have to lift.
        let usable = others().filter(|backend| self.is_usable(service, backend));
        usable
            .min_by_key(|backend| backend.spare)
            .or_else(|| others().find(|backend| self.is_on_standby(service, backend)))
    }

    /// Returns the writers whose connections a drain of these `subjects` resets at once, because it is a switchover.
    pub fn switched_writers(&self, subjects: &[OverrideSubject]) -> Vec<OverrideSubject> {
        let mut writers = Vec::new();
        for service in self.services {
            let subject = |backend: &BackendSpec| OverrideSubject::Backend(service.key(), backend.key());
            // A member's drain includes its own server.
            let is_drained = |backend: &&BackendSpec| {
                subjects.contains(&subject(backend))
                    || backend.member.is_some_and(|id| subjects.contains(&OverrideSubject::Member(id.0)))
            };
            let drained: Vec<BackendKey> =
                service.backends.iter().filter(is_drained).map(BackendSpec::key).collect();
            if self.successor(service, &drained).is_some() {
                writers.extend(self.writer(service).map(subject));
            }
        }
        writers
    }

    /// Iterates over the services whose writer is the server of `member`, and that have another one.
    pub(super) fn switched_with(&self, member: MemberId) -> impl Iterator<Item = &ServiceSpec> {
        self.services.iter().filter(move |service| {
            service.server_of(member).is_some_and(|server| self.successor(service, &[server.key()]).is_some())
        })
    }

    /// Refuses a drain that ends with a deployment or by itself, and would then return a primary without its spare's writes.
    pub(super) fn refuse_passing_switchover(
        &self,
        order: &Order,
        service: &ServiceSpec,
        drained: &[BackendKey],
    ) -> Result<(), Refusal> {
        let is_passing = order.host.is_some() || order.for_ms.is_some();
        if !service.has_manual_recovery() || !is_passing {
            return Ok(());
        }
        // A host's drain keeps the drain of a former writer.
        let returns_later =
            |backend: &BackendKey| order.host.is_none() && self.would_displace_writer(service, *backend);
        if self.successor(service, drained).is_none() && !drained.iter().any(returns_later) {
            return Ok(());
        }
        let name = &service.name;
        let backend = super::names(drained);
        let reason = format!(
            "{backend} is the primary of service {name}, which has on_recovery = \"manual\", and would return without its \
             substitute's writes; nothing was changed; switch over with `phalanx drain {name} {backend}`, and undrain it once \
             it has the data"
        );
        Err(Refusal::forcible(reason, FORCE_HINT))
    }

    /// Returns the `on_recovery` of a drained backend that would take the writes back if it were undrained.
    pub(super) fn recovery_of_former_writer(&self, subject: &OverrideSubject) -> Option<OnRecovery> {
        let OverrideSubject::Backend(key, backend) = subject else { return None };
        let service = self.services.iter().find(|service| service.key() == *key)?;
        let spec = service.backends.iter().find(|one| one.key() == *backend)?;
        (spec.effective_weight() == 0 && self.would_displace_writer(service, *backend))
            .then(|| service.recovery_of(spec))
    }

    /// Returns true if the backend is healthy, and members lift its drain as soon as no other is usable.
    pub(super) fn is_on_standby(&self, service: &ServiceSpec, backend: &BackendSpec) -> bool {
        self.has_standby_drain(&OverrideSubject::Backend(service.key(), backend.key()))
            && self.health.is_usable(service.key(), service.backend_id(backend))
    }

    /// See [`has_standby_drain`].
    pub(super) fn has_standby_drain(&self, subject: &OverrideSubject) -> bool {
        let OverrideSubject::Backend(key, backend) = subject else { return false };
        let Some(service) = self.services.iter().find(|service| service.key() == *key) else { return false };
        let spec = service.backends.iter().find(|one| one.key() == *backend);
        spec.is_some_and(|spec| has_standby_drain(self.now, service, spec, self.exchange.overrides()))
    }

    /// Returns true if the backend would take the writes from the present writer as soon as it is usable.
    fn would_displace_writer(&self, service: &ServiceSpec, backend: BackendKey) -> bool {
        // With a role check, or on the members, the order of the backends does not choose the writer.
        let has_order =
            service.has_one_writer() && service.on_members.is_none() && !service.is_primary_only();
        has_order
            && (service.enforces_one_writer() || service.stays_on_substitute())
            && self.writer(service).is_some_and(|writer| service.prefers(backend, writer.key()))
    }

    /// Returns the server that this member's checks select.
    fn writer<'s>(&self, service: &'s ServiceSpec) -> Option<&'s BackendSpec> {
        service
            .backends
            .iter()
            .filter(|backend| self.is_usable(service, backend))
            .min_by_key(|backend| backend.spare)
    }

    pub(super) fn is_usable(&self, service: &ServiceSpec, backend: &BackendSpec) -> bool {
        backend.effective_weight() > 0 && self.health.is_usable(service.key(), service.backend_id(backend))
    }
}
