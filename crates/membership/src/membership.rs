//! The membership state machine.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    time::{Duration, Instant},
};

use foca::Timer;
use phalanx_flow::MemberId;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde::{Deserialize, Serialize};

use crate::wire::encode;
use crate::{
    config::{Config, ConfigError, SharedField, SharedSettings, timing_digest},
    crypto::{Crypto, KeyRing, Pool, SessionId},
    digest::Digest,
    echo_history::EchoHistory,
    event::{Counters, Event, Transmit, Warning},
    identity::Identity,
    incompatible_peers::IncompatiblePeers,
    item::{ChangeRequest, MemberState, Metadata, SharedItems},
    release::Release,
    view::View,
    wire::{KIND_CONTACT, MAX_PUSH_PULL_MEMBERS, PushPull, PushPullError},
};

mod activation;
mod cross_site_failures;
mod directory;
mod join;
mod lease;
mod old_members;
mod path_test;
mod periodic_tasks;
mod planned_change;
mod publish_metadata;
mod rebuild_view;
mod receive;
mod swim;

pub use directory::{Directory, DirectoryEvent};
pub use path_test::GossipPath;

pub use activation::JoinWait;
use swim::{Io, Ping, Swim};

/// The minimum interval between metadata updates, per [`PUBLISH_SPACING_MEMBERS`] members. When many members join
/// together, every join changes every member's view digest.
const PUBLISH_SPACING: Duration = Duration::from_millis(250);

/// The number of members per [`PUBLISH_SPACING`] of delay between metadata updates.
const PUBLISH_SPACING_MEMBERS: usize = 16;

/// Above this cluster size, the interval between ID messages grows in proportion.
const ID_INTERVAL_MEMBERS: usize = 64;

/// The same for the directory, whose gossip crosses the WAN. It keeps each member's traffic constant as sites are added.
const DIRECTORY_ID_INTERVAL_MEMBERS: usize = 2;

/// The number of recent probes whose acknowledgements are still accepted.
const PINGS_KEPT: usize = 16;

/// Members are remembered up to twice the cluster size plus this number, so that a partition heals quickly.
const FORMER_MEMBERS_KEPT: usize = 64;

/// The number of gossip intervals between publishing `Leaving` and announcing that this member is down. An update takes
/// that long to reach all of a hundred members.
const LEAVE_NOTICE_INTERVALS: u32 = 5;

/// The number of gossip rounds that announce this member's departure.
const LEAVE_REPEATS: u8 = 4;

/// The number of gossip intervals that an isolated member allows for hearing from all peers again. Each peer refutes
/// its suspicion within a few intervals, and replies to the next echo.
const RECOVERY_INTERVALS: u32 = 16;

/// A member that has had no acknowledgement for this many probe periods considers itself unreachable.
const ACK_PROBE_PERIODS: u32 = 3;

/// The number of consecutive slow acknowledgements that triggers a warning.
const SLOW_ANSWERS: u8 = 8;

/// The membership state machine of one member.
///
/// ```text
///             the cluster is known and ready for this member,
///             or there is no sign of it and this one has the lowest ID
///   Joining ------------------------------------------------> Active
///      |                                                         | begin_leave, and the peers are ready,
///      |                   begin_leave, leave                    v or leave
///      '----------------------------------------------------> Leaving ---> left (Event::Left)
/// ```
/// `membership/planned_change.rs` has the diagram for planned changes.
///
/// - Getters: [`view`](Self::view), [`view_revision`](Self::view_revision), [`identity`](Self::identity), [`state`](Self::state),
///   [`is_resuming`](Self::is_resuming), [`lease_valid_until`](Self::lease_valid_until), [`counters`](Self::counters),
///   [`incompatible_peers`](Self::incompatible_peers), [`differing`](Self::differing), [`join_wait`](Self::join_wait).
/// - Inputs: `handle_*`; each takes the time, which must not go backwards.
/// - Commands: [`update_metadata`](Self::update_metadata), [`set_keys`](Self::set_keys), [`set_shared`](Self::set_shared),
///   [`set_forwarder_alive`](Self::set_forwarder_alive), [`activate`](Self::activate),
///   [`begin_leave`](Self::begin_leave), [`leave`](Self::leave), [`report_table_reserved`](Self::report_table_reserved),
///   [`report_done`](Self::report_done), [`push_pull_request`](Self::push_pull_request), [`set_entropy_source`](Self::set_entropy_source),
///   [`renew`](Self::renew).
/// - Outputs: after each input or command, [`poll_event`](Self::poll_event) and [`poll_transmit`](Self::poll_transmit) until `None`,
///   then [`poll_timeout`](Self::poll_timeout).
#[derive(Debug)]
pub struct Membership {
    config: Config,
    pool: Pool,
    /// The view digest that the directory publishes: that of this member's site.
    mirrored_digest: Digest,
    timing_digest: Digest,
    shared_digest: Digest,
    swim: SwimBox,
    /// Increases when `swim` is recreated, which invalidates the old instance's timers.
    epoch: u32,
    io: Io,
    items: SharedItems,
    rng: StdRng,
    /// See [`Self::set_entropy_source`].
    entropy: fn() -> u64,
    crypto: Crypto,
    incompatible_peers: IncompatiblePeers,
    old_members: BTreeMap<MemberId, old_members::OldMember>,
    tasks: BTreeMap<(Instant, u64), Task>,
    sequence: u64,
    transmits: VecDeque<Transmit>,
    events: VecDeque<Event>,
    counters: Counters,

    state: MemberState,
    /// The effective weight and serial, and the requested change.
    weight: u32,
    serial: u64,
    change_request: Option<ChangeRequest>,
    /// The pending view for which this member has finished its transfers.
    done: Digest,
    waiting: planned_change::Waiting,
    /// The boot number of each admitted member. See [`crate::MemberView::admitted`].
    met: BTreeMap<MemberId, u64>,
    departed: bool,
    started: Instant,
    version: u64,
    published: Option<Instant>,
    publish_soon: bool,

    view: View,
    view_revision: u64,
    signature: u64,
    rebuild: bool,
    connectivity: Connectivity,
    known_addresses: BTreeMap<MemberId, SocketAddr>,
    echo_history: BTreeMap<MemberId, EchoHistory>,
    /// For each peer, the number of consecutive slow acknowledgements and the time of the last one counted.
    slow_answers: BTreeMap<MemberId, (u8, Option<Instant>)>,
    /// The last time each reachable peer was notified that it is suspected.
    suspicion_notified: BTreeMap<MemberId, Instant>,
    /// The start of each current suspicion, whichever member raised it.
    suspected_since: BTreeMap<MemberId, Instant>,
    /// The identity and arrival time of each peer's latest datagram.
    heard: BTreeMap<MemberId, (Identity, Instant)>,
    /// See [`Self::begin_path_test`].
    tested_paths: BTreeMap<MemberId, GossipPath>,
    warned_backends: BTreeMap<MemberId, (Digest, Digest)>,
    warned_shared: BTreeMap<MemberId, SharedField>,

    pings: VecDeque<Ping>,
    lease: Option<Instant>,
    /// See [`Self::set_keeps_lease_in_pair`].
    keeps_lease_in_pair: bool,
    /// The send time of the latest acknowledged probe.
    last_acked_probe: Option<Instant>,
    /// [`Event::ProbesUnanswered`] was emitted, and no probe has been acknowledged since.
    probes_unanswered: bool,
    frozen: Option<Instant>,
    joining: join::Joining,
}

/// This member's assessment of its own connectivity, based on how many peers are unresponsive ([`View::judge`]).
#[derive(Clone, Copy, Debug)]
enum Connectivity {
    /// Connectivity is good, so unresponsive peers are suspected.
    Healthy,
    /// So many peers are unresponsive that this member assumes it is isolated.
    Isolated,
    /// Peers are becoming reachable again, one by one. None is suspected before this time.
    Recovering(Instant),
}

/// Adds the `Debug` implementation that foca's type lacks.
struct SwimBox(Swim);

impl std::fmt::Debug for SwimBox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Swim({})", self.0.identity())
    }
}

#[derive(Clone, Debug)]
enum Task {
    Swim { epoch: u32, timer: Timer<Identity> },
    Tick,
    Hello,
    Id,
    PushPull,
    Leave(u8),
}

/// An input to a [`Membership`] as a value, so that a caller can record it and a test can replay it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "metadata changes a few times per second at most")]
pub enum Input {
    /// A received gossip datagram, for [`Membership::handle_datagram`].
    Datagram {
        /// Its source address.
        from: SocketAddr,
        /// Its payload.
        bytes: Vec<u8>,
    },
    /// An expired timer, for [`Membership::handle_timeout`].
    Timeout,
    /// A peer's reply in a full state exchange, for [`Membership::handle_push_pull_reply`].
    PushPullReply(Vec<u8>),
    /// The result of a hand-off echo, for [`Membership::handle_echo_result`].
    Echo {
        /// The ID of the member whose forwarder was tested.
        peer: u32,
        /// True if the reply arrived in time.
        ok: bool,
    },
    /// Whether the local forwarder works, for [`Membership::set_forwarder_alive`].
    ForwarderAlive(bool),
    /// New metadata of this member, for [`Membership::update_metadata`].
    Metadata(Metadata),
    /// A call of [`Membership::leave`], which leaves the cluster.
    Leave,
    /// A call of [`Membership::begin_leave`], which starts a graceful leave.
    BeginLeave,
    /// The transfers for this pending view have finished, for [`Membership::report_done`].
    Done(Digest),
}

impl Membership {
    /// Creates a member that starts to look for its peers. `rng_seed` must come from the operating system, because it
    /// salts the datagram keys.
    pub fn new(config: Config, rng_seed: u64, now: Instant) -> Result<Self, ConfigError> {
        Self::in_pool(Pool::Forwarding, config, rng_seed, now)
    }

    fn in_pool(pool: Pool, config: Config, rng_seed: u64, now: Instant) -> Result<Self, ConfigError> {
        config.validate()?;
        let mut rng = StdRng::seed_from_u64(rng_seed);
        let session_id = SessionId { sender: config.id, session: config.session, salt: rng.random() };
        let crypto = Crypto::new(&config.keys, &config.cluster, pool, session_id)
            .ok_or(ConfigError::Timing("cannot derive the gossip encryption key"))?;
        let identity = Identity { id: config.id, address: config.address, boot: config.boot, generation: 0 };
        let items = SharedItems::new(config.id, Release::of(&config.metadata.version));
        let swim_rng = StdRng::seed_from_u64(rng.random());
        let timing_digest = timing_digest(&config.timing);
        let mut this = Self {
            pool,
            mirrored_digest: Digest::default(),
            timing_digest,
            shared_digest: config.shared.digest(timing_digest),
            swim: SwimBox(swim::new(identity, &config.timing, swim_rng, items.clone())),
            epoch: 0,
            io: Io::default(),
            items,
            rng,
            entropy: || 0,
            crypto,
            incompatible_peers: IncompatiblePeers::default(),
            old_members: BTreeMap::new(),
            tasks: BTreeMap::new(),
            sequence: 0,
            transmits: VecDeque::new(),
            events: VecDeque::new(),
            counters: Counters::default(),
            state: MemberState::Joining,
            weight: 0,
            serial: 0,
            change_request: None,
            done: Digest::default(),
            waiting: planned_change::Waiting::default(),
            met: BTreeMap::new(),
            departed: false,
            started: now,
            version: 0,
            published: None,
            publish_soon: false,
            view: View::default(),
            view_revision: 0,
            signature: 0,
            rebuild: true,
            connectivity: Connectivity::Healthy,
            known_addresses: BTreeMap::new(),
            echo_history: BTreeMap::new(),
            slow_answers: BTreeMap::new(),
            suspicion_notified: BTreeMap::new(),
            suspected_since: BTreeMap::new(),
            heard: BTreeMap::new(),
            warned_backends: BTreeMap::new(),
            warned_shared: BTreeMap::new(),
            pings: VecDeque::new(),
            lease: None,
            keeps_lease_in_pair: false,
            last_acked_probe: None,
            probes_unanswered: false,
            frozen: None,
            tested_paths: BTreeMap::new(),
            joining: join::Joining::new(now, config.awaits_health_checks),
            config,
        };
        this.publish(now);
        let interval = this.config.id_interval;
        // Jitter keeps members that start together from sending in lockstep.
        let first_id = this.jitter(interval);
        this.schedule(now + first_id, Task::Id);
        let first_push_pull = this.jitter(this.config.timing.push_pull);
        this.schedule(now + first_push_pull, Task::PushPull);
        this.schedule(now, Task::Hello);
        this.schedule(now + this.config.timing.gossip_interval, Task::Tick);
        this.update(now);
        Ok(this)
    }

    /// Returns the members that are not confirmed down, including this one.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns a number that increases whenever [`Self::view`] may have changed, so that a driver need not compare views
    /// after every input.
    pub fn view_revision(&self) -> u64 {
        self.view_revision
    }

    /// Returns this member's current identity.
    pub fn identity(&self) -> Identity {
        *self.swim.0.identity()
    }

    /// Returns this member's state.
    pub fn state(&self) -> MemberState {
        self.state
    }

    /// Returns true if this start adopted a flow table ([`Config::resume`]) and has not found its peers yet. Until then
    /// the view is incomplete, and the previous process's lease applies.
    pub fn is_resuming(&self) -> bool {
        self.config.resume && self.state == MemberState::Joining
    }

    /// Returns the time until which this member may act as owner. It is `None` before the first acknowledged probe, and
    /// while the forwarder is down.
    ///
    /// Each acknowledged probe renews the lease, counted from the time it was sent. The lease also renews itself while
    /// this member is alone or knows only joiners. It expires before peers can confirm this member down
    /// ([`crate::Timing::lease`]).
    pub fn lease_valid_until(&self) -> Option<Instant> {
        if self.frozen.is_some() || self.departed || self.is_resuming() { None } else { self.lease }
    }

    /// Returns the counters.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Handles any [`Input`]. Push-pull requests need a reply, so they go to [`Self::handle_push_pull`] instead.
    pub fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Datagram { from, bytes } => self.handle_datagram(now, from, &bytes),
            Input::Timeout => self.handle_timeout(now),
            // A malformed reply changes no state, so the error can be ignored.
            Input::PushPullReply(bytes) => drop(self.handle_push_pull_reply(now, &bytes)),
            Input::Echo { peer, ok } => self.handle_echo_result(now, MemberId(peer), ok),
            Input::ForwarderAlive(alive) => self.set_forwarder_alive(now, alive),
            // Invalid metadata changes no state, so the error can be ignored.
            Input::Metadata(metadata) => drop(self.update_metadata(now, metadata)),
            Input::Leave => self.leave(now),
            Input::BeginLeave => self.begin_leave(now),
            Input::Done(name) => self.report_done(now, name),
        }
    }

    /// Handles a datagram from the gossip socket.
    pub fn handle_datagram(&mut self, now: Instant, from: SocketAddr, datagram: &[u8]) {
        self.catch_up(now);
        self.counters.received += 1;
        if self.frozen.is_some() || self.departed {
            self.counters.not_alive += 1;
            return;
        }
        self.receive(now, from, datagram);
        self.update(now);
    }

    /// Runs the timers that are due. Call it at [`Self::poll_timeout`].
    pub fn handle_timeout(&mut self, now: Instant) {
        self.catch_up(now);
        if self.frozen.is_some() {
            return;
        }
        while let Some(entry) = self.tasks.first_entry().filter(|entry| entry.key().0 <= now) {
            let task = entry.remove();
            self.run(now, task);
        }
        self.update(now);
    }

    /// Handles a peer's push-pull request from an authenticated stream, and returns the reply.
    pub fn handle_push_pull(&mut self, now: Instant, request: &[u8]) -> Result<Vec<u8>, PushPullError> {
        self.apply_push_pull(now, request)?;
        Ok(self.push_pull_request())
    }

    /// Handles the reply to this member's push-pull request.
    pub fn handle_push_pull_reply(&mut self, now: Instant, reply: &[u8]) -> Result<(), PushPullError> {
        self.apply_push_pull(now, reply)
    }

    /// Handles the reply to, or the loss of, an echo through `peer`'s forwarder. About one per probe period is
    /// expected.
    pub fn handle_echo_result(&mut self, now: Instant, peer: MemberId, ok: bool) {
        self.catch_up(now);
        if !self.is_member(peer) {
            return;
        }
        if ok {
            self.handle_echo_reply(now, peer);
        }
        let history = self.echo_history.entry(peer).or_default();
        let before = (history.is_failing(), history.is_lossy());
        history.handle_result(now, ok);
        self.rebuild |= before != (history.is_failing(), history.is_lossy());
        if history.is_failing() && !before.0 {
            self.events.push_back(Event::Warning(Warning::EchoFails(peer)));
            self.report_neighbour(now, peer);
        }
        self.update(now);
    }

    /// Updates this member's metadata. Counters are published with the next ID message, and other fields at once. A new
    /// weight is a planned change, which takes effect when the peers are ready.
    pub fn update_metadata(&mut self, now: Instant, metadata: Metadata) -> Result<(), ConfigError> {
        metadata.validate()?;
        let metadata = Metadata { pause: self.config.metadata.pause, ..metadata };
        self.publish_soon |= self.config.metadata.differs_from(&metadata);
        self.config.metadata = metadata;
        self.request_weight(now);
        self.publish_if_due(now);
        self.update(now);
        Ok(())
    }

    /// Notifies the peers that this member has just been paused. `longest` is its longest recent pause.
    pub fn report_pause(&mut self, now: Instant, longest: Duration) {
        self.catch_up(now);
        let serial = self.config.metadata.pause.map_or(0, |pause| pause.serial.wrapping_add(1));
        let longest_ms = u32::try_from(longest.as_millis()).unwrap_or(u32::MAX);
        self.config.metadata.pause = Some(crate::Pause { serial, longest_ms });
        self.publish_soon = true;
        self.publish_if_due(now);
        self.update(now);
    }

    /// Replaces the seeds, of which the first 256 count.
    pub fn set_seeds(&mut self, mut seeds: Vec<SocketAddr>) {
        seeds.truncate(crate::config::MAX_SEEDS);
        for removed in self.config.seeds.iter().filter(|seed| !seeds.contains(seed)) {
            // No reply is expected any more.
            self.incompatible_peers.record_reply(*removed);
        }
        self.config.seeds = seeds;
    }

    /// Replaces the cluster keys.
    pub fn set_keys(&mut self, keys: &KeyRing) {
        self.crypto.set_keys(keys);
        self.config.keys = keys.clone();
    }

    /// Replaces the shared settings during a rolling change. Existing members stay, and joiners must match the new
    /// settings.
    pub fn set_shared(&mut self, shared: SharedSettings) {
        self.shared_digest = shared.digest(self.timing_digest);
        self.config.shared = shared;
        self.warned_shared.clear();
    }

    /// Reports whether the local forwarder is responding. While it is not, this member neither sends nor receives
    /// gossip, so that its peers suspect it and fail over.
    pub fn set_forwarder_alive(&mut self, now: Instant, alive: bool) {
        match (self.frozen, alive) {
            (None, false) => {
                self.catch_up(now);
                self.frozen = Some(now);
            }
            (Some(since), true) => {
                self.frozen = None;
                self.shift(now.saturating_duration_since(since));
                self.update(now);
            }
            _ => {}
        }
    }

    /// Makes a joining member active at once, without a planned change. It is meant for [`Config::hold_joining`].
    pub fn activate(&mut self, now: Instant) {
        if self.state == MemberState::Joining {
            self.activate_alone(now);
            self.update(now);
        }
    }

    /// Requests to stop being an owner or backup, while staying in the cluster to hand over records.
    /// [`Event::StateChanged`] follows when the peers are ready.
    pub fn begin_leave(&mut self, now: Instant) {
        match self.state {
            MemberState::Joining => {
                self.change_request = None;
                self.enter(now, MemberState::Leaving);
            }
            MemberState::Active if self.change_request.is_none_or(|change_request| change_request.active) => {
                self.request_leave(now)
            }
            MemberState::Active | MemberState::Leaving => return,
        }
        self.update(now);
    }

    /// Leaves the cluster. [`Event::Left`] follows when the peers have been notified.
    pub fn leave(&mut self, now: Instant) {
        // Announce the departure even if the forwarder is down.
        self.set_forwarder_alive(now, true);
        if self.state != MemberState::Leaving {
            self.change_request = None;
            self.enter(now, MemberState::Leaving);
            self.update(now);
        }
        // Gossip the `Leaving` state before going down, so that peers do not count a failure.
        self.drive(now, |swim, io| swim.gossip(io));
        self.schedule(now + self.config.timing.gossip_interval * LEAVE_NOTICE_INTERVALS, Task::Leave(0));
    }

    /// Encodes the full state for a push-pull request or reply.
    pub fn push_pull_request(&self) -> Vec<u8> {
        let members = self.swim.0.iter_members().take(MAX_PUSH_PULL_MEMBERS - 1).cloned();
        let items = self.items.lock();
        let message = PushPull {
            shared: self.shared_digest,
            from: self.identity(),
            // Down members are omitted. Otherwise both sides of a healing partition would declare each other down
            // again.
            members: members.collect(),
            items: items
                .iter()
                .filter(|item| {
                    // A site that was cut off must learn that a member has left, and has not failed.
                    let has_left = self.pool == Pool::Directory && item.state == MemberState::Leaving;
                    has_left || item.head.id == self.config.id || self.view.get(item.head.id).is_some()
                })
                .take(MAX_PUSH_PULL_MEMBERS)
                .map(|item| item.bytes.to_vec())
                .collect(),
        };
        encode(&message)
    }

    /// Returns the next datagram to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Returns the time to call [`Self::handle_timeout`], or `None` if no timer is running.
    pub fn poll_timeout(&self) -> Option<Instant> {
        if self.frozen.is_some() {
            return None;
        }
        self.tasks.first_key_value().map(|((at, _), _)| *at)
    }

    fn send(&mut self, to: SocketAddr, kind: u8, body: &[u8]) {
        let digest = self.shared_digest.0.to_be_bytes();
        if let Some(payload) = self.crypto.encryptor.encrypt(&[&[kind], &digest, body]) {
            self.transmit(to, payload);
        }
    }

    fn transmit(&mut self, to: SocketAddr, payload: Vec<u8>) {
        self.counters.sent += 1;
        self.counters.sent_bytes += payload.len() as u64;
        self.transmits.push_back(Transmit { to, payload });
    }

    fn send_contact(&mut self, to: SocketAddr, message: &crate::wire::Contact) {
        self.send(to, KIND_CONTACT, &encode(message));
    }
}
