//! Makes overrides survive a restart, and shows the operator who has changed them.
//!
//! The [`OverrideExchange`] has the overrides in memory. This module writes them to the state directory, logs their
//! changes, and warns when a reload leaves one without its backend or service.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use phalanx_admin::ChangeLevel::{Info, Warning as Warn};
use phalanx_config::ServiceSpec;
use phalanx_control::overrides::{
    OverrideEvent, OverrideExchange, OverrideSubject, OverrideValue, Overrides, format_value,
};
use phalanx_control::peer_replies::Replies;
use phalanx_decisions::actions::configured_value::configured_value;
use phalanx_decisions::actions::name_lookup;
use phalanx_flow::MemberId;
use phalanx_forwarder::{BackendKey, Block};
use phalanx_membership::ClusterView;
use phalanx_services::{Configured, OverrideStore};
use phalanx_status::host_events::{OverrideChange, override_events};
use phalanx_status::{EventHistory, EventKind, Subject, named};
use tracing::field::{DisplayValue, display};

use super::known_members::KnownMembers;
use crate::daemon::peer_rpc::OverridesReply;

/// For this long after its start, a member learns of overrides that are in the history already.
const CATCH_UP_MS: u64 = 10_000;

/// The overrides (drains, weights and blocks), with their file in the state directory.
pub(crate) struct OverrideDriver {
    pub(crate) exchange: OverrideExchange,
    pub(crate) store: OverrideStore,
    pub(crate) history: EventHistory,
    /// The Unix time at which the member started.
    pub(crate) started_ms: u64,
}

impl OverrideDriver {
    pub(super) const fn current(&self) -> &Arc<Overrides> {
        self.exchange.overrides()
    }

    /// Completes with the result of storing the current overrides.
    pub(super) fn saved(&self) -> impl Future<Output = Result<(), String>> + use<> {
        self.store.saved()
    }

    /// Tells the overrides the names of the configured services, for messages.
    pub(super) fn name_services(&mut self, services: &[ServiceSpec]) {
        self.exchange.set_services(services.iter().map(|service| (service.key(), service.name.clone())));
    }

    /// Tells the overrides which backends are configured, so that the limit on records evicts those of other backends
    /// first.
    pub(super) fn list_backends(&mut self, services: &[ServiceSpec]) {
        let backends = services
            .iter()
            .flat_map(|service| service.backends.iter().map(|backend| (service.key(), backend.key())));
        self.exchange.set_backends(backends.collect());
    }

    /// Follows a reload from `old` to `new` on member `local`, and warns where overrides may surprise the operator.
    pub(super) fn handle_reload(
        &mut self,
        now: Instant,
        local: MemberId,
        old: &Configured,
        new: &Configured,
        is_of_file: bool,
    ) {
        let name = |service: &ServiceSpec| (service.key(), service.name.clone());
        if is_of_file || !old.services.iter().map(name).eq(new.services.iter().map(name)) {
            self.name_services(&new.services);
        }
        self.list_backends(&new.services);
        self.warn_left_behind(now, &old.services, &new.services);
        self.warn_blocks_left_behind(now, &old.services, &new.services);
        if is_of_file {
            self.warn_overridden(now, local, new);
        }
    }

    /// Stores and reports what has changed. Returns true if the overrides must be put in force.
    pub(super) fn poll_changes(&mut self, now: Instant) -> bool {
        let mut has_changed = false;
        let mut news = Vec::new();
        while let Some(event) = self.exchange.poll_event() {
            match event {
                OverrideEvent::Changed => has_changed = true,
                OverrideEvent::Replaced(OverrideSubject::Block(block)) => self.report_block(now, block),
                OverrideEvent::Replaced(subject) => {
                    let predicate = self.log_override(now, &subject);
                    news.push((subject, predicate));
                }
                OverrideEvent::DeadlineReached(subject) => {
                    let (service, backend, _) = log_fields(self.current(), &subject);
                    tracing::info!(
                        service,
                        backend,
                        "drain deadline reached; evicting remaining connections"
                    );
                    let predicate = " reached its drain deadline; evicting its remaining connections";
                    news.push((subject, predicate.to_owned()));
                }
            }
        }
        self.record_news(news);
        if has_changed {
            self.store.save(Arc::clone(self.current()));
        }
        has_changed
    }

    /// Warns of each lasting override that a request replaces by one that expires, because the first will not return.
    pub(super) fn warn_of_shortened(
        &self,
        now: Instant,
        requests: &[phalanx_control::overrides::OverrideRequest],
    ) -> Vec<String> {
        let timed = requests.iter().filter(|request| request.lasts.is_some());
        phalanx_config::first(timed.filter_map(|request| {
            let set = self.current().get(now, &request.subject).filter(|set| set.ends.is_none())?;
            // A drain remembers the weight that it replaces, so that weight does return.
            if request.value == OverrideValue::Drain && matches!(set.value, OverrideValue::Weight(_)) {
                return None;
            }
            let name = name_lookup::describe(self.current(), &request.subject);
            Some(format!(
                "{name}: this replaces a lasting override by {}, which will not return afterwards",
                set.author
            ))
        }))
    }

    /// Adds events to the history, each of which is a subject's name and a predicate. Those of one host are combined.
    fn record_news(&self, news: Vec<(OverrideSubject, String)>) {
        let mut of_backends = Vec::new();
        for (subject, predicate) in news.into_iter().filter(|(subject, _)| !self.is_in_history(subject)) {
            if let OverrideSubject::Backend(service, backend) = subject {
                let service = self.current().service_name(service).to_owned();
                of_backends.push(OverrideChange { service, backend, predicate });
            } else {
                self.record(Info, &subject, &(name_lookup::describe(self.current(), &subject) + &predicate));
            }
        }
        for (subject, text) in override_events(&of_backends) {
            self.history.add(EventKind::Override, Info, subject, &text);
        }
    }

    /// A starting member learns of overrides that were set before its start. The history has those already.
    fn is_in_history(&self, subject: &OverrideSubject) -> bool {
        let is_old = self.current().latest(subject).is_some_and(|set| set.version.at_ms < self.started_ms);
        is_old && phalanx_forwarder::engine::wall_ms() < self.started_ms + CATCH_UP_MS
    }

    /// Adds an event about an override to the history.
    fn record(&self, level: phalanx_admin::ChangeLevel, subject: &OverrideSubject, text: &str) {
        if level == Info && self.is_in_history(subject) {
            return;
        }
        let subject = match subject {
            OverrideSubject::Backend(service, backend) => {
                Subject::backend(self.current().service_name(*service), *backend)
            }
            OverrideSubject::Member(id) => Subject::member(*id),
            OverrideSubject::Site(_) => Subject::default(),
            OverrideSubject::Block(block) => block
                .service
                .map(|key| Subject::service(self.current().service_name(key)))
                .unwrap_or_default(),
        };
        self.history.add(EventKind::Override, level, subject, text);
    }

    /// Logs the runtime override that now applies to a backend, member or site, and who set it. Returns the predicate
    /// for its event.
    fn log_override(&self, now: Instant, subject: &OverrideSubject) -> String {
        let (service, backend, member) = log_fields(self.current(), subject);
        let site = if let OverrideSubject::Site(name) = subject { Some(name.as_str()) } else { None };
        let active = self.current().get(now, subject);
        let Some(set) = active.filter(|set| !matches!(set.value, OverrideValue::File)) else {
            tracing::info!(service, backend, member, site, "override cleared");
            return " has no override; its configuration applies".to_owned();
        };
        let (value, author, origin) = (format_value(set.value), set.shown_author(), set.version.member);
        tracing::info!(service, backend, member, site, value, author, %origin, "override set");
        format!(": {value}, set by {author} on member {}", named(origin))
    }

    /// Logs that a prefix is now blocked, or why it no longer is.
    fn report_block(&self, now: Instant, block: Block) {
        let subject = OverrideSubject::Block(block);
        let Some(set) = self.current().latest(&subject) else { return };
        let (name, prefix) = (name_lookup::describe(self.current(), &subject), display(block.prefix));
        let (service, author, origin) =
            (log_fields(self.current(), &subject).0, &set.author, set.version.member);
        let text = if set.is_active(now) {
            tracing::info!(prefix, service, author, %origin, "block set");
            format!("{name}: blocked by {author} on member {origin}", origin = named(origin))
        } else if set.value == OverrideValue::File {
            tracing::info!(prefix, service, author, %origin, "block cleared");
            format!("{name}: unblocked by {author} on member {origin}", origin = named(origin))
        } else {
            tracing::info!(prefix, service, "block expired");
            format!("{name}: the block has expired")
        };
        self.record(Info, &subject, &text);
    }

    /// Warns about each block whose service keeps its name in a reload, but gets another VIP, protocol or port.
    fn warn_blocks_left_behind(&self, now: Instant, old: &[ServiceSpec], services: &[ServiceSpec]) {
        for (block, _) in self.current().blocks(now) {
            let Some(key) = block.service.filter(|key| services.iter().all(|one| one.key() != *key)) else {
                continue;
            };
            let Some(service) = old.iter().find(|one| one.key() == key).map(|before| &before.name) else {
                continue;
            };
            if services.iter().any(|one| one.name == *service) {
                let detail = format!(
                    "service {service} has a new VIP, protocol or port, so the block of {} no longer applies; repeat the \
                     command if it is still needed",
                    block.prefix
                );
                tracing::warn!(service, prefix = %block.prefix, detail, "block no longer applies");
                self.record(Warn, &OverrideSubject::Block(block), &detail);
            }
        }
    }

    /// Warns about each override that a reload leaves behind: its service keeps its name but gets another VIP, protocol
    /// or port, or its backend keeps its address but gets another port. `old` is the previous configuration.
    fn warn_left_behind(&self, now: Instant, old: &[ServiceSpec], services: &[ServiceSpec]) {
        for (subject, _) in self.current().active(now) {
            let OverrideSubject::Backend(key, backend) = subject else { continue };
            let Some(before) = old.iter().find(|one| one.key() == *key) else { continue };
            let service = &before.name;
            let change = match services.iter().find(|one| one.key() == *key) {
                None => {
                    services.iter().any(|one| one.name == *service).then_some("a new VIP, protocol or port")
                }
                Some(after) => has_new_port(*backend, before, after).then_some("a new backend port"),
            };
            if let Some(change) = change {
                let detail = format!(
                    "service {service} has {change}, so the drain or weight override of backend \
                     {backend} no longer applies; repeat the command if it is still needed"
                );
                tracing::warn!(service, %backend, detail, "override no longer applies");
                self.record(Warn, subject, &detail);
            }
        }
    }

    /// Warns after a reload about each active override that differs from the file.
    fn warn_overridden(&self, now: Instant, local: MemberId, configured: &Configured) {
        for (subject, set) in self.current().active(now) {
            let Some(file) = configured_value(&configured.services, local, configured.weight, subject) else {
                continue;
            };
            let active = format_value(set.value);
            if file != active {
                let (service, backend, member) = log_fields(self.current(), subject);
                let detail = format!(
                    "{}: the override ({active}, set by {}) takes precedence over the configuration file ({file}); \
                     clear it with `phalanx undrain {}`",
                    name_lookup::describe(self.current(), subject),
                    set.author,
                    name_lookup::arguments(self.current(), subject)
                );
                tracing::warn!(
                    service,
                    backend,
                    member,
                    detail,
                    "override differs from the configuration file"
                );
                self.record(Warn, subject, &detail);
            }
        }
    }
}

/// The members that must confirm an operator's override, each with its name for messages.
pub(super) struct Confirmation(BTreeMap<MemberId, String>);

impl Confirmation {
    pub(super) fn new(view: &ClusterView, local: MemberId, known_members: &KnownMembers) -> Self {
        let others = view.members.iter().filter(|member| member.id != local);
        Self(others.map(|member| (member.id, known_members.name_of(member.id))).collect())
    }

    pub(super) fn members(&self) -> Vec<MemberId> {
        self.0.keys().copied().collect()
    }

    /// Returns a warning for each member that lacks the override or has not stored it. `stored` is this member's result.
    pub(super) fn warnings(
        &self,
        stored: Result<(), String>,
        replies: &Replies<OverridesReply>,
    ) -> Vec<String> {
        let not_stored =
            |name: &str, error: &str| format!("{name} has the change in force, but not on disk: {error}");
        let of_peers = replies.iter().filter_map(|(member, reply)| {
            let name = self.0.get(member)?;
            Some(match reply {
                Ok(reply) => not_stored(name, reply.not_stored()?),
                Err(_) => {
                    format!("{name} did not respond; it will receive the change when it is reachable again")
                }
            })
        });
        stored.err().map(|error| not_stored("this member", &error)).into_iter().chain(of_peers).collect()
    }
}

/// Returns the log fields `service`, `backend` and `member` of a subject. Those that do not apply are omitted.
fn log_fields<'a>(
    overrides: &'a Overrides,
    subject: &OverrideSubject,
) -> (Option<&'a str>, Option<DisplayValue<BackendKey>>, Option<DisplayValue<u32>>) {
    match subject {
        OverrideSubject::Backend(service, backend) => {
            (Some(overrides.service_name(*service)), Some(display(*backend)), None)
        }
        OverrideSubject::Site(_) => (None, None, None),
        OverrideSubject::Member(id) => (None, None, Some(display(*id))),
        OverrideSubject::Block(block) => (block.service.map(|key| overrides.service_name(key)), None, None),
    }
}

/// Returns true if a service has lost `backend`, and gained another backend on its address.
fn has_new_port(backend: BackendKey, before: &ServiceSpec, after: &ServiceSpec) -> bool {
    let has = |service: &ServiceSpec, key| service.backends.iter().any(|one| one.key() == key);
    has(before, backend)
        && !has(after, backend)
        && after.backends.iter().any(|one| one.address == backend.address && !has(before, one.key()))
}
