//! Validates what an operator requests, and turns it into overrides. Drains and weights are in this file.

use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_admin::{Done, Order, Refusal, VipStatus};
use phalanx_config::{BackendSpec, MAX_WEIGHT, OnRecovery, Protocol, ServiceSpec};
use phalanx_control::overrides::{
    Cause, MAX_DURATION, Override, OverrideExchange, OverrideRequest, OverrideSubject, OverrideValue,
    operator,
};
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::BackendKey;
use phalanx_membership::{ClusterView, View};

use crate::backends::HealthTable;
use crate::backends::server_roles::served_only_by;
use crate::problems::named;

mod blocks;
pub mod configured_value;
pub mod name_lookup;
pub mod rebalance;
mod site_drain;
mod switchover;
mod undrain;

pub use switchover::has_standby_drain;

/// Ends a refusal that `force` overrides.
const FORCE_HINT: &str = "; use --force to proceed anyway";

/// Returns the clause that qualifies "no new connections" in a drain's message. It is empty unless one of the services
/// keeps its clients on a drained backend.
pub fn drain_exception<'a>(services: impl IntoIterator<Item = &'a ServiceSpec>) -> &'static str {
    let keeps_clients = services.into_iter().any(|service| service.affinity_timeout.is_some());
    if keeps_clients { ", except those of its clients within affinity_timeout" } else { "" }
}

/// What a request names.
enum Target<'a> {
    /// One backend of a service, or all of its backends on one address.
    Backends(&'a ServiceSpec, Vec<BackendKey>),
    Member(MemberId),
}

impl Target<'_> {
    fn subjects(&self) -> Vec<OverrideSubject> {
        match self {
            Self::Backends(service, keys) => {
                keys.iter().map(|key| OverrideSubject::Backend(service.key(), *key)).collect()
            }
            Self::Member(id) => vec![OverrideSubject::Member(id.0)],
        }
    }
}

/// The state against which an action is validated.
pub struct ActionContext<'a> {
    /// This member.
    pub local: MemberId,
    /// The members that share its rows.
    pub view: &'a View,
    /// The members of all sites.
    pub cluster: Arc<ClusterView>,
    /// Each site has its own row table.
    pub has_local_sites: bool,
    /// This member's site.
    pub site: &'a str,
    /// The services in force at all sites, with the overrides applied.
    pub services: &'a [ServiceSpec],
    /// The same services without overrides.
    pub configured_services: &'a [ServiceSpec],
    /// This member's weight without overrides.
    pub configured_weight: u32,
    /// The overrides in force.
    pub exchange: &'a OverrideExchange,
    /// This member's results of the checks.
    pub health: &'a HealthTable,
    /// The sites of which no member responds.
    pub unreachable_sites: Vec<String>,
    /// The time of the request.
    pub now: Instant,
}

impl ActionContext<'_> {
    /// Returns the overrides for `phalanx drain`, and its result. `vips` lists who advertises each VIP, which only a
    /// site's drain needs.
    pub fn prepare_drain(
        &self,
        order: &Order,
        vips: impl FnOnce() -> Vec<VipStatus>,
    ) -> Result<(Vec<OverrideRequest>, Done), Refusal> {
        refuse_keep_weight(order)?;
        refuse_keep_others_without_host(order)?;
        if let Some(site) = &order.site {
            return self.prepare_site_drain(order, site, &vips());
        }
        refuse_if(order.weight.is_some(), "weight", "a drain takes no weight; omit it")?;
        self.prepare_override(order, OverrideValue::Drain)
    }

    /// Returns the overrides for `phalanx weight`, and its result.
    pub fn prepare_weight(&self, order: &Order) -> Result<(Vec<OverrideRequest>, Done), Refusal> {
        refuse_if(order.deadline_ms.is_some(), "deadline_ms", "only a drain takes a deadline; omit it")?;
        refuse_if(
            order.site.is_some(),
            "site",
            "a site has no weight; drain it, or give each member a weight",
        )?;
        refuse_if(order.dry_run, "dry_run", "only a drain has a dry run; omit it")?;
        refuse_keep_weight(order)?;
        refuse_if(order.keep_others, "keep_others", "a weight replaces any drain; omit it")?;
        let weight = order.weight.filter(|weight| *weight <= MAX_WEIGHT).ok_or_else(|| {
            Refusal::Invalid(
                "weight",
                format!("the weight must be from 0 to {MAX_WEIGHT} (the default is 100)"),
            )
        })?;
        self.prepare_override(order, OverrideValue::Weight(weight))
    }

    /// Validates a drain or a weight for each target of `order`. Returns the overrides to set, and the result for the
    /// operator.
    fn prepare_override(
        &self,
        order: &Order,
        value: OverrideValue,
    ) -> Result<(Vec<OverrideRequest>, Done), Refusal> {
        let lasts = validated_duration(order.for_ms, "for_ms")?;
        let deadline = match order.deadline_ms {
            Some(0) => Some(Duration::ZERO),
            other => validated_duration(other, "deadline_ms")?,
        };
        let is_late = lasts.zip(deadline).is_some_and(|(lasts, deadline)| deadline >= lasts);
        refuse_if(
            is_late,
            "deadline_ms",
            "the drain would expire before its deadline; use a longer duration or an earlier deadline",
        )?;
        let targets = self.targets(order)?;
        let mut requests = Vec::new();
        let mut done = Done::default();
        let mut sentences = Vec::new();
        for target in &targets {
            sentences.push(match target {
                Target::Member(id) => self.validate_for_member(order, *id, value, deadline)?,
                Target::Backends(service, backends) => {
                    self.validate_for_backends(order, service, backends, value)?;
                    self.describe_backends(service, backends, value, deadline)
                }
            });
            if takes_none(value) {
                done.warnings.extend(self.warn_of_drain(target));
            }

            let request = |subject| OverrideRequest {
                subject,
                value,
                author: operator(&order.author),
                lasts,
                deadline,
            };
            for request in target.subjects().into_iter().map(request) {
                // A host's drain must not replace a drain that has to outlast the host's undrain.
                let Some(set) = self.drain_to_keep(order, &request.subject).filter(|_| takes_none(value))
                else {
                    requests.push(request);
                    continue;
                };
                done.warnings.push(self.warn_of_kept_drain(&request.subject, set));
                // A kept drain is written again only if it must become firm or lasting, or gains a deadline. A dry run
                // always needs the request, because it forecasts for the requests' subjects.
                let is_unchanged = !set.is_provisional()
                    && set.ends.is_none()
                    && (deadline.is_none() || set.resets.is_some());
                if order.dry_run || !is_unchanged {
                    requests.push(self.renewed(set, request));
                }
            }
        }
        done.done = match &order.host {
            Some(host) if targets.len() > 1 => self.describe_host(host, &targets, value, deadline),
            _ => joined(&sentences),
        };
        if !takes_none(value) && targets.iter().any(|target| self.is_drained(target)) {
            done.done += "; this ends its drain";
        }
        if let Some(time) = lasts {
            done.done += &format!("; the override expires in {}", humantime::format_duration(time));
        }
        done.warnings = phalanx_config::first(done.warnings.into_iter());
        Ok((requests, done))
    }

    /// Returns true if a member, or one of the backends, is drained now.
    fn is_drained(&self, target: &Target<'_>) -> bool {
        match target {
            Target::Backends(service, keys) => {
                service.backends.iter().any(|backend| backend.drain && keys.contains(&backend.key()))
            }
            Target::Member(id) => {
                let set = self.exchange.overrides().get(self.now, &OverrideSubject::Member(id.0));
                set.is_some_and(|set| set.value == OverrideValue::Drain)
            }
        }
    }

    /// Refuses a drain or a weight of a member, or describes it.
    fn validate_for_member(
        &self,
        order: &Order,
        id: MemberId,
        value: OverrideValue,
        deadline: Option<Duration>,
    ) -> Result<Sentence, Refusal> {
        let with_server = || self.services.iter().filter(|service| service.server_of(id).is_some());
        let has_server = with_server().next().is_some();
        refuse_if(
            deadline.is_some() && !has_server,
            "deadline_ms",
            "a member drain takes no deadline, because its connections move to other members and are not reset; omit it",
        )?;
        if takes_none(value) && !order.force {
            self.refuse_last_member(id)?;
        }
        let predicate = match value {
            OverrideValue::Weight(weight) if weight > 0 => {
                format!("now has weight {weight}; it takes effect once flows have been transferred")
            }
            _ if let Some(service) = self.switched_with(id).next() => format!(
                "is draining, which is a switchover of service {}: its VIPs are moving to other members, and that \
                 service's connections are reset",
                service.name
            ),
            _ if has_server => format!(
                "is draining: its VIPs are moving to other members, and its server gets no new connections{}; \
                 existing ones {}",
                drain_exception(with_server()),
                existing_connections(deadline)
            ),
            _ => "is draining: its connections are moving to other members".to_owned(),
        };
        Ok(Sentence { subject: self.name_of(id), service: None, predicate })
    }

    /// Refuses a drain or a weight that would leave a service without a backend, or return a failed one.
    fn validate_for_backends(
        &self,
        order: &Order,
        service: &ServiceSpec,
        backends: &[BackendKey],
        value: OverrideValue,
    ) -> Result<(), Refusal> {
        if order.force {
            return Ok(());
        }
        if takes_none(value) {
            self.refuse_last_backend(service, backends)?;
            self.refuse_passing_switchover(order, service, backends)?;
        }
        // With manual recovery, only an undrain may return a failed backend. A weight would return it, and so would an
        // override that expires, unless it is a host's drain, which keeps the existing one.
        let replaces_and_expires = order.for_ms.is_some() && order.host.is_none();
        if takes_none(value) && !replaces_and_expires {
            return Ok(());
        }
        let has_failed = |backend: &&BackendKey| {
            let subject = OverrideSubject::Backend(service.key(), **backend);
            let set = self.exchange.overrides().get(self.now, &subject);
            set.is_some_and(|set| set.cause() == Some(Cause::Failure)) && !self.has_standby_drain(&subject)
        };
        let Some(backend) = backends.iter().find(has_failed) else { return Ok(()) };
        let reason = format!(
            "backend {backend} of service {} has failed, and stays drained because on_recovery is \"manual\"; nothing \
             was changed; run `phalanx undrain` first",
            service.name
        );
        Err(Refusal::forcible(reason, ", or use --force"))
    }

    /// Describes a drain or a weight of some backends of a service.
    fn describe_backends(
        &self,
        service: &ServiceSpec,
        backends: &[BackendKey],
        value: OverrideValue,
        deadline: Option<Duration>,
    ) -> Sentence {
        let subject = match backends {
            [backend] => format!("backend {backend}"),
            _ => format!("each of the backends {}", names(backends)),
        };
        let predicate = match value {
            OverrideValue::Weight(weight) if weight > 0 => format!("now has weight {weight} on all members"),
            _ if let Some(next) = self.successor(service, backends) => format!(
                "is draining, which is a switchover: {} becomes the writer, and the existing connections are reset",
                next.label()
            ),
            _ => {
                let deadline_effect = deadline_effect(service.protocol);
                let fate = match deadline {
                    None => existing_connections(None),
                    Some(Duration::ZERO) => format!("{deadline_effect} now"),
                    Some(_) => format!("{}, and then {deadline_effect}", existing_connections(deadline)),
                };
                let except = drain_exception([service]);
                format!("is draining: no member sends it new connections{except}; existing ones {fate}")
            }
        };
        Sentence { subject, service: Some(service.name.clone()), predicate }
    }

    /// Describes a drain or a weight of a host that has backends in several services, in one sentence for all of them.
    fn describe_host(
        &self,
        host: &str,
        targets: &[Target<'_>],
        value: OverrideValue,
        deadline: Option<Duration>,
    ) -> String {
        let count = targets.len();
        if let OverrideValue::Weight(weight @ 1..) = value {
            return format!("host {host} now has weight {weight} in {count} services");
        }
        let mut services = Vec::new();
        let mut switched = Vec::new();
        for target in targets {
            if let Target::Backends(service, backends) = target {
                services.push(*service);
                if self.successor(service, backends).is_some() {
                    switched.push(service.name.clone());
                }
            }
        }
        let except = drain_exception(services);
        let fate = existing_connections(deadline);
        let mut sentence = format!(
            "host {host} is draining in {count} services: no member sends it new connections{except}; existing ones {fate}"
        );
        if !switched.is_empty() {
            sentence += &format!(
                ", but are reset in {}, where the drain is a switchover",
                name_lookup::list(&switched)
            );
        }
        sentence
    }

    /// Returns the warning about a drain of `target`, if it needs one.
    fn warn_of_drain(&self, target: &Target<'_>) -> Option<String> {
        match target {
            Target::Member(id) => self.warn_of_single_owner(*id),
            Target::Backends(service, backends) => self
                .warn_of_spares(service, backends)
                .or_else(|| self.warn_of_remote_backends(service, backends)),
        }
    }

    /// Returns the drain of `subject` if a request for its host must leave that drain in force.
    ///
    /// That holds for a drain after a failure or a switchover with manual recovery, and with `keep_others` for another operator's drain.
    fn drain_to_keep(&self, order: &Order, subject: &OverrideSubject) -> Option<&Override> {
        let set = self.exchange.overrides().get(self.now, subject).filter(|_| order.host.is_some())?;
        let is_kept = match set.cause() {
            Some(Cause::Failure) => !self.has_standby_drain(subject),
            Some(Cause::Ejection) => false,
            None if self.recovery_of_former_writer(subject) == Some(OnRecovery::Manual) && !order.force => {
                true
            }
            None => {
                order.keep_others
                    && set.value == OverrideValue::Drain
                    && set.author != operator(&order.author)
            }
        };
        is_kept.then_some(set)
    }

    fn warn_of_kept_drain(&self, subject: &OverrideSubject, set: &Override) -> String {
        let overrides = self.exchange.overrides();
        let why = match set.cause() {
            Some(_) => "has failed".to_owned(),
            None => format!("was drained by {}", set.author),
        };
        let arguments = name_lookup::arguments(overrides, subject);
        format!(
            "{} {why}, and stays drained until `phalanx undrain {arguments}`",
            overrides.describe(subject)
        )
    }

    /// Returns the request that sets the kept drain `set` again, with the deadline of `request` unless it has its own.
    /// The new drain is neither provisional nor timed, so that it does not end during the maintenance.
    fn renewed(&self, set: &Override, request: OverrideRequest) -> OverrideRequest {
        let left = |at: Instant| at.saturating_duration_since(self.now);
        OverrideRequest {
            subject: request.subject,
            value: OverrideValue::Drain,
            author: set.shown_author().to_owned(),
            lasts: None,
            deadline: set.resets.map(left).or(request.deadline),
        }
    }

    /// Names a member of the view, with its address.
    pub(crate) fn name_of(&self, id: MemberId) -> String {
        name_lookup::describe_member(id, self.cluster.get(id).map(|member| member.address.ip()))
    }

    /// Resolves what a request names. A host and a common name have a target for each of their services.
    fn targets(&self, order: &Order) -> Result<Vec<Target<'_>>, Refusal> {
        let Some(host) = &order.host else { return self.named_targets(order) };
        let has_other = order.backend.is_some() || order.service.is_some() || order.member.is_some();
        refuse_if(
            has_other,
            "host",
            "a host stands for its backends in all services; omit the backend, service and member",
        )?;
        let found = name_lookup::host(self.services, host)?;
        Ok(found.into_iter().map(|(service, backends)| Target::Backends(service, backends)).collect())
    }

    /// Resolves the backends or the member that a request names.
    fn named_targets(&self, order: &Order) -> Result<Vec<Target<'_>>, Refusal> {
        match (order.member, &order.backend) {
            (Some(id), None) if order.service.is_none() => {
                let member = name_lookup::member(&self.cluster, id)?;
                Ok(vec![Target::Member(member.id)])
            }
            (None, Some(backend)) => {
                let found = name_lookup::backends(self.services, order.service.as_deref(), backend)
                    .map_err(|refusal| name_lookup::suggest_member(refusal, &self.cluster, backend))?;
                Ok(found.into_iter().map(|(service, backends)| Target::Backends(service, backends)).collect())
            }
            _ => Err(Refusal::Invalid("backend", "specify either a backend or a member".to_owned())),
        }
    }

    /// Refuses to drain the last usable backends of a service.
    fn refuse_last_backend(&self, service: &ServiceSpec, backends: &[BackendKey]) -> Result<(), Refusal> {
        // The backends of other sites are no substitute if this site cannot use them.
        let share = if self.has_local_sites { service.share_of(self.site) } else { None };
        let share = share.filter(|share| share.backends.iter().any(|one| backends.contains(&one.key())));
        let service = share.as_ref().unwrap_or(service);
        let others = || service.backends.iter().filter(|one| !backends.contains(&one.key()));
        // Members lift the drain of a standby as soon as it is needed.
        let can_take_over =
            |one: &BackendSpec| self.is_usable(service, one) || self.is_on_standby(service, one);
        if others().any(can_take_over) {
            return Ok(());
        }
        let has_undrained = others().any(|one| one.effective_weight() > 0);
        let mut drained = service.backends.iter().filter(|one| backends.contains(&one.key()));
        let are_unhealthy =
            drained.all(|one| self.health.is_unhealthy(service.key(), service.backend_id(one)));
        // The service has lost these backends already.
        if has_undrained && are_unhealthy {
            return Ok(());
        }
        let why = if has_undrained {
            "the others are unhealthy or not checked yet"
        } else {
            "no other backend accepts new connections"
        };
        let are_last =
            if backends.len() == 1 { "is the last usable backend" } else { "are the last usable backends" };
        let advice = if service.is_primary_only() && has_undrained {
            "; to take the primary out, first switch the database over to a replica, and wait until `phalanx services` \
             shows that"
        } else {
            ""
        };
        Err(Refusal::forcible(
            format!(
                "{} {are_last} of service {} ({why}), so nothing was changed{advice}",
                names(backends),
                service.name
            ),
            FORCE_HINT,
        ))
    }

    /// Returns a warning if draining `backends` sends the service's new connections to its spares.
    fn warn_of_spares(&self, service: &ServiceSpec, backends: &[BackendKey]) -> Option<String> {
        // The spare of a service on the members is a standby, whose purpose is to take over.
        if service.on_members.is_some() {
            return None;
        }
        // Select backends for a copy of the service as it would be after the drain.
        let mut drained = service.clone();
        drained.backends.retain(|backend| !backends.contains(&backend.key()));
        (self.health.usable(&drained).fallback.spares && !self.health.uses_spares(service.key())).then(|| {
            let writes = if service.has_manual_recovery() {
                "; on_recovery does not cover this drain, so an undrain returns the backend without their writes"
            } else {
                ""
            };
            format!(
                "service {} has no other usable regular backend, so its new connections go to its spares{writes}",
                service.name
            )
        })
    }

    /// Returns a warning if draining `backends` makes their site depend on the WAN.
    fn warn_of_remote_backends(&self, service: &ServiceSpec, backends: &[BackendKey]) -> Option<String> {
        let site = &service.backends.iter().find(|backend| backends.contains(&backend.key()))?.site;
        if !self.has_local_sites || !service.is_at(site) || service.keeps_backends_to_their_site() {
            return None;
        }
        let mut drained = service.clone();
        for backend in &mut drained.backends {
            backend.drain |= backends.contains(&backend.key());
        }
        let is_remote = |service| self.health.uses_remote_backends(service, site);
        (is_remote(&drained) && !is_remote(service)).then(|| {
            format!(
                "service {} has too few usable backends left at site {site}, so its new connections there cross the WAN",
                service.name
            )
        })
    }

    /// Returns the live members that would own connections without member `id`.
    fn owners_without(&self, id: MemberId) -> Vec<MemberId> {
        let now = self.now;
        let overrides = self.exchange.overrides();
        let neighbours = self.cluster.site_view_of(id);
        let others = neighbours.pending_ranked().filter(|(member, weight)| {
            // A member that was just drained may not have gossiped its new weight yet.
            member.id != id
                && member.liveness == Liveness::Alive
                && overrides.weight_of(now, member.id, *weight) > 0
                && (self.has_local_sites || !overrides.is_site_drained(now, &member.metadata.site))
        });
        others.map(|(member, _)| member.id).collect()
    }

    /// Returns a warning if draining member `id` leaves connections without a backup.
    fn warn_of_single_owner(&self, id: MemberId) -> Option<String> {
        let [last] = self.owners_without(id)[..] else { return None };
        Some(format!(
            "only {} owns connections now, so they have no backup and can break if it fails; \
             `phalanx undrain --member {id}` restores the backups",
            self.name_of(last),
            id = named(id)
        ))
    }

    /// Refuses to take out the member that has the last usable server of a service.
    pub(crate) fn refuse_last_server(&self, id: MemberId) -> Result<(), Refusal> {
        let Some(service) = served_only_by(id, self.services.iter(), self.health) else {
            return Ok(());
        };
        let name = self.name_of(id);
        let reason =
            format!("{name} has the last usable server of service {service}, so nothing was changed");
        Err(Refusal::forcible(reason, FORCE_HINT))
    }

    /// Refuses to drain the last member that owns connections.
    fn refuse_last_member(&self, id: MemberId) -> Result<(), Refusal> {
        self.refuse_last_server(id)?;
        if !self.owners_without(id).is_empty() {
            return Ok(());
        }
        Err(Refusal::forcible(
            format!("{} is the last member that owns connections, so nothing was changed", self.name_of(id)),
            FORCE_HINT,
        ))
    }
}

/// What an override does to one target.
struct Sentence {
    /// The member, or the backends without their service.
    subject: String,
    /// The name of the backends' service.
    service: Option<String>,
    predicate: String,
}

/// Joins the sentences of all targets. Those that differ only in their service, as with a common name, become one.
fn joined(sentences: &[Sentence]) -> String {
    if let [first, others @ ..] = sentences
        && !others.is_empty()
        && others.iter().all(|other| other.subject == first.subject && other.predicate == first.predicate)
        && let Some(services) = sentences.iter().map(|one| one.service.clone()).collect::<Option<Vec<_>>>()
    {
        return format!("{} of services {} {}", first.subject, name_lookup::list(&services), first.predicate);
    }
    let text = |Sentence { subject, service, predicate }: &Sentence| match service {
        Some(service) => format!("{subject} of service {service} {predicate}"),
        None => format!("{subject} {predicate}"),
    };
    sentences.iter().map(text).collect::<Vec<_>>().join("; ")
}

/// Whether a backend or member with this override takes no new connections.
const fn takes_none(value: OverrideValue) -> bool {
    matches!(value, OverrideValue::Drain | OverrideValue::Weight(0))
}

fn refuse_keep_weight(order: &Order) -> Result<(), Refusal> {
    refuse_if(order.keep_weight, "keep_weight", "only undrain takes this field; omit it")
}

fn refuse_keep_others_without_host(order: &Order) -> Result<(), Refusal> {
    refuse_if(order.keep_others && order.host.is_none(), "keep_others", "this field needs a host; omit it")
}

fn names(backends: &[BackendKey]) -> String {
    name_lookup::list(&backends.iter().map(BackendKey::to_string).collect::<Vec<_>>())
}

/// Refuses the request's `field` as invalid, with `message`, if `condition` holds.
fn refuse_if(condition: bool, field: &'static str, message: &str) -> Result<(), Refusal> {
    if condition { Err(Refusal::Invalid(field, message.to_owned())) } else { Ok(()) }
}

/// Validates a duration from a request.
fn validated_duration(ms: Option<u64>, field: &'static str) -> Result<Option<Duration>, Refusal> {
    let time = ms.map(Duration::from_millis);
    refuse_if(
        time.is_some_and(|time| time.is_zero() || time > MAX_DURATION),
        field,
        "the duration must be greater than zero and at most one year",
    )?;
    Ok(time)
}

/// Describes what a drain with this deadline does to the open connections.
fn existing_connections(deadline: Option<Duration>) -> String {
    match deadline {
        None => "continue".to_owned(),
        Some(Duration::ZERO) => "end now".to_owned(),
        Some(time) => format!("continue for {}", humantime::format_duration(time)),
    }
}

/// Describes what happens to a backend's connections at its drain deadline.
const fn deadline_effect(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "are reset",
        Protocol::Udp => "move to other backends",
    }
}
