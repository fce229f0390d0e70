//! Keeps the members on the same server of a service that has one writer.
//!
//! ```text
//!   in use ── health selects another ─► waiting ── no member uses any other server ─► the new one is in use,
//!     ▲                                    │                                          and all others are reset
//!     └──── health selects it again ───────┘
//! ```
//! While a member waits, it stays on the server in use if that is still usable, and otherwise ignores SYNs. A member that has
//! started, is cut off or was paused has no server in use, and so asks its peers before it uses any.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_config::{BackendSpec, OnRecovery, ServiceSpec};
use phalanx_control::overrides::{Override, OverrideSubject, Overrides};
use phalanx_flow::BackendId;
use phalanx_forwarder::{BackendKey, ServiceKey};

use crate::backends::checks::Latest;
use crate::backends::drains::Drains;
use crate::backends::knowledge::Knowledge;
use crate::backends::selection::primaries::rivals;
use crate::backends::votes::{Tally, Votes};
use crate::backends::{Health, HealthTable, ServiceBackend};

/// A server without a successor loses its connections once it has been unhealthy for this long, so that no pool hangs. A stall
/// or a cut of the WAN that a database survives is shorter: Patroni's lease lasts 30 s.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// The writers of all services.
#[derive(Default)]
pub(crate) struct Writers {
    /// The services with listed backends. The members elect the active one of their own servers.
    services: BTreeMap<ServiceKey, Writer>,
    unhealthy_since: BTreeMap<ServiceBackend, Instant>,
    /// The failed servers that lose their connections even without a successor.
    abandoned: BTreeSet<ServiceBackend>,
}

/// One service's writer. Each list has at most one server, unless `spares = "all"` or `single_primary = false` allows more.
#[derive(Default)]
struct Writer {
    /// The position of the service.
    service: usize,
    /// The usable servers on which the members have agreed.
    in_use: Vec<BackendKey>,
    /// The usable servers that this member's checks select.
    candidates: Vec<BackendKey>,
    /// Since when the candidates have not been in use.
    waits_since: Option<Instant>,
    /// A peer finds an earlier server usable, so this member does not object to the loss of its candidates.
    yields: bool,
    /// The servers that have a provisional drain, which stands for an agreement.
    provisional: Vec<BackendKey>,
    /// Those, and the servers whose provisional drain was cleared. The failover from such a server was no real one.
    excused: Vec<BackendKey>,
    /// The servers that were in use until they were removed from the service.
    removed: Vec<BackendKey>,
}

impl Writers {
    /// Returns true if the members have agreed on another server, so that this one must have no connection.
    pub(crate) fn is_replaced(
        &self,
        service: &ServiceSpec,
        server: BackendKey,
        health: &HealthTable,
    ) -> bool {
        let Some(writer) = self.settled(service) else { return false };
        let is_unhealthy = || {
            let spec = service.backends.iter().find(|backend| backend.key() == server);
            spec.is_some_and(|spec| health.is_unhealthy(service.key(), service.backend_id(spec)))
        };
        // Members clear a provisional drain only while none of them votes against the server.
        !writer.in_use.contains(&server) && (!writer.provisional.contains(&server) || is_unhealthy())
    }

    /// Returns the former writers that the service no longer lists, once another server is in use.
    pub(crate) fn removed(&self, service: &ServiceSpec) -> &[BackendKey] {
        self.settled(service).map_or(&[], |writer| &writer.removed)
    }

    /// Returns true if a failed server loses its connections even without a successor.
    pub(crate) fn is_abandoned(&self, server: &ServiceBackend) -> bool {
        self.abandoned.contains(server)
    }

    /// Returns true if the members agree on the service's writer.
    pub(crate) fn covers(&self, service: ServiceKey) -> bool {
        self.services.contains_key(&service)
    }

    /// Forgets the agreements, because the peers may change their servers in this member's absence. Returns their
    /// services.
    pub(crate) fn forget_agreements(&mut self, now: Instant) -> Vec<ServiceKey> {
        for writer in self.services.values_mut() {
            writer.in_use.clear();
            writer.note_wait(now);
        }
        self.services.keys().copied().collect()
    }

    fn settled(&self, service: &ServiceSpec) -> Option<&Writer> {
        self.services.get(&service.key()).filter(|writer| writer.is_settled() && service.resets_on_move())
    }

    /// Marks in `health` the servers of the databases that must get no new connection yet.
    pub(crate) fn withhold(
        &self,
        known: &Knowledge,
        drains: &Drains,
        services: &[ServiceSpec],
        health: &mut HealthTable,
    ) {
        for service in services.iter().filter(|service| is_database(service)) {
            health.withhold(service.key(), possible_second_writers(known, drains, service, health));
            self.await_agreement(known, service, health);
        }
    }

    /// Withholds the selected servers on which the members have not agreed, and keeps the server in use meanwhile.
    fn await_agreement(&self, known: &Knowledge, service: &ServiceSpec, health: &mut HealthTable) {
        if !needs_agreement(service) {
            return;
        }
        let writer = self.next_writer(known, service, health);
        let ids = |keys: &[BackendKey]| -> Vec<_> {
            let servers = service.backends.iter().filter(|backend| keys.contains(&backend.key()));
            servers.map(|backend| service.backend_id(backend)).collect()
        };
        // Only the selected servers that are not in use yet need an agreement.
        let mut waiting = selected_servers(known, service, health);
        waiting.retain(|server| !writer.in_use.contains(server));
        if waiting.is_empty() {
            return;
        }
        health.withhold(service.key(), ids(&waiting));
        // The server in use serves meanwhile, unless the waiting one is returning from a provisional drain (it is excused). Its
        // substitute would then take writes, although that drain can no longer become firm.
        if !waiting.iter().any(|server| writer.excused.contains(server)) {
            health.keep_in_use(service.key(), ids(&writer.in_use));
        }
    }

    /// Takes the `services` and the `health` that are about to be in force. Returns the services in which that selection
    /// uses a server on which the members have not agreed, as one from before a pause may.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        known: &Knowledge,
        services: &[ServiceSpec],
        health: &HealthTable,
        overrides: &Overrides,
    ) -> Vec<ServiceKey> {
        let mut writers = BTreeMap::new();
        let mut unagreed = Vec::new();
        for (position, service) in services.iter().enumerate().filter(|(_, service)| needs_agreement(service))
        {
            let key = service.key();
            let with_override = |is_wanted: &dyn Fn(&Override) -> bool| -> Vec<BackendKey> {
                let servers = service.backends.iter().map(BackendSpec::key);
                servers
                    .filter(|server| {
                        overrides.latest(&OverrideSubject::Backend(key, *server)).is_some_and(is_wanted)
                    })
                    .collect()
            };
            let mut writer = Writer {
                service: position,
                provisional: with_override(&|set| set.is_provisional() && set.is_active(now)),
                excused: with_override(&Override::is_provisional),
                ..self.next_writer(known, service, health)
            };
            writer.note_wait(now);
            // The selection was made earlier, and the agreement may have been forgotten since.
            let mut weights = service.backends.iter().zip(health.usable(service).weights);
            let lacks_agreement = |(backend, weight): (&BackendSpec, u32)| {
                weight > 0
                    && health.is_usable(key, service.backend_id(backend))
                    && !writer.in_use.contains(&backend.key())
            };
            if weights.any(lacks_agreement) {
                unagreed.push(key);
            }
            writers.insert(key, writer);
        }
        self.services = writers;
        unagreed
    }

    /// Finds the failed servers that lose their connections even without a successor: those that deny or refuse a role check,
    /// and those that have been unhealthy for [`ABANDONED_AFTER`]. Returns true if they have changed.
    pub(crate) fn find_abandoned(&mut self, now: Instant, known: &Knowledge) -> bool {
        let earlier = std::mem::take(&mut self.unhealthy_since);
        let mut abandoned = BTreeSet::new();
        for service in known.services.served.iter().filter(|service| service.enforces_one_writer()) {
            for backend in &service.backends {
                let server = (service.key(), backend.key());
                if !known.is_unhealthy(service, backend) {
                    continue;
                }
                let since = earlier.get(&server).copied().unwrap_or(now);
                self.unhealthy_since.insert(server, since);
                // A server that answers with another role cannot take writes, so its clients gain nothing by waiting.
                let has_wrong_role = service.is_primary_only()
                    && known.own_result(service, backend).is_some_and(|check| check.has_wrong_answer());
                if has_wrong_role || now >= since + ABANDONED_AFTER {
                    abandoned.insert(server);
                }
            }
        }
        let has_changed = abandoned != self.abandoned;
        self.abandoned = abandoned;
        has_changed
    }

    /// Returns the servers that the peers of all sites must give up before this member uses its candidates.
    pub(crate) fn claims(&self, known: &Knowledge) -> BTreeSet<ServiceBackend> {
        let waiting = self.services.iter().filter(|(_, writer)| writer.waits_since.is_some());
        let claims = waiting.flat_map(|(key, writer)| {
            writer.others(&known.services.served[writer.service]).map(|server| (*key, server.key()))
        });
        claims.collect()
    }

    /// Counts the votes on the changes of writers. Returns true if the servers in use have changed.
    pub(crate) fn decide(&mut self, now: Instant, known: &Knowledge, votes: &Votes, drains: &Drains) -> bool {
        let own = known.peers.view.get(known.local);
        let owns_no_flows = own.is_some_and(|own| own.metadata.weight == 0);
        let mut decisions = Vec::new();
        for (key, writer) in &self.services {
            let service = &known.services.served[writer.service];
            let tally = |server: &BackendSpec| votes.tally(now, &(*key, server.key()), known.all_members());

            // A member that cannot reach the writer steps aside. Its own choice must not keep its peers from serving.
            let peer_uses_better = |server: &BackendSpec| {
                writer.is_outranked_by(service, server) && matches!(tally(server), Tally::Objection(_))
            };
            let may_yield = !writer.is_settled() || owns_no_flows;
            let yields = may_yield && writer.others(service).any(peer_uses_better);

            let all_gave_up = |server: &BackendSpec| {
                self.has_given_up(known, service, server) && trusts(known, tally(server))
            };
            let is_candidate = |id: &BackendId| writer.candidates.contains(&BackendKey::of(id));
            // A candidate takes over once it passes, all members have given up every other server, and no rival remains.
            let is_agreed = writer.waits_since.is_some()
                && writer.has_passing_candidate(known, service)
                && writer.others(service).all(all_gave_up)
                && !possible_second_writers(known, drains, service, &known.health).iter().any(is_candidate);
            if is_agreed || yields != writer.yields {
                decisions.push((*key, is_agreed, yields));
            }
        }
        let mut has_changed = false;
        for (key, is_agreed, yields) in decisions {
            let Some(writer) = self.services.get_mut(&key) else { continue };
            writer.yields = yields;
            if is_agreed {
                writer.in_use.clone_from(&writer.candidates);
                has_changed = true;
            } else if yields && writer.is_settled() {
                writer.in_use.clear();
                has_changed = true;
            }
            writer.note_wait(now);
        }
        has_changed
    }

    /// Returns true if this member lets its peers use another server in place of this one, and reset its connections.
    pub(crate) fn has_given_up(
        &self,
        known: &Knowledge,
        service: &ServiceSpec,
        server: &BackendSpec,
    ) -> bool {
        let Some(writer) = self.services.get(&service.key()) else { return false };
        if known.has_failed(service, server) {
            true
        } else if writer.provisional.contains(&server.key()) {
            // A vote against the server would keep the peers from clearing its provisional drain.
            false
        } else if writer.candidates.contains(&server.key()) {
            // This member would use the server itself, unless it has given way to a peer's better choice.
            writer.yields
        } else {
            // A server that is unhealthy but has not failed its latest check is recovering. It keeps its place, unless the
            // members have agreed on another.

            let keeps_place = known.is_unhealthy(service, server) && !writer.is_settled();
            let is_drained = server.effective_weight() == 0;
            is_drained || (!keeps_place && writer.has_passing_candidate(known, service))
        }
    }

    /// Iterates over the failed servers that keep this member from using any other, each with the start of that wait.
    pub(crate) fn awaited_servers<'a>(
        &'a self,
        known: &'a Knowledge,
    ) -> impl Iterator<Item = (&'a ServiceSpec, &'a BackendSpec, Instant)> {
        let idle = self.services.values().filter(|writer| writer.in_use.is_empty());
        idle.filter_map(|writer| Some((writer, writer.waits_since?))).flat_map(|(writer, since)| {
            let service = &known.services.served[writer.service];
            let failed = writer.others(service).filter(|server| known.is_unhealthy(service, server));
            failed.map(move |server| (service, server, since))
        })
    }

    /// Returns the undrained servers that would take the writer's place although they have `on_recovery = "stay"`.
    pub(crate) fn returning_servers(&self, known: &Knowledge) -> Vec<ServiceBackend> {
        let mut returning = Vec::new();
        for (key, writer) in self.services.iter().filter(|(_, writer)| writer.is_settled()) {
            let service = &known.services.served[writer.service];
            let servers = service.backends.iter().filter(|server| {
                must_stay_back(service, server, writer)
                    && server.effective_weight() > 0
                    && writer.is_outranked_by(service, server)
            });
            returning.extend(servers.map(|server| (*key, server.key())));
        }
        returning
    }

    /// Returns the state that a service's writer will have once `health` is in force. A server stays in use only while it is
    /// usable, and another takes its place only through [`Self::decide`].
    fn next_writer(&self, known: &Knowledge, service: &ServiceSpec, health: &HealthTable) -> Writer {
        let key = service.key();
        let mut next = match self.services.get(&key) {
            Some(writer) => Writer {
                in_use: writer.in_use.clone(),
                candidates: Vec::new(),
                provisional: writer.provisional.clone(),
                excused: writer.excused.clone(),
                removed: writer.removed.clone(),
                ..*writer
            },
            None => Writer { in_use: used_without_agreement(known, key), ..Writer::default() },
        };
        let find = |server: &BackendKey| service.backends.iter().find(|backend| backend.key() == *server);
        // A writer that a reload removes is remembered, so that it loses its connections to its successor.
        if next.in_use.iter().any(|server| find(server).is_none()) {
            next.removed.clone_from(&next.in_use);
        }
        next.removed.retain(|server| find(server).is_none());
        next.in_use.retain(|server| {
            find(server).is_some_and(|spec| {
                spec.effective_weight() > 0 && health.is_usable(key, service.backend_id(spec))
            })
        });

        next.candidates = selected_servers(known, service, health);
        let stays_back = |server| find(server).is_some_and(|spec| must_stay_back(service, spec, &next));
        if next.candidates.iter().any(|server| next.in_use.contains(server)) {
            // The writer stays, so a change in the servers beside it needs no agreement.
            next.in_use.clone_from(&next.candidates);
        } else if !next.in_use.is_empty() && next.candidates.first().is_some_and(stays_back) {
            // With `on_recovery = "stay"`, a server that has recovered does not challenge a substitute that works.
            next.candidates.clone_from(&next.in_use);
        }
        next
    }
}

impl Writer {
    fn is_settled(&self) -> bool {
        !self.in_use.is_empty() && self.in_use == self.candidates
    }

    fn note_wait(&mut self, now: Instant) {
        if self.candidates.is_empty() || self.is_settled() {
            self.waits_since = None;
        } else {
            self.waits_since.get_or_insert(now);
        }
    }

    /// Returns true if a candidate has passed its latest check. Servers that fail together differ only by their checks' timing.
    fn has_passing_candidate(&self, known: &Knowledge, service: &ServiceSpec) -> bool {
        let mut candidates =
            service.backends.iter().filter(|backend| self.candidates.contains(&backend.key()));
        candidates.any(|backend| service.health_of(backend).is_none() || known.passes(service, backend))
    }

    /// Iterates over the servers that no member may use if this one is to use its candidates.
    fn others<'a>(&'a self, service: &'a ServiceSpec) -> impl Iterator<Item = &'a BackendSpec> {
        service.backends.iter().filter(|backend| {
            !self.candidates.contains(&backend.key()) && !self.provisional.contains(&backend.key())
        })
    }

    /// Returns true if the server would take the place of the candidates as soon as it is usable.
    fn is_outranked_by(&self, service: &ServiceSpec, server: &BackendSpec) -> bool {
        self.candidates.first().is_some_and(|candidate| service.prefers(server.key(), *candidate))
    }
}

/// Returns true if the service's settings show that its backends are a database's, in which roles matter.
pub(crate) fn is_database(service: &ServiceSpec) -> bool {
    service.role.is_some() || service.drains_failed_backends() || needs_agreement(service)
}

/// Returns true if the members must agree before one of them changes the service's server.
fn needs_agreement(service: &ServiceSpec) -> bool {
    service.on_members.is_none()
        && (service.enforces_one_writer() || service.stays_on_substitute() && service.has_one_writer())
}

/// Returns true if the server may not take the place of a writer that is usable. A role check overrules `stay`.
fn must_stay_back(service: &ServiceSpec, server: &BackendSpec, writer: &Writer) -> bool {
    service.recovery_of(server) == OnRecovery::Stay
        && !service.is_primary_only()
        && !writer.excused.contains(&server.key())
}

/// Returns the backends of a database that must get no new connection yet, whatever their health.
fn possible_second_writers(
    known: &Knowledge,
    drains: &Drains,
    service: &ServiceSpec,
    health: &HealthTable,
) -> Vec<BackendId> {
    let key = service.key();
    let ids = || service.backends.iter().map(|backend| service.backend_id(backend));
    if service.drains_failed_backends() && known.doubt.awaits_overrides() {
        return ids().collect();
    }
    // The roles may have changed while this member was cut off or paused.
    let is_outdated = |id: &BackendId| {
        health.get(key, *id) == Some(Health::Healthy)
            && known.checks.latest(key, *id) == Some(Latest::Outdated)
    };
    let mut withheld: Vec<BackendId> = ids().filter(is_outdated).collect();
    if service.drains_failed_backends() {
        withheld.extend(drains.waiting_substitutes(service, health));
    }
    if service.single_primary {
        withheld.extend(rivals(service, health, &known.checks));
    }
    withheld
}

/// Returns the usable servers that `health` selects, without those that may be false primaries.
fn selected_servers(known: &Knowledge, service: &ServiceSpec, health: &HealthTable) -> Vec<BackendKey> {
    let rivals = if service.single_primary { rivals(service, health, &known.checks) } else { Vec::new() };
    let selected =
        service.backends.iter().zip(health.selected(service).weights).filter(|(backend, weight)| {
            let id = service.backend_id(backend);
            *weight > 0 && health.is_usable(service.key(), id) && !rivals.contains(&id)
        });
    selected.map(|(backend, _)| backend.key()).collect()
}

/// Returns the servers that a service has used before it came to need an agreement, so that a reload causes no wait.
fn used_without_agreement(known: &Knowledge, key: ServiceKey) -> Vec<BackendKey> {
    let Some(service) = known.service(key).filter(|_| known.has_joined()) else {
        return Vec::new();
    };
    let weights = service.backends.iter().zip(known.health.usable(service).weights);
    weights.filter(|(_, weight)| *weight > 0).map(|(backend, _)| backend.key()).collect()
}

/// Returns true if this member may change its writer by this tally.
fn trusts(known: &Knowledge, tally: Tally) -> bool {
    let view = &known.peers.view;
    if !known.has_joined() {
        // A starting member may not know its peers yet, and a vote without voters would count as unanimous.
        tally == Tally::Unanimous && view.members.iter().any(|peer| view.has_joined(peer.id))
    } else if known.may_be_cut_off() {
        // The silent and the lost members may be serving from another server.
        tally == Tally::Unanimous && known.peers.lost.is_empty()
    } else {
        tally.is_agreed()
    }
}
