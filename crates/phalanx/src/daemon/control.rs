//! The control task: passes inputs to the parts that own the member's state, and their outputs on to each other.
//!
//! ```text
//!   MembershipEvent ─┐                       ┌─ Control, Rebuilds, Backends ─► forwarder, next hops
//!   PeerEvent ───────┤                       ├─ OverrideDriver, Reachability, Leave ─► peers, membership
//!   HealthChange ────┼─► ControlDriver ◄────►├─ Advertising ─► ARP, NDP, BGP, routes
//!   Request ─────────┤    (one task)         └─ EventLog, Monitors ─► log, notices, status
//!   Finished ────────┘
//! ```
//! This file decides nothing. Each part is a type in a module below it, and none of them knows the driver.
//!
//! All channels are unbounded. Their senders are either infrequent (views, health changes) or limited by the
//! replicator's windows (frames). Every arm of the `select!` is cancel-safe: each is a channel receive or a sleep.

use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_admin::{Action, Done, LeaveOrder, Refusal};
use phalanx_config::Config;
use phalanx_control::leave_sequence::LeaveStep;
use phalanx_control::nat_reply_exchange::NatReplyExchange;
use phalanx_control::overrides::{OverrideRequest, Subject};
use phalanx_control::peer_replies::{Replies, live_peers};
use phalanx_control::{Control, Event as ControlEvent};
use phalanx_flow::{FlowKey, MemberId};
use phalanx_forwarder::Forwarder;
use phalanx_forwarder::engine::wall_ms;
use phalanx_host::pool_blackhole::PoolBlackhole;
use phalanx_host::{NextHopDriver, drop_after_leave};
use phalanx_membership::{Digest, Event as MemberEvent, MemberState, Metadata, View};
use phalanx_services::{CatalogHandle, Effective};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::membership::{Command, MembershipDriver, MembershipEvent};
use super::operator_request::{FlowFacts, Reply, Request};
use super::peer_rpc::{self, HeldFlow, Incoming, Opaque, OverridesReply};
use super::peers::PeerEvent;
use super::restart_checkpoint;
use super::state_snapshot::{DaemonState, Status};
use super::status::{Rehearsal, Source};

mod actions;
pub(super) mod advertising;
pub(super) mod backends;
mod blocks;
pub(super) mod ejection;
pub(super) mod events;
mod explain;
pub(super) mod inboxes;
pub(super) mod leave;
pub(super) mod links;
pub(super) mod member_servers;
mod name_lookup;
pub(super) mod overrides;
mod peer_results;
pub(super) mod reachability;
pub(super) mod rebuild;
mod reload;
pub(super) mod report;
mod resets;
mod site_drain;

use actions::Actions;
use advertising::Advertising;
use backends::{Backends, Selection};
use events::EventLog;
use inboxes::{Finished, Inboxes, with_waiting};
use leave::Leave;
use links::Links;
use member_servers::MemberServers;
use overrides::{Confirmation, OverrideDriver};
use reachability::Reachability;
use rebuild::{Rebuild, Rebuilds};
use reload::{NewSource, Reload};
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
    /// Runs until the member has left or is refused. `clock` is the runtime that the calling thread drives.
    pub(super) async fn run(mut self, mut inboxes: Inboxes, clock: &Handle) -> Ended {
        let mut ran_at = Instant::now();
        let (mut status_at, mut metadata_at) = (ran_at, ran_at);
        let mut advertised = self.shared.advertiser.subscribe();
        self.start(ran_at);
        loop {
            let sleep = {
                let _clock = clock.enter();
                tokio::time::sleep_until((ran_at + self.core.poll_interval()).into())
            };
            tokio::select! {
                Some(event) = inboxes.membership.recv() => {
                    if let Some(ended) = self.handle_membership(event) {
                        return self.end(ended).await;
                    }
                }
                Some(event) = inboxes.peers.recv() => {
                    // Frames arrive in bursts. Batching lets one round of the replicator serve many of them.
                    with_waiting(event, &mut inboxes.peers).take(PEER_EVENT_BATCH).for_each(|event| self.handle_peer(event));
                    // The forwarder's events are cheaper in one batch per poll interval.
                    let now = Instant::now();
                    if now < ran_at + self.core.poll_interval() {
                        self.drain(now);
                        continue;
                    }
                }
                Some(change) = inboxes.health.recv() => {
                    // The tables are rebuilt once when many backends fail together.
                    let affects_tables = self.backends.handle_changes(with_waiting(change, &mut inboxes.health));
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
            if self
                .leave
                .withdrawn_at
                .is_some_and(|at| !self.advertising.awaits_successor(&self.file, now - at))
            {
                let steps = self.leave.sequence.handle_timeout(now);
                self.take_leave_steps(steps);
            }
            // A node's only member has nothing to hand over, and kube-proxy serves the packets once it has gone.
            if self.leave.sequence.is_requested()
                && self.file.node_name().is_some()
                && self.core.view().members.len() == 1
            {
                return self.end(Ended::Left { dropping_for: None }).await;
            }
            if status_at <= now {
                status_at = now + STATUS_EVERY;
                if self.backends.has_deferred_changes() {
                    self.update_backends();
                }
                self.update_servers();
                self.query_peers(now);
                self.update_reachability(now);
                self.exchange_nat_replies(now);
                self.publish_status(now);
            }
            self.publish_offer();
            if metadata_at <= now {
                metadata_at = now + METADATA_EVERY;
                self.publish_metadata();
                self.core.set_site_delay(self.links.site_delay(self.core.view(), &self.file.member.site));
                self.monitors.check_paths(now, &self.file, self.core.view(), &self.links);
                self.log.expire_warnings(now);
                self.monitors.check_view(
                    now,
                    self.core.view(),
                    &self.metadata,
                    &self.shared.advertiser.current(),
                );
                if self.log.forget_lost(now) {
                    self.update_lost_nodes();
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
        self.follow_servers();
        let selection = self.backends.select(&self.file, &self.effective.services);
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
            } else if leave::has_successor(self.core.view(), local) {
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
                leave::has_successor(self.core.view(), local),
                broken,
            );
        }
        ended
    }

    // Inputs.

    fn handle_membership(&mut self, event: MembershipEvent) -> Option<Ended> {
        match event {
            MembershipEvent::View(view, heard) => {
                self.source.watch_members(
                    (self.core.view(), &view),
                    &self.core.planner().rows.current(),
                    &heard,
                );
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
                return Some(Ended::Refused(reason.message(by)));
            }
            MembershipEvent::Event(MemberEvent::Left) => return Some(Ended::Left { dropping_for: None }),
            MembershipEvent::Event(event) => {
                if matches!(event, MemberEvent::ProbesUnanswered) {
                    self.core.handle_isolation(Instant::now());
                }
                if self.log.handle_member_event(event) {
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

    fn handle_peer(&mut self, event: PeerEvent) {
        let now = Instant::now();
        match event {
            PeerEvent::Connected(peer, link) => {
                self.links.handle_connected(peer, link);
                self.core.handle_connected(now, peer);
                self.overrides.exchange.handle_connected(peer);
                self.query_peers(now);
            }
            PeerEvent::Disconnected(peer, link) => {
                if self.links.handle_disconnected(peer, link) {
                    self.core.handle_disconnected(now, peer);
                    self.overrides.exchange.handle_disconnected(peer);
                }
            }
            PeerEvent::Frame(from, link, bytes) => {
                self.links.receive(now, from, link, &bytes, &mut self.core)
            }
            PeerEvent::Request { from, body, reply } => match Incoming::decode(&body, reply) {
                Ok(request) => self.answer_peer(now, from, request),
                Err(error) => tracing::debug!(%error, "cannot decode peer request"),
            },
        }
    }

    fn answer_peer(&mut self, now: Instant, from: MemberId, request: Incoming) {
        let services = &self.effective.services;
        match request {
            Incoming::PushPull(request, reply) => {
                self.membership.command(Command::PushPull(request.0, reply.into_sender()))
            }
            Incoming::Flow(peer_rpc::Flow(client, vip, protocol), reply) => {
                let key = FlowKey::new(protocol, (client.ip(), client.port()), (vip.ip(), vip.port()));
                reply.send(&key.and_then(|key| self.forwarder.get(&key)).map(|record| HeldFlow::of(&record)));
            }
            Incoming::Serves(request, reply) => {
                reply.send(&self.reachability.serves(&request.0, services, &self.backends, &self.next_hops));
            }
            Incoming::Overrides(request, reply) => {
                self.overrides.exchange.handle_request(now, request.into());
                self.drain_overrides(now);
                let (own, stored) = (self.overrides.current().to_wire(now), self.overrides_in_force());
                tokio::spawn(async move { reply.send(&OverridesReply::new(own, stored.await.err())) });
            }
            Incoming::Votes(request, reply) => {
                reply.send(&resets::votes(&request.0, services, self.backends.health()))
            }
            Incoming::CheckResults(_, reply) => reply.send(&peer_results::of(self.backends.health())),
            Incoming::Offer(_, reply) => reply.send(self.shared.advertiser.current().offer()),
            Incoming::Usage(request, reply) => self.source.answer_census(request.0, reply),
            Incoming::Catalog(request, reply) => {
                self.catalog.handle_request(from, request.0, &self.effective.configured, reply.into_sender())
            }
            Incoming::Connections(request, reply) => {
                self.source.answer_connections(request.0, request.1, reply)
            }
            Incoming::TopClients(request, reply) => {
                self.source.answer_top_clients(request.0, (request.1, request.2), reply)
            }
            Incoming::Handshakes(request, reply) => self.source.answer_handshakes(request.0, reply),
            Incoming::Problems(_, reply) => self.source.answer_problems(reply),
            Incoming::Events(request, reply) => self.source.answer_events(request.0.0, reply),
            Incoming::Failover(request, reply) => {
                reply.send(&self.source.failover_share(MemberId(request.0)))
            }
            Incoming::Examine(request, reply) => self.source.answer_examine(request.0, reply),
            Incoming::DescribeHost(_, reply) => self.source.answer_describe_host(reply),
            Incoming::WatchProbes(request, reply) => self.source.answer_watch_probes(request.0, reply),
            Incoming::NatReplies(_, reply) => {
                reply.send(&self.nat_replies.own_list().map(|(digest, list)| (digest, list.to_vec())));
            }
        }
    }

    fn handle_finished(&mut self, finished: Finished) {
        let now = Instant::now();
        match finished {
            Finished::PushPull(replies) => {
                for (with, reply) in replies {
                    match reply {
                        Ok(Opaque(state)) => self.membership.command(Command::PushPullReply(state)),
                        Err(error) => tracing::debug!(%with, %error, "push-pull request failed"),
                    }
                }
            }
            Finished::Overrides(replies) => {
                for (peer, reply) in replies {
                    self.overrides.exchange.handle_reply(
                        now,
                        peer,
                        reply.map(OverridesReply::into_overrides),
                    );
                }
            }
            Finished::Votes(replies) => {
                if self.backends.resets.handle_votes(now, &replies, self.overrides.current()) {
                    self.update_backends();
                }
                let has_answered = replies.iter().filter(|(_, reply)| reply.is_ok()).count();
                let is_member_missing =
                    has_answered + 1 < self.core.view().members.len() || self.log.lost().next().is_some();
                let drains = self.backends.poll_drains(is_member_missing);
                if !drains.is_empty() {
                    self.overrides.exchange.set(now, wall_ms(), self.file.member.id, drains);
                    self.overrides.exchange.share();
                }
            }
            Finished::CheckResults(replies) => self.backends.adopt(replies),
            Finished::Serves(replies) => self.reachability.demotion.handle_replies(replies),
            Finished::NatReplies(replies) => {
                for (digest, list) in replies.into_iter().filter_map(|(_, reply)| reply.ok().flatten()) {
                    self.nat_replies.handle_list(now, digest, list);
                    self.exchange_nat_replies(now);
                }
            }
            Finished::Rebuild(rebuild) => self.finish_rebuild(*rebuild),
        }
    }

    fn handle_request(&mut self, request: Request) {
        match request {
            Request::Reload(config, reply) => self.rebuilds.queue_reload(NewSource::File(config), reply),
            Request::Install(applied, reply) => {
                self.rebuilds.queue_reload(NewSource::Applied(applied), reply)
            }
            Request::Kubernetes(services, reply) => {
                self.rebuilds.queue_reload(NewSource::Kubernetes(services), reply)
            }
            Request::ReloadRefused(error) => self.log.count_refused_reload(&error),
            Request::Leave => self.request_leave(),
            Request::Act(action, reply) => self.act(action, reply),
            Request::Eject(key, failing) => {
                if let Some(service) = self.effective.services.iter().find(|service| service.key() == key) {
                    let (now, health) = (Instant::now(), self.backends.health());
                    let drains = ejection::eject(now, service, &failing, health, self.overrides.current());
                    self.overrides.exchange.set_yielding(now, self.file.member.id, drains);
                }
            }
            Request::TestPaths(request) => self.membership.command(Command::TestPaths(request)),
            Request::Explain(key, reply) => {
                drop(reply.send(FlowFacts::of(
                    &self.core,
                    &self.file.cluster,
                    &self.effective.services,
                    &key,
                )));
            }
        }
        self.begin_rebuild();
    }

    /// Performs or refuses an operator's action. The reply may be delayed until the action completes.
    fn act(&mut self, action: Action, reply: Reply) {
        let actions = self.actions();
        let prepared = match action {
            Action::Leave(order) => {
                return match self.order_leave(&order) {
                    Ok(done) if order.dry_run => {
                        let subjects = vec![Subject::Member(self.file.member.id.0)];
                        self.rehearse(
                            Rehearsal { subjects, has_deadline: false, exits: true, warnings: done.warnings },
                            reply,
                        );
                    }
                    Ok(_) if order.wait => self.leave.add_waiter(reply),
                    result => drop(reply.send(result)),
                };
            }
            Action::Drain(order) => match actions.prepare_drain(&order, &self.shared.advertiser.current()) {
                Ok((requests, Done { warnings, .. })) if order.dry_run => {
                    let subjects = requests.into_iter().map(|request| request.subject).collect();
                    let has_deadline = order.deadline_ms.is_some();
                    return self
                        .rehearse(Rehearsal { subjects, has_deadline, exits: false, warnings }, reply);
                }
                prepared => prepared,
            },
            Action::Undrain(order) => actions.prepare_undrain(&order),
            Action::Weight(order) => actions.prepare_weight(&order),
            Action::Block(order) => actions.prepare_block(&order),
            Action::Unblock(order) => actions.prepare_unblock(&order),
        };
        match prepared {
            Ok((requests, done)) => self.set_overrides(requests, done, reply),
            Err(refusal) => drop(reply.send(Err(refusal))),
        }
    }

    fn actions(&self) -> Actions<'_> {
        Actions {
            local: self.file.member.id,
            view: self.core.view(),
            effective: &self.effective,
            exchange: &self.overrides.exchange,
            health: self.backends.health(),
            log: &self.log,
        }
    }

    fn rehearse(&self, rehearsal: Rehearsal, reply: Reply) {
        let forecast = Arc::clone(&self.source).forecast(rehearsal);
        tokio::spawn(async move { drop(reply.send(Ok(forecast.await))) });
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

    /// Sends a request to `members`. Their replies return through [`Self::handle_finished`].
    fn ask<R: peer_rpc::Request + 'static>(
        &self,
        members: Vec<MemberId>,
        request: R,
        then: fn(Replies<R::Reply>) -> Finished,
    ) {
        let (replies, finished) = (self.links.peers().ask_all(members, request), self.finished.clone());
        tokio::spawn(async move { drop(finished.send(then(replies.await))) });
    }

    /// Asks the peers about the health of backends, if that is due.
    fn query_peers(&mut self, now: Instant) {
        if let Some(peer) = self.backends.peer_results.poll_peer(&self.links.connected()) {
            self.ask(vec![peer], peer_rpc::CheckResults(), Finished::CheckResults);
        }
        if let Some(backends) = self.backends.resets.poll_query(now) {
            self.ask(
                live_peers(self.core.view(), self.file.member.id),
                peer_rpc::Votes(backends),
                Finished::Votes,
            );
        }
    }

    fn update_reachability(&mut self, now: Instant) {
        let wants_flows = !self.core.leaving() && self.effective.weight > 0;
        let (services, view) = (&self.effective.services, self.core.view());
        let outage = self.reachability.find_outage(now, services, &self.backends, &self.next_hops);
        let before = self.reachability.demotion.state();
        self.reachability.demotion.handle_outage(now, outage, view, self.file.member.id, wants_flows);
        if self.reachability.report(before, services, self.backends.health()) {
            self.publish_metadata();
        }
        if let Some((members, services)) = self.reachability.demotion.poll_query(now) {
            self.ask(members, peer_rpc::Serves(services), Finished::Serves);
        }
    }

    /// Gossips a change of this member's list of NAT backends, and requests the peers' unknown lists.
    fn exchange_nat_replies(&mut self, now: Instant) {
        self.nat_replies.set_own(self.core.nat_replies());
        let others = self.core.view().members.iter().filter(|member| member.id != self.file.member.id);
        let digests: Vec<_> =
            others.filter_map(|member| Some((member.id, member.metadata.nat_replies?))).collect();
        for member in self.nat_replies.handle_digests(now, &digests) {
            self.ask(vec![member], peer_rpc::NatReplies(), Finished::NatReplies);
        }
        if let Some(union) = self.nat_replies.poll_union() {
            self.core.set_peer_nat_replies(now, union);
        }
        if self.metadata.nat_replies != self.nat_replies.digest() {
            self.metadata.nat_replies = self.nat_replies.digest();
            self.publish_metadata();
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
        self.monitors.check_counters(Instant::now(), &counters);
        // As in a leave, the flows move only once their packets enter elsewhere.
        let is_too_early = self.advertising.is_site_withdrawing(Instant::now());
        let weight = if is_too_early { self.metadata.weight } else { self.effective.weight };
        self.metadata.weight = self.reachability.demotion.state().weight(weight);
        self.metadata.name.clone_from(&self.file.member.name);
        self.metadata.flows = counters.flows;
        self.metadata.unprotected = self.core.replicator().unprotected() as u64;
        self.metadata.backends = Digest(self.effective.configured.backends_digest);
        // A member that defers owns no flows, and its own backends must not count as a disagreement.
        if let Some(fitter) = self.advertising.deferred_to(self.core.view()) {
            (self.metadata.weight, self.metadata.backends) = (0, fitter.metadata.backends);
        }
        self.metadata.catalog = Some(self.catalog.summary_with(&self.effective.configured));
        self.membership.command(Command::Metadata(self.metadata.clone()));
    }

    fn publish_status(&mut self, now: Instant) {
        self.log.counters.evicted_flows = self.core.evicted_flows();
        self.log.counters.is_behind = self.monitors.check_load(now, &self.core, &self.links);
        let status = Status {
            counters: self.log.counters.clone(),
            lost: self.log.lost().collect(),
            overrides: Arc::clone(self.overrides.current()),
            health: Arc::clone(self.backends.health()),
            unresolved: self.next_hops.unresolved(),
            ..Status::of(now, &self.core, &self.effective)
        };
        self.update_advertising(now);
        self.shared.publish(status, self.file.member.id);
    }

    // Overrides.

    /// Sets overrides, sends them to all members, and replies when they are in force here and each has answered or
    /// timed out.
    fn set_overrides(&mut self, requests: Vec<OverrideRequest>, mut done: Done, reply: Reply) {
        let (now, local) = (Instant::now(), self.file.member.id);
        done.warnings.extend(self.overrides.warn_of_shortened(now, &requests));
        self.overrides.exchange.set(now, wall_ms(), local, requests);
        self.drain_overrides(now);
        let confirmation = Confirmation::new(self.core.view(), local, &self.log);
        let request = peer_rpc::Overrides::from(self.overrides.current().to_wire(now));
        let replies = self.links.peers().ask_all(confirmation.members(), request);
        let (stored, finished) = (self.overrides_in_force(), self.finished.clone());
        tokio::spawn(async move {
            let replies = replies.await;
            done.warnings.extend(confirmation.warnings(stored.await, &replies));
            let _ = reply.send(Ok(done));
            let _ = finished.send(Finished::Overrides(replies));
        });
    }

    /// Completes when the current overrides are in force, with the result of storing them.
    fn overrides_in_force(&self) -> impl Future<Output = Result<(), String>> + use<> {
        let (in_force, saved) = (self.rebuilds.in_force(), self.overrides.saved());
        async move {
            in_force.await;
            saved.await
        }
    }

    fn drain_overrides(&mut self, now: Instant) {
        if self.overrides.poll_changes(now) {
            self.core.set_blocks(self.overrides.current().blocks(now).map(|(block, _)| block).collect());
            self.update_effective(now);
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
        // A weight of 0 in the file makes a director, whose purpose is to receive traffic.
        let overrides = self.overrides.current();
        let is_site_drained = overrides.is_site_drained(now, &self.file.member.site);
        advertiser.set_drained(is_site_drained || overrides.weight_of(now, self.file.member.id, 1) == 0);
        self.advertising.set_site_drained(now, is_site_drained);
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

    /// Drains the Kubernetes nodes of the lost members, and restores the others.
    fn update_lost_nodes(&mut self) {
        if !self.effective.configured.kubernetes.nodes.is_empty() {
            self.update_effective(Instant::now());
            self.update_backends();
        }
    }

    // Rebuilds and reloads. The module `rebuild` has the sequence.

    /// Has the backend tables updated from the effective services and their health.
    fn update_backends(&mut self) {
        self.rebuilds.request();
        self.backends.forget_deferred_changes();
        self.begin_rebuild();
    }

    fn begin_rebuild(&mut self) {
        while let Some(job) = self.rebuilds.poll_job() {
            let (selection, reload) = match job {
                rebuild::Job::Backends => (self.backends.select(&self.file, &self.effective.services), None),
                rebuild::Job::Reload(new, reply) => {
                    let is_of_file = matches!(new, NewSource::File(_));
                    match self.begin_reload(new) {
                        Ok((reload, selection)) => (selection, Some((reload, reply))),
                        Err(error) => {
                            let _ = reply.send(Err(reload::refuse(is_of_file, &error, &mut self.log)));
                            continue;
                        }
                    }
                }
            };
            let services = reload.as_ref().map(|(reload, _)| &reload.planned[..]);
            let draft = self.core.draft(Instant::now(), services, &selection.usable, &selection.by_site);
            let rebuild = self.rebuilds.begin(selection, draft, self.backends.take_unreported(), reload);
            let (forwarder, finished) = (Arc::clone(&self.forwarder), self.finished.clone());
            tokio::task::spawn_blocking(move || {
                forwarder.prepare(&rebuild.draft);
                let _ = finished.send(Finished::Rebuild(Box::new(rebuild)));
            });
        }
    }

    /// Runs the steps of a reload that can fail before its tables are built, and selects its backends.
    fn begin_reload(&mut self, new: NewSource) -> anyhow::Result<(Reload, Selection)> {
        let (now, local, view) = (Instant::now(), self.file.member.id, self.core.view());
        let reload =
            Reload::new(&self.file, &self.effective.configured, new, view, self.servers.peer_servers())?;
        let (configured, lost) = (Arc::clone(&reload.configured), self.log.lost_addresses());
        let effective = self.servers.assign_roles(Effective::new(
            configured,
            local,
            self.overrides.current(),
            now,
            &lost,
        ));
        let is_joining = view.get(local).is_none_or(|own| own.state == MemberState::Joining);
        let selection = self.backends.select_for_reload(&reload.file, &effective.services, is_joining)?;
        Ok((reload, selection))
    }

    /// Puts a rebuild in force, and begins the next one if anything has changed meanwhile.
    fn finish_rebuild(&mut self, rebuild: Rebuild) {
        let Rebuild { selection, draft, includes, unreported, reload } = rebuild;
        crate::malloc_arenas::trim_after_rebuild(draft.plan.services.len());
        self.backends.report_changes(unreported, self.overrides.current());
        let (reload, reply) = reload.unzip();
        let result = if let Some(reload) = reload {
            let is_of_file = reload.is_of_file;
            self.finish_reload(reload, selection)
                .map_err(|error| reload::refuse(is_of_file, &error, &mut self.log))
        } else {
            self.apply_backends(selection);
            Ok(())
        };
        drop(draft);
        if result.is_ok() {
            // Publish first, so that a client that reads the status right after its command sees the change.
            self.publish_status(Instant::now());
        }
        self.rebuilds.finish(result.is_ok().then_some(includes));
        if let Some(reply) = reply {
            let _ = reply.send(result);
        }
        self.begin_rebuild();
    }

    /// Puts a reload in force. After an error nothing has changed.
    fn finish_reload(&mut self, reload: Reload, selection: Selection) -> anyhow::Result<()> {
        let (now, new) = (Instant::now(), Arc::clone(&reload.configured));
        self.core.reconfigure(now, &reload.planned, &selection.usable)?;
        let old_file = std::mem::replace(&mut self.file, Arc::clone(&reload.file));
        let old = std::mem::replace(&mut self.effective.configured, Arc::clone(&new));
        self.overrides.handle_reload(now, self.file.member.id, &old, &new, reload.is_of_file);
        self.servers.set_cookie(reload.keys.cookies().next().unwrap_or_default());
        self.servers.prepare_host(&self.file, &new.services, self.core.view());
        self.backends.reload_checks(&new.services);
        if !Arc::ptr_eq(&old.kubernetes, &new.kubernetes) {
            self.monitors.handle_kubernetes_change(now);
            self.core.end_flows_of(new.kubernetes.terminated_since(&old.kubernetes));
        }
        self.update_effective(now);
        self.apply_backends(selection);
        if self.follow_servers() {
            self.rebuilds.request();
        }
        self.exchange_nat_replies(now);
        self.membership.command(Command::SharedSettings(self.file.shared_settings(&new.services)));
        if reload.is_of_file {
            if let Some(blackhole) = &mut self.blackhole {
                blackhole.update(&self.file);
            }
            if old_file.forwarder.syn_flood_rate != self.file.forwarder.syn_flood_rate {
                self.forwarder.set_syn_flood_rate(self.file.forwarder.syn_flood_rate);
            }
            // Gossip first: it decrypts with every key of the file, so the order among members does not matter.
            self.membership.command(Command::Keys(reload.keys.clone()));
            if old_file.cluster.keys != self.file.cluster.keys {
                self.core.set_keys(&reload.keys);
            }
            self.advertising.set_keys(&reload.keys);
        }
        self.publish_metadata();
        reload.report_applied(&mut self.log);
        Ok(())
    }

    fn apply_backends(&mut self, selection: Selection) {
        let now = Instant::now();
        self.backends.apply(
            now,
            selection,
            &self.effective.services,
            self.overrides.current(),
            &mut self.core,
        );
        let outside_kubernetes =
            &self.effective.services[..self.effective.configured.outside_kubernetes().len()];
        self.servers.bypass_failed_server(outside_kubernetes, self.backends.health());
        let has_servers = outside_kubernetes.iter().any(|service| service.on_members.is_some());
        self.membership.command(Command::KeepsLeaseInPair(has_servers));
        self.update_join_wait();
        self.query_peers(now);
    }

    // Leaving.

    fn order_leave(&mut self, order: &LeaveOrder) -> Result<Done, Refusal> {
        let local = self.file.member.id;
        let has_successor = leave::has_successor(self.core.view(), local);
        let done = self.leave.check(
            order,
            &self.log.name_of(local),
            has_successor,
            &self.shared.advertiser.current(),
        )?;
        if !self.leave.sequence.is_requested() && !order.force {
            self.actions().refuse_last_server(local)?;
        }
        if !self.leave.sequence.is_requested() && !order.dry_run {
            self.request_leave();
        }
        Ok(done)
    }

    fn request_leave(&mut self) {
        let steps = self.leave.sequence.handle_request();
        self.take_leave_steps(steps);
    }

    fn take_leave_steps(&mut self, steps: &[LeaveStep]) {
        for step in steps {
            match step {
                LeaveStep::Withdraw => {
                    let withdrawn = self.advertising.withdraw();
                    self.publish_offer();
                    let steps =
                        self.leave.handle_withdrawn(Instant::now(), &withdrawn, &self.effective.services);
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
