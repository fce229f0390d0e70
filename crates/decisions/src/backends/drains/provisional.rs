//! Keeps the automatic drains of one side of a partition from binding the other side, and a replaced backend from
//! returning as a second writer.
//!
//! ```text
//!   members are missing ─► provisional ── a substitute gets a connection ──► firm
//!                               │                                             │
//!                   a witness receives it, or                  a witness, or a member that has
//!                 only a cut had failed the checks            used the backend since, receives it
//!                               ▼                                             ▼
//!                            cleared                               stays, and is disputed
//! ```
//! A *witness* is a member for which the backend has passed its checks ever since it lost contact with the drain's author.
//! An ejection expires, and so never becomes firm.
//!
//! A substitute's connection also counts after the drain was cleared, until that is in force on this member.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_config::{BackendSpec, Balance, ServiceSpec};
use phalanx_control::overrides::{
    Cause, Override, OverrideRequest, OverrideSubject, OverrideValue, Overrides,
};
use phalanx_flow::{BackendId, MemberId};
use phalanx_forwarder::{ServiceKey, Totals, TrafficKey};

use self::contacts::Contacts;
use self::watched_backend::{WatchedBackend, is_usable};
use crate::backends::{BackendCheck, Health, HealthTable, ServiceBackend};

mod contacts;
mod watched_backend;

/// While this member is paused for so long, a backend can fail and return unnoticed.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// A repeated override has the next free version above the one that it replaces, which is at most this much later.
const MAX_REPEAT_STEP_MS: u64 = 16;

/// What this member has seen of its peers, and of the backends that members may drain by themselves.
#[derive(Default)]
pub(crate) struct ProvisionalDrains {
    backends: BTreeMap<ServiceBackend, WatchedBackend>,
    /// The backends of services that only other sites have, whose servers this member checks for its own services.
    foreign: BTreeMap<ServiceBackend, WatchedBackend>,
    contacts: Contacts,
    sampled_at: Option<Instant>,
    /// The backends from which the other side of a partition has failed over, although they worked for this member.
    disputes: BTreeSet<ServiceBackend>,
}

/// What follows from a peer's overrides.
#[derive(Debug, Default)]
pub(crate) struct Review {
    /// The overrides that undo received ones.
    pub(crate) corrections: Vec<Correction>,
    /// This member has accepted a provisional drain, which a peer may be able to refute.
    pub(crate) needs_witness: bool,
}

/// An override, and the member to attribute it to.
type Correction = (MemberId, OverrideRequest);

/// An automatic drain that a peer has sent, or its clearing.
struct Received<'a> {
    drain: &'a Override,
    /// The override that was in force on this member.
    own: Option<&'a Override>,
    /// It tells of a failure that this member did not know of.
    is_news: bool,
    /// It is news, and this member is a witness against it.
    has_witness: bool,
}

/// What a member does about a firm drain.
struct Response {
    is_disputed: bool,
    correction: Option<Correction>,
}

impl ProvisionalDrains {
    /// Notes the peers that respond, each with its site, and drops those that are not `known` any more. Call it several
    /// times per second.
    pub(crate) fn handle_peers(
        &mut self,
        now: Instant,
        own_site: &str,
        responsive: &BTreeMap<MemberId, &str>,
        known: &BTreeSet<MemberId>,
    ) {
        // After a pause, this member cannot attest that a backend has stayed healthy, so that time begins again.
        let was_paused = self.sampled_at.replace(now).is_some_and(|at| now >= at + MAX_PAUSE);
        if was_paused {
            let backends = self.backends.values_mut().chain(self.foreign.values_mut());
            for since in backends.filter_map(|backend| backend.healthy_since.as_mut()) {
                *since = now;
            }
        }
        self.contacts.update(now, own_site, responsive, known);
    }

    /// Notes the backends' health, before it takes effect. `traffic` reads this member's counters.
    pub(crate) fn handle_health(
        &mut self,
        now: Instant,
        services: &[ServiceSpec],
        health: &HealthTable,
        traffic: impl FnOnce() -> Totals,
    ) {
        let traffic = LazyCell::new(traffic);
        let mut earlier = std::mem::take(&mut self.backends);
        for service in services.iter().filter(|one| one.drains_failed_backends() || one.eject_for.is_some()) {
            // Where several regular backends serve at once, none of them is another's substitute.
            let regular = service.backends.iter().filter(|one| !one.spare);
            let is_pool = regular.filter(|one| is_usable(service, one, health)).count() > 1;
            for (index, spec) in service.backends.iter().enumerate() {
                let key = (service.key(), spec.key());
                let mut backend = earlier.remove(&key).unwrap_or_default();
                backend.handle_health(now, (service, index), is_pool, health, || &*traffic);
                self.backends.insert(key, backend);
            }
        }
    }

    /// Notes the backends of the `foreign` services. This member does not run their checks, so it is a witness only for the
    /// servers that its `own` services check too.
    pub(crate) fn handle_foreign<'a>(
        &mut self,
        now: Instant,
        foreign: impl Iterator<Item = &'a ServiceSpec>,
        own: &[ServiceSpec],
        health: &HealthTable,
    ) {
        let mut earlier = std::mem::take(&mut self.foreign);
        for service in foreign.filter(|service| service.drains_failed_backends()) {
            for spec in &service.backends {
                // A backend without a port of its own is the same server only on the service's port.
                let same_server = own.iter().filter(|one| {
                    one.protocol == service.protocol && (spec.port.is_some() || one.port == service.port)
                });
                let results: Vec<Health> =
                    same_server.filter_map(|one| health.get(one.key(), service.backend_id(spec))).collect();
                if results.is_empty() {
                    continue;
                }
                let key = (service.key(), spec.key());
                let mut backend = earlier.remove(&key).unwrap_or_default();
                backend.set_healthy(now, results.iter().all(|result| *result == Health::Healthy));
                self.foreign.insert(key, backend);
            }
        }
    }

    /// Looks at this member's `checks` and `traffic`, and returns the provisional drains that have become firm. Call it several
    /// times per second, before a peer's overrides are merged, and before a backend returns to use.
    pub(crate) fn poll_firm_drains(
        &mut self,
        now: Instant,
        overrides: &Overrides,
        checks: impl Fn(ServiceKey, BackendId) -> Option<BackendCheck>,
        traffic: impl FnOnce() -> Totals,
    ) -> Vec<OverrideRequest> {
        let traffic = LazyCell::new(traffic);
        let mut drains = Vec::new();
        for (key, backend) in &mut self.backends {
            if backend.poll_firm_drain(
                now,
                overrides.latest(&subject(key)),
                |id| checks(key.0, id),
                || &*traffic,
            ) {
                drains.push(request(key, OverrideValue::Drain, Cause::Failure.author()));
            }
        }
        drains
    }

    /// Returns the backends that have a provisional drain, although they have failed only while their whole site was silent.
    pub(crate) fn drained_by_cut(&self, now: Instant, overrides: &Overrides) -> Vec<ServiceBackend> {
        let is_drained_by_cut = |(key, backend): &(&ServiceBackend, &WatchedBackend)| {
            let silence = backend.site().and_then(|site| self.contacts.silence_of(site));
            silence.is_some_and(|silence| backend.has_failed_only_in(silence))
                && overrides
                    .get(now, &subject(key))
                    .is_some_and(|set| is_failure(set) && set.is_provisional())
        };
        self.backends.iter().filter(is_drained_by_cut).map(|(key, _)| *key).collect()
    }

    /// Compares the automatic drains that a peer's overrides have added to those from `before` with what this member has seen
    /// of their backends. As a witness, it undoes a provisional drain, and disputes a firm one.
    pub(crate) fn review(
        &mut self,
        now: Instant,
        local: MemberId,
        before: &Overrides,
        merged: &Overrides,
        traffic: impl FnOnce() -> Totals,
    ) -> Review {
        let traffic = LazyCell::new(traffic);
        let version = |overrides: &Overrides, key| overrides.latest(&subject(key)).map(|set| set.version);
        for (key, backend) in &mut self.backends {
            // The backend may have got a connection since the last count.
            if version(before, key) != version(merged, key) {
                backend.count_connections(now, || &*traffic);
            }
        }

        let mut review = Review::default();
        let mut disputes = Vec::new();
        // For another site's service, what this member's own services show of the same server counts.
        let own = self.backends.iter().filter(|(key, _)| !self.foreign.contains_key(key));
        for (key, backend) in own.chain(&self.foreign) {
            let Some(received) = self.received_drain(now, key, backend, before, merged) else { continue };
            let correction = if received.drain.is_provisional() {
                received.undo_provisional(now, local, key)
            } else {
                let response = self.respond_to_firm(now, key, backend, &received);
                if response.is_disputed {
                    disputes.push(*key);
                }
                response.correction
            };
            review.corrections.extend(correction);
        }
        self.disputes.extend(disputes);

        // A new provisional drain that this member cannot refute is passed on. This member may be its only path to a witness,
        // even if its own site lacks the service.
        review.needs_witness = merged.active(now).any(|(subject, set)| {
            set.is_provisional()
                && before.latest(subject).is_none_or(|known| known.version != set.version)
                && review.corrections.iter().all(|(_, correction)| correction.subject != *subject)
        });
        review
    }

    /// Returns the automatic override of a backend that a merge has added, unless there is none to review.
    fn received_drain<'a>(
        &self,
        now: Instant,
        key: &ServiceBackend,
        backend: &WatchedBackend,
        before: &'a Overrides,
        merged: &'a Overrides,
    ) -> Option<Received<'a>> {
        let subject = subject(key);
        let drain = merged.latest(&subject).filter(|set| set.cause().is_some())?;
        let replaced = before.latest(&subject);
        if replaced.is_some_and(|known| known.version == drain.version) {
            return None;
        }
        // An automatic override with the file's value has lifted a standby's drain. That needs no review, because `stay.rs` drains
        // the backend again if its substitute works here.
        if !drain.is_provisional() && is_failure(drain) && drain.value == OverrideValue::File {
            return None;
        }
        let own = before.get(now, &subject);
        // With `stay`, a standby's drain follows an operator's. Unless its author was absent, that is no failover.
        let follows_operator = replaced
            .is_some_and(|set| set.cause().is_none() && set.value == OverrideValue::Drain)
            && !drain.is_provisional()
            && self.contacts.absence_of(MemberId(drain.version.member)).is_none();
        let is_news = !own.is_some_and(is_failure) && !follows_operator && drain.is_active(now);
        Some(Received { drain, own, is_news, has_witness: is_news && self.is_witness(now, backend, drain) })
    }

    /// Judges a firm drain. It stays in any case, because a substitute may have taken writes.
    fn respond_to_firm(
        &self,
        now: Instant,
        key: &ServiceBackend,
        backend: &WatchedBackend,
        received: &Received<'_>,
    ) -> Response {
        let Received { drain, is_news, has_witness, .. } = *received;
        let own_drain = received.own.filter(|own| is_failure(own));
        let gap = self.contacts.gap_to(now, MemberId(drain.version.member));
        // The other side had failed over already when this side's drain reached it, and has repeated its own.
        let is_repeated =
            own_drain.is_some_and(|own| drain.version.at_ms <= own.version.at_ms + MAX_REPEAT_STEP_MS);
        // If this member gave the backend a connection while the other side had replaced it, there were two writers.
        let has_used = (is_news || is_repeated) && gap.is_some_and(|gap| backend.was_used_in(gap));
        // The other side has failed over later. Only it knows whether it used the backend until then.
        let has_failed_over_first = backend.has_failed_over && !is_repeated && gap.is_some();
        Response {
            is_disputed: is_failure(drain) && (has_witness || has_used),
            correction: own_drain.filter(|_| has_failed_over_first).map(|own| repeated(now, key, own)),
        }
    }

    /// Returns the backends beside which another server may have taken writes. Each stays among them until an operator
    /// drains or undrains it.
    pub(crate) fn disputed(&self) -> impl Iterator<Item = ServiceBackend> {
        self.disputes.iter().copied()
    }

    /// Ends the disputes that an operator has settled, and those of removed backends.
    pub(crate) fn settle_disputes(&mut self, overrides: &Overrides) {
        self.disputes.retain(|key| {
            let is_settled = overrides.latest(&subject(key)).is_some_and(|set| set.cause().is_none());
            (self.backends.contains_key(key) || self.foreign.contains_key(key)) && !is_settled
        });
    }

    fn is_witness(&self, now: Instant, backend: &WatchedBackend, drain: &Override) -> bool {
        let author = MemberId(drain.version.member);
        if !is_failure(drain) {
            // An ejected backend passes its checks. This member's handshakes were not among the evidence.
            return self.contacts.absence_of(author).is_some();
        }
        let partitioned_since = self.contacts.partitioned_since(now, author);
        backend
            .healthy_since
            .zip(partitioned_since)
            .is_some_and(|(healthy, partitioned)| healthy < partitioned)
    }
}

impl Received<'_> {
    /// Restores this member's override if it is a witness, or has a firm drain, which no provisional one may replace.
    fn undo_provisional(&self, now: Instant, local: MemberId, key: &ServiceBackend) -> Option<Correction> {
        let has_firm_drain = self.own.is_some_and(|own| is_failure(own) && !own.is_provisional());
        if !self.has_witness && !has_firm_drain {
            return None;
        }
        Some(match self.own {
            Some(own) => repeated(now, key, own),
            None => (local, request(key, OverrideValue::File, &self.drain.author)),
        })
    }
}

/// Returns automatic drains as provisional ones.
pub(crate) fn provisional(cause: Cause, drains: Vec<OverrideRequest>) -> Vec<OverrideRequest> {
    drains
        .into_iter()
        .map(|drain| OverrideRequest { author: cause.provisional_author().to_owned(), ..drain })
        .collect()
}

/// Returns true if the member must report every SYN of the service, to know which backend it has chosen. With source NAT or
/// least connections, the other holder forwards that SYN, and counts it.
pub fn needs_every_choice(service: &ServiceSpec) -> bool {
    service.drains_failed_backends()
        && (service.source.is_some() || service.balance == Balance::LeastConnections)
}

/// Returns the key of a backend's traffic totals.
pub fn route(service: &ServiceSpec, backend: &BackendSpec) -> TrafficKey {
    TrafficKey {
        address: service.address,
        port: service.port,
        protocol: service.protocol.number(),
        backend: service.backend_id(backend),
    }
}

fn is_failure(set: &Override) -> bool {
    set.cause() == Some(Cause::Failure)
}

const fn subject((service, backend): &ServiceBackend) -> OverrideSubject {
    OverrideSubject::Backend(*service, *backend)
}

pub(super) fn request(key: &ServiceBackend, value: OverrideValue, author: &str) -> OverrideRequest {
    OverrideRequest { subject: subject(key), value, author: author.to_owned(), lasts: None, deadline: None }
}

/// Returns an override again, for the rest of its time and in the name of its member.
fn repeated(now: Instant, key: &ServiceBackend, set: &Override) -> Correction {
    let left = |at: Instant| at.saturating_duration_since(now);
    let again = OverrideRequest {
        lasts: set.ends.map(left),
        deadline: set.resets.map(left),
        ..request(key, set.value, &set.author)
    };
    (MemberId(set.version.member), again)
}
