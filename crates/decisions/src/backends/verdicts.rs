//! The loop from check results to the selection, the votes, the resets and the drains.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use phalanx_config::{BackendSpec, Balance, CheckKey, ServiceSpec};
use phalanx_control::overrides::Overrides;
use phalanx_control::peer_replies::NoReply;
use phalanx_control::slow_start::SlowStart;
use phalanx_control::{Control, FailedBackends};
use phalanx_flow::{BackendId, MemberId};
use phalanx_forwarder::{BackendKey, ServiceKey};

use crate::backends::checks::peer_results::PeerResults;
use crate::backends::checks::{Latest, peer_results};
use crate::backends::doubt::Doubt;
use crate::backends::drains::manual_recovery::ManualRecovery;
use crate::backends::drains::provisional::ProvisionalDrains;
use crate::backends::resets::{Resets, eviction};
use crate::backends::selection::Cuts;
use crate::backends::selection::primaries::{Primaries, rivals};
use crate::backends::selection::silent_sites::SilentSites;
use crate::backends::votes::{Claim, Votes};
use crate::backends::writers::{Writers, needs_agreement};
use crate::backends::{
    CheckPlan, Checks, Context, Health, HealthChange, HealthTable, MemberServices, Paths, PeerViews,
    ReportedHealth, Selection, ServiceBackend, Vote,
};
use crate::member::fitness::{Isolation, Judgement};

/// One member's verdicts on all backends.
///
/// After each input, call [`poll_output`](Self::poll_output) until it returns `None`. A selection takes effect in two steps,
/// because its tables are built in the background: [`select`](Self::select), and then
/// [`handle_in_force`](Self::handle_in_force).
pub struct Verdicts {
    pub(crate) local: MemberId,
    pub(crate) checks: Checks,
    /// The services of the selection in force.
    pub(crate) services: Arc<MemberServices>,
    health: Arc<HealthTable>,
    slow_start: SlowStart,
    /// A backend in use has passed its first check, which `health` does not show yet.
    has_deferred_changes: bool,
    pub(crate) peers: PeerViews,
    /// The peers to which this member has a connection.
    pub(crate) connected: BTreeSet<MemberId>,
    pub(crate) isolation: Isolation,
    pub(crate) doubt: Doubt,
    pub(crate) paths: Paths,
    /// The backends without a working next hop, and since when each has had none.
    pub(crate) unrouted: BTreeMap<IpAddr, Instant>,
    silent_sites: SilentSites,
    cuts: Cuts,
    peer_results: PeerResults,
    pub(crate) votes: Votes,
    /// The backends that this member has told a peer are unhealthy.
    cast: BTreeSet<ServiceBackend>,
    pub(crate) resets: Resets,
    pub(crate) manual_recovery: ManualRecovery,
    pub(crate) provisional: ProvisionalDrains,
    primaries: Primaries,
    pub(crate) writers: Writers,
    /// The overrides that `services` include.
    pub(crate) overrides_in_force: Arc<Overrides>,
    outputs: VecDeque<Output>,
}

/// What the driver must do.
#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    /// The selection in force is outdated. Call [`Verdicts::select`]; several of these may share one call.
    Reselect,
    /// Pass these lists to [`Control::end_evictions`] now. A peer may be giving a backend new connections, so resets that are no
    /// longer agreed cannot wait for a selection.
    EndEvictions(Vec<FailedBackends>),
    /// Pass these services to [`Control::withhold`] now. Their server may have been replaced, which cannot wait for a selection.
    Withhold(Vec<ServiceKey>),
    /// Report this change once the next selection is in force.
    Changed(HealthChange),
    /// Run this check ahead of its schedule.
    CheckNow(Arc<CheckKey>),
    /// Abandon all running checks, and begin each again now.
    RestartChecks,
    /// Ask this peer for [`Verdicts::votes`] on these backends, and pass the reply to [`Verdicts::handle_votes`].
    AskVotes(MemberId, Vec<ServiceBackend>),
    /// Have these peers call [`Verdicts::handle_withdrawal`] with these backends.
    WithdrawVotes(Vec<MemberId>, Vec<ServiceBackend>),
    /// Ask this peer for [`Verdicts::results`], and pass the reply to [`Verdicts::handle_results`].
    AskResults(MemberId),
}

/// A critical problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailoverProblem {
    /// Several backends of a service with `primary_only` are healthy.
    SeveralPrimaries {
        /// The service.
        service: ServiceKey,
        /// The healthy backends.
        backends: Vec<BackendKey>,
        /// None of them gets new connections, because of `single_primary`.
        clients_wait: bool,
    },
    /// This member ignores a service's new connections, because a peer does not confirm that a backend has failed.
    FailoverBlocked {
        /// The backend that fails this member's checks.
        backend: ServiceBackend,
        /// The peer for which it does not.
        objector: MemberId,
    },
    /// The other side of a partition has failed over from this backend, which worked for this member.
    FailoverDisputed(ServiceBackend),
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
            peers: PeerViews::default(),
            connected: BTreeSet::new(),
            isolation: Isolation::default(),
            doubt: Doubt::default(),
            paths: Paths::default(),
            unrouted: BTreeMap::new(),
            silent_sites: SilentSites::default(),
            cuts: Cuts::default(),
            peer_results: PeerResults::default(),
            votes: Votes::default(),
            cast: BTreeSet::new(),
            resets: Resets::default(),
            manual_recovery: ManualRecovery::default(),
            provisional: ProvisionalDrains::default(),
            primaries: Primaries::default(),
            writers: Writers::default(),
            overrides_in_force: Arc::default(),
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

    /// Returns the critical problems at present.
    pub fn findings(&self, now: Instant) -> Vec<FailoverProblem> {
        let mut findings = self.blocked_failovers(now);
        findings.extend(self.primaries.findings(now, &self.services.served, &self.health, &self.checks));
        findings.extend(self.provisional.disputed().map(FailoverProblem::FailoverDisputed));
        findings
    }

    /// Builds the reply to a starting peer: whether each backend with a result is usable.
    pub fn results(&self) -> Vec<(ServiceBackend, bool)> {
        peer_results::of(&self.health)
    }

    /// Selects the backends of `services` by the latest results. With `is_reload`, the checks are still those of the
    /// previous configuration.
    pub fn select(&self, now: Instant, services: &MemberServices, is_reload: bool) -> Selection {
        let is_joining = !self.peers.view.has_joined(self.local);
        let results = if is_reload {
            self.checks.health_after_reload(&services.served, is_joining)
        } else {
            self.checks.health()
        };
        let mut health = self.health.next(&services.served, results).with_wavering(&self.checks);
        for service in services.served.iter().filter(|service| is_database(service)) {
            health.withhold(service.key(), self.possible_second_writers(service, &health));
            self.await_agreement(service, &mut health);
        }
        let mut selection =
            Selection::new(now, services, health, &self.cuts, self.slow_start.clone(), is_joining);
        if self.doubt.is_in_doubt() {
            // A client repeats an ignored SYN, but gives up after a refusal.
            selection.refusing.fill(false);
        }
        selection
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

    /// Handles the changes that [`Subscriber::record`](crate::backends::Subscriber::record) has returned.
    pub fn handle_changes(
        &mut self,
        context: &mut Context<'_>,
        changes: impl IntoIterator<Item = HealthChange>,
    ) {
        if self.note_changes(changes) {
            // A backend that was replaced must be drained before it returns to use.
            self.watch_drains(context);
        }
        self.review(context);
    }

    /// Replaces the health of the servers that other members check.
    pub fn handle_reports(&mut self, wall_clock: SystemTime, reports: Vec<ReportedHealth>) {
        let changes = self.checks.set_reports(wall_clock, reports);
        self.note_changes(changes);
    }

    /// Handles a selection that takes effect now. Returns each service's failed backends, for [`Selection::install`].
    ///
    /// `services` has the selection's configuration, and the latest overrides.
    pub fn handle_in_force(
        &mut self,
        context: &mut Context<'_>,
        services: &Arc<MemberServices>,
        selection: &Selection,
    ) -> Vec<FailedBackends> {
        let now = context.now;
        self.overrides_in_force = Arc::clone(context.overrides.overrides());
        let unagreed =
            self.update_writers(now, &services.served, &selection.health, context.overrides.overrides());
        self.withhold(unagreed);
        self.services = Arc::clone(services);
        self.slow_start.clone_from(&selection.slow_start);
        let before = std::mem::replace(&mut self.health, Arc::clone(&selection.health));
        self.provisional.handle_health(now, &services.served, &self.health, context.traffic);
        let foreign =
            services.of_all_sites.iter().filter(|service| services.foreign.contains(&service.key()));
        self.provisional.handle_foreign(now, foreign, &services.served, &self.health);
        self.peer_results.set_health(&self.health);
        self.primaries.update(now, &services.served, &self.health);
        self.manual_recovery.update(
            now,
            &services.served,
            &before,
            &self.health,
            context.overrides.overrides(),
        );
        self.check_waiting_substitutes(&before);
        self.find_abandoned(now);
        self.find_evictable(now, context.overrides.overrides());
        // The result below includes any new agreement, so this needs no further selection.
        self.count_votes(context);
        self.log_superseded(context.overrides.overrides());
        self.failed_backends(now, context.overrides.overrides())
    }

    // Inputs from the peers.

    /// Handles a change of the members.
    pub fn handle_peers(&mut self, context: &mut Context<'_>, peers: PeerViews) {
        let others = || peers.cluster.members.iter().filter(|member| member.id != self.local);
        let voters = others().map(|member| member.id).collect();
        let suspected = others().filter(|member| member.is_unresponsive()).map(|member| member.id).collect();
        self.votes.set_voters(context.now, &voters, &suspected);
        let lost_sites = peers.lost_sites();
        if lost_sites != self.cuts.lost_sites {
            self.cuts.lost_sites = lost_sites;
            self.outputs.push_back(Output::Reselect);
        }
        self.peers = peers;
        self.review(context);
    }

    /// Handles a new connection to `peer`.
    pub fn handle_connected(&mut self, context: &mut Context<'_>, peer: MemberId) {
        self.connected.insert(peer);
        self.votes.handle_connected(context.now, peer);
        self.review(context);
    }

    /// Handles the loss of the connection to `peer`.
    pub fn handle_disconnected(&mut self, peer: MemberId) {
        self.connected.remove(&peer);
    }

    /// Builds the reply to a peer that would reset the connections of `asked`, or drain them.
    pub fn votes(&mut self, now: Instant, overrides: &Overrides, asked: &[ServiceBackend]) -> Vec<Vote> {
        let votes = self.own_votes(now, overrides, asked);
        for (backend, _) in asked.iter().zip(&votes).filter(|(_, vote)| **vote == Vote::Unhealthy) {
            self.cast.insert(*backend);
            self.votes.handle_query(backend);
        }
        votes
    }

    /// Sends the queries that [`Self::votes`] has made due. Call it afterwards.
    pub fn handle_votes_sent(&mut self, context: &mut Context<'_>) {
        if self.votes.has_due_query() {
            self.review(context);
        }
    }

    /// Handles the reply to [`Output::AskVotes`].
    pub fn handle_votes(
        &mut self,
        context: &mut Context<'_>,
        peer: MemberId,
        reply: Result<Vec<Vote>, NoReply>,
    ) {
        self.votes.handle_reply(peer, reply);
        self.review(context);
    }

    /// Handles a peer's [`Output::WithdrawVotes`].
    pub fn handle_withdrawal(
        &mut self,
        context: &mut Context<'_>,
        peer: MemberId,
        backends: &[ServiceBackend],
    ) {
        self.votes.handle_withdrawal(context.now, peer, backends);
        self.review(context);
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

    /// Handles the member's latest judgement of its own fitness.
    pub fn handle_fitness(&mut self, context: &mut Context<'_>, fitness: &Judgement) {
        self.isolation = fitness.isolation;
        let was_cut_off = self.doubt == Doubt::CutOff;
        self.set_doubt(self.doubt.next(context.now, fitness.isolation == Isolation::CutOff));
        let is_cut_off = self.doubt == Doubt::CutOff;
        if was_cut_off && !is_cut_off {
            self.restart_checks(context);
        } else if is_cut_off && !was_cut_off {
            // The peers may replace the writer, and a client can reach this member again before any of them does.
            self.forget_writers(context.now);
        }
        // A peer reaches a backend, and the member steps aside once its own next checks have failed too.
        for service in fitness.awaited_checks() {
            self.check_now(service, |_, _| true);
        }
        self.review(context);
    }

    /// Handles the end of a time in which the member did not run.
    pub fn handle_pause(&mut self, context: &mut Context<'_>, length: Duration) {
        if let Some(doubt) = Doubt::after_pause(context.now, length) {
            self.set_doubt(doubt);
            self.restart_checks(context);
        }
    }

    /// Handles the passing of time, and the host's latest `paths`. Call it several times per second.
    pub fn handle_timeout(&mut self, context: &mut Context<'_>, paths: Paths) {
        let now = context.now;
        self.unrouted.retain(|address, _| paths.failed_backends.contains(address));
        for address in &paths.failed_backends {
            self.unrouted.entry(*address).or_insert(now);
        }
        self.paths = paths;
        let has_new_abandoned = self.find_abandoned(now);
        if std::mem::take(&mut self.has_deferred_changes)
            || has_new_abandoned
            || self.health.has_settled(&self.checks)
        {
            self.outputs.push_back(Output::Reselect);
        }
        self.watch_drains(context);
        self.check_silent_sites(now);
        self.find_dead_machines();
        self.review(context);
    }

    // Outputs.

    /// Returns the next thing that the driver must do.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns true if a change affects the selection.
    fn note_changes(&mut self, changes: impl IntoIterator<Item = HealthChange>) -> bool {
        let databases = std::cell::LazyCell::new(|| {
            self.services
                .served
                .iter()
                .filter(|service| is_database(service))
                .map(ServiceSpec::key)
                .collect::<HashSet<_>>()
        });
        let mut affects_selection = false;
        for change in changes {
            // A backend that is already in use changes no table by passing a check.
            let is_confirmed = change.after == Health::Healthy && change.before.is_usable();
            if change.before != change.after && !is_confirmed {
                self.outputs.push_back(Output::Changed(change));
                affects_selection = true;
            } else if databases.contains(&change.service) {
                // The latest result decides whether a database's server is withheld.
                affects_selection = true;
            } else if change.before != change.after {
                self.has_deferred_changes = true;
            }
        }
        if affects_selection {
            self.has_deferred_changes = false;
            self.outputs.push_back(Output::Reselect);
        }
        affects_selection
    }

    /// Returns the backends of a database that must get no new connection yet, whatever their health.
    pub(crate) fn possible_second_writers(
        &self,
        service: &ServiceSpec,
        health: &HealthTable,
    ) -> Vec<BackendId> {
        let key = service.key();
        let ids = || service.backends.iter().map(|backend| service.backend_id(backend));
        if service.drains_failed_backends() && self.doubt.awaits_overrides() {
            return ids().collect();
        }
        // The roles may have changed while this member was cut off or paused.
        let is_outdated = |id: &BackendId| {
            health.get(key, *id) == Some(Health::Healthy)
                && self.checks.latest(key, *id) == Some(Latest::Outdated)
        };
        let mut withheld: Vec<BackendId> = ids().filter(is_outdated).collect();
        if service.drains_failed_backends() {
            withheld.extend(self.manual_recovery.waiting_substitutes(service, health));
        }
        if service.single_primary {
            withheld.extend(rivals(service, health, &self.checks));
        }
        withheld
    }

    /// Acts on the latest results and votes, and asks for a new selection if an agreement on a reset has begun or ended.
    fn review(&mut self, context: &mut Context<'_>) {
        if self.count_votes(context) {
            self.outputs.push_back(Output::EndEvictions(
                self.failed_backends(context.now, context.overrides.overrides()),
            ));
            self.outputs.push_back(Output::Reselect);
        }
    }

    /// Updates this member's claims, asks the peers about them, and acts on their votes. Returns true if an agreement on a reset
    /// has begun or ended.
    fn count_votes(&mut self, context: &mut Context<'_>) -> bool {
        let now = context.now;
        let overrides = Arc::clone(context.overrides.overrides());
        let view = Arc::clone(&self.peers.view);
        let at_site: Vec<MemberId> =
            self.connected.iter().copied().filter(|peer| view.get(*peer).is_some()).collect();
        self.outputs.extend(self.peer_results.poll_peer(&at_site).map(Output::AskResults));
        self.withdraw_votes(now, &overrides);
        let of_writers = self.writer_claims();
        self.votes.set_urgent(of_writers.clone());
        let failed = |backend: &ServiceBackend| (*backend, Claim::Failed);
        // A starting member resets and drains nothing, but learns which servers its peers use.
        if !view.has_joined(self.local) {
            self.votes.set_claims(now, &of_writers.iter().map(failed).collect());
            let queries = self.votes.poll_queries(now, |_, _| true);
            self.outputs.extend(queries.into_iter().map(|(peer, backends)| Output::AskVotes(peer, backends)));
            self.change_writers(now);
            return false;
        }

        // A drain applies to all sites, but a reset only to the members that share this one's rows.
        let drained_by_cut = self.provisional.drained_by_cut(now, &overrides);
        let mut of_cluster: BTreeMap<ServiceBackend, Claim> =
            drained_by_cut.iter().map(|backend| (*backend, Claim::Recovered)).collect();
        of_cluster.extend(self.drain_claims().map(|(backend, _)| (*backend, Claim::Failed)));
        let recalls = self.recalls(now, &overrides);
        for backend in of_writers.iter().chain(recalls.iter().flat_map(|recall| &recall.failed)) {
            of_cluster.entry(*backend).or_insert(Claim::Failed);
        }
        let mut claims = of_cluster.clone();
        for backend in self.reset_claims() {
            claims.entry(backend).or_insert(Claim::Failed);
        }
        self.votes.set_claims(now, &claims);
        let concerns = |peer, backend: &ServiceBackend| {
            of_cluster.contains_key(backend) || self.peers.reset_voters().any(|member| member.id == peer)
        };
        let queries = self.votes.poll_queries(now, concerns);
        self.outputs.extend(queries.into_iter().map(|(peer, backends)| Output::AskVotes(peer, backends)));

        self.decide_drains(context);
        self.decide_standbys(context, &recalls);
        if !drained_by_cut.is_empty() {
            // A substitute may just have got a connection, which makes the drain firm.
            self.watch_drains(context);
            let drained_by_cut = self.provisional.drained_by_cut(now, context.overrides.overrides());
            self.clear_drains(context, drained_by_cut);
        }
        if self.change_writers(now) {
            // The claims become those of the resets, and so keep their votes.
            self.find_evictable(now, &overrides);
        }
        self.decide_resets(now, &overrides)
    }

    /// Acts on the votes on the writers. Returns true if the servers in use have changed.
    fn change_writers(&mut self, now: Instant) -> bool {
        let has_changed = self.decide_writers(now);
        if has_changed {
            self.outputs.push_back(Output::Reselect);
        }
        has_changed
    }

    /// Returns this member's vote on each of the `asked` backends. It goes by the latest check, so that the peers stop resetting
    /// a backend's connections before this member gives it new ones.
    fn own_votes(&self, now: Instant, overrides: &Overrides, asked: &[ServiceBackend]) -> Vec<Vote> {
        let evidence = self.evidence(now, overrides);
        let checked_here =
            self.services.served.iter().filter(|service| !self.services.foreign.contains(&service.key()));
        let services: HashMap<_, _> = checked_here.map(|service| (service.key(), service)).collect();
        let vote = |(key, address): &ServiceBackend| {
            let service = services.get(key)?;
            let backend = service.backends.iter().find(|backend| backend.key() == *address)?;
            let id = service.backend_id(backend);
            let has_failed = self.health.is_unhealthy(*key, id) && !self.checks.has_recovered(*key, id);
            let is_displaced = evidence.is_displaced(service, backend) && !self.may_need_spares(service);
            Some(if has_failed || is_displaced || self.has_given_up(service, backend) {
                Vote::Unhealthy
            } else {
                Vote::NotUnhealthy
            })
        };
        asked.iter().map(|backend| vote(backend).unwrap_or(Vote::Abstain)).collect()
    }

    /// Returns true if no regular backend has passed its latest check, so that this member may be about to use the spares.
    fn may_need_spares(&self, service: &ServiceSpec) -> bool {
        let is_passing = |backend: &BackendSpec| {
            service.health_of(backend).is_none()
                || self.checks.confirms(service.key(), service.backend_id(backend), Health::Healthy)
        };
        let mut regular =
            service.backends.iter().filter(|backend| !backend.spare && backend.effective_weight() > 0);
        // On the members, an election moves the connections.
        service.on_members.is_none() && !regular.any(is_passing)
    }

    /// Tells the peers of the backends that this member no longer finds unhealthy, instead of waiting for their next queries.
    fn withdraw_votes(&mut self, now: Instant, overrides: &Overrides) {
        if self.cast.is_empty() {
            return;
        }
        let cast: Vec<ServiceBackend> = self.cast.iter().copied().collect();
        let mut withdrawn = Vec::new();
        for (backend, vote) in cast.iter().zip(self.own_votes(now, overrides, &cast)) {
            if vote != Vote::Unhealthy {
                self.cast.remove(backend);
            }
            if vote == Vote::NotUnhealthy {
                withdrawn.push(*backend);
            }
        }
        if !withdrawn.is_empty() {
            self.outputs
                .push_back(Output::WithdrawVotes(self.connected.iter().copied().collect(), withdrawn));
        }
    }

    /// Replaces the doubt. What a selection refuses and withholds depends on it.
    pub(crate) fn set_doubt(&mut self, doubt: Doubt) {
        if std::mem::replace(&mut self.doubt, doubt) != doubt {
            self.outputs.push_back(Output::Reselect);
        }
    }

    /// Renews all that a member has missed while it was cut off or paused: its checks' results, and its peers' overrides.
    fn restart_checks(&mut self, context: &mut Context<'_>) {
        self.checks.doubt();
        self.forget_writers(context.now);
        self.outputs.push_back(Output::RestartChecks);
        context.overrides.share();
        self.review(context);
    }

    /// Uses no service's writer until the members have agreed on it again.
    fn forget_writers(&mut self, now: Instant) {
        self.votes.require_new_votes(now);
        let unagreed = self.writers.forget_agreements(now);
        self.withhold(unagreed);
    }

    /// Keeps new connections from all backends of these services, until the next selection is in force.
    fn withhold(&mut self, services: Vec<ServiceKey>) {
        if !services.is_empty() {
            self.outputs.extend([Output::Withhold(services), Output::Reselect]);
        }
    }

    /// Checks the substitutes that have begun to wait for a drain. That needs a check which they have passed since the failure.
    fn check_waiting_substitutes(&mut self, before: &HealthTable) {
        let awaited = self.manual_recovery.failed().filter(|(_, failed)| failed.is_awaited_since.is_some());
        for service in awaited.map(|((service, _), _)| *service).collect::<BTreeSet<_>>() {
            self.check_now(service, |health, id| {
                health.is_withheld(service, id) && !before.is_withheld(service, id)
            });
        }
    }

    /// Has the backends of a service that `is_wanted` selects checked ahead of their schedule.
    fn check_now(&mut self, service: ServiceKey, is_wanted: impl Fn(&HealthTable, BackendId) -> bool) {
        let Some(spec) = self.services.served.iter().find(|spec| spec.key() == service) else { return };
        let ids = spec
            .backends
            .iter()
            .map(|backend| spec.backend_id(backend))
            .filter(|id| is_wanted(&self.health, *id));
        self.outputs
            .extend(ids.filter_map(|id| self.checks.key_of(service, id).cloned()).map(Output::CheckNow));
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

/// Returns true if the service's settings show that its backends are a database's, in which roles matter.
fn is_database(service: &ServiceSpec) -> bool {
    service.role.is_some() || service.drains_failed_backends() || needs_agreement(service)
}
