//! Decides which backends lose their flows. A UDP flow moves at once, but TCP connections are reset only if the members that
//! share this one's rows agree.

pub(crate) mod eviction;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use phalanx_config::{BackendSpec, Protocol, ServiceSpec};
use phalanx_control::FailedBackends;
use phalanx_control::overrides::Overrides;
use phalanx_control::peer_replies::live_peers;
use phalanx_flow::member::Liveness;
use phalanx_flow::{BackendId, MemberId};
use phalanx_forwarder::BackendKey;

use self::eviction::{Evidence, Ground, ids_of, overdue};
use crate::backends::selection::primaries::superseded;
use crate::backends::votes::PATIENCE;
use crate::backends::{ServiceBackend, Verdicts};
use crate::member::fitness::Isolation;

/// The backends whose TCP connections this member would reset.
#[derive(Default)]
pub(crate) struct Resets {
    /// For each service, the backends whose flows it would evict.
    evictable: Vec<Vec<(BackendId, Ground)>>,
    /// Those of the TCP services.
    candidates: BTreeMap<ServiceBackend, Candidate>,
    /// The superseded primaries that the log has reported.
    superseded: BTreeSet<ServiceBackend>,
    /// The failed members whose machines are dead.
    pub(crate) dead_machines: BTreeSet<MemberId>,
}

struct Candidate {
    /// The position of its service.
    service: usize,
    id: BackendId,
    ground: Ground,
    /// The members have agreed on another writer.
    is_replaced: bool,
    /// A member without peers has had no reason to suspect its own link since this time.
    trusts_link_since: Instant,
    is_agreed: bool,
}

impl Verdicts {
    /// Finds the backends whose flows this member would evict, by the health in force.
    pub(crate) fn find_evictable(&mut self, now: Instant, overrides: &Overrides) {
        let evidence = self.evidence(now, overrides);
        let evictable: Vec<_> =
            self.services.served.iter().map(|service| evidence.evictable(service)).collect();
        let earlier = std::mem::take(&mut self.resets.candidates);
        for (index, service) in
            self.services.served.iter().enumerate().filter(|(_, service)| service.protocol == Protocol::Tcp)
        {
            for &(id, ground) in &evictable[index] {
                let backend = (service.key(), BackendKey::of(&id));
                let known = earlier.get(&backend);
                let candidate = Candidate {
                    service: index,
                    id,
                    ground,
                    is_replaced: self.writers.is_replaced(service, backend.1, self.health()),
                    trusts_link_since: known.map_or(now, |known| known.trusts_link_since),
                    is_agreed: known.is_some_and(|known| known.is_agreed),
                };
                self.resets.candidates.insert(backend, candidate);
            }
        }
        self.resets.evictable = evictable;
    }

    /// Iterates over the backends whose connections this member votes to reset.
    pub(crate) fn reset_claims(&self) -> impl Iterator<Item = ServiceBackend> {
        let claims = self.resets.candidates.iter().filter(|((service, _), candidate)| {
            candidate.ground == Ground::Standby
                || candidate.is_replaced
                || !self.checks.has_recovered(*service, candidate.id)
        });
        claims.map(|(backend, _)| *backend)
    }

    /// Counts the votes on the resets. Returns true if an agreement has begun or ended.
    pub(crate) fn decide_resets(&mut self, now: Instant, names: &Overrides) -> bool {
        if self.resets.candidates.is_empty() {
            return false;
        }
        let is_alone = self
            .peers
            .reset_voters()
            .all(|member| member.id == self.local || member.liveness != Liveness::Alive);
        let mut candidates = std::mem::take(&mut self.resets.candidates);
        let mut has_changed = false;
        for (backend, candidate) in &mut candidates {
            let service = &self.services.served[candidate.service];
            let is_agreed = if service.on_members.is_some() {
                self.votes.tally(now, backend, self.voters_on_server(service, backend.1)).is_agreed()
            } else {
                let has_lost_peers = is_alone && self.peers.misses_reset_voter();
                if has_lost_peers && self.suspects_own_link(service) {
                    candidate.trusts_link_since = now;
                }
                // When a link returns, clients' packets can arrive before any peer does.
                let has_waited =
                    !has_lost_peers || candidate.is_replaced || now >= candidate.trusts_link_since + PATIENCE;
                let voters = self.peers.reset_voters().map(|member| member.id);
                has_waited && !self.doubt.is_in_doubt() && self.votes.tally(now, backend, voters).is_agreed()
            };
            if std::mem::replace(&mut candidate.is_agreed, is_agreed) != is_agreed {
                has_changed = true;
                let is_recovering =
                    self.checks.has_recovered(backend.0, candidate.id) && candidate.ground != Ground::Standby;
                if !is_recovering {
                    log_change(names, backend, candidate, is_alone);
                }
            }
        }
        self.resets.candidates = candidates;
        has_changed
    }

    /// Returns the peers that vote on a member's server: those that respond, and that member until its failure is confirmed,
    /// since it may only have paused. With `on_move = "reset"` it is not awaited, because another server may be active already.
    fn voters_on_server(&self, service: &ServiceSpec, server: BackendKey) -> Vec<MemberId> {
        let member =
            service.backends.iter().find(|backend| backend.key() == server).and_then(|server| server.member);
        let awaited =
            member.filter(|member| !service.resets_on_move() && self.peers.view.get(*member).is_some());
        let mut voters = live_peers(&self.peers.view, self.local);
        voters.extend(awaited);
        voters
    }

    /// Returns each service's failed backends. Flows are evicted from those whose drain deadline has passed, and from the
    /// evictable ones.
    pub(crate) fn failed_backends(&self, now: Instant, overrides: &Overrides) -> Vec<FailedBackends> {
        let services = self.services.served.iter().zip(&self.resets.evictable);
        services
            .map(|(service, evictable)| self.failed_backends_of(now, service, evictable, overrides))
            .collect()
    }

    fn failed_backends_of(
        &self,
        now: Instant,
        service: &ServiceSpec,
        evictable: &[(BackendId, Ground)],
        overrides: &Overrides,
    ) -> FailedBackends {
        let mut evicted = overdue(now, service, overrides);
        evicted.extend(self.writers.removed(service).iter().flat_map(|backend| ids_of(service, *backend)));
        evicted.extend(self.superseded_primaries(service));
        let mut unprobed = Vec::new();
        for &(id, ground) in evictable {
            let candidate = self.resets.candidates.get(&(service.key(), BackendKey::of(&id)));
            let is_agreed =
                service.protocol == Protocol::Udp || candidate.is_some_and(|candidate| candidate.is_agreed);
            if is_agreed && !evicted.contains(&id) {
                evicted.push(id);
                if ground == Ground::Silence {
                    unprobed.push(id);
                }
            }
        }
        let ids = service.backends.iter().map(|backend| service.backend_id(backend));
        let unhealthy: Vec<BackendId> =
            ids.filter(|id| self.health().is_unhealthy(service.key(), *id)).collect();
        let drained = service.backends.iter().filter(|backend| backend.effective_weight() == 0);
        let drained = drained.map(|backend| service.backend_id(backend));
        let drained = drained.filter(|id| id.snat_endpoint().is_some()).collect();
        let is_silent = |id: &&BackendId| {
            id.snat_endpoint().is_some()
                && service.enforces_one_writer()
                && self.checks.own_result(service.key(), **id).is_some_and(|check| check.is_silent)
        };
        let unreachable = unhealthy.iter().filter(is_silent).copied().collect();
        FailedBackends { unhealthy, evicted, unprobed, unpinned: Vec::new(), drained, unreachable }
    }

    /// Returns the servers that lose their connections because another has been promoted beside them.
    fn superseded_primaries(&self, service: &ServiceSpec) -> Vec<BackendId> {
        if !service.single_primary || !service.enforces_one_writer() || self.doubt.is_in_doubt() {
            return Vec::new();
        }
        superseded(service, self.health(), &self.checks)
    }

    /// Logs the servers that a promotion has superseded since the last call.
    pub(crate) fn log_superseded(&mut self, names: &Overrides) {
        let mut found = BTreeSet::new();
        for service in self.services.served.iter() {
            let servers = self.superseded_primaries(service);
            found.extend(servers.iter().map(|id| (service.key(), BackendKey::of(id))));
        }
        for (key, address) in found.difference(&self.resets.superseded) {
            let service = names.service_name(*key);
            tracing::info!(service, backend = %address, "another server was promoted beside this primary; resetting its connections");
        }
        self.resets.superseded = found;
    }

    pub(crate) fn evidence<'a>(&'a self, now: Instant, overrides: &'a Overrides) -> Evidence<'a> {
        Evidence {
            now,
            health: self.health(),
            overrides,
            dead_machines: &self.resets.dead_machines,
            writers: &self.writers,
        }
    }

    /// Returns true if a member without peers may be cut off, or may have lost only its path to the service's backends.
    ///
    /// The checks notice the latter sooner than the next hops do, but a script's exit status does not show whether the backend
    /// has replied.
    fn suspects_own_link(&self, service: &ServiceSpec) -> bool {
        let is_out_of_reach = |backend: &BackendSpec| {
            self.paths.unreachable.contains(&backend.address)
                || self
                    .checks
                    .own_result(service.key(), service.backend_id(backend))
                    .is_some_and(|check| check.is_silent)
        };
        matches!(self.isolation, Isolation::Unsure | Isolation::CutOff)
            || service.backends.iter().all(is_out_of_reach)
    }
}

fn log_change(names: &Overrides, (key, address): &ServiceBackend, candidate: &Candidate, is_alone: bool) {
    let service = names.service_name(*key);
    if candidate.ground == Ground::Standby {
        if candidate.is_agreed {
            tracing::info!(service, backend = %address, "server is on standby; resetting any connections that it has");
        }
    } else if is_alone && candidate.is_agreed {
        tracing::info!(service, backend = %address, "backend is unhealthy, and no other member can be asked; resetting its connections");
    } else if is_alone {
        tracing::info!(service, backend = %address, "this member may be cut off; keeping the unhealthy backend's connections");
    } else if candidate.is_agreed {
        tracing::info!(service, backend = %address, "members agree that backend is unhealthy; resetting its connections");
    } else {
        tracing::info!(service, backend = %address, "members disagree that backend is unhealthy; keeping its connections");
    }
}
