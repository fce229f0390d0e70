//! The control task: the one loop through which every input changes the member's state, so that changes never race.
//!
//! ```text
//!   MembershipEvent ─┐                                        ┌─ Control, Backends ─► forwarder, next hops
//!   PeerEvent ───────┤                                        ├─ OverrideDriver, Leave ─► peers, membership
//!   HealthChange ────┼─► handler ─► Reconciler ─► Change ────►├─ Advertising ─► ARP, NDP, BGP, routes
//!   Request ─────────┤                                        └─ EventLog, Monitors ─► log, problems, status
//!   Finished ────────┘
//! ```
//! A *turn* is one pass of the loop. It handles one kind of input, samples the drivers if that is due, applies what
//! follows from the inputs ([`ControlDriver::reconcile`]), and runs the core's timers. Views and frames go to the core
//! at once.
//!
//! Decisions are in `reconcile` and in the core crates. Each part is a type in a module below this one, and none
//! knows the driver. The modules in `driver` have the driver's methods for one kind of input or output each.
//!
//! Every arm of the `select!` is cancel-safe: each is a channel receive, a sleep, or a check for the forwarder's events.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use phalanx_config::System;
use phalanx_control::leave_sequence::LeaveStep;
use phalanx_control::nat_reply_exchange::NatReplyExchange;
use phalanx_control::{Control, Event as ControlEvent, Sleep};
use phalanx_decisions::handshakes::ejection;
use phalanx_decisions::member;
use phalanx_decisions::member::fitness::PeerServices;
use phalanx_decisions::member::lost_members::Forgotten;
use phalanx_decisions::member::superseded_views::is_superseded;
use phalanx_flow::MemberId;
use phalanx_forwarder::Forwarder;
use phalanx_host::pool_blackhole::PoolBlackhole;
use phalanx_host::{NextHopDriver, drop_after_leave};
use phalanx_membership::{ClusterView, Event as MemberEvent, MemberView, View};
use phalanx_services::CatalogHandle;
use tokio::sync::mpsc;

use super::alarm::Alarm;
use super::membership::{MembershipCommand, MembershipDriver, MembershipEvent};
use super::reconcile::{Counts, Reconciler};
use super::state_snapshot::{DaemonState, Status};
use super::{peer_rpc, restart_checkpoint};
use crate::daemon::queries::{Queries, Source};
use crate::logging::connections::ConnectionWriter;

pub(super) mod advertising;
pub(super) mod backends;
mod driver;
pub(super) mod events;
mod explain;
mod forgetting;
pub(super) mod inboxes;
pub(super) mod known_members;
pub(super) mod leave;
pub(super) mod links;
pub(super) mod member_servers;
mod nat_replies;
pub(super) mod overrides;
pub(super) mod reachability;
mod rebalance;
mod reload;
pub(super) mod report;
pub(super) mod withdrawal;

use advertising::Advertising;
use backends::Backends;
use driver::apply::Prepared;
pub(super) use driver::suspensions::Suspensions;
use events::EventLog;
use inboxes::{Finished, Inboxes, with_waiting};
use known_members::KnownMembers;
use leave::Leave;
use links::Links;
use member_servers::MemberServers;
use overrides::OverrideDriver;
use reachability::Reachability;
use report::Monitors;

/// The refresh intervals of the admin API's status and of the gossiped metadata.
const STATUS_EVERY: Duration = Duration::from_millis(250);
const METADATA_EVERY: Duration = Duration::from_secs(1);

/// The most events from peers that are handled before the timers get a turn.
const PEER_EVENT_BATCH: usize = 256;

/// The reason why the daemon exited.
#[derive(Debug)]
pub enum Ended {
    /// The member left the cluster on request.
    Left {
        /// On a Kubernetes node, the time after which the filter that drops VIP traffic must be removed.
        dropping_for: Option<Duration>,
        /// No member has taken its connections, so the pinned maps stay for its next start.
        keeps_maps: bool,
    },
    /// The member has left because its host has got this address, which it takes at its next start. The exit status is 1.
    Moved(IpAddr),
    /// The cluster refused the member. The message gives the cause and the remedy. The exit status is 2.
    Refused(String),
}

impl Ended {
    /// A leave that leaves nothing behind.
    pub(super) const LEFT: Self = Self::Left { dropping_for: None, keeps_maps: false };
}

/// Everything the control task owns.
pub(super) struct ControlDriver {
    /// The member's inputs, and what follows from them.
    pub(super) state: Reconciler,
    /// The tables of a rebuild, between their preparation and their installation.
    pub(super) prepared: Option<Prepared>,
    pub(super) core: Control,
    /// The members of all sites. The core knows only those that share its row table.
    pub(super) cluster: Arc<ClusterView>,
    /// The members of the other sites, with `owner_site = "local"`.
    pub(super) remote: Arc<[MemberView]>,
    pub(super) forwarder: Arc<dyn Forwarder>,
    pub(super) next_hops: NextHopDriver,
    pub(super) blackhole: Option<PoolBlackhole>,
    pub(super) links: Links,
    pub(super) membership: MembershipDriver,
    pub(super) catalog: CatalogHandle,
    /// The state shared with the admin API.
    pub(super) shared: Arc<DaemonState>,
    /// Answers the peers' requests that do not need the control task.
    pub(super) queries: Queries,
    /// Answers the requests of other sites.
    pub(super) source: Arc<Source>,
    pub(super) overrides: OverrideDriver,
    pub(super) suspensions: Suspensions,
    pub(super) backends: Backends,
    pub(super) servers: MemberServers,
    pub(super) reachability: Reachability,
    pub(super) advertising: Advertising,
    pub(super) nat_replies: NatReplyExchange,
    pub(super) leave: Leave,
    pub(super) known_members: KnownMembers,
    pub(super) log: EventLog,
    pub(super) connection_log: ConnectionWriter,
    pub(super) monitors: Monitors,
    pub(super) checkpoint: restart_checkpoint::Writer,
    pub(super) finished: mpsc::UnboundedSender<Finished>,
}

impl ControlDriver {
    /// Runs the control task's loop until the member has left the cluster, or the cluster has refused it.
    ///
    /// Each turn waits for an input or a timer and handles it, updates the status and the gossiped metadata if they are
    /// due, and applies the resulting changes. It then runs the core's timers, and advances a graceful leave.
    pub(super) async fn run(mut self, mut inboxes: Inboxes, alarm: &Alarm) -> Ended {
        let mut ran_at = Instant::now();
        let mut status_at = ran_at;
        let mut metadata_at = ran_at;
        let mut advertised = self.shared.advertiser.subscribe();
        let forwarder = Arc::clone(&self.forwarder);
        self.start(ran_at);
        loop {
            // The core says how long the task may sleep, and which of the forwarder's events end the sleep early.
            let Sleep { interval, wake_on } = self.core.sleep();
            let sleep = alarm.sleep_until(status_at.min(ran_at + interval));
            let has_events =
                poll_fn(|task| wake_on.map_or(Poll::Pending, |on| forwarder.poll_ready(on, task.waker())));
            let mut runs_timers = true;
            tokio::select! {
                Some(event) = inboxes.membership.recv() => {
                    let events = with_waiting(event, || inboxes.membership.try_recv()).collect();
                    if let Some(ended) = self.handle_membership_events(events) {
                        return self.shut_down(ended).await;
                    }
                }
                Some(event) = inboxes.peers.recv() => {
                    // Frames arrive in bursts. Batching lets one round of the replicator serve many of them.
                    with_waiting(event, || inboxes.peers.try_recv()).take(PEER_EVENT_BATCH).for_each(|event| self.handle_peer(event));
                    // Frames do not bring the timers forward, because the forwarder's events are cheaper in one batch
                    // per poll interval.
                    let next = self.core.sleep();
                    runs_timers = Instant::now() >= ran_at + next.interval;
                    // If the next poll is imminent, the acknowledgements wait for it, and share a datagram with its
                    // records.
                    if !runs_timers && next.wake_on.is_none() && !self.core.replicator().should_flush() {
                        continue;
                    }
                }
                Some(change) = inboxes.health.recv() => {
                    // The tables are rebuilt once when many backends fail together.
                    let changes = with_waiting(change, || inboxes.health.try_recv());
                    self.with_verdicts(Instant::now(), |verdicts, context| verdicts.handle_changes(context, changes));
                    self.state.inputs.observations.advance();
                }
                Ok(()) = advertised.changed() => self.state.inputs.observations.advance(),
                Some(finished) = inboxes.finished.recv() => self.handle_finished(finished),
                () = self.catalog.changed() => self.state.inputs.own.catalog = self.catalog.summary(),
                Some(request) = inboxes.requests.recv() => self.handle_request(request),
                () = has_events => {}
                () = sleep => {}
            }
            // Send pending messages first, because the steps below may visit every service or flow.
            let now = Instant::now();
            self.flush_core_outputs(now);
            if status_at <= now {
                status_at = now + STATUS_EVERY;
                self.log.counters.inboxes = inboxes.lengths();
                self.handle_status_tick(now);
            }
            if metadata_at <= now {
                metadata_at = now + METADATA_EVERY;
                self.handle_metadata_tick(now);
            }
            self.reconcile();
            if !runs_timers {
                continue;
            }
            let now = Instant::now();
            // A long turn of this task must not count as a pause, which would mark all records as stale.
            self.core.limit_pause(now, self.shared.lease.take_longest_pause());
            self.core.handle_timeout(now);
            self.connection_log.write(self.core.take_ended_connections());
            ran_at = now;
            self.flush_core_outputs(now);
            // A leaving member transfers its flows only once routers have stopped sending to it, and its successor's
            // hooks have moved the VIPs.
            if self.leave.withdrawn_at.is_some_and(|at| {
                !self.advertising.withdrawal.is_pending(now)
                    && !self.advertising.awaits_successor(self.state.file(), now - at)
            }) {
                let steps = self.leave.sequence.handle_timeout(now);
                self.take_leave_steps(steps);
            }
            if self.leave.sequence.is_requested()
                && member::leave::exits_at_once(self.core.view(), self.state.file().node_name().is_some())
            {
                return self.shut_down(Ended::LEFT).await;
            }
            // The answers to the probes must arrive, so the member withdraws its addresses only after the reset.
            if self.core.has_finished_final_reset() {
                self.request_leave();
                // Other sites would count this member as lost. The exit does not wait for them, because clients do.
                self.membership.command(MembershipCommand::Leave);
                return self.shut_down(Ended::LEFT).await;
            }
        }
    }

    /// Installs this process's first selection of backends, before the first view can make the member active.
    fn start(&mut self, now: Instant) {
        self.membership.set_remote_seeds(self.state.file());
        self.overrides.name_services(&self.state.effective().of_all_sites().services);
        self.overrides.list_backends(&self.state.effective().of_all_sites().services);
        self.connection_log.set_services(&self.state.effective().services);
        self.core.set_usable(now, &self.state.desired().selection.backends.usable);
        self.reconcile();
    }

    /// Shuts the member down: closes its sessions, gives up its lease, and reports the result of a leave. Returns
    /// `ended` with what the leave has left behind.
    async fn shut_down(mut self, mut ended: Ended) -> Ended {
        let file = self.state.file();
        let has_successor = member::leave::has_successor(self.core.view(), file.member.id);
        let broken = self.leave.count_broken(file, &self.core, &*self.forwarder);
        if let Some(address) = self.leave.moves_to {
            ended = Ended::Moved(address);
        } else if let Ended::Left { keeps_maps, .. } = &mut ended
            && !has_successor
            && broken > 0
        {
            // The pinned maps let the next start continue the connections. A Kubernetes node keeps none, because nobody
            // would remove them when Phalanx is uninstalled.
            *keeps_maps = file.node_name().is_none() && self.checkpoint.store_stop(&*self.forwarder);
            leave::log_stop(broken, *keeps_maps);
        }
        self.advertising.bgp.shut_down().await;
        self.leave.finish_retirement().await;
        self.links.peers().shutdown().await;
        self.forwarder.renew_lease(Duration::ZERO);
        self.forwarder.set_lease_grace(Duration::ZERO);
        // Routers go on sending for a while. Without a filter, the kernel would route those packets back, or reset
        // connections that other members now serve.
        if let Ended::Left { dropping_for, .. } = &mut ended
            && !self.leave.retires_cluster
        {
            let plan = self.core.planner().plan();
            let peers = self.next_hops.l2_peers();
            if self.state.file().node_name().is_none() {
                drop_after_leave::install_drop_filter(self.state.file(), &plan, peers);
            } else if has_successor {
                *dropping_for =
                    Some(drop_after_leave::install_brief_drop_filter(self.state.file(), &plan, peers));
            }
        }
        self.core.end_half_closed_connections();
        self.connection_log.write(self.core.take_ended_connections());
        self.connection_log.flush().await;
        // The next start must not form a cluster without the members that now have the connections.
        let successors = member::leave::successors(self.core.view(), self.state.file().member.id);
        self.leave.store_successors(successors.collect()).await;
        if !self.leave.is_hurried {
            self.advertising.hooks.finish().await;
        }
        if let Ended::Left { keeps_maps, .. } = ended {
            let name = self.known_members.name_of(self.state.file().member.id);
            self.leave.notify_waiters(&name, has_successor, broken, keeps_maps);
        }
        ended
    }

    // Inputs.

    /// Handles the queued events of the membership layer in order. Returns why the daemon ends, if one of them ends it.
    fn handle_membership_events(&mut self, mut events: VecDeque<MembershipEvent>) -> Option<Ended> {
        while let Some(event) = events.pop_front() {
            // Each view costs a row table, so one that only adds members is skipped if the next view does too.
            if let Some(view) = event.view()
                && let Some(next) = events.iter().find_map(MembershipEvent::view)
                && is_superseded(self.core.view(), view, next)
            {
                continue;
            }
            if let Some(ended) = self.handle_membership(event) {
                return Some(ended);
            }
            // The servers' roles need every view: only one may show that a member leaves, and has not failed.
            self.reconcile();
        }
        None
    }

    /// Passes one event of the membership layer to the parts that it concerns. Returns why the daemon ends, if it does.
    fn handle_membership(&mut self, event: MembershipEvent) -> Option<Ended> {
        match event {
            MembershipEvent::View(view, heard) => {
                // Without a route to its peers, this member's view says nothing about their failures.
                if !self.known_members.lacks_route_to_peers() {
                    let rows = self.core.planner().rows.current();
                    self.queries.incidents.watch_members((self.core.view(), &view), &rows, &heard);
                }
                self.handle_view(view);
            }
            MembershipEvent::Directory(event) => self.handle_directory(event),
            MembershipEvent::PushPull(with, state) => {
                self.links.ask(vec![with], peer_rpc::PushPull(state), Finished::PushPull)
            }
            MembershipEvent::Counters(counters, echoes_lost) => {
                self.log.counters.membership = counters;
                self.log.counters.echoes_lost = echoes_lost.into_iter().collect();
            }
            MembershipEvent::ClockSet(wall_ms) => self.core.raise_clock(Instant::now(), wall_ms),
            MembershipEvent::Event(MemberEvent::Refused { by, reason }) => {
                return Some(Ended::Refused(reason.message(phalanx_status::named(by))));
            }
            MembershipEvent::Event(MemberEvent::Left) => return Some(Ended::LEFT),
            MembershipEvent::Event(event) => {
                if matches!(event, MemberEvent::ProbesUnanswered) {
                    self.core.handle_isolation(Instant::now());
                }
                if let MemberEvent::Stalled { late } = event {
                    self.with_verdicts(Instant::now(), |verdicts, context| {
                        verdicts.handle_pause(context, late)
                    });
                    self.membership.command(MembershipCommand::PauseHandled(late));
                }
                self.handle_member_event(event);
                self.read_lost_members();
            }
        }
        None
    }

    fn handle_member_event(&mut self, event: MemberEvent) {
        let was_lost = self.known_members.handle_event(Instant::now(), &event, &self.cluster);
        self.log.handle_member_event(event, was_lost, &self.known_members);
    }

    fn handle_view(&mut self, view: Arc<View>) {
        self.update_cluster(&view);
        self.advertising.set_view(&view);

        self.core.handle_view(Instant::now(), Arc::clone(&view));
        self.state.inputs.view = view;
    }

    /// Samples the drivers whose changes no event reports.
    fn handle_status_tick(&mut self, now: Instant) {
        self.state.inputs.ticks.advance();
        self.read_lost_members();
        self.tick_verdicts(now);
        let waiting = self.queries.handshakes.take_waiting_clients();
        self.observe(|reachability, observer| reachability.test_paths(now, observer, waiting));
        self.judge_fitness(now, &PeerServices::default());
        self.advertising.watch_traffic(now, self.state.file(), &*self.forwarder);
        self.advertising.return_after_drain(now, self.state.desired(), &self.state.inputs.view);
    }

    /// Does the slower periodic work: counts the flows for gossip, reports and forgets lost members, stores the
    /// checkpoint, looks for problems, and ends expired overrides and needless ejections. Also begins a leave if the
    /// host has gained a better address for this member.
    fn handle_metadata_tick(&mut self, now: Instant) {
        let counters = self.forwarder.counters();
        let unprotected = self.core.replicator().unprotected() as u64;
        self.state.inputs.own.counts = Counts { at: Some(now), flows: counters.flows, unprotected };
        self.log.report_lost(now, &self.known_members);
        for (id, reason) in self.known_members.poll_forgotten(now, &self.cluster) {
            self.handle_forgotten(id, Some(reason));
        }
        self.store_checkpoint();
        self.report_suspensions(now);
        // A member takes a new address only at its start, so it leaves in order to be restarted.
        if !self.leave.sequence.is_requested()
            && let Some(address) = self.state.file().member.better_address(&System::default())
        {
            self.leave.moves_to = Some(address);
            self.request_leave();
        }

        let file = self.state.file();
        let services = &self.state.effective().services;
        let view = self.core.view();
        self.monitors.check_counters(now, &counters, file.forwarder.kind);
        self.monitors.check_tables(now, &counters, file, services, &self.core);
        self.monitors.check_paths(now, file, view, &self.links);
        self.monitors.check_services(now, services, &self.core);
        self.monitors.check_view(
            now,
            view,
            &self.state.desired().metadata,
            &self.shared.advertiser.current(),
            &self.links,
            self.reachability.is_demoted(),
        );

        self.overrides.exchange.handle_timeout(now);
        let readmitted = ejection::readmit(now, services, self.backends.health(), self.overrides.current());
        self.overrides.exchange.set_yielding(now, file.member.id, readmitted);
    }

    /// Stores and shares the overrides, and makes them an input, if they have changed.
    fn read_overrides(&mut self, now: Instant) {
        if self.overrides.poll_changes(now) {
            self.state.inputs.overrides = Arc::clone(self.overrides.current());
        }
        for peer in self.overrides.exchange.poll_peers() {
            let request = peer_rpc::Overrides(self.overrides.current().to_wire(now));
            self.links.ask(vec![peer], request, Finished::Overrides);
        }
    }

    /// Forgets a member on an operator's request. Returns true if it was lost.
    fn forget(&mut self, id: MemberId) -> bool {
        let was_lost = self.known_members.is_lost(id) && self.known_members.forget(id);
        if was_lost {
            self.handle_forgotten(id, None);
            // The status must show this before the client gets its reply.
            self.publish_status(Instant::now());
        }
        was_lost
    }

    /// Reports that a lost member is no longer listed, and drops its name and its server. Without a `reason`, an
    /// operator has asked for that.
    fn handle_forgotten(&mut self, id: MemberId, reason: Option<Forgotten>) {
        self.log.handle_forgotten(id, reason, &self.known_members);
        phalanx_status::names::forget(id);
        self.servers.forget(id);
        self.read_lost_members();
        self.state.inputs.ticks.advance();
    }

    /// Passes the current lost members to the next hops, the reconciler's inputs and the verdicts.
    fn read_lost_members(&mut self) {
        let lost = self.known_members.lost_addresses();
        if lost != self.state.inputs.lost {
            self.next_hops.set_lost_members(lost.clone());
            self.state.inputs.lost = lost;
        }
        self.update_peers(Arc::clone(self.core.view()));
    }

    // Outputs.

    /// Sends the core's pending frames, and passes each of its events to the part that acts on it.
    fn flush_core_outputs(&mut self, now: Instant) {
        self.links.flush(now, &mut self.core);
        while let Some(event) = self.core.poll_event() {
            self.log.handle_core_event(&event, self.core.view(), &self.known_members);
            match event {
                ControlEvent::Installed(mut destinations) => {
                    phalanx_services::placements::excuse_foreign_backends(
                        &self.state.effective().configured,
                        &mut destinations.backends,
                    );
                    self.next_hops.set_destinations(destinations);
                    self.store_checkpoint();
                }
                ControlEvent::Slots(slots) => self.membership.command(MembershipCommand::Slots(slots)),
                ControlEvent::Preallocated => self.membership.command(MembershipCommand::Preallocated),
                ControlEvent::ReadyFor(view) | ControlEvent::StuckFor(view, _) => {
                    self.membership.command(MembershipCommand::Done(view))
                }
                ControlEvent::HandshakesStalled(service, backend) => {
                    self.backends.check_now(service, backend)
                }
                ControlEvent::ReadyToLeave => self.membership.command(MembershipCommand::Leave),
                _ => {}
            }
        }
    }

    fn store_checkpoint(&mut self) {
        let services = &self.state.effective().services;
        self.checkpoint.store(self.state.file(), services, &self.core, &*self.forwarder);
    }

    /// Publishes a snapshot of the member's state for the admin API.
    fn publish_status(&mut self, now: Instant) {
        let counters = self.core.counters();
        self.log.counters.evicted_flows = counters.evicted_flows;
        self.log.counters.evicted_dormant_flows = counters.evicted_dormant_flows;
        self.log.counters.probes = counters.probes;
        self.log.counters.retries = counters.retries;
        self.log.counters.server_probes = counters.server_probes;
        self.log.counters.is_behind = self.monitors.check_load(now, &self.core, &self.links);
        let awaited_server = self.servers.awaited_server(
            now,
            self.state.file().member.id,
            &self.state.effective().services,
            self.backends.verdicts.checks(),
            || self.shared.readiness.current().obstacles.is_empty(),
        );
        let status = Status {
            counters: self.log.counters.clone(),
            lost: self.known_members.lost().collect(),
            remote_sites: self.known_members.remote_sites().clone(),
            cluster: Arc::clone(&self.cluster),
            overrides: Arc::clone(self.overrides.current()),
            health: Arc::clone(self.backends.health()),
            unresolved: self.next_hops.unresolved(),
            awaited_server,
            slow_start: self.state.desired().selection.backends.slow_start.percents().clone(),
            ..Status::of(now, &self.core, self.state.effective())
        };
        self.shared.publish(status, self.state.file().member.id);
    }

    // Leaving.

    fn request_leave(&mut self) {
        let steps = self.leave.sequence.handle_request();
        self.take_leave_steps(steps);
    }

    /// Carries out the steps that the leave sequence has returned.
    fn take_leave_steps(&mut self, steps: &[LeaveStep]) {
        for step in steps {
            match step {
                LeaveStep::Withdraw => {
                    let now = Instant::now();
                    let withdrawn = self.advertising.withdraw(now);
                    // The peers must learn of the withdrawal before they learn of the leave.
                    self.state.inputs.observations.advance();
                    self.reconcile();
                    let is_withdrawing = self.advertising.withdrawal.is_pending(now);
                    let steps = self.leave.handle_withdrawn(
                        now,
                        &withdrawn,
                        &self.state.effective().services,
                        is_withdrawing,
                    );
                    self.take_leave_steps(steps);
                }
                LeaveStep::Transfer => {
                    tracing::info!("leaving the cluster; transferring flows to other members");
                    self.membership.command(MembershipCommand::BeginLeave);
                    self.core.begin_leave(Instant::now());
                }
                LeaveStep::Hurry => {
                    self.leave.is_hurried = true;
                    tracing::warn!("second leave request; exiting without waiting for flow transfers");
                    self.core.begin_leave(Instant::now());
                }
            }
        }
    }
}
