//! The loop from check results to the selection, the votes, the resets and the drains.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use phalanx_config::{Balance, CheckKey, ServiceSpec};
use phalanx_control::overrides::{Cause, Overrides};
use phalanx_control::peer_replies::{Replies, live_peers};
use phalanx_control::slow_start::SlowStart;
use phalanx_control::{Control, FailedBackends};
use phalanx_fitness::Isolation;
use phalanx_flow::{BackendId, MemberId};
use phalanx_forwarder::{BackendKey, ServiceKey};

use crate::checks::peer_results::{self, PeerResults};
use crate::drains::provisional::ProvisionalDrains;
use crate::resets::Resets;
use crate::resets::eviction::{self, Evidence};
use crate::selection::Cuts;
use crate::selection::silent_sites::SilentSites;
use crate::{
    CheckPlan, Checks, Context, Dispute, Health, HealthChange, HealthTable, Paths, Peers, Report, Selection,
    ServiceBackend, Services, Vote,
};

/// One member's verdicts on all backends.
///
/// After each input, call [`poll_output`](Self::poll_output) until it returns `None`. A selection takes effect in two steps,
/// because its tables are built in the background: [`select`](Self::select), and then
/// [`handle_in_force`](Self::handle_in_force).
pub struct Verdicts {
    pub(crate) local: MemberId,
    pub(crate) checks: Checks,
    /// The services of the selection in force.
    pub(crate) services: Arc<Services>,
    health: Arc<HealthTable>,
    slow_start: SlowStart,
    /// A backend in use has passed its first check, which `health` does not show yet.
    has_deferred_changes: bool,
    pub(crate) peers: Peers,
    /// The peers to which this member has a connection.
    pub(crate) connected: BTreeSet<MemberId>,
    isolation: Isolation,
    paths: Paths,
    /// The backends without a working next hop, and since when each has had none.
    pub(crate) unrouted: BTreeMap<IpAddr, Instant>,
    silent_sites: SilentSites,
    cuts: Cuts,
    peer_results: PeerResults,
    pub(crate) resets: Resets,
    pub(crate) provisional: ProvisionalDrains,
    pub(crate) disputes: Vec<(ServiceBackend, Dispute)>,
    pub(crate) outputs: VecDeque<Output>,
}

/// What the driver must do.
#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    /// The selection in force is outdated. Call [`Verdicts::select`]; several of these may share one call.
    Reselect,
    /// Report this change once the next selection is in force.
    Changed(HealthChange),
    /// Run this check ahead of its schedule.
    CheckNow(Arc<CheckKey>),
    /// Ask these peers for [`Verdicts::votes`] on these backends, and pass the replies to [`Verdicts::handle_votes`].
    AskVotes(Question, Vec<MemberId>, Vec<ServiceBackend>),
    /// Ask this peer for [`Verdicts::results`], and pass the reply to [`Verdicts::handle_results`].
    AskResults(MemberId),
}

/// What a query for votes decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Question {
    /// Whether connections are reset.
    Reset,
    /// Whether a backend is drained.
    Drain,
    /// Whether a failover stands.
    Failover,
}

impl Verdicts {
    /// Returns the verdicts of the member with this ID and address. [`Self::reload_checks`] and [`Self::handle_in_force`]
    /// give it its services.
    pub fn new(local: MemberId, address: IpAddr) -> Self {
        Self {
            local,
            checks: Checks::new(address),
            services: Arc::default(),
            health: Arc::default(),
            slow_start: SlowStart::default(),
            has_deferred_changes: false,
            peers: Peers::default(),
            connected: BTreeSet::new(),
            isolation: Isolation::default(),
            paths: Paths::default(),
            unrouted: BTreeMap::new(),
            silent_sites: SilentSites::default(),
            cuts: Cuts::default(),
            peer_results: PeerResults::default(),
            resets: Resets::default(),
            provisional: ProvisionalDrains::default(),
            disputes: Vec::new(),
            outputs: VecDeque::new(),
        }
    }

    // Getters.

    /// The latest results of the checks.
    pub const fn checks(&self) -> &Checks {
        &self.checks
    }

    /// The health that is in force.
    pub const fn health(&self) -> &Arc<HealthTable> {
        &self.health
    }

    /// The backends beside which another server may have taken writes.
    pub fn disputes(&self) -> &[(ServiceBackend, Dispute)] {
        &self.disputes
    }

    /// Builds the reply to a peer that would reset the connections of `asked`, or drain them.
    pub fn votes(&self, now: Instant, overrides: &Overrides, asked: &[ServiceBackend]) -> Vec<Vote> {
        let evidence =
            Evidence { now, health: &self.health, overrides, dead_machines: &self.resets.dead_machines };
        let mut votes = evidence.votes(asked, &self.services.served);
        for (vote, (service, _)) in votes.iter_mut().zip(asked) {
            if self.services.foreign.contains(service) {
                *vote = Vote::Abstain;
            }
        }
        votes
    }

    /// Builds the reply to a starting peer: whether each backend with a result is usable.
    pub fn results(&self) -> Vec<(ServiceBackend, bool)> {
        peer_results::of(&self.health)
    }

    /// Selects the backends of `services` by the latest results. With `is_reload`, the checks are still those of the
    /// previous configuration.
    pub fn select(&self, now: Instant, services: &Services, is_reload: bool) -> Selection {
        let is_joining = !self.peers.view.has_joined(self.local);
        let results = if is_reload {
            self.checks.health_after_reload(&services.served, is_joining)
        } else {
            self.checks.health()
        };
        let health = self.health.next(&services.served, results).with_wavering(&self.checks);
        Selection::new(now, services, health, &self.cuts, self.slow_start.clone(), is_joining)
    }

    /// Tells the core which backends have begun to fail, and in which services a backend's health is undecided.
    pub fn share_undecided(&self, now: Instant, core: &mut Control) {
        let mut failing = HashSet::new();
        for service in
            self.services.served.iter().filter(|service| service.balance == Balance::LeastConnections)
        {
            let key = service.key();
            for id in service.backends.iter().map(|backend| service.backend_id(backend)) {
                if self.health.get(key, id) == Some(Health::Healthy)
                    && !self.checks.confirms(key, id, Health::Healthy)
                {
                    failing.insert((key, id));
                }
            }
        }
        core.set_failing(failing);
        core.note_undecided_health(now, self.checks.undecided_services());
    }

    // Inputs from the checks.

    /// See [`Checks::reload`].
    pub fn reload_checks(&mut self, services: &[ServiceSpec], is_joining: bool) -> CheckPlan {
        self.checks.reload(services, is_joining)
    }

    /// Handles the changes that [`Subscriber::record`](crate::Subscriber::record) has returned.
    pub fn handle_changes(
        &mut self,
        context: &mut Context<'_>,
        changes: impl IntoIterator<Item = HealthChange>,
    ) {
        if self.note_changes(changes) {
            // A backend that was replaced must be drained before it returns to use.
            self.watch_drains(context);
        }
    }

    /// Replaces the health of the servers that other members check.
    pub fn handle_reports(&mut self, wall_clock: SystemTime, reports: Vec<Report>) {
        let changes = self.checks.set_reports(wall_clock, reports);
        self.note_changes(changes);
    }

    /// Handles a selection that takes effect now. Returns each service's failed backends, for [`Selection::install`].
    ///
    /// `services` has the selection's configuration, and the latest overrides.
    pub fn handle_in_force(
        &mut self,
        context: &mut Context<'_>,
        services: &Arc<Services>,
        selection: &Selection,
    ) -> Vec<FailedBackends> {
        let now = context.now;
        self.services = Arc::clone(services);
        self.slow_start.clone_from(&selection.slow_start);
        let before = std::mem::replace(&mut self.health, Arc::clone(&selection.health));
        self.provisional.handle_health(now, &services.served, &self.health, context.traffic);
        let foreign =
            services.of_all_sites.iter().filter(|service| services.foreign.contains(&service.key()));
        self.provisional.handle_foreign(now, foreign, &services.served, &self.health);
        self.peer_results.set_health(&self.health);
        let failed =
            self.resets.update(now, &services.served, &before, &self.health, context.overrides.overrides());
        self.query_peers(context);
        failed
    }

    // Inputs from the peers.

    /// Handles a change of the members.
    pub fn handle_peers(&mut self, peers: Peers) {
        let lost_sites = peers.lost_sites();
        self.peers = peers;
        if lost_sites != self.cuts.lost_sites {
            self.cuts.lost_sites = lost_sites;
            self.outputs.push_back(Output::Reselect);
        }
    }

    /// Handles a new connection to `peer`.
    pub fn handle_connected(&mut self, context: &mut Context<'_>, peer: MemberId) {
        self.connected.insert(peer);
        let is_remote = self.peers.cluster.is_remote(peer)
            || self.peers.lost.get(&peer).is_some_and(|lost| lost.is_remote);
        if !is_remote && self.resets.handle_new_voter(context.now) {
            self.outputs.push_back(Output::Reselect);
        }
        self.query_peers(context);
    }

    /// Handles the loss of the connection to `peer`.
    pub fn handle_disconnected(&mut self, peer: MemberId) {
        self.connected.remove(&peer);
    }

    /// Handles the replies to [`Output::AskVotes`].
    pub fn handle_votes(
        &mut self,
        context: &mut Context<'_>,
        question: Question,
        replies: &Replies<Vec<Vote>>,
    ) {
        let now = context.now;
        match question {
            Question::Reset => {
                let names = context.overrides.overrides();
                let has_changed = if replies.is_empty() && self.peers.has_site_peers() {
                    let silent = self.checks.statuses().into_iter().filter(|check| check.is_silent);
                    let silent =
                        silent.map(|check| (check.service, BackendKey::of(&check.backend))).collect();
                    let decide = |service: &_| {
                        eviction::lone_decision(service, self.isolation, &silent, &self.paths.unreachable)
                    };
                    self.resets.handle_lost_voters(now, &self.services.served, decide, names)
                } else {
                    self.resets.handle_votes(now, replies, names)
                };
                if has_changed {
                    self.outputs.push_back(Output::Reselect);
                }
            }
            Question::Drain => {
                self.resets.drain_agreement.handle_replies(now, replies);
                let has_answered = replies.iter().filter(|(_, reply)| reply.is_ok()).count();
                let is_member_missing =
                    has_answered + 1 < self.peers.cluster.members.len() || !self.peers.lost.is_empty();
                let drains = self.resets.poll_drains(is_member_missing, || self.checks.statuses());
                self.drain(context, Cause::Failure, drains, is_member_missing);
            }
            Question::Failover => {
                // A substitute may just have got a connection.
                self.watch_drains(context);
                let cleared = self.provisional.handle_votes(now, replies, context.overrides.overrides());
                context.overrides.set_yielding(now, self.local, cleared);
            }
        }
    }

    /// Handles the reply to [`Output::AskResults`], which is empty if the peer sent none.
    pub fn handle_results(&mut self, results: Vec<(ServiceBackend, bool)>) {
        self.peer_results.handle_reply();
        let results: HashMap<_, _> = results.into_iter().collect();
        let changes =
            self.checks.adopt(|service, backend| results.get(&(service, BackendKey::of(&backend))).copied());
        self.note_changes(changes);
    }

    // Other inputs.

    /// Handles the member's latest judgement of its own isolation.
    pub const fn handle_isolation(&mut self, isolation: Isolation) {
        self.isolation = isolation;
    }

    /// Handles the passing of time, and the host's latest `paths`. Call it several times per second.
    pub fn handle_timeout(&mut self, context: &mut Context<'_>, paths: Paths) {
        let now = context.now;
        self.unrouted.retain(|address, _| paths.failed_backends.contains(address));
        for address in &paths.failed_backends {
            self.unrouted.entry(*address).or_insert(now);
        }
        self.paths = paths;
        if std::mem::take(&mut self.has_deferred_changes) || self.health.has_settled(&self.checks) {
            self.outputs.push_back(Output::Reselect);
        }
        self.query_peers(context);
        self.watch_drains(context);
        self.check_silent_sites(now);
        self.find_dead_machines();
    }

    // Outputs.

    /// Returns the next thing that the driver must do.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns true if a change affects the selection.
    fn note_changes(&mut self, changes: impl IntoIterator<Item = HealthChange>) -> bool {
        let mut affects_selection = false;
        for change in changes {
            // A backend that is already in use changes no table by passing a check.
            if change.after == Health::Healthy && change.before.is_usable() {
                self.has_deferred_changes = true;
            } else {
                self.outputs.push_back(Output::Changed(change));
                affects_selection = true;
            }
        }
        if affects_selection {
            self.has_deferred_changes = false;
            self.outputs.push_back(Output::Reselect);
        }
        affects_selection
    }

    /// Sends the queries that are due. Drains apply to the whole cluster, and resets to the members that share rows.
    fn query_peers(&mut self, context: &Context<'_>) {
        let now = context.now;
        let Peers { view, cluster, .. } = &self.peers;
        let at_site: Vec<MemberId> =
            self.connected.iter().copied().filter(|peer| view.get(*peer).is_some()).collect();
        self.outputs.extend(self.peer_results.poll_peer(&at_site).map(Output::AskResults));
        // A starting member does not know its peers yet, and a vote without voters would count as unanimous.
        if !view.has_joined(self.local) {
            return;
        }
        if let Some(backends) = self.resets.drain_agreement.poll_query(now) {
            self.outputs.push_back(Output::AskVotes(
                Question::Drain,
                cluster.live_peers(self.local),
                backends,
            ));
        }
        if let Some(backends) = self.provisional.poll_query(now, context.overrides.overrides()) {
            self.outputs.push_back(Output::AskVotes(
                Question::Failover,
                cluster.live_peers(self.local),
                backends,
            ));
        }
        if let Some(backends) = self.resets.poll_query(now) {
            self.outputs.push_back(Output::AskVotes(Question::Reset, live_peers(view, self.local), backends));
        }
    }

    /// Finds the backends that have passed no check since their site fell silent. It checks those at once, so that a false
    /// alarm is brief.
    fn check_silent_sites(&mut self, now: Instant) {
        self.silent_sites.update(now, self.peers.silent_sites());
        let last_success =
            |service, backend: BackendId| self.checks.own_result(service, backend)?.last_success_at;
        let unconfirmed: BTreeSet<(ServiceKey, BackendId)> =
            self.silent_sites.unconfirmed_backends(&self.services.served, last_success);
        for &(service, backend) in &unconfirmed {
            if self.health.is_usable(service, backend) {
                self.outputs.extend(self.checks.key_of(service, backend).cloned().map(Output::CheckNow));
            }
        }
        if unconfirmed != self.cuts.unconfirmed {
            self.cuts.unconfirmed = unconfirmed;
            self.outputs.push_back(Output::Reselect);
        }
    }

    /// Finds the failed members whose machines are dead, so that their servers' flows are evicted.
    fn find_dead_machines(&mut self) {
        let hears_router = |vip| self.paths.vips_with_router.contains(&vip);
        let dead = eviction::dead_machines(
            self.local,
            &self.peers.view,
            &self.services.served,
            &self.paths.silent,
            hears_router,
        );
        if dead != self.resets.dead_machines {
            self.resets.dead_machines = dead;
            self.outputs.push_back(Output::Reselect);
        }
    }
}
