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
use crate::backends::ServiceBackend;
use crate::backends::knowledge::Knowledge;
use crate::backends::selection::primaries::superseded;
use crate::backends::votes::{PATIENCE, Votes};
use crate::backends::writers::Writers;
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
    dead_machines: BTreeSet<MemberId>,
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

impl Resets {
    /// Finds the backends whose flows this member would evict, by the health in force.
    pub(crate) fn find_evictable(
        &mut self,
        now: Instant,
        known: &Knowledge,
        writers: &Writers,
        overrides: &Overrides,
    ) {
        let evidence = self.evidence(now, known, writers, overrides);
        let evictable: Vec<_> =
            known.services.served.iter().map(|service| evidence.evictable(service)).collect();
        // Only TCP needs votes, because a reset cannot be undone. A backend that stays a candidate keeps its agreement.
        let earlier = std::mem::take(&mut self.candidates);
        for (index, service) in
            known.services.served.iter().enumerate().filter(|(_, service)| service.protocol == Protocol::Tcp)
        {
            for &(id, ground) in &evictable[index] {
                let backend = (service.key(), BackendKey::of(&id));
                let before = earlier.get(&backend);
                let candidate = Candidate {
                    service: index,
                    id,
                    ground,
                    is_replaced: writers.is_replaced(service, backend.1, &known.health),
                    trusts_link_since: before.map_or(now, |before| before.trusts_link_since),
                    is_agreed: before.is_some_and(|before| before.is_agreed),
                };
                self.candidates.insert(backend, candidate);
            }
        }
        self.evictable = evictable;
    }

    /// Iterates over the backends whose connections this member votes to reset.
    pub(crate) fn claims(&self, known: &Knowledge) -> impl Iterator<Item = ServiceBackend> {
        let claims = self.candidates.iter().filter(|((service, _), candidate)| {
            candidate.ground == Ground::Standby
                || candidate.is_replaced
                || !known.checks.has_recovered(*service, candidate.id)
        });
        claims.map(|(backend, _)| *backend)
    }

    /// Counts the votes on the resets. Returns true if an agreement has begun or ended.
    pub(crate) fn decide(
        &mut self,
        now: Instant,
        known: &Knowledge,
        votes: &Votes,
        names: &Overrides,
    ) -> bool {
        if self.candidates.is_empty() {
            return false;
        }
        let is_alone = known
            .peers
            .reset_voters()
            .all(|member| member.id == known.local || member.liveness != Liveness::Alive);
        let has_lost_peers = is_alone && known.peers.misses_reset_voter();
        let mut has_changed = false;
        for (backend, candidate) in &mut self.candidates {
            let service = &known.services.served[candidate.service];
            let is_agreed = if service.on_members.is_some() {
                votes.tally(now, backend, voters_on_server(known, service, backend.1)).is_agreed()
            } else {
                if has_lost_peers && suspects_own_link(known, service) {
                    candidate.trusts_link_since = now;
                }
                // When a link returns, clients' packets can arrive before any peer does.
                let has_waited =
                    !has_lost_peers || candidate.is_replaced || now >= candidate.trusts_link_since + PATIENCE;
                let voters = known.peers.reset_voters().map(|member| member.id);
                has_waited && !known.doubt.is_in_doubt() && votes.tally(now, backend, voters).is_agreed()
            };
            if is_agreed == candidate.is_agreed {
                continue;
            }
            candidate.is_agreed = is_agreed;
            has_changed = true;
            // An agreement that ends with the backend's recovery is no disagreement.
            let is_recovering =
                known.checks.has_recovered(backend.0, candidate.id) && candidate.ground != Ground::Standby;
            if !is_recovering {
                log_change(names, backend, candidate, is_alone);
            }
        }
        has_changed
    }

    /// Finds the failed members whose machines are dead, so that their servers' flows are evicted. Returns true if they have
    /// changed.
    pub(crate) fn find_dead_machines(&mut self, known: &Knowledge) -> bool {
        let hears_router = |vip| known.paths.vips_with_router.contains(&vip);
        let dead = eviction::dead_machines(
            known.local,
            &known.peers.view,
            &known.services.served,
            &known.paths.silent,
            hears_router,
        );
        let has_changed = dead != self.dead_machines;
        self.dead_machines = dead;
        has_changed
    }

    /// Returns each service's failed backends. Flows are evicted from those whose drain deadline has passed, and from the
    /// evictable ones.
    pub(crate) fn failed_backends(
        &self,
        now: Instant,
        known: &Knowledge,
        writers: &Writers,
        overrides: &Overrides,
    ) -> Vec<FailedBackends> {
        let services = known.services.served.iter().zip(&self.evictable);
        services
            .map(|(service, evictable)| {
                self.failed_backends_of(now, known, writers, service, evictable, overrides)
            })
            .collect()
    }

    /// Returns which of a service's backends lose their flows, and which have failed or are drained.
    fn failed_backends_of(
        &self,
        now: Instant,
        known: &Knowledge,
        writers: &Writers,
        service: &ServiceSpec,
        evictable: &[(BackendId, Ground)],
        overrides: &Overrides,
    ) -> FailedBackends {
        // These need no vote: an operator has asked for them, or a promotion proves them.
        let mut evicted = overdue(now, service, overrides);
        evicted.extend(writers.removed(service).iter().flat_map(|backend| ids_of(service, *backend)));
        evicted.extend(superseded_primaries(known, service));
        let mut unprobed = Vec::new();
        for &(id, ground) in evictable {
            let candidate = self.candidates.get(&(service.key(), BackendKey::of(&id)));
            // A UDP flow only moves to another backend, so it needs no vote.
            let is_agreed =
                service.protocol == Protocol::Udp || candidate.is_some_and(|candidate| candidate.is_agreed);
            if is_agreed && !evicted.contains(&id) {
                evicted.push(id);
                if ground == Ground::Silence {
                    // The machine may only be suspended, so its idle connections are left alone.
                    unprobed.push(id);
                }
            }
        }

        let mut failed = FailedBackends { evicted, unprobed, ..FailedBackends::default() };
        for backend in &service.backends {
            let id = service.backend_id(backend);
            // Only source NAT lets members reach a server in the name of its clients, and so probe or end their sessions.
            let has_snat = id.snat_endpoint().is_some();
            if has_snat && backend.effective_weight() == 0 {
                failed.drained.push(id);
            }
            if known.is_unhealthy(service, backend) {
                failed.unhealthy.push(id);
                if has_snat && service.enforces_one_writer() && is_silent(known, service, backend) {
                    failed.unreachable.push(id);
                }
            }
        }
        failed
    }

    /// Logs the servers that a promotion has superseded since the last call.
    pub(crate) fn log_superseded(&mut self, known: &Knowledge, names: &Overrides) {
        let mut found = BTreeSet::new();
        for service in known.services.served.iter() {
            let servers = superseded_primaries(known, service);
            found.extend(servers.iter().map(|id| (service.key(), BackendKey::of(id))));
        }
        for (key, address) in found.difference(&self.superseded) {
            let service = names.service_name(*key);
            tracing::info!(service, backend = %address, "another server was promoted beside this primary; resetting its connections");
        }
        self.superseded = found;
    }

    /// Collects what an eviction depends on.
    pub(crate) fn evidence<'a>(
        &'a self,
        now: Instant,
        known: &'a Knowledge,
        writers: &'a Writers,
        overrides: &'a Overrides,
    ) -> Evidence<'a> {
        Evidence { now, health: &known.health, overrides, dead_machines: &self.dead_machines, writers }
    }
}

/// Returns the peers that vote on a member's server: those that respond, and that member until its failure is confirmed,
/// since it may only have paused. With `on_move = "reset"` it is not awaited, because another server may be active already.
fn voters_on_server(known: &Knowledge, service: &ServiceSpec, server: BackendKey) -> Vec<MemberId> {
    let member =
        service.backends.iter().find(|backend| backend.key() == server).and_then(|server| server.member);
    let awaited =
        member.filter(|member| !service.resets_on_move() && known.peers.view.get(*member).is_some());
    let mut voters = live_peers(&known.peers.view, known.local);
    voters.extend(awaited);
    voters
}

/// Returns the servers that lose their connections because another has been promoted beside them.
fn superseded_primaries(known: &Knowledge, service: &ServiceSpec) -> Vec<BackendId> {
    if !service.single_primary || !service.enforces_one_writer() || known.doubt.is_in_doubt() {
        return Vec::new();
    }
    superseded(service, &known.health, &known.checks)
}

/// Returns true if a member without peers may be cut off, or may have lost only its path to the service's backends.
///
/// The checks notice the latter sooner than the next hops do, but a script's exit status does not show whether the backend
/// has replied.
fn suspects_own_link(known: &Knowledge, service: &ServiceSpec) -> bool {
    let is_out_of_reach = |backend: &BackendSpec| {
        known.paths.unreachable.contains(&backend.address) || is_silent(known, service, backend)
    };
    matches!(known.isolation, Isolation::Unsure | Isolation::CutOff)
        || service.backends.iter().all(is_out_of_reach)
}

/// Returns true if the backend has not replied to this member's latest check.
fn is_silent(known: &Knowledge, service: &ServiceSpec, backend: &BackendSpec) -> bool {
    known.own_result(service, backend).is_some_and(|check| check.is_silent)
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
