//! The loop from check results to the selection, the votes, the resets and the drains.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use phalanx_config::{Balance, CheckKey, ServiceSpec};
use phalanx_control::overrides::{OverrideExchange, OverrideRequest, Overrides};
use phalanx_control::peer_replies::NoReply;
use phalanx_control::{Control, FailedBackends};
use phalanx_flow::{BackendId, MemberId};
use phalanx_forwarder::{BackendKey, ServiceKey};

use super::checks::peer_results::{self, PeerResults};
use super::doubt::Doubt;
use super::drains::{self, Drains, stay};
use super::knowledge::Knowledge;
use super::resets::Resets;
use super::selection::primaries::Primaries;
use super::selection::selector::Selector;
use super::votes::own_votes::OwnVotes;
use super::votes::{Claim, Votes};
use super::writers::Writers;
use super::{
    CheckPlan, Checks, Context, Health, HealthChange, HealthTable, InForce, MemberServices, Paths, PeerViews,
    ReportedHealth, Selection, ServiceBackend, Vote, outage,
};
use crate::member::fitness::{Contact, Isolation, Judgement, Outage};

/// One member's verdicts on all backends. It passes each input to its parts, which own their state.
///
/// After each input, call [`poll_output`](Self::poll_output) until it returns `None`. A selection takes effect in steps, because
/// its tables are built in the background. Each step takes the result of the one before:
///
/// ```text
///   select ─► Selection ─► handle_in_force ─► InForce ─► install
/// ```
pub struct Verdicts {
    known: Knowledge,
    peer_results: PeerResults,
    selector: Selector,
    primaries: Primaries,
    writers: Writers,
    drains: Drains,
    resets: Resets,
    /// The peers' votes on this member's claims.
    votes: Votes,
    own_votes: OwnVotes,
    outputs: VecDeque<Output>,
}

type Claims = BTreeMap<ServiceBackend, Claim>;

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
            known: Knowledge::new(local, address),
            peer_results: PeerResults::default(),
            selector: Selector::default(),
            primaries: Primaries::default(),
            writers: Writers::default(),
            drains: Drains::default(),
            resets: Resets::default(),
            votes: Votes::default(),
            own_votes: OwnVotes::default(),
            outputs: VecDeque::new(),
        }
    }

    // Getters.

    /// The latest results of the checks.
    pub const fn checks(&self) -> &Checks {
        &self.known.checks
    }

    /// The health that is in force.
    pub const fn health(&self) -> &Arc<HealthTable> {
        &self.known.health
    }

    /// Returns the critical problems at present.
    pub fn problems(&self, now: Instant) -> Vec<FailoverProblem> {
        let mut problems = self.drains.blocked_failovers(now, &self.known, &self.votes, &self.writers);
        problems.extend(self.primaries.problems(now, &self.known));
        problems.extend(self.drains.disputed().map(FailoverProblem::FailoverDisputed));
        problems
    }

    /// Finds the services whose backends this member cannot reach.
    pub fn outage(&self, now: Instant) -> Outage {
        outage::outage(now, &self.known)
    }

    /// Returns a function that gives a service's value for [`Serves::answered_ms`](crate::member::fitness::Serves::answered_ms).
    /// `unresolved` has the addresses without any next hop.
    pub fn ages_of_passes(
        &self,
        now: Instant,
        unresolved: HashSet<IpAddr>,
    ) -> impl Fn(&ServiceKey) -> Option<u64> {
        outage::ages_of_passes(&self.known, now, unresolved)
    }

    /// Adds to `contact` what this member hears from the backends on other hosts, and returns their addresses. This host's
    /// `own_servers` are left out, because they reply to a member that is cut off, too.
    ///
    /// In the common case nothing is silent, and this returns no address instead of scanning the backends.
    pub fn add_backend_contact(
        &self,
        contact: &mut Contact,
        own_servers: impl FnOnce() -> BTreeSet<IpAddr>,
    ) -> BTreeSet<IpAddr> {
        outage::add_backend_contact(&self.known, contact, own_servers)
    }

    /// Builds the reply to a starting peer: whether each backend with a result is usable.
    pub fn results(&self) -> Vec<(ServiceBackend, bool)> {
        peer_results::of(&self.known.health)
    }

    /// Selects the backends of `services` by the latest results. With `is_reload`, the checks are still those of the
    /// previous configuration.
    pub fn select(&self, now: Instant, services: &MemberServices, is_reload: bool) -> Selection {
        let Knowledge { checks, health: in_force, .. } = &self.known;
        let results = if is_reload {
            checks.health_after_reload(&services.served, !self.known.has_joined())
        } else {
            checks.health()
        };
        // The table follows the one in force, because a fallback lasts until a check decides against it.
        let mut health = in_force.next(&services.served, results).with_wavering(checks);
        self.writers.withhold(&self.known, &self.drains, &services.served, &mut health);
        self.selector.select(now, &self.known, services, health)
    }

    /// Tells the core which backends have begun to fail, and in which services a backend's health is undecided.
    pub fn share_undecided(&self, now: Instant, core: &mut Control) {
        // A backend that has just died holds no connections, so least connections would prefer it until it is unhealthy.
        let mut failing = HashSet::new();
        for service in
            self.known.services.served.iter().filter(|service| service.balance == Balance::LeastConnections)
        {
            let key = service.key();
            for id in service.backends.iter().map(|backend| service.backend_id(backend)) {
                if self.known.health.get(key, id) == Some(Health::Healthy)
                    && !self.known.checks.confirms(key, id, Health::Healthy)
                {
                    failing.insert((key, id));
                }
            }
        }
        core.set_failing(failing);
        core.note_undecided_health(now, self.known.checks.undecided_services());
    }

    // Inputs from the checks.

    /// See [`Checks::reload`].
    pub fn reload_checks(&mut self, services: &[ServiceSpec], is_joining: bool) -> CheckPlan {
        self.known.checks.reload(services, is_joining)
    }

    /// Handles the changes that [`Subscriber::record`](crate::backends::Subscriber::record) has returned.
    pub fn handle_changes(
        &mut self,
        context: &mut Context<'_>,
        changes: impl IntoIterator<Item = HealthChange>,
    ) {
        if self.note_changes(changes) {
            // A backend that was replaced must be drained before it returns to use.
            self.drains.watch(context, &self.known);
        }
        self.act_on_votes(context);
    }

    /// Replaces the health of the servers that other members check.
    pub fn handle_reports(&mut self, wall_clock: SystemTime, reports: Vec<ReportedHealth>) {
        let changes = self.known.checks.set_reports(wall_clock, reports);
        self.note_changes(changes);
    }

    /// Handles a selection that takes effect now. `services` has the selection's configuration, and the latest overrides.
    pub fn handle_in_force<'a>(
        &mut self,
        context: &mut Context<'_>,
        services: &Arc<MemberServices>,
        selection: &'a Selection,
    ) -> InForce<'a> {
        let now = context.now;
        let overrides = Arc::clone(context.overrides.overrides());
        // The writers compare the selection with the one in force, so they come before it is replaced.
        let unagreed = self.writers.update(now, &self.known, &services.served, &selection.health, &overrides);
        self.withhold(unagreed);
        self.known.services = Arc::clone(services);
        self.known.overrides_in_force = Arc::clone(&overrides);
        let before = std::mem::replace(&mut self.known.health, Arc::clone(&selection.health));

        self.selector.handle_in_force(selection);
        self.peer_results.set_health(&selection.health);
        self.primaries.update(now, &services.served, &selection.health);
        self.drains.handle_in_force(context, &self.known, &before);
        // A drain needs a check that the substitutes have passed since the failure.
        for service in self.drains.awaited_services() {
            self.check_now(service, |id| {
                selection.health.is_withheld(service, id) && !before.is_withheld(service, id)
            });
        }
        self.writers.find_abandoned(now, &self.known);
        self.resets.find_evictable(now, &self.known, &self.writers, &overrides);

        // The result below includes any new agreement, so this needs no further selection.
        self.count_votes(context);
        self.resets.log_superseded(&self.known, context.overrides.overrides());
        InForce { selection, failed: self.failed_backends(context) }
    }

    // Inputs from the peers.

    /// Handles a change of the members.
    pub fn handle_peers(&mut self, context: &mut Context<'_>, peers: PeerViews) {
        let others = || peers.cluster.members.iter().filter(|member| member.id != self.known.local);
        let voters = others().map(|member| member.id).collect();
        let suspected = others().filter(|member| member.is_unresponsive()).map(|member| member.id).collect();
        self.votes.set_voters(context.now, &voters, &suspected);
        if self.selector.set_lost_sites(peers.lost_sites()) {
            self.outputs.push_back(Output::Reselect);
        }
        self.known.peers = peers;
        self.act_on_votes(context);
    }

    /// Handles a new connection to `peer`.
    pub fn handle_connected(&mut self, context: &mut Context<'_>, peer: MemberId) {
        self.known.connected.insert(peer);
        self.votes.handle_connected(context.now, peer);
        self.act_on_votes(context);
    }

    /// Handles the loss of the connection to `peer`.
    pub fn handle_disconnected(&mut self, peer: MemberId) {
        self.known.connected.remove(&peer);
    }

    /// Builds the reply to a peer that would reset the connections of `asked`, or drain them.
    pub fn votes(&mut self, now: Instant, overrides: &Overrides, asked: &[ServiceBackend]) -> Vec<Vote> {
        let evidence = self.resets.evidence(now, &self.known, &self.writers, overrides);
        let votes = self.own_votes.cast(&self.known, evidence, asked);
        for (backend, _) in asked.iter().zip(&votes).filter(|(_, vote)| **vote == Vote::Unhealthy) {
            self.votes.handle_query(backend);
        }
        votes
    }

    /// Sends the queries that [`Self::votes`] has made due. Call it afterwards.
    pub fn handle_votes_sent(&mut self, context: &mut Context<'_>) {
        if self.votes.has_due_query() {
            self.act_on_votes(context);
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
        self.act_on_votes(context);
    }

    /// Handles a peer's [`Output::WithdrawVotes`].
    pub fn handle_withdrawal(
        &mut self,
        context: &mut Context<'_>,
        peer: MemberId,
        backends: &[ServiceBackend],
    ) {
        self.votes.handle_withdrawal(context.now, peer, backends);
        self.act_on_votes(context);
    }

    /// Handles the reply to [`Output::AskResults`], which is empty if the peer sent none.
    pub fn handle_results(&mut self, results: Vec<(ServiceBackend, bool)>) {
        self.peer_results.handle_reply();
        let results: HashMap<_, _> = results.into_iter().collect();
        let changes = self
            .known
            .checks
            .adopt(|service, backend| results.get(&(service, BackendKey::of(&backend))).copied());
        self.note_changes(changes);
    }

    /// Has `merge` take a peer's overrides, and undoes the drains that this member refutes before they take effect.
    pub fn merge_overrides(&mut self, context: &mut Context<'_>, merge: impl FnOnce(&mut OverrideExchange)) {
        self.drains.merge_overrides(context, &self.known, merge);
        self.set_doubt(self.known.doubt.with_overrides());
    }

    // Other inputs.

    /// Sets and shares the drains of backends whose handshakes fail.
    pub fn eject(&mut self, context: &mut Context<'_>, drains: Vec<OverrideRequest>) {
        drains::eject(context, &self.known, drains);
    }

    /// Handles the member's latest judgement of its own fitness.
    pub fn handle_fitness(&mut self, context: &mut Context<'_>, fitness: &Judgement) {
        self.known.isolation = fitness.isolation;
        // A member distrusts its checks while it is cut off, and renews them when it returns.
        let was_cut_off = self.known.doubt == Doubt::CutOff;
        self.set_doubt(self.known.doubt.next(context.now, fitness.isolation == Isolation::CutOff));
        let is_cut_off = self.known.doubt == Doubt::CutOff;
        if was_cut_off && !is_cut_off {
            self.restart_checks(context);
        } else if is_cut_off && !was_cut_off {
            // The peers may replace the writer, and a client can reach this member again before any of them does.
            self.forget_writers(context.now);
        }
        // A peer reaches a backend, and the member steps aside once its own next checks have failed too.
        for service in fitness.awaited_checks() {
            self.check_now(service, |_| true);
        }
        self.act_on_votes(context);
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
        self.known.set_paths(now, paths);
        // No check result announces these changes: a server has failed for so long that it loses its connections, a
        // change that could wait is due, or a backend that was about to change its health has kept it.
        let has_new_abandoned = self.writers.find_abandoned(now, &self.known);
        let has_deferred_changes = self.selector.take_deferred();
        if has_new_abandoned || has_deferred_changes || self.known.health.has_settled(&self.known.checks) {
            self.outputs.push_back(Output::Reselect);
        }
        self.drains.watch(context, &self.known);

        // New flows avoid a silent site until its backends have passed a check, which is therefore run at once.
        let has_new_unconfirmed = self.selector.find_unconfirmed(now, &self.known);
        self.outputs.extend(self.selector.checks_of_unconfirmed(&self.known).map(Output::CheckNow));
        if has_new_unconfirmed {
            self.outputs.push_back(Output::Reselect);
        }
        // The servers on a failed member lose their flows once its whole machine is silent.
        if self.resets.find_dead_machines(&self.known) {
            self.outputs.push_back(Output::Reselect);
        }
        self.act_on_votes(context);
    }

    // Outputs.

    /// Returns the next thing that the driver must do.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns true if a change affects the selection.
    fn note_changes(&mut self, changes: impl IntoIterator<Item = HealthChange>) -> bool {
        let effects = self.selector.handle_changes(&self.known.services.served, changes);
        self.outputs.extend(effects.reported.into_iter().map(Output::Changed));
        if effects.needs_selection {
            self.outputs.push_back(Output::Reselect);
        }
        effects.needs_selection
    }

    /// Acts on the latest results and votes, and asks for a new selection if an agreement on a reset has begun or ended.
    fn act_on_votes(&mut self, context: &mut Context<'_>) {
        if self.count_votes(context) {
            self.outputs.extend([Output::EndEvictions(self.failed_backends(context)), Output::Reselect]);
        }
    }

    fn failed_backends(&self, context: &Context<'_>) -> Vec<FailedBackends> {
        self.resets.failed_backends(context.now, &self.known, &self.writers, context.overrides.overrides())
    }

    /// Updates this member's claims, asks the peers about them, and acts on their votes. Returns true if an agreement on a reset
    /// has begun or ended.
    fn count_votes(&mut self, context: &mut Context<'_>) -> bool {
        let now = context.now;
        let overrides = Arc::clone(context.overrides.overrides());
        self.ask_for_results();
        self.withdraw_votes(now, &overrides);

        // Clients wait for a change of writers, so its claims are urgent.
        let of_writers = self.writers.claims(&self.known);
        self.votes.set_urgent(of_writers.clone());
        let mut claims: Claims = of_writers.into_iter().map(|backend| (backend, Claim::Failed)).collect();
        // A starting member resets and drains nothing, but learns which servers its peers use.
        if !self.known.has_joined() {
            self.ask_for_votes(now, &claims, std::iter::empty());
            self.change_writers(now);
            return false;
        }

        let recalls = stay::recalls(&self.known, now, &overrides);
        claims.extend(
            recalls.iter().flat_map(|recall| &recall.failed).map(|backend| (*backend, Claim::Failed)),
        );
        // Of two claims about a backend, the one that is added later here prevails.
        let drained_by_cut = self.drains.drained_by_cut(now, &overrides);
        claims.extend(drained_by_cut.iter().map(|backend| (*backend, Claim::Recovered)));
        claims.extend(self.drains.claims(&self.known).map(|(backend, _)| (*backend, Claim::Failed)));
        let of_resets: Vec<ServiceBackend> = self.resets.claims(&self.known).collect();
        self.ask_for_votes(now, &claims, of_resets);

        self.drains.decide(context, &self.known, &self.votes);
        stay::decide_standbys(&self.known, &self.votes, &self.writers, context, &recalls);
        if !drained_by_cut.is_empty() {
            // A substitute may just have got a connection, which makes the drain firm.
            self.drains.watch(context, &self.known);
            let drained_by_cut = self.drains.drained_by_cut(now, context.overrides.overrides());
            drains::clear(context, &self.known, &self.votes, drained_by_cut);
        }
        if self.change_writers(now) {
            // The claims become those of the resets, and so keep their votes.
            self.resets.find_evictable(now, &self.known, &self.writers, &overrides);
        }
        self.resets.decide(now, &self.known, &self.votes, &overrides)
    }

    /// Asks a peer at this site for its results, while a backend has none here.
    fn ask_for_results(&mut self) {
        let Knowledge { connected, peers, .. } = &self.known;
        let at_site: Vec<MemberId> =
            connected.iter().copied().filter(|peer| peers.view.get(*peer).is_some()).collect();
        self.outputs.extend(self.peer_results.poll_peer(&at_site).map(Output::AskResults));
    }

    /// Tells the peers of the backends that this member no longer finds unhealthy, instead of waiting for their next queries.
    fn withdraw_votes(&mut self, now: Instant, overrides: &Overrides) {
        let evidence = self.resets.evidence(now, &self.known, &self.writers, overrides);
        let withdrawn = self.own_votes.withdraw(&self.known, evidence);
        if !withdrawn.is_empty() {
            let peers = self.known.connected.iter().copied().collect();
            self.outputs.push_back(Output::WithdrawVotes(peers, withdrawn));
        }
    }

    /// Replaces this member's claims, and sends the queries that are due. Those `of_cluster` go to the members of all sites.
    /// Those `of_resets` go only to the members that share this one's rows.
    fn ask_for_votes(
        &mut self,
        now: Instant,
        of_cluster: &Claims,
        of_resets: impl IntoIterator<Item = ServiceBackend>,
    ) {
        let mut claims = of_cluster.clone();
        for backend in of_resets {
            claims.entry(backend).or_insert(Claim::Failed);
        }
        self.votes.set_claims(now, &claims);
        let concerns = |peer, backend: &ServiceBackend| {
            of_cluster.contains_key(backend)
                || self.known.peers.reset_voters().any(|member| member.id == peer)
        };
        let queries = self.votes.poll_queries(now, concerns);
        self.outputs.extend(queries.into_iter().map(|(peer, backends)| Output::AskVotes(peer, backends)));
    }

    /// Acts on the votes on the writers. Returns true if the servers in use have changed.
    fn change_writers(&mut self, now: Instant) -> bool {
        let has_changed = self.writers.decide(now, &self.known, &self.votes, &self.drains);
        if has_changed {
            self.outputs.push_back(Output::Reselect);
        }
        has_changed
    }

    /// Replaces the doubt. What a selection refuses and withholds depends on it.
    fn set_doubt(&mut self, doubt: Doubt) {
        if std::mem::replace(&mut self.known.doubt, doubt) != doubt {
            self.outputs.push_back(Output::Reselect);
        }
    }

    /// Renews all that a member has missed while it was cut off or paused: its checks' results, and its peers' overrides.
    fn restart_checks(&mut self, context: &mut Context<'_>) {
        self.known.checks.doubt();
        self.forget_writers(context.now);
        self.outputs.push_back(Output::RestartChecks);
        context.overrides.share();
        self.act_on_votes(context);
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

    /// Has the backends of a service that `is_wanted` selects checked ahead of their schedule.
    fn check_now(&mut self, key: ServiceKey, is_wanted: impl Fn(BackendId) -> bool) {
        let Some(service) = self.known.service(key) else { return };
        let ids =
            service.backends.iter().map(|backend| service.backend_id(backend)).filter(|id| is_wanted(*id));
        let checks = ids.filter_map(|id| self.known.checks.key_of(key, id).cloned());
        self.outputs.extend(checks.map(Output::CheckNow));
    }
}
