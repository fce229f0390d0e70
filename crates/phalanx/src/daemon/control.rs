//! The control task: drives [`phalanx_control::Control`] with events from membership, peers, health checks and the
//! operator.
//!
//! ```text
//!   MembershipEvent ─┐                        ┌─► forwarder: plans, tables (by the core itself)
//!   PeerEvent ───────┼─► ControlDriver ───────┤
//!   HealthChange ────┤   (one task) owns      ├─► Peers: frames
//!   Request ─────────┘   the Control core     └─► next hops, membership, status
//! ```
//! All channels are unbounded. Their senders are either infrequent (views, health changes) or limited by the
//! replicator's windows (frames). Every arm of the `select!` is cancel-safe: each is a channel receive or a sleep.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_control::Control;
use phalanx_flow::{FlowKey, MemberId};
use phalanx_forwarder::Forwarder;
use phalanx_membership::{Metadata, View};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::membership::{Command, MembershipDriver, MembershipEvent};
use super::operator_request::{FlowFacts, Reply, Request};
use super::peer_rpc::{HeldFlow, PeerRequest, answer};
use super::peers::{Link, Peer, PeerEvent, Peers};
use super::restart_checkpoint;
use super::state_snapshot::{DaemonState, DriverCounters};
use phalanx_advertise::L2Announcer;
use phalanx_advertise::{Routes, WITHDRAWN_FOR};
use phalanx_config::{Config, ServiceSpec};
use phalanx_health::{HealthChange, HealthDriver, HealthTable};
use phalanx_host::NextHopDriver;
use phalanx_services::{CatalogHandle, Configured, OverrideStore};
use phalanx_status::{OverloadMonitor, SynFloodMonitor, TableFullMonitor};

mod actions;
mod advertising;
mod backends;
mod events;
mod explain;
mod name_lookup;
mod nat_replies;
mod overrides;
mod reachability;
mod rebuild;
mod reload;
mod report;
mod resets;

pub use backends::services;
use overrides::OverrideSync;
use reachability::Reachability;
use reload::NewSource;

/// The refresh intervals of the admin API's status and of the gossiped metadata.
const STATUS_EVERY: Duration = Duration::from_millis(250);
const METADATA_EVERY: Duration = Duration::from_secs(1);

/// Frames for a peer are sent without waiting for the rest of the flush once they have this size.
const JOINED_BYTES: usize = 16 << 10;

/// The reason why the control task ended.
#[derive(Debug)]
pub enum End {
    /// The member left the cluster.
    Left,
    /// The cluster refused this member, for the given reason.
    Refused(String),
}

/// Everything the control task owns.
pub struct ControlDriver {
    /// The effective configuration, with overrides applied.
    pub config: Config,
    /// The values of the configuration file and the catalog, without overrides.
    pub configured: Arc<Configured>,
    /// The service catalog.
    pub catalog: CatalogHandle,
    /// Writes the overrides to the state directory.
    pub override_store: OverrideStore,
    /// The sans-io control logic.
    pub core: Control,
    /// The forwarder, which handles the packets.
    pub forwarder: Arc<dyn Forwarder>,
    /// Resolves the next hops to members and backends.
    pub next_hops: NextHopDriver,
    /// The QUIC connections to other members.
    pub peers: Peers,
    /// Runs the gossip protocol that tracks the cluster's members.
    pub membership: MembershipDriver,
    /// The metadata that this member gossips about itself.
    pub metadata: Metadata,
    /// The state shared with the admin API.
    pub shared: Arc<DaemonState>,
    /// Answers the peers that count connections.
    pub source: Arc<super::status::Source>,
    /// Runs the backend health checks.
    pub checks: HealthDriver,
    /// The kernel routes that advertise the VIPs, if `member.route_table` is set.
    pub routes: Option<Routes>,
    /// The ARP and NDP responder for the VIPs, if `member.answer_arp` is set.
    pub l2_announcer: Option<L2Announcer>,
    /// The health of the backends.
    pub health: Arc<HealthTable>,
    /// The control task's private state.
    pub state: State,
}

/// The private state of the control task.
#[derive(Default)]
pub struct State {
    links: HashMap<MemberId, Link>,
    /// Recent warnings, and when each last occurred.
    warnings: BTreeMap<String, Instant>,
    /// Problems that the view currently shows, by notice topic, and when each began.
    view_problems: BTreeMap<String, Instant>,
    /// When the services from Kubernetes last changed.
    kubernetes_changed_at: Option<Instant>,
    /// The restart checkpoint that was last stored with the forwarder's flow table.
    checkpoint: Vec<u8>,
    counters: DriverCounters,
    reach: Reachability,
    /// The members that failed without leaving gracefully, each with the time at which gossip confirmed it dead.
    lost: BTreeMap<MemberId, Instant>,
    /// When each peer's refusal of records was last logged.
    peer_full_logged: HashMap<MemberId, Instant>,
    /// The addresses of all members seen, including those that are gone.
    addresses: HashMap<MemberId, IpAddr>,
    /// A backend in use has passed its first check, which `health` does not show yet.
    is_health_stale: bool,
    /// The names under which services are reported as failing open.
    fail_open_reported: HashMap<phalanx_forwarder::ServiceKey, String>,
    /// The names of the services that have a warning because they use their spares.
    spares_reported: BTreeSet<String>,
    resets: resets::Resets,
    nat_replies: nat_replies::NatReplies,
    rebuilds: rebuild::Rebuilds,
    /// A copy of the services for other tasks. A reload or an override clears it.
    shared_services: Option<Arc<Vec<ServiceSpec>>>,
    table_full: TableFullMonitor,
    syn_flood: SynFloodMonitor,
    overload: OverloadMonitor,
    /// When to begin leaving. It is set when the VIPs are withdrawn.
    leaves_at: Option<Instant>,
    /// The VIPs that no other member could advertise when this one withdrew them.
    abandoned_vips: BTreeSet<IpAddr>,
    /// The admin API clients that wait for the result of this member's graceful leave.
    leave_waiters: Vec<Reply>,
    exchange: OverrideSync,
}

/// The channels the control task listens on.
pub struct Inboxes {
    /// Events from the membership driver.
    pub membership: mpsc::UnboundedReceiver<MembershipEvent>,
    /// Messages and connection events from other members.
    pub peers: mpsc::UnboundedReceiver<PeerEvent>,
    /// Changes in the backends' health.
    pub health: mpsc::UnboundedReceiver<HealthChange>,
    /// Requests from the operator.
    pub requests: mpsc::UnboundedReceiver<Request>,
}

impl ControlDriver {
    /// Runs until the member has left or is refused. `clock` is the runtime that the calling thread drives.
    pub async fn run(mut self, mut inboxes: Inboxes, clock: &Handle) -> End {
        let (reply_sender, mut replies) = mpsc::unbounded_channel();
        let mut status_at = Instant::now();
        let mut metadata_at = Instant::now();
        // The advertiser must know the backends before the first view can make this member active.
        self.update_advertiser(status_at);
        let mut ran_at = Instant::now();
        loop {
            let sleep = {
                let _clock = clock.enter();
                tokio::time::sleep_until((ran_at + self.core.poll_interval()).into())
            };
            tokio::select! {
                Some(event) = inboxes.membership.recv() => {
                    if let Some(end) = self.handle_membership(event, &reply_sender) {
                        return self.end(end).await;
                    }
                }
                Some(event) = inboxes.peers.recv() => {
                    self.handle_peer(event);
                    // Frames arrive in bursts. Batching lets one round of the replicator serve many of them.
                    for _ in 0..256 {
                        match inboxes.peers.try_recv() {
                            Ok(event) => self.handle_peer(event),
                            Err(_) => break,
                        }
                    }
                    // The forwarder's events are cheaper in one batch per poll interval.
                    let now = Instant::now();
                    if now < ran_at + self.core.poll_interval() {
                        self.drain(now);
                        continue;
                    }
                }
                Some(reply) = replies.recv() => self.membership.command(Command::PushPullReply(reply)),
                Some(change) = inboxes.health.recv() => self.handle_health(change, &mut inboxes.health),
                Some(replies) = self.state.resets.inbox.recv() => self.handle_votes(&replies),
                Some(answers) = self.state.exchange.inbox.recv() => self.handle_sync_results(answers),
                Some(Ok(rebuild)) = self.state.rebuilds.running.join_next() => self.finish_rebuild(rebuild),
                Some(Ok(list)) = self.state.nat_replies.requests.join_next() => self.handle_nat_replies(list),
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
            if self.state.leaves_at.is_some_and(|at| at <= now) {
                self.begin_leave();
            }
            if status_at <= now {
                status_at = now + STATUS_EVERY;
                self.poll_health(now);
                self.update_reachability(now);
                self.exchange_nat_replies(now);
                self.publish_status(now);
            }
            self.publish_offer();
            if metadata_at <= now {
                metadata_at = now + METADATA_EVERY;
                self.publish_metadata();
                self.check_paths(now);
                self.report_view_problems(now);
                self.forget_lost(now);
                self.poll_overrides(now);
            }
        }
    }

    async fn end(mut self, end: End) -> End {
        let broken = self.count_broken_on_exit();
        self.peers.shutdown().await;
        self.forwarder.renew_lease(Duration::ZERO);
        self.forwarder.set_lease_grace(Duration::ZERO);
        if matches!(end, End::Left) {
            phalanx_host::drop_after_leave::install_drop_filter(
                &self.config,
                &self.core.planner().plan(),
                self.next_hops.l2_peers(),
            );
            self.notify_leave_waiters(broken);
        }
        end
    }

    // Handling of membership events.

    fn handle_membership(
        &mut self,
        event: MembershipEvent,
        replies: &mpsc::UnboundedSender<Vec<u8>>,
    ) -> Option<End> {
        match event {
            MembershipEvent::View(view) => self.handle_view(view),
            MembershipEvent::PushPull(with, request) => {
                let (peers, replies) = (self.peers.clone(), replies.clone());
                tokio::spawn(async move {
                    let Ok(body) = postcard::to_stdvec(&PeerRequest::PushPull(request)) else { return };
                    match peers.request(with, &body).await {
                        Ok(reply) => drop(replies.send(reply)),
                        Err(error) => {
                            tracing::debug!(%with, error = format!("{error:#}"), "push-pull request failed")
                        }
                    }
                });
            }
            MembershipEvent::Counters(counters, echoes_lost) => {
                self.state.counters.membership = counters;
                self.state.counters.echoes_lost = echoes_lost.into_iter().collect();
            }
            MembershipEvent::ClockSet(wall_ms) => self.core.raise_clock(Instant::now(), wall_ms),
            MembershipEvent::Event(event) => return self.handle_member_event(event),
        }
        None
    }

    fn handle_view(&mut self, view: Arc<View>) {
        let local = self.config.member.id;
        let peers: Vec<Peer> = view
            .members
            .iter()
            .filter(|member| member.id != local && member.known)
            .filter_map(|member| {
                Some(Peer {
                    id: member.id,
                    address: member.metadata.transfer_address?,
                    fingerprint: member.metadata.fingerprint,
                })
            })
            .collect();
        self.peers.set_peers(&peers);
        self.state.addresses.extend(view.members.iter().map(|member| (member.id, member.address.ip())));
        self.shared.advertiser.set_view(&view);
        self.catalog.set_view(Arc::clone(&view));
        self.fetch_offers();
        if let Some(l2_announcer) = &self.l2_announcer {
            l2_announcer.set_view(Arc::clone(&view));
        }
        self.core.handle_view(Instant::now(), view);
        self.exchange_nat_replies(Instant::now());
    }

    // Handling of events from other members.

    fn handle_peer(&mut self, event: PeerEvent) {
        let now = Instant::now();
        match event {
            PeerEvent::Connected(peer, link) => {
                tracing::debug!(%peer, "peer connected");
                self.state.links.insert(peer, link);
                self.core.handle_connected(now, peer);
                self.sync_new_peer(now, peer);
            }
            PeerEvent::Disconnected(peer, link) => {
                if self.state.links.get(&peer) == Some(&link) {
                    self.state.links.remove(&peer);
                    self.core.handle_disconnected(now, peer);
                }
            }
            PeerEvent::Frame(from, link, bytes) => {
                if self.state.links.get(&from) == Some(&link)
                    && let Err(error) = self.core.handle_data(now, from, &bytes)
                {
                    tracing::warn!(%from, %error, "invalid replication data from peer; reconnecting");
                    self.peers.reset(from);
                }
            }
            PeerEvent::Request { from, body, reply } => match postcard::from_bytes(&body) {
                Ok(PeerRequest::PushPull(request)) => {
                    self.membership.command(Command::PushPull(request, reply))
                }
                Ok(PeerRequest::Flow { source, destination, protocol }) => {
                    let held = FlowKey::new(
                        protocol,
                        (source.ip(), source.port()),
                        (destination.ip(), destination.port()),
                    )
                    .and_then(|key| self.forwarder.get(&key))
                    .map(|record| HeldFlow::of(&record));
                    answer(reply, &held);
                }
                Ok(PeerRequest::Overrides(records)) => self.handle_peer_overrides(records, &body, reply),
                Ok(PeerRequest::Health(backends)) => answer(reply, &self.votes(&backends)),
                Ok(PeerRequest::Serves(services)) => answer(reply, &self.serves(&services)),
                Ok(PeerRequest::Offer) => answer(reply, &**self.shared.advertiser.current().offer()),
                Ok(PeerRequest::Usage(absent)) => self.source.answer_census(absent, reply),
                Ok(PeerRequest::Catalog(request)) => self.catalog.handle_request(from, request, reply),
                Ok(PeerRequest::Connections(absent, selection)) => {
                    self.source.answer_connections(absent, selection, reply)
                }
                Ok(PeerRequest::NatReplies) => answer(reply, &self.state.nat_replies.exchange.own_list()),
                Err(error) => tracing::debug!(%error, "cannot decode peer request"),
            },
        }
    }

    // Handling of operator requests.

    fn handle_request(&mut self, request: Request) {
        match request {
            Request::Reload(config, reply) => self.reload(NewSource::File(config), reply),
            Request::Install(applied, reply) => self.reload(NewSource::Applied(applied), reply),
            Request::Kubernetes(services, reply) => self.reload(NewSource::Kubernetes(services), reply),
            Request::ReloadRefused(error) => {
                self.state.counters.reloads_refused += 1;
                self.add_to_history(phalanx_admin::ChangeLevel::Error, &format!("reload refused: {error}"));
            }
            Request::Leave => self.leave(),
            Request::Act(action, reply) => self.act(action, reply),
            Request::Explain(key, reply) => {
                let facts = FlowFacts::of(self, &key);
                let _ = reply.send(facts);
            }
        }
    }

    /// Withdraws the VIPs, and begins to leave once routers and neighbours have had time to stop sending. A second
    /// request skips all waiting.
    fn leave(&mut self) {
        let is_repeated = self.core.leaving() || self.state.leaves_at.is_some();
        if is_repeated {
            tracing::warn!("second leave request; exiting without waiting for flow transfers");
            if !self.core.leaving() {
                self.begin_leave();
            }
            self.core.begin_leave(Instant::now());
            return;
        }
        if self.withdraw_vips() {
            self.state.leaves_at = Some(Instant::now() + WITHDRAWN_FOR);
        } else {
            self.begin_leave();
        }
    }

    fn begin_leave(&mut self) {
        tracing::info!("leaving the cluster; transferring flows to other members");
        self.state.leaves_at = None;
        self.membership.command(Command::BeginLeave);
        self.core.begin_leave(Instant::now());
    }

    /// Sends the core's pending messages to peers, and handles its events.
    fn drain(&mut self, now: Instant) {
        // Small frames for one peer are joined, so that they share a datagram.
        let mut joined: BTreeMap<MemberId, Vec<u8>> = BTreeMap::new();
        let send = |to, bytes| self.state.links.get(&to).map(|link| self.peers.send(to, *link, bytes));
        while let Some((to, frame)) = self.core.poll_message(now) {
            let bytes = joined.remove(&to).map(|earlier| [&earlier[..], &frame].concat()).unwrap_or(frame);
            if bytes.len() < JOINED_BYTES {
                joined.insert(to, bytes);
            } else {
                send(to, bytes);
            }
        }
        for (to, bytes) in joined {
            send(to, bytes);
        }
        while let Some(event) = self.core.poll_event() {
            self.handle_core(event);
        }
    }

    /// Stores the checkpoint that a restart needs in order to adopt the pinned tables.
    fn store_checkpoint(&mut self) {
        let Some(own) = self.core.view().get(self.config.member.id) else { return };
        let Some(checkpoint) = restart_checkpoint::checkpoint(&self.config, self.core.planner(), own.boot)
        else {
            return;
        };
        if checkpoint != self.state.checkpoint {
            self.forwarder.save_checkpoint(&checkpoint);
            self.state.checkpoint = checkpoint;
        }
    }

    /// The current membership view.
    pub fn view(&self) -> &View {
        self.core.view()
    }
}
