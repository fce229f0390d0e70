//! Collects what this member observes for its [judgement](phalanx_fitness), and reports the verdict.

mod client_paths;
mod contact;
mod gateways;
mod problems;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_advertise::Advertisements;
use phalanx_config::{BackendSpec, Config, OwnerSite, ServiceSpec};
use phalanx_control::Control;
use phalanx_fitness::{DemotionState, Evidence, Isolation, Outage, Queries, Query, Reports, Serves, Verdict};
use phalanx_flow::MemberId;
use phalanx_forwarder::{Bypass, Forwarder, ServiceKey};
use phalanx_health::BackendCheck;
use phalanx_host::{NextHopDriver, Obstacle, Role};
use phalanx_membership::{View, Warning};
use phalanx_services::Effective;
use phalanx_status::{Impediment, Impediments, Problems, Reporter};

use self::client_paths::ClientPaths;
use self::problems::{backends_unreachable, bypassed, clients_unreachable, hand_offs_lost};
use super::backends::Backends;
use super::inboxes::Finished;
use super::links::Links;
use crate::daemon::peer_rpc;

/// How long a backend must be unreachable to count. Shorter gaps occur at startup and while a route is replaced.
const UNREACHABLE_GRACE: Duration = Duration::from_secs(1);

/// How long all of a member's hand-offs must fail to count. A member without CPU time loses echoes for shorter times.
const HAND_OFFS_GRACE: Duration = Duration::from_secs(3);

/// The parts of the member that observe anything.
pub(super) struct Observer<'a> {
    pub(super) file: &'a Config,
    pub(super) effective: &'a Effective,
    pub(super) core: &'a Control,
    pub(super) backends: &'a Backends,
    pub(super) next_hops: &'a NextHopDriver,
    pub(super) links: &'a Links,
    pub(super) advertisements: &'a Advertisements,
    pub(super) forwarder: &'a dyn Forwarder,
    pub(super) bypass: Option<Bypass>,
    pub(super) lacks_route_to_peers: bool,
}

/// What this member reaches, and its verdict.
pub(crate) struct Reachability {
    pub(super) verdict: Verdict,
    pub(super) outage: Outage,
    pub(super) queries: Queries,
    /// Unreachable backends, and since when each has been unreachable.
    unresolved: BTreeMap<IpAddr, Instant>,
    pub(super) clients: ClientPaths,
    /// See [`Self::yielded_vips`].
    yielded: BTreeSet<IpAddr>,
    /// Since when this member's hand-offs have reached none of its peers.
    loses_echoes_since: Option<Instant>,
    impediments: Impediments,
    /// For the problems of the backends, of the clients and of the hand-offs.
    reporters: [Reporter; 3],
}

impl Reachability {
    pub(crate) fn new(problems: &Problems) -> anyhow::Result<Self> {
        Ok(Self {
            verdict: Verdict::default(),
            outage: Outage::default(),
            queries: Queries::default(),
            unresolved: BTreeMap::new(),
            clients: ClientPaths::open()?,
            yielded: BTreeSet::new(),
            loses_echoes_since: None,
            impediments: problems.impediments().clone(),
            reporters: [Impediment::Backends, Impediment::Clients, Impediment::HandOffs]
                .map(|kind| problems.impeding_reporter(kind)),
        })
    }

    pub(super) const fn is_demoted(&self) -> bool {
        self.verdict.flows.better().is_some()
    }

    /// Tests the routes to the clients whose replies were dropped, and asks the peers for their gateways if that is due. The
    /// forwarder does not see the replies of this host's own server, but their handshakes stay `waiting`.
    pub(super) fn test_paths(
        &mut self,
        now: Instant,
        observer: &Observer<'_>,
        waiting: impl IntoIterator<Item = (IpAddr, IpAddr)>,
    ) {
        let dropped = observer.forwarder.take_unrouted_replies().into_iter();
        let dropped = dropped.map(|reply| (reply.source_address(), reply.destination_address()));
        let has_yielded = self.is_demoted();
        self.clients.test_routes(now, &observer.effective.services, dropped.chain(waiting), has_yielded);
        if let Some(peers) =
            self.clients.gateways.poll_query(now, observer.core.view(), observer.file.member.id)
        {
            observer.links.ask(peers, peer_rpc::Gateways(), Finished::Gateways);
        }
    }

    /// Renews the verdict. Returns the peers to ask what they serve, if that is due.
    pub(super) fn judge(
        &mut self,
        now: Instant,
        observer: &Observer<'_>,
        peers: &Reports,
    ) -> Option<(Vec<MemberId>, Query)> {
        let mut outage = self.find_outage(now, observer);
        self.add_lost_echoes(now, &mut outage, observer);
        self.clients.add_lost(now, &mut outage, &observer.effective.services, observer.advertisements);
        self.outage = outage;
        let evidence = Evidence {
            local: observer.file.member.id,
            view: observer.core.view(),
            wants_flows: !observer.core.leaving() && observer.effective.weight > 0,
            owns_at_entry: observer.file.cluster.owner_site == OwnerSite::Entry,
            outage: &self.outage,
            contact: contact::observe(observer, &self.unresolved, &mut self.clients.gateways.netlink),
        };
        let verdict = phalanx_fitness::judge(now, &evidence, peers, &self.verdict);
        log_changes(&self.verdict, &verdict);
        self.verdict = verdict;
        self.report(now, observer);
        self.queries.poll_query(now, &evidence)
    }

    /// Finds the services whose backends this member cannot reach.
    fn find_outage(&mut self, now: Instant, observer: &Observer<'_>) -> Outage {
        let Observer { effective, backends, next_hops, .. } = observer;
        let all = &effective.services[..];
        let health = backends.health();
        let unreachable = next_hops.unreachable().into_iter();
        let missing: HashSet<IpAddr> = unreachable
            .filter(|one| one.role == Role::Backend && one.why != Obstacle::Resolving)
            .map(|one| one.address)
            .collect();
        let unresolved = &mut self.unresolved;
        unresolved.retain(|address, _| missing.contains(address));
        for address in missing {
            unresolved.entry(address).or_insert(now);
        }
        let unresolved = &self.unresolved;
        let mut services = BTreeMap::new();
        let mut serves_any = false;
        let fails = health.any_falls_back();
        // In the common case every backend is reachable, and this scan is skipped.
        if fails || !unresolved.is_empty() {
            let checks = if fails { checks_by_service(all, backends) } else { HashMap::new() };
            // All members have the same results for their own servers, so none serves more than another.
            for service in all
                .iter()
                .filter(|service| service.on_members.is_none() && !effective.configured.is_foreign(service))
            {
                let used = || first_choice(service).filter(|backend| backend.effective_weight() > 0);
                let missing = || used().map(|backend| unresolved.get(&backend.address).copied());
                let no_route =
                    missing().all(|since| since.is_some_and(|since| now - since >= UNREACHABLE_GRACE));
                let failing = health.fails_open(service.key())
                    || health.refuses(service.key())
                    || health.uses_spares(service.key()) && service.has_regular_backend();
                if used().next().is_none() {
                    continue;
                }
                if no_route || failing {
                    let failed = checks.get(&service.key()).and_then(|check| check.failing_since);
                    let since = missing().max().flatten().max(failed).unwrap_or(now);
                    services.insert(service.key(), since);
                } else {
                    serves_any = true;
                }
            }
        }
        serves_any |= all.iter().any(|service| service.on_members.is_some());
        let all = !serves_any && !services.is_empty();
        Outage { blocked: self.impediments.has(Impediment::Host), services, all, ..Outage::default() }
    }

    /// Blocks the member if a bypass of its forwarder lasts, or if its hand-offs reach no peer.
    fn add_lost_echoes(&mut self, now: Instant, outage: &mut Outage, observer: &Observer<'_>) {
        let loses_echoes = loses_only_echoes(observer.core.view(), observer.file.member.id, observer.links);
        self.loses_echoes_since = loses_echoes.then(|| self.loses_echoes_since.unwrap_or(now));
        outage.has_lost_echoes = observer.bypass.as_ref().is_some_and(|bypass| bypass.lasts)
            || self.loses_echoes_since.is_some_and(|since| now - since >= HAND_OFFS_GRACE);
        outage.blocked |= outage.has_lost_echoes;
    }

    /// The VIPs whose clients this member has left to a peer for lack of a working route. Its own server
    /// cannot reply to them either.
    pub(super) const fn yielded_vips(&self) -> &BTreeSet<IpAddr> {
        &self.yielded
    }

    /// Updates [`Self::yielded_vips`], and returns true if they have changed.
    pub(super) fn update_yielded_vips(&mut self) -> bool {
        let lost =
            self.clients.lost().iter().filter(|(_, obstacle)| self.is_demoted() && obstacle.is_of_route());
        let yielded: BTreeSet<_> = lost.map(|(vip, _)| *vip).collect();
        let has_changed = yielded != self.yielded;
        self.yielded = yielded;
        has_changed
    }

    /// Answers a peer that cannot serve the `asked` services, some of them because of these `clients`.
    pub(super) fn serves(
        &mut self,
        observer: &Observer<'_>,
        asked: &[ServiceKey],
        clients: &[(ServiceKey, Option<IpAddr>)],
    ) -> Serves {
        let Observer { file, effective, backends, next_hops, advertisements, .. } = observer;
        let unaffirmed = self.clients.unaffirmed(clients, advertisements);
        let services = &effective.services;
        let now = Instant::now();
        let checks = checks_by_service(services, backends);
        let unresolved: HashSet<IpAddr> = next_hops.unresolved().into_iter().collect();
        self.outage.serves(asked, |key| {
            let service = services
                .iter()
                .find(|service| service.key() == *key && !effective.configured.is_foreign(service))
                .filter(|_| !unaffirmed.contains(key))?;
            if service.on_members.is_some() {
                let own = service.server_of(file.member.id).filter(|own| own.effective_weight() > 0)?;
                return backends.health().is_usable(*key, service.backend_id(own)).then_some(0);
            }
            // A service that has just been added is not in the outage yet, even if no backend is reachable.
            let mut unchecked = first_choice(service).filter(|backend| service.health_of(backend).is_none());
            if unchecked.any(|backend| !unresolved.contains(&backend.address)) {
                return Some(0);
            }
            let last = checks.get(key)?.last_success_at?;
            Some(now.saturating_duration_since(last).as_micros().div_ceil(1000) as u64)
        })
    }

    /// Reports the problems that follow from the verdict.
    fn report(&self, now: Instant, observer: &Observer<'_>) {
        let outage = &self.outage;
        let better = self.verdict.flows.better();
        let has_lost_backends = outage.services.len() > outage.clients.len();
        let of_backends = better.filter(|_| has_lost_backends).map(|better| {
            backends_unreachable(outage, better, &observer.effective.services, observer.backends.health())
        });
        // The interface and the router have problems of their own, so they appear here only as the cause of a demotion.
        let lost =
            self.clients.lost().iter().find(|(_, obstacle)| better.is_some() || obstacle.is_of_route());
        let of_clients = lost.map(|(vip, obstacle)| clients_unreachable(*vip, &obstacle.to_string(), better));
        let of_bypass =
            observer.bypass.as_ref().map(|bypass| bypassed(bypass, better.filter(|_| bypass.lasts)));
        let of_hand_offs =
            better.filter(|_| outage.has_lost_echoes && observer.bypass.is_none()).map(hand_offs_lost);
        let found = [of_backends, of_clients, of_bypass.or(of_hand_offs)];
        // A demotion outlasts its cause for a while, and so does its problem.
        if better.is_none() || found.iter().any(Option::is_some) {
            self.reporters
                .iter()
                .zip(found)
                .for_each(|(reporter, condition)| reporter.report(now, condition));
        }
    }
}

fn log_changes(before: &Verdict, after: &Verdict) {
    match (before.flows, after.flows) {
        (DemotionState::Serving, DemotionState::Demoted { better, .. }) => {
            tracing::warn!(peer = %better, "this member demoted itself; moving its flows to peers that can serve them");
        }
        (DemotionState::Demoted { .. }, DemotionState::Serving) => {
            tracing::info!("demotion ended; this member owns flows again");
        }
        _ => {}
    }
    match (before.isolation, after.isolation) {
        (Isolation::CutOff, Isolation::CutOff) => {}
        (_, Isolation::CutOff) => tracing::warn!("this member is cut off from its peers and its clients"),
        (Isolation::CutOff, _) => tracing::info!("this member is no longer cut off"),
        _ => {}
    }
}

/// Returns true if the echoes of member `local` reach none of two or more peers, although they all answer its gossip.
/// Echoes that are only too late for the round trip do not count, because hand-offs still arrive.
fn loses_only_echoes(view: &View, local: MemberId, links: &Links) -> bool {
    let is_distant =
        |id| Warning::of_lost_echoes(id, links.peers().round_trip(id)) == Warning::TooDistant(id);
    let peers = || view.members.iter().filter(|member| member.id != local);
    peers().count() >= 2 && peers().all(|peer| peer.echo_failing && !peer.suspected && !is_distant(peer.id))
}

/// Combines the check results of each service's [`first_choice`].
fn checks_by_service(services: &[ServiceSpec], backends: &Backends) -> HashMap<ServiceKey, ServiceChecks> {
    let mut spares = HashSet::new();
    for service in services.iter().filter(|service| service.has_regular_backend()) {
        let own = service.backends.iter().filter(|backend| backend.spare);
        spares.extend(own.map(|backend| (service.key(), service.backend_id(backend))));
    }
    let mut statuses = backends.statuses();
    statuses.retain(|status| !spares.contains(&(status.service, status.backend)));
    combine(&statuses)
}

/// Returns the backends by which members compare what they serve. Spares count only if there is no regular backend, so
/// a member that reaches only the spares yields to one that reaches more.
fn first_choice(service: &ServiceSpec) -> impl Iterator<Item = &BackendSpec> {
    let has_regular = service.has_regular_backend();
    service.backends.iter().filter(move |backend| !(backend.spare && has_regular))
}

/// The combined health check results of a service's backends.
#[derive(Default)]
struct ServiceChecks {
    /// The start of the latest check that any backend passed.
    last_success_at: Option<Instant>,
    /// When the most recent backend began to fail.
    failing_since: Option<Instant>,
}

fn combine(statuses: &[BackendCheck]) -> HashMap<ServiceKey, ServiceChecks> {
    let mut checks: HashMap<ServiceKey, ServiceChecks> = HashMap::new();
    for status in statuses {
        let service = checks.entry(status.service).or_default();
        service.last_success_at = service.last_success_at.max(status.last_success_at);
        service.failing_since = service.failing_since.max(status.failing_since);
    }
    checks
}
