//! The control task: passes inputs to the parts that own the member's state, and their outputs on to each other.
//!
//! ```text
//!   MembershipEvent ─┐                       ┌─ Control, Rebuilds, Backends ─► forwarder, next hops
//!   PeerEvent ───────┤                       ├─ OverrideDriver, Reachability, Leave ─► peers, membership
//!   HealthChange ────┼─► ControlDriver ◄────►├─ Advertising ─► ARP, NDP, BGP, routes
//!   Request ─────────┤    (one task)         └─ EventLog, Monitors ─► log, problems, status
//!   Finished ────────┘
//! ```
//! Decisions are in `policy` and in the core crates. Each part is a type in a module below this one, and none knows the driver. The modules in
//! `driver` have the driver's methods for one kind of input each.
//!
//! Every arm of the `select!` is cancel-safe: each is a channel receive or a sleep.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_config::Config;
use phalanx_control::leave_sequence::LeaveStep;
use phalanx_control::nat_reply_exchange::NatReplyExchange;
use phalanx_control::{Control, Event as ControlEvent};
use phalanx_flow::MemberId;
use phalanx_forwarder::Forwarder;
use phalanx_host::pool_blackhole::PoolBlackhole;
use phalanx_host::{NextHopDriver, drop_after_leave};
use phalanx_membership::{Digest, Event as MemberEvent, Metadata, View};
use phalanx_services::{CatalogHandle, Effective};
use tokio::sync::{mpsc, oneshot};

use super::alarm::Alarm;
use super::membership::{Command, MembershipDriver, MembershipEvent};
use super::peer_rpc;
use super::policy::gossiped_weight::{WeightInputs, gossiped_weight};
use super::policy::superseded_views::is_superseded;
use super::policy::{self, ejection};
use super::restart_checkpoint;
use super::state_snapshot::{DaemonState, Status};
use super::status::Source;

pub(super) mod advertising;
pub(super) mod backends;
mod driver;
pub(super) mod events;
mod explain;
pub(super) mod inboxes;
pub(super) mod leave;
pub(super) mod links;
pub(super) mod member_servers;
pub(super) mod overrides;
mod peer_results;
pub(super) mod reachability;
pub(super) mod rebuild;
mod reload;
pub(super) mod report;
mod resets;
pub(super) mod withdrawal;

use advertising::Advertising;
use backends::Backends;
use events::EventLog;
use inboxes::{Finished, Inboxes, with_waiting};
use leave::Leave;
use links::Links;
use member_servers::MemberServers;
use overrides::OverrideDriver;
use reachability::Reachability;
use rebuild::Rebuilds;
use reload::NewSource;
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
    },
    /// The cluster refused the member. The message gives the cause and the remedy. The exit status is 2.
    Refused(String),
}

/// Everything the control task owns.
pub(super) struct ControlDriver {
    /// The configuration file, as far as reloads have put it in force.
    pub(super) file: Arc<Config>,
    pub(super) effective: Effective,
    pub(super) core: Control,
    pub(super) forwarder: Arc<dyn Forwarder>,
    pub(super) next_hops: NextHopDriver,
    pub(super) blackhole: Option<PoolBlackhole>,
    pub(super) links: Links,
    pub(super) membership: MembershipDriver,
    /// The metadata that this member gossips about itself.
    pub(super) metadata: Metadata,
    pub(super) catalog: CatalogHandle,
    /// The state shared with the admin API.
    pub(super) shared: Arc<DaemonState>,
    /// Answers the peers that count connections.
    pub(super) source: Arc<Source>,
    pub(super) overrides: OverrideDriver,
    pub(super) backends: Backends,
    pub(super) servers: MemberServers,
    pub(super) rebuilds: Rebuilds,
    pub(super) reachability: Reachability,
    pub(super) advertising: Advertising,
    pub(super) nat_replies: NatReplyExchange,
    pub(super) leave: Leave,
    pub(super) log: EventLog,
    pub(super) monitors: Monitors,
    pub(super) checkpoint: restart_checkpoint::Writer,
    pub(super) finished: mpsc::UnboundedSender<Finished>,
}

impl ControlDriver {
    /// Runs until the member has left or is refused.
    pub(super) async fn run(mut self, mut inboxes: Inboxes, alarm: &Alarm) -> Ended {
        let mut ran_at = Instant::now();
        let (mut status_at, mut metadata_at) = (ran_at, ran_at);
        let mut advertised = self.shared.advertiser.subscribe();
        self.start(ran_at);
        loop {
            let sleep = alarm.sleep_until(ran_at + self.core.poll_interval());
            tokio::select! {
                Some(event) = inboxes.membership.recv() => {
                    let events = with_waiting(event, || inboxes.membership.try_recv()).collect();
                    if let Some(ended) = self.handle_membership_events(events) {
                        return self.end(ended).await;
                    }
                }
                Some(event) = inboxes.peers.recv() => {
                    // Frames arrive in bursts. Batching lets one round of the replicator serve many of them.
                    with_waiting(event, || inboxes.peers.try_recv()).take(PEER_EVENT_BATCH).for_each(|event| self.handle_peer(event));
                    // The forwarder's events are cheaper in one batch per poll interval.
                    let now = Instant::now();
                    if now < ran_at + self.core.poll_interval() {
                        self.drain(now);
                        continue;
                    }
                }
                Some(change) = inboxes.health.recv() => {
                    // The tables are rebuilt once when many backends fail together.
                    let affects_tables = self.backends.handle_changes(with_waiting(change, || inboxes.health.try_recv()));
                    if self.follow_servers() | affects_tables {
                        self.update_backends();
                    }
                }
                Ok(()) = advertised.changed() => self.update_servers(),
                Some(finished) = inboxes.finished.recv() => self.handle_finished(finished),
                () = self.catalog.changed() => self.publish_metadata(),
                Some(request) = inboxes.requests.recv() => self.handle_request(request),
                () = sleep => {}
            }
            // Send pending messages first, because the timers may scan every flow.
            self.drain(Instant::now());
            let now = Instant::now();
            self.core.limit_pause(now, self.shared.lease.take_longest_pause());
            self.core.handle_timeout(now);
            ran_at = now;
            self.drain(now);
            if self.leave.withdrawn_at.is_some_and(|at| {
                !self.advertising.withdrawal.is_pending(now)
                    && !self.advertising.awaits_successor(&self.file, now - at)
            }) {
                let steps = self.leave.sequence.handle_timeout(now);
                self.take_leave_steps(steps);
            }
            if self.leave.sequence.is_requested()
                && policy::leave::exits_at_once(self.core.view(), self.file.node_name().is_some())
            {
                return self.end(Ended::Left { dropping_for: None }).await;
            }
            if status_at <= now {
                status_at = now + STATUS_EVERY;
                let is_step_due = self.backends.slow_start.poll_timeout().is_some_and(|due| due <= now);
                if self.backends.has_deferred_changes() || is_step_due {
                    self.update_backends();
                }
                self.backends.handle_timeout(now);
                self.update_servers();
                self.query_peers(now);
                self.update_reachability(now);
                self.advertising.watch_traffic(now, &self.file, &*self.forwarder);
                self.find_dead_machines();
                self.exchange_nat_replies(now);
                self.log.counters.inboxes = inboxes.lengths();
                self.publish_status(now);
            }
            self.publish_offer();
            if metadata_at <= now {
                metadata_at = now + METADATA_EVERY;
                self.publish_metadata();
                self.core.set_site_delay(self.links.site_delay(self.core.view(), &self.file.member.site));
                self.monitors.check_paths(now, &self.file, self.core.view(), &self.links);
                self.monitors.check_services(now, &self.effective.services, &self.core);
                self.monitors.check_view(
                    now,
                    self.core.view(),
                    &self.metadata,
                    &self.shared.advertiser.current(),
                );
                for id in self.log.forget_lost(now, self.core.view()) {
                    self.handle_forgotten(id);
                }
                self.overrides.exchange.handle_timeout(now);
                let (services, health) = (&self.effective.services, self.backends.health());
                let readmitted = ejection::readmit(now, services, health, self.overrides.current());
                self.overrides.exchange.set_yielding(now, self.file.member.id, readmitted);
            }
        }
    }

    /// Installs this process's first selection of backends, before the first view can make the member active.
    fn start(&mut self, now: Instant) {
        self.overrides.name_services(&self.effective.services);
        self.advertising.follow_drains(now, &self.file, self.overrides.current());
        self.follow_servers();
        let selection = self.backends.select(&self.file, &self.effective.services, true);
        self.core.set_usable(now, &selection.usable);
        self.apply_backends(selection);
        // This prepares the tables of the other sites.
        self.update_backends();
        self.update_advertising(now);
    }

    async fn end(self, mut ended: Ended) -> Ended {
        let broken = self.leave.count_broken(&self.file, &self.core, &*self.forwarder);
        self.advertising.bgp.shut_down().await;
        self.links.peers().shutdown().await;
        self.forwarder.renew_lease(Duration::ZERO);
        self.forwarder.set_lease_grace(Duration::ZERO);
        if let Ended::Left { dropping_for } = &mut ended {
            let (plan, local) = (self.core.planner().plan(), self.file.member.id);
            let peers = self.next_hops.l2_peers();
            if self.file.node_name().is_none() {
                drop_after_leave::install_drop_filter(&self.file, &plan, peers);
            } else if policy::leave::has_successor(self.core.view(), local) {
                *dropping_for = Some(drop_after_leave::install_brief_drop_filter(&self.file, &plan, peers));
            }
        }
        if !self.leave.is_hurried {
            self.advertising.hooks.finish().await;
        }
        if matches!(ended, Ended::Left { .. }) {
            let local = self.file.member.id;
            self.leave.notify_waiters(
                &self.log.name_of(local),
                policy::leave::has_successor(self.core.view(), local),
                broken,
            );
        }
        ended
    }

    // Inputs.

    fn handle_membership_events(&mut self, mut events: VecDeque<MembershipEvent>) -> Option<Ended> {
        while let Some(event) = events.pop_front() {
            if let Some(view) = event.view()
                && let Some(next) = events.iter().find_map(MembershipEvent::view)
                && is_superseded(self.core.view(), view, next)
            {
                continue;
            }
            if let Some(ended) = self.handle_membership(event) {
                return Some(ended);
            }
            self.drain(Instant::now());
        }
        None
    }

    fn handle_membership(&mut self, event: MembershipEvent) -> Option<Ended> {
        match event {
            MembershipEvent::View(view, heard) => {
                if !self.log.is_cut_off() {
                    let rows = self.core.planner().rows.current();
                    self.source.watch_members((self.core.view(), &view), &rows, &heard);
                }
                self.handle_view(view);
            }
            MembershipEvent::PushPull(with, state) => {
                self.ask(vec![with], peer_rpc::PushPull(state), Finished::PushPull)
            }
            MembershipEvent::Counters(counters, echoes_lost) => {
                self.log.counters.membership = counters;
                self.log.counters.echoes_lost = echoes_lost.into_iter().collect();
            }
            MembershipEvent::ClockSet(wall_ms) => self.core.raise_clock(Instant::now(), wall_ms),
            MembershipEvent::Event(MemberEvent::Refused { by, reason }) => {
                return Some(Ended::Refused(reason.message(phalanx_status::named(by))));
            }
            MembershipEvent::Event(MemberEvent::Left) => return Some(Ended::Left { dropping_for: None }),
            MembershipEvent::Event(event) => {
                if matches!(event, MemberEvent::ProbesUnanswered) {
                    self.core.handle_isolation(Instant::now());
                }
                if self.log.handle_member_event(event, self.core.view()) {
                    self.update_lost_nodes();
                }
            }
        }
        None
    }

    fn handle_view(&mut self, view: Arc<View>) {
        self.links.set_view(&view, self.file.member.id);
        self.log.set_view(&view);
        self.advertising.set_view(&view);
        self.catalog.set_view(Arc::clone(&view));
        self.core.handle_view(Instant::now(), view);
        self.exchange_nat_replies(Instant::now());
        self.update_servers();
    }

    // Outputs.

    /// Passes on the pending outputs of the overrides and the core.
    fn drain(&mut self, now: Instant) {
        self.drain_overrides(now);
        self.links.flush(now, &mut self.core);
        while let Some(event) = self.core.poll_event() {
            self.log.handle_core_event(&event, self.core.view());
            match event {
                ControlEvent::Installed(destinations) => {
                    self.next_hops.set_destinations(destinations);
                    self.checkpoint.store(&self.file, &self.effective.services, &self.core, &*self.forwarder);
                }
                ControlEvent::Slots(slots) => self.membership.command(Command::Slots(slots)),
                ControlEvent::Preallocated => self.membership.command(Command::Preallocated),
                ControlEvent::ReadyFor(view) | ControlEvent::StuckFor(view, _) => {
                    self.membership.command(Command::Done(view))
                }
                ControlEvent::ReadyToLeave => self.membership.command(Command::Leave),
                _ => {}
            }
        }
    }

    fn update_advertising(&mut self, now: Instant) {
        self.advertising.update(now, &self.file, &self.effective, self.backends.health(), self.core.view());
    }

    /// Gossips at once if the list of VIPs that this member can advertise has changed.
    fn publish_offer(&mut self) {
        if self.advertising.write_offer(&mut self.metadata) {
            self.publish_metadata();
        }
    }

    fn publish_metadata(&mut self) {
        let counters = self.forwarder.counters();
        self.monitors.check_counters(
            Instant::now(),
            &counters,
            self.file.forwarder.kind,
            self.forwarder.excess(),
        );
        let deferred_to = self.advertising.deferred_to(self.core.view());
        self.metadata.weight = gossiped_weight(WeightInputs {
            wanted: self.effective.weight,
            gossiped: self.metadata.weight,
            is_withdrawing: self.advertising.withdrawal.is_pending(Instant::now()),
            is_demoted: self.reachability.is_demoted(),
            defers: deferred_to.is_some(),
        });
        self.metadata.name.clone_from(&self.file.member.name);
        self.metadata.flows = counters.flows;
        self.metadata.unprotected = self.core.replicator().unprotected() as u64;
        // A member that defers owns no flows, so its own backends must not count as a disagreement.
        self.metadata.backends = deferred_to
            .map_or(Digest(self.effective.configured.backends_digest), |peer| peer.metadata.backends);
        self.metadata.catalog = Some(self.catalog.summary_with(&self.effective.configured));
        self.membership.command(Command::Metadata(self.metadata.clone()));
    }

    fn publish_status(&mut self, now: Instant) {
        self.log.counters.evicted_flows = self.core.evicted_flows();
        self.log.counters.evicted_dormant_flows = self.core.evicted_dormant_flows();
        self.log.counters.probes = self.core.probe_counters();
        self.log.counters.is_behind = self.monitors.check_load(now, &self.core, &self.links);
        let status = Status {
            counters: self.log.counters.clone(),
            lost: self.log.lost().collect(),
            overrides: Arc::clone(self.overrides.current()),
            health: Arc::clone(self.backends.health()),
            unresolved: self.next_hops.unresolved(),
            slow_start: self.backends.slow_start.percents().clone(),
            ..Status::of(now, &self.core, &self.effective)
        };
        self.update_advertising(now);
        self.shared.publish(status, self.file.member.id);
    }

    // Overrides.

    fn drain_overrides(&mut self, now: Instant) {
        if self.overrides.poll_changes(now) {
            self.core.set_blocks(self.overrides.current().blocks(now).map(|(block, _)| block).collect());
            self.update_effective(now);
            self.advertising.follow_drains(now, &self.file, self.overrides.current());
            self.follow_servers();
            self.update_backends();
            self.publish_metadata();
        }
        for peer in self.overrides.exchange.poll_peers() {
            self.ask(
                vec![peer],
                peer_rpc::Overrides::from(self.overrides.current().to_wire(now)),
                Finished::Overrides,
            );
        }
    }

    fn update_effective(&mut self, now: Instant) {
        let (configured, lost) = (Arc::clone(&self.effective.configured), self.log.lost_addresses());
        let effective = Effective::new(configured, self.file.member.id, self.overrides.current(), now, &lost);
        self.effective = self.servers.assign_roles(effective);
    }

    fn update_servers(&mut self) {
        if self.follow_servers() {
            self.update_backends();
        }
    }

    /// Publishes the state of this member's own servers, and takes in those of its peers. Returns true if the backend
    /// tables must be updated.
    fn follow_servers(&mut self) -> bool {
        let (now, services, view) = (Instant::now(), &self.effective.services, self.core.view());
        self.servers.prepare_host(&self.file, services, view);
        let advertiser = &self.shared.advertiser;
        advertiser.set_servers(self.servers.own(&self.file, services, &self.backends));
        let changes = self.servers.follow(now, &self.file, services, view, &advertiser.current());
        if changes.has_new_servers {
            self.rebuilds.queue_reload(NewSource::PeerServers, oneshot::channel().0);
        }
        if changes.has_new_roles {
            self.update_effective(now);
        }
        if changes.has_new_servers || changes.has_new_wait {
            self.update_join_wait();
        }
        changes.reports.is_some_and(|reports| self.backends.set_reports(reports))
            | changes.has_new_servers
            | changes.has_new_roles
    }

    /// Keeps a joining member from becoming active before it picks the backends that its peers do.
    fn update_join_wait(&self) {
        let awaits = self.backends.health().awaits_first_results(&self.effective.services)
            || self.shared.advertiser.current().awaits_offers()
            || *self.servers.peer_servers() != self.effective.configured.peer_servers;
        self.membership.command(Command::AwaitsHealthChecks(awaits));
    }

    /// Forgets a member on an operator's request. Returns true if it was lost.
    fn forget(&mut self, id: MemberId) -> bool {
        let was_lost = self.log.forget(Instant::now(), id);
        if was_lost {
            self.handle_forgotten(id);
        }
        was_lost
    }

    fn handle_forgotten(&mut self, id: MemberId) {
        self.servers.forget(id);
        self.update_lost_nodes();
        self.publish_status(Instant::now());
    }

    /// Drains the Kubernetes nodes of the lost members, and restores the others.
    fn update_lost_nodes(&mut self) {
        if !self.effective.configured.kubernetes.nodes.is_empty() {
            self.update_effective(Instant::now());
            self.update_backends();
        }
    }

    // Leaving.

    fn request_leave(&mut self) {
        let steps = self.leave.sequence.handle_request();
        self.take_leave_steps(steps);
    }

    fn take_leave_steps(&mut self, steps: &[LeaveStep]) {
        for step in steps {
            match step {
                LeaveStep::Withdraw => {
                    let now = Instant::now();
                    let withdrawn = self.advertising.withdraw(now);
                    self.publish_offer();
                    let is_withdrawing = self.advertising.withdrawal.is_pending(now);
                    let steps = self.leave.handle_withdrawn(
                        now,
                        &withdrawn,
                        &self.effective.services,
                        is_withdrawing,
                    );
                    self.take_leave_steps(steps);
                }
                LeaveStep::Transfer => {
                    tracing::info!("leaving the cluster; transferring flows to other members");
                    self.membership.command(Command::BeginLeave);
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
