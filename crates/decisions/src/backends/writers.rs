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
use phalanx_control::overrides::{Override, Overrides, Subject};
use phalanx_forwarder::{BackendKey, ServiceKey};

use crate::backends::checks::Latest;
use crate::backends::selection::primaries::rivals;
use crate::backends::votes::Tally;
use crate::backends::{Health, HealthTable, ServiceBackend, Verdicts};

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
}

impl Writer {
    fn is_settled(&self) -> bool {
        !self.in_use.is_empty() && self.in_use == self.candidates
    }

    fn note_wait(&mut self, now: Instant) {
        let waits = !self.candidates.is_empty() && !self.is_settled();
        self.waits_since = waits.then(|| self.waits_since.unwrap_or(now));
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

impl Verdicts {
    /// Withholds the selected servers on which the members have not agreed, and keeps the server in use meanwhile.
    pub(crate) fn await_agreement(&self, service: &ServiceSpec, health: &mut HealthTable) {
        if !needs_agreement(service) {
            return;
        }
        let writer = self.next_writer(service, health);
        let ids = |keys: &[BackendKey]| -> Vec<_> {
            let servers = service.backends.iter().filter(|backend| keys.contains(&backend.key()));
            servers.map(|backend| service.backend_id(backend)).collect()
        };
        let mut waiting = self.selected_servers(service, health);
        waiting.retain(|server| !writer.in_use.contains(server));
        if waiting.is_empty() {
            return;
        }
        health.withhold(service.key(), ids(&waiting));
        // A connection to the substitute of an excused server would no longer make the drain firm.
        if !waiting.iter().any(|server| writer.excused.contains(server)) {
            health.keep_in_use(service.key(), ids(&writer.in_use));
        }
    }

    /// Takes the `services` and the `health` that are about to be in force. Returns the services in which that selection
    /// uses a server on which the members have not agreed, as one from before a pause may.
    pub(crate) fn update_writers(
        &mut self,
        now: Instant,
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
                    .filter(|server| overrides.latest(&Subject::Backend(key, *server)).is_some_and(is_wanted))
                    .collect()
            };
            let mut writer = Writer {
                service: position,
                provisional: with_override(&|set| set.is_provisional() && set.is_active(now)),
                excused: with_override(&Override::is_provisional),
                ..self.next_writer(service, health)
            };
            writer.note_wait(now);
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
        self.writers.services = writers;
        unagreed
    }

    /// Finds the failed servers that lose their connections even without a successor: those that deny or refuse a role check,
    /// and those that have been unhealthy for [`ABANDONED_AFTER`]. Returns true if they have changed.
    pub(crate) fn find_abandoned(&mut self, now: Instant) -> bool {
        let earlier = std::mem::take(&mut self.writers.unhealthy_since);
        let mut abandoned = BTreeSet::new();
        for service in self.services.served.iter().filter(|service| service.enforces_one_writer()) {
            for backend in &service.backends {
                let server = (service.key(), backend.key());
                let id = service.backend_id(backend);
                if !self.health().is_unhealthy(server.0, id) {
                    continue;
                }
                let since = earlier.get(&server).copied().unwrap_or(now);
                self.writers.unhealthy_since.insert(server, since);
                let has_wrong_role = service.is_primary_only()
                    && self.checks.own_result(server.0, id).is_some_and(|check| check.has_wrong_answer());
                if has_wrong_role || now >= since + ABANDONED_AFTER {
                    abandoned.insert(server);
                }
            }
        }
        let has_changed = abandoned != self.writers.abandoned;
        self.writers.abandoned = abandoned;
        has_changed
    }

    /// Returns the servers that the peers of all sites must give up before this member uses its candidates.
    pub(crate) fn writer_claims(&self) -> BTreeSet<ServiceBackend> {
        let waiting = self.writers.services.iter().filter(|(_, writer)| writer.waits_since.is_some());
        let claims = waiting.flat_map(|(key, writer)| {
            writer.others(&self.services.served[writer.service]).map(|server| (*key, server.key()))
        });
        claims.collect()
    }

    /// Counts the votes on the changes of writers. Returns true if the servers in use have changed.
    pub(crate) fn decide_writers(&mut self, now: Instant) -> bool {
        let own = self.peers.view.get(self.local);
        let owns_no_flows = own.is_some_and(|own| own.metadata.weight == 0);
        let mut decisions = Vec::new();
        for (key, writer) in &self.writers.services {
            let service = &self.services.served[writer.service];
            let tally =
                |server: &BackendSpec| self.votes.tally(now, &(*key, server.key()), self.all_members());
            // A member that cannot reach the writer steps aside. Its own choice must not keep its peers from serving.
            let yields = (!writer.is_settled() || owns_no_flows)
                && writer.others(service).any(|server| {
                    writer.is_outranked_by(service, server) && matches!(tally(server), Tally::Objection(_))
                });
            let is_agreed = writer.waits_since.is_some()
                && self.has_passing_candidate(service, writer)
                && writer
                    .others(service)
                    .all(|server| self.has_given_up(service, server) && self.trusts(tally(server)))
                && self
                    .possible_second_writers(service, self.health())
                    .iter()
                    .all(|id| !writer.candidates.contains(&BackendKey::of(id)));
            if is_agreed || yields != writer.yields {
                decisions.push((*key, is_agreed, yields));
            }
        }
        let mut has_changed = false;
        for (key, is_agreed, yields) in decisions {
            let Some(writer) = self.writers.services.get_mut(&key) else { continue };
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
    pub(crate) fn has_given_up(&self, service: &ServiceSpec, server: &BackendSpec) -> bool {
        let key = service.key();
        let id = service.backend_id(server);
        let Some(writer) = self.writers.services.get(&key) else { return false };
        let is_unhealthy = self.health().is_unhealthy(key, id);
        if is_unhealthy && !self.checks.has_recovered(key, id) {
            true
        } else if writer.provisional.contains(&server.key()) {
            false
        } else if writer.candidates.contains(&server.key()) {
            writer.yields
        } else {
            // A writer that has begun to pass again keeps its place, unless it has lost it already.
            server.effective_weight() == 0
                || self.has_passing_candidate(service, writer) && (!is_unhealthy || writer.is_settled())
        }
    }

    /// Iterates over the failed servers that keep this member from using any other, each with the start of that wait.
    pub(crate) fn awaited_servers(&self) -> impl Iterator<Item = (&ServiceSpec, &BackendSpec, Instant)> {
        let idle = self.writers.services.values().filter(|writer| writer.in_use.is_empty());
        idle.filter_map(|writer| Some((writer, writer.waits_since?))).flat_map(|(writer, since)| {
            let service = &self.services.served[writer.service];
            let others = writer.others(service);
            let failed =
                others.filter(|server| self.health().is_unhealthy(service.key(), service.backend_id(server)));
            failed.map(move |server| (service, server, since))
        })
    }

    /// Returns the undrained servers that would take the writer's place although they have `on_recovery = "stay"`.
    pub(crate) fn returning_servers(&self) -> Vec<ServiceBackend> {
        let mut returning = Vec::new();
        for (key, writer) in self.writers.services.iter().filter(|(_, writer)| writer.is_settled()) {
            let service = &self.services.served[writer.service];
            let servers = service.backends.iter().filter(|server| {
                must_stay_back(service, server, writer)
                    && server.effective_weight() > 0
                    && writer.is_outranked_by(service, server)
            });
            returning.extend(servers.map(|server| (*key, server.key())));
        }
        returning
    }

    /// Returns a service's writer by a `health` that follows the one in force.
    fn next_writer(&self, service: &ServiceSpec, health: &HealthTable) -> Writer {
        let key = service.key();
        let mut next = match self.writers.services.get(&key) {
            Some(writer) => Writer {
                in_use: writer.in_use.clone(),
                candidates: Vec::new(),
                provisional: writer.provisional.clone(),
                excused: writer.excused.clone(),
                removed: writer.removed.clone(),
                ..*writer
            },
            None => Writer { in_use: self.used_without_agreement(key), ..Writer::default() },
        };
        let find = |server: &BackendKey| service.backends.iter().find(|backend| backend.key() == *server);
        if next.in_use.iter().any(|server| find(server).is_none()) {
            next.removed.clone_from(&next.in_use);
        }
        next.removed.retain(|server| find(server).is_none());
        next.in_use.retain(|server| {
            find(server).is_some_and(|spec| {
                spec.effective_weight() > 0 && health.is_usable(key, service.backend_id(spec))
            })
        });

        next.candidates = self.selected_servers(service, health);
        let stays_back = |server| find(server).is_some_and(|spec| must_stay_back(service, spec, &next));
        if next.candidates.iter().any(|server| next.in_use.contains(server)) {
            next.in_use.clone_from(&next.candidates);
        } else if !next.in_use.is_empty() && next.candidates.first().is_some_and(stays_back) {
            next.candidates.clone_from(&next.in_use);
        }
        next
    }

    /// Returns the usable servers that `health` selects, without those that may be false primaries.
    fn selected_servers(&self, service: &ServiceSpec, health: &HealthTable) -> Vec<BackendKey> {
        let rivals = if service.single_primary { rivals(service, health, &self.checks) } else { Vec::new() };
        let selected =
            service.backends.iter().zip(health.selected(service).weights).filter(|(backend, weight)| {
                let id = service.backend_id(backend);
                *weight > 0 && health.is_usable(service.key(), id) && !rivals.contains(&id)
            });
        selected.map(|(backend, _)| backend.key()).collect()
    }

    /// Returns the servers that a service has used before it came to need an agreement, so that a reload causes no wait.
    fn used_without_agreement(&self, key: ServiceKey) -> Vec<BackendKey> {
        let known = self.services.served.iter().find(|service| service.key() == key);
        let Some(service) = known.filter(|_| self.peers.view.has_joined(self.local)) else {
            return Vec::new();
        };
        let weights = service.backends.iter().zip(self.health().usable(service).weights);
        weights.filter(|(_, weight)| *weight > 0).map(|(backend, _)| backend.key()).collect()
    }

    /// Returns true if a candidate has passed its latest check. Servers that fail together differ only by their checks' timing.
    fn has_passing_candidate(&self, service: &ServiceSpec, writer: &Writer) -> bool {
        let mut candidates =
            service.backends.iter().filter(|backend| writer.candidates.contains(&backend.key()));
        candidates.any(|backend| service.health_of(backend).is_none() || self.passes(service, backend))
    }

    /// Returns true if the server is healthy, and has passed its latest check.
    pub(crate) fn passes(&self, service: &ServiceSpec, server: &BackendSpec) -> bool {
        let id = service.backend_id(server);
        self.checks.confirms(service.key(), id, Health::Healthy)
            && self.checks.latest(service.key(), id) == Some(Latest::Passed)
    }

    /// Returns true if this member may change its writer by this tally.
    fn trusts(&self, tally: Tally) -> bool {
        let view = &self.peers.view;
        if !view.has_joined(self.local) {
            // A starting member may not know its peers yet, and a vote without voters would count as unanimous.
            tally == Tally::Unanimous && view.members.iter().any(|peer| view.has_joined(peer.id))
        } else if self.may_be_cut_off() {
            tally == Tally::Unanimous && self.peers.lost.is_empty()
        } else {
            tally.is_agreed()
        }
    }
}

/// Returns true if the members must agree before one of them changes the service's server.
pub(crate) fn needs_agreement(service: &ServiceSpec) -> bool {
    service.on_members.is_none()
        && (service.enforces_one_writer() || service.stays_on_substitute() && service.has_one_writer())
}

/// Returns true if the server may not take the place of a writer that is usable. A role check overrules `stay`.
fn must_stay_back(service: &ServiceSpec, server: &BackendSpec, writer: &Writer) -> bool {
    service.recovery_of(server) == OnRecovery::Stay
        && !service.is_primary_only()
        && !writer.excused.contains(&server.key())
}
