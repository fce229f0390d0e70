//! Tracks which services' backends this member reaches, and demotes it if another member reaches more. See
//! [`DemotionState`].

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::MemberState;
use tokio::sync::oneshot;

use super::{ControlDriver, PeerRequest};
use crate::daemon::peers::{Peers, is_unsupported};
use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_control::self_demotion::{DemotionState, MAX_NAMED, Outage, PeerReply, Query, Serves};
use phalanx_forwarder::ServiceKey;
use phalanx_health::BackendCheck;
use phalanx_host::{Obstacle, Role};
use phalanx_status::{Severity, notice};

/// How long a backend must be unreachable to count. Shorter gaps occur at startup and while a route is replaced.
const UNREACHABLE_GRACE: Duration = Duration::from_secs(1);

/// The number of members queried per round, in rotation, so that the cost does not grow with the cluster.
const QUERY_FANOUT: usize = 8;

/// The interval between queries to peers while this member cannot reach some service's backends.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// The topic of the warning that this member has demoted itself because it cannot reach backends.
const TOPIC: &str = "backend reachability";

/// Each member's reply to one query about the services whose backends it reaches.
type Replies = Vec<(MemberId, PeerReply)>;

/// The state for deciding whether this member demotes itself because a peer reaches more backends.
#[derive(Default)]
pub(super) struct Reachability {
    demotion: DemotionState,
    /// Unreachable backends, and since when each has been unreachable.
    unresolved: BTreeMap<IpAddr, Instant>,
    outage: Outage,
    query: Option<Query>,
    replies: Option<oneshot::Receiver<Replies>>,
    turn: usize,
}

impl Reachability {
    /// Returns the weight to gossip: 0 while demoted, or else `configured`.
    pub(super) const fn weight(&self, configured: u32) -> u32 {
        self.demotion.weight(configured)
    }
}

impl ControlDriver {
    /// Finds the services that this member cannot serve, queries its peers about them, and demotes or restores the
    /// member. Called several times per second.
    pub(super) fn update_reachability(&mut self, now: Instant) {
        self.state.reach.outage = self.find_outage(now);
        let better = self.take_replies();
        let own = self.core.view().get(self.config.member.id).map(|member| member.state);
        if own != Some(MemberState::Active) || self.core.leaving() || self.config.member.weight == 0 {
            // A member that owns no flows, such as a director, need not reach any backend.
            self.set_demotion(DemotionState::Serving);
            return;
        }
        let others = self.core.view().ranked().map(|(member, _)| member);
        let others = others.filter(|member| member.id != self.config.member.id);
        // A suspected member keeps its rows until it is confirmed dead.
        let (others, alive): (Vec<MemberId>, Vec<bool>) =
            others.map(|member| (member.id, member.liveness == Liveness::Alive)).unzip();
        if better.is_some() || self.state.reach.outage.is_empty() || others.is_empty() {
            self.set_demotion(self.state.reach.demotion.next(now, better.flatten(), !others.is_empty()));
        }
        let alive = others.into_iter().zip(alive).filter_map(|(id, alive)| alive.then_some(id)).collect();
        self.query_peers(now, alive);
    }

    fn set_demotion(&mut self, demotion: DemotionState) {
        let before = std::mem::replace(&mut self.state.reach.demotion, demotion);
        match (before, demotion) {
            (DemotionState::Serving, DemotionState::Demoted { better, .. }) => {
                tracing::warn!(peer = %better, "this member demoted itself; moving its flows to peers that can serve them");
            }
            (DemotionState::Demoted { .. }, DemotionState::Serving) => {
                tracing::info!("demotion ended; this member owns flows again");
            }
            _ => {}
        }
        match demotion {
            DemotionState::Demoted { better, .. } if !self.state.reach.outage.services.is_empty() => {
                let (summary, detail) =
                    ("backends unreachable from this member", self.demotion_message(better));
                notice!(self.shared.notices, TOPIC, Severity::NotReady, summary, &detail, peer = %better);
            }
            // The member stays demoted for a while, and the cause has already been reported.
            DemotionState::Demoted { .. } => {}
            DemotionState::Serving => self.shared.notices.clear(TOPIC),
        }
        if before.weight(1) != demotion.weight(1) {
            self.publish_metadata();
        }
    }

    fn demotion_message(&self, better: MemberId) -> String {
        let unserved = &self.state.reach.outage.services;
        let names: Vec<&str> = self
            .config
            .services
            .iter()
            .filter(|service| unserved.contains_key(&service.key()))
            .map(|service| service.name.as_str())
            .take(3)
            .collect();
        let more = if unserved.len() > names.len() { " and others" } else { "" };
        let regular = if unserved.keys().any(|key| self.health.uses_spares(*key)) { "regular " } else { "" };
        format!(
            "this member cannot reach any {regular}backend of service {}{more}, but member {better} can; check this member's routes and links to the backends",
            names.join(", ")
        )
    }

    fn find_outage(&mut self, now: Instant) -> Outage {
        let unreachable = self.next_hops.unreachable().into_iter();
        let missing: HashSet<IpAddr> = unreachable
            .filter(|one| one.role == Role::Backend && one.why != Obstacle::Resolving)
            .map(|one| one.address)
            .collect();
        let unresolved = &mut self.state.reach.unresolved;
        unresolved.retain(|address, _| missing.contains(address));
        for address in missing {
            unresolved.entry(address).or_insert(now);
        }
        let unresolved = &self.state.reach.unresolved;
        let mut services = BTreeMap::new();
        let mut serves_any = false;
        let fails = self.health.any_falls_back();
        // In the common case every backend is reachable, and this scan is skipped.
        if fails || !unresolved.is_empty() {
            let checks = if fails { self.checks_by_service() } else { HashMap::new() };
            for service in &self.config.services {
                let used = || first_choice(service).filter(|backend| backend.effective_weight() > 0);
                let missing = || used().map(|backend| unresolved.get(&backend.address).copied());
                let no_route =
                    missing().all(|since| since.is_some_and(|since| now - since >= UNREACHABLE_GRACE));
                let failing = self.health.fails_open(service.key())
                    || self.health.uses_spares(service.key()) && service.has_regular_backend();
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
        let all = !serves_any && !services.is_empty();
        Outage { blocked: self.shared.notices.is_unready_except(TOPIC), services, all }
    }

    /// Returns `None` until replies to the last query have arrived, and then the member that serves more, if there is
    /// one.
    fn take_replies(&mut self) -> Option<Option<MemberId>> {
        let reach = &mut self.state.reach;
        let replies = match reach.replies.as_mut()?.try_recv() {
            Ok(replies) => replies,
            Err(oneshot::error::TryRecvError::Empty) => return None,
            Err(oneshot::error::TryRecvError::Closed) => Replies::new(),
        };
        reach.replies = None;
        if replies.is_empty() {
            // All peers may have been too busy to reply, which proves nothing.
            return None;
        }
        let asked = reach.query.as_ref()?;
        let better = replies.iter().find(|(_, answer)| answer.is_better(&reach.outage, asked));
        Some(better.map(|(member, _)| *member))
    }

    fn query_peers(&mut self, now: Instant, others: Vec<MemberId>) {
        let reach = &mut self.state.reach;
        let due = reach.query.as_ref().is_none_or(|asked| now.duration_since(asked.at) >= QUERY_INTERVAL);
        if reach.outage.is_empty() || others.is_empty() || reach.replies.is_some() || !due {
            return;
        }
        let query = reach.outage.query(now);
        let count = others.len().min(QUERY_FANOUT);
        let asked = (0..count).map(|at| others[(reach.turn + at) % others.len()]).collect();
        reach.turn = (reach.turn + count) % others.len();
        let (sender, replies) = oneshot::channel();
        reach.replies = Some(replies);
        tokio::spawn(query_all(self.peers.clone(), asked, query.services.clone(), sender));
        reach.query = Some(query);
    }

    /// Builds the reply to [`PeerRequest::Serves`].
    pub(super) fn serves(&self, asked: &[ServiceKey]) -> Serves {
        let Outage { blocked, services, .. } = &self.state.reach.outage;
        let now = Instant::now();
        let checks = self.checks_by_service();
        let unresolved: HashSet<IpAddr> = self.next_hops.unresolved().into_iter().collect();
        let answered = |key: &ServiceKey| {
            let service = self.config.services.iter().find(|service| service.key() == *key)?;
            if services.contains_key(key) {
                return None;
            }
            // A service that has just been added is not in `services` yet, even if no backend is reachable.
            let mut unchecked = first_choice(service).filter(|backend| service.health_of(backend).is_none());
            if unchecked.any(|backend| !unresolved.contains(&backend.address)) {
                return Some(0);
            }
            let last = checks.get(key)?.last_success_at?;
            Some(now.saturating_duration_since(last).as_micros().div_ceil(1000) as u64)
        };
        Serves {
            blocked: *blocked,
            answered_ms: asked.iter().take(MAX_NAMED).map(answered).collect(),
            lacks: services.keys().take(MAX_NAMED).copied().collect(),
            lacks_more: services.len() > MAX_NAMED,
        }
    }

    /// Combines the check results of each service's [`first_choice`].
    fn checks_by_service(&self) -> HashMap<ServiceKey, ServiceChecks> {
        let mut spares = HashSet::new();
        for service in self.config.services.iter().filter(|service| service.has_regular_backend()) {
            let own = service.backends.iter().filter(|backend| backend.spare);
            spares.extend(own.map(|backend| (service.key(), service.backend_id(backend))));
        }
        let mut statuses = self.checks.statuses();
        statuses.retain(|status| !spares.contains(&(status.service, status.backend)));
        combine(&statuses)
    }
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

async fn query_all(
    peers: Peers,
    members: Vec<MemberId>,
    services: Vec<ServiceKey>,
    replies: oneshot::Sender<Replies>,
) {
    let Ok(query) = postcard::to_stdvec(&PeerRequest::Serves(services)) else { return };
    let mut asked = tokio::task::JoinSet::new();
    for member in members {
        let (peers, query) = (peers.clone(), query.clone());
        asked.spawn(async move {
            let answer = match peers.request(member, &query).await {
                Ok(bytes) => PeerReply::Serves(postcard::from_bytes(&bytes).ok()?),
                Err(error) if is_unsupported(&error) => PeerReply::Unknown,
                Err(_) => return None,
            };
            Some((member, answer))
        });
    }
    let _ = replies.send(asked.join_all().await.into_iter().flatten().collect());
}
