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
//! A substitute's connection also counts before the members have agreed on a drain, and after a drain was cleared while the
//! backend is not back in use. If a peer still finds the backend healthy, the member disputes the failover instead.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_config::{BackendSpec, Balance, ServiceSpec};
use phalanx_control::overrides::{
    Cause, Override, OverrideRequest, OverrideValue, Overrides, Subject, Version,
};
use phalanx_control::peer_replies::{NoReply, Replies};
use phalanx_flow::{BackendId, MemberId};
use phalanx_forwarder::{Route, ServiceKey, Totals};

use self::contacts::Contacts;
use self::watched_backend::{Outcome, WatchedBackend, is_usable};
use super::manual_recovery::CheckHistory;
use crate::{Health, HealthTable, ServiceBackend, Vote};

mod contacts;
mod watched_backend;

/// While this member is paused for so long, a backend can fail and return unnoticed.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// The interval between queries for the peers' votes. Clients use a spare meanwhile, which makes a provisional drain firm.
const QUERY_EVERY: Duration = Duration::from_millis(500);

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
    /// Each dispute has the operator's override that was the latest when it began.
    disputes: BTreeMap<ServiceBackend, (Dispute, Option<Version>)>,
    /// The backends of the query that awaits its votes.
    query: Option<Vec<ServiceBackend>>,
    queried_at: Option<Instant>,
}

/// Why two servers may have taken writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dispute {
    /// The other side of a partition has failed over from a backend that worked for this member.
    OtherSideFailedOver,
    /// This member has used a substitute, while the backend worked for a peer.
    PeerKeptBackend,
}

/// What follows from a peer's overrides.
#[derive(Debug, Default)]
pub(crate) struct Review {
    /// The overrides that undo received ones, each with the member to attribute it to.
    pub(crate) corrections: Vec<(MemberId, OverrideRequest)>,
    /// This member has accepted a provisional drain, which a peer may be able to refute.
    pub(crate) needs_witness: bool,
}

/// What follows from the connections that this member has given to substitutes.
#[derive(Debug, Default)]
pub(crate) struct Failovers {
    /// The firm drains to set.
    pub(crate) drains: Vec<OverrideRequest>,
    /// The primaries that had failed before this member started, and that a spare has now replaced.
    pub(crate) replaced: Vec<ServiceBackend>,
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
        if self.sampled_at.replace(now).is_some_and(|at| now >= at + MAX_PAUSE) {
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
        for service in services.iter().filter(|one| one.has_manual_recovery() || one.eject_for.is_some()) {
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
        for service in foreign.filter(|service| service.has_manual_recovery()) {
            for spec in &service.backends {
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

    /// Looks at this member's `checks` and `traffic`. Call it several times per second, before a peer's overrides are merged,
    /// and before a backend returns to use.
    pub(crate) fn poll_failovers(
        &mut self,
        now: Instant,
        overrides: &Overrides,
        checks: impl Fn(ServiceKey, BackendId) -> Option<CheckHistory>,
        traffic: impl FnOnce() -> Totals,
    ) -> Failovers {
        let traffic = LazyCell::new(traffic);
        let mut failovers = Failovers::default();
        for (key, backend) in &mut self.backends {
            let latest = overrides.latest(&subject(key));
            match backend.poll(now, latest, &|id| checks(key.0, id), || &*traffic) {
                Some(Outcome::FirmDrain) => {
                    failovers.drains.push(request(key, OverrideValue::Drain, Cause::Failure.author()));
                }
                Some(Outcome::Dispute) => {
                    self.disputes.insert(*key, (Dispute::PeerKeptBackend, operator_version(overrides, key)));
                }
                None => {}
            }
            if backend.poll_replaced(|| &*traffic) {
                failovers.replaced.push(*key);
            }
        }
        failovers
    }

    /// Returns the backends to ask all live peers about, if a query is due. [`Self::handle_votes`] must follow.
    pub(crate) fn poll_query(&mut self, now: Instant, overrides: &Overrides) -> Option<Vec<ServiceBackend>> {
        if self.query.is_some() || self.queried_at.is_some_and(|at| now < at + QUERY_EVERY) {
            return None;
        }
        let in_doubt = self.backends.iter().filter(|(key, backend)| {
            backend.awaits_votes() || is_drained_by_cut(now, key, backend, &self.contacts, overrides)
        });
        let in_doubt: Vec<ServiceBackend> = in_doubt.map(|(key, _)| *key).collect();
        if in_doubt.is_empty() {
            return None;
        }
        self.queried_at = Some(now);
        self.query = Some(in_doubt.clone());
        Some(in_doubt)
    }

    /// Handles the replies to a query. Returns the overrides that clear the provisional drains which only a cut has caused.
    pub(crate) fn handle_votes(
        &mut self,
        now: Instant,
        replies: &Replies<Vec<Vote>>,
        overrides: &Overrides,
    ) -> Vec<OverrideRequest> {
        let mut cleared = Vec::new();
        for (index, key) in self.query.take().into_iter().flatten().enumerate() {
            let Some(backend) = self.backends.get_mut(&key) else { continue };
            let mut votes = replies.iter().filter_map(|(_, reply)| reply.as_ref().ok()?.get(index));
            backend.handle_objection(now, votes.any(|vote| *vote == Vote::NotUnhealthy));
            let is_healthy_for_all = replies.iter().all(|(peer, reply)| match reply {
                Ok(votes) => matches!(votes.get(index), Some(Vote::NotUnhealthy | Vote::Abstain)),
                Err(NoReply::Unsupported) => true,
                Err(NoReply::Silent(_)) => {
                    self.contacts.site_of(*peer).is_some_and(|site| !backend.is_checked_at(site))
                }
            });
            if is_healthy_for_all && is_drained_by_cut(now, &key, backend, &self.contacts, overrides) {
                cleared.push(request(&key, OverrideValue::File, Cause::Failure.provisional_author()));
            }
        }
        cleared
    }

    /// Judges the automatic drains that a peer's overrides have added to those from `before`.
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
        let own = self.backends.iter().filter(|(key, _)| !self.foreign.contains_key(key));
        for (key, backend) in own.chain(&self.foreign) {
            let subject = subject(key);
            let Some(received) = merged.latest(&subject).filter(|set| set.cause().is_some()) else {
                continue;
            };
            if before.latest(&subject).is_some_and(|known| known.version == received.version) {
                continue;
            }
            let own = before.get(now, &subject);
            let had_failed = own.is_some_and(is_failure);
            let is_news = !had_failed && received.is_active(now);
            let is_witness = is_news && self.is_witness(now, backend, received);
            if !received.is_provisional() {
                let gap = self.contacts.gap_to(now, MemberId(received.version.member));
                // The other side had failed over already when this side's drain reached it, and has repeated its own.
                let own_drain = own.filter(|_| had_failed);
                let is_repeated = own_drain
                    .is_some_and(|own| received.version.at_ms <= own.version.at_ms + MAX_REPEAT_STEP_MS);
                let has_used = (is_news || is_repeated) && gap.is_some_and(|gap| backend.was_used_in(gap));
                if is_failure(received) && (is_witness || has_used) {
                    self.disputes.insert(*key, (Dispute::OtherSideFailedOver, None));
                }
                // The other side has failed over later. Only it knows whether it used the backend until then.
                if let Some(own) = own_drain
                    && backend.has_failed_over
                    && !is_repeated
                    && gap.is_some()
                {
                    review.corrections.push((MemberId(own.version.member), repeated(now, key, own)));
                }
            } else if is_witness || had_failed && backend.has_failed_over {
                // A third side's provisional drain, or its clearing, must not undo this side's failover either.
                review.corrections.push(match own {
                    Some(own) => (MemberId(own.version.member), repeated(now, key, own)),
                    None => (local, request(key, OverrideValue::File, &received.author)),
                });
            }
        }
        // A site that has none of the service may be the only path to a witness.
        review.needs_witness = merged.active(now).any(|(subject, set)| {
            set.is_provisional()
                && before.latest(subject).is_none_or(|known| known.version != set.version)
                && review.corrections.iter().all(|(_, correction)| correction.subject != *subject)
        });
        review
    }

    /// Returns the backends beside which another server may have taken writes. Each stays among them until an operator
    /// drains or undrains it.
    pub(crate) fn poll_disputed(&mut self, overrides: &Overrides) -> Vec<(ServiceBackend, Dispute)> {
        self.disputes.retain(|key, (_, known)| {
            let is_settled = operator_version(overrides, key).is_some_and(|latest| Some(latest) != *known);
            (self.backends.contains_key(key) || self.foreign.contains_key(key)) && !is_settled
        });
        self.disputes.iter().map(|(key, (dispute, _))| (*key, *dispute)).collect()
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
    service.has_manual_recovery()
        && (service.source.is_some() || service.balance == Balance::LeastConnections)
}

/// Returns the key of a backend's traffic totals.
pub fn route(service: &ServiceSpec, backend: &BackendSpec) -> Route {
    Route {
        address: service.address,
        port: service.port,
        protocol: service.protocol.number(),
        backend: service.backend_id(backend),
    }
}

/// Returns true if the backend has a provisional drain, although it has failed only while its whole site was silent.
fn is_drained_by_cut(
    now: Instant,
    key: &ServiceBackend,
    backend: &WatchedBackend,
    contacts: &Contacts,
    overrides: &Overrides,
) -> bool {
    let silence = backend.site().and_then(|site| contacts.silence_of(site));
    silence.is_some_and(|silence| backend.has_failed_only_in(silence))
        && overrides.get(now, &subject(key)).is_some_and(|set| is_failure(set) && set.is_provisional())
}

fn is_failure(set: &Override) -> bool {
    set.cause() == Some(Cause::Failure)
}

fn operator_version(overrides: &Overrides, key: &ServiceBackend) -> Option<Version> {
    overrides.latest(&subject(key)).filter(|set| set.cause().is_none()).map(|set| set.version)
}

const fn subject((service, backend): &ServiceBackend) -> Subject {
    Subject::Backend(*service, *backend)
}

fn request(key: &ServiceBackend, value: OverrideValue, author: &str) -> OverrideRequest {
    OverrideRequest { subject: subject(key), value, author: author.to_owned(), lasts: None, deadline: None }
}

fn repeated(now: Instant, key: &ServiceBackend, set: &Override) -> OverrideRequest {
    let left = |at: Instant| at.saturating_duration_since(now);
    OverrideRequest {
        lasts: set.ends.map(left),
        deadline: set.resets.map(left),
        ..request(key, set.value, &set.author)
    }
}
