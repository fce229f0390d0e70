//! Drives [`Membership`]: its gossip socket, its timers, the forwarder's lease and the hand-off echoes.
//!
//! ```text
//!  control ── Command (unbounded, seldom) ──► ┌─────────────────────┐ ── MembershipEvent (unbounded) ──► control
//!                                             │ thread "membership" │
//!  gossip socket (UDP) ◄────────────────────► │  owns Membership    │ ── renew_lease, send_echo ───────► forwarder
//!                                             └─────────────────────┘
//! ```
//! It runs on a dedicated thread, so that no work on the runtime delays a probe. A member that replies late is suspected.

use std::collections::HashMap;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd as _;
use std::sync::{Arc, mpsc as std_mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use phalanx_advertise::ClusterProbe;
use phalanx_decisions::backends::LONG_PAUSE;
use phalanx_decisions::member::membership_rounds;
use phalanx_flow::{MemberId, MemberSlot};
use phalanx_forwarder::Forwarder;
use phalanx_linux::Waker;
use phalanx_membership::{
    Config, Counters, Digest, Directory, DirectoryEvent, Echoes, Event, JoinRefusal, KeyRing, MemberState,
    Membership, Metadata, PushPullError, SharedSettings, Sign, View, Warning,
};
use phalanx_status::{FORWARDER_DEAD, Lease, PauseMonitor, Problems, Reporter};
use tokio::sync::{mpsc, oneshot};

use super::clock_steps::Step;
use super::compatibility::CompatibilityMonitor;
use super::peers::Peers;

mod path_test;
mod relay;

pub use path_test::PathTestRequest;
use path_test::{EchoSender, PathTest};
use relay::{Message, Relay};

/// The longest lease of an XDP program, and so how long it keeps creating records after its daemon dies. Those records
/// are not replicated, and the backup may hold an earlier connection of the same tuple. The lease must outlast the
/// interval of its renewal by far, or a busy host would hand its new flows to their backups.
pub const XDP_LEASE: Duration = Duration::from_millis(125);

/// For this long after its last renewal the daemon counts as late rather than dead. Its XDP program keeps creating
/// records wherever no other member can.
const LATE_GRACE: Duration = Duration::from_millis(500);

/// After a pause of the whole process, the forwarder's threads have run again within this time.
const FORWARDER_RESUME_TIME: Duration = Duration::from_millis(200);

/// The thread's nice value. It uses little CPU, and all other work depends on it.
const MEMBERSHIP_NICE: i32 = -15;

/// The socket's buffer size, enough for a burst. The kernel may cap it.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// The most datagrams handled per round, so that a backlog or flood cannot starve timers, lease renewal and commands. A
/// batch takes a few milliseconds, less than [`membership_rounds::TICK`].
const DATAGRAMS_AT_ONCE: usize = 256;

/// A command from the control task to the membership thread.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "metadata changes a few times per second at most")]
pub enum MembershipCommand {
    /// Updates this member's gossiped metadata. See [`Membership::update_metadata`].
    Metadata(Metadata),
    /// Starts a graceful leave. See [`Membership::begin_leave`].
    BeginLeave,
    /// Reports that flow table memory is reserved for transferred records. See [`Membership::report_table_reserved`].
    Preallocated,
    /// The packet path uses no server that may have been replaced during a pause of this length.
    PauseHandled(Duration),
    /// See [`Membership::set_awaits_health_checks`].
    AwaitsHealthChecks(bool),
    /// See [`Membership::set_keeps_lease_in_pair`].
    KeepsLeaseInPair(bool),
    /// Reports that this member has done its part of a membership change. See [`Membership::report_done`].
    Done(Digest),
    /// Leaves the cluster. See [`Membership::leave`].
    Leave,
    /// Replaces the cluster keys. See [`Membership::set_keys`].
    Keys(KeyRing),
    /// Replaces the seeds.
    Seeds(Vec<SocketAddr>),
    /// Replaces the seeds at other sites, and starts the [`Directory`] unless it runs.
    RemoteSeeds(Vec<SocketAddr>),
    /// A peer's state of the directory. A request has a channel for the reply.
    DirectoryState(Vec<u8>, Option<oneshot::Sender<Vec<u8>>>),
    /// Replaces the settings that all members must share. See [`Membership::set_shared`].
    SharedSettings(SharedSettings),
    /// A peer's push-pull request, and the channel for the reply.
    PushPull(Vec<u8>, oneshot::Sender<Vec<u8>>),
    /// A peer's reply to this member's push-pull request, which exchanges the full membership state.
    PushPullReply(Vec<u8>),
    /// The members' slots in the current plan, which echoes are addressed to.
    Slots(HashMap<MemberId, MemberSlot>),
    /// Tests gossip and hand-offs with every peer. A test that is still running ends without results.
    TestPaths(PathTestRequest),
    /// The QUIC connections that carry copies of gossip datagrams.
    Peers(Peers),
    /// A peer's QUIC datagram.
    Relayed(MemberId, Vec<u8>),
    /// Ends the membership thread.
    Stop,
}

/// An event from the membership thread to the control task.
#[derive(Debug)]
pub enum MembershipEvent {
    /// This member's view of the cluster's membership has changed. The map has the time of each peer's last echo reply.
    View(Arc<View>, HashMap<MemberId, Instant>),
    /// An event that the membership protocol reported.
    Event(Event),
    /// Send this request to the member, and return its reply with [`MembershipCommand::PushPullReply`].
    PushPull(MemberId, Vec<u8>),
    /// An event about the other sites.
    Directory(DirectoryEvent),
    /// The wall clock was stepped. The value is the new Unix time in milliseconds.
    ClockSet(u64),
    /// The gossip counters and the lost echoes per peer, sent once per second.
    Counters(Counters, HashMap<MemberId, u64>),
}

impl MembershipEvent {
    /// The view, if the event is one.
    pub fn view(&self) -> Option<&View> {
        if let Self::View(view, _) = self { Some(view) } else { None }
    }
}

/// Owns the membership thread.
pub struct MembershipDriver {
    commands: std_mpsc::Sender<MembershipCommand>,
    waker: Waker,
    thread: Option<JoinHandle<()>>,
}

impl MembershipDriver {
    /// Binds the gossip socket to the member's data address and starts the thread. The forwarder's lease is capped at
    /// `longest_lease`, while `lease` receives the full duration. Incompatible peers are reported in `problems`.
    pub fn start(
        config: Config,
        probe: ClusterProbe,
        forwarder: Arc<dyn Forwarder>,
        longest_lease: Duration,
        problems: Problems,
        lease: Arc<Lease>,
        events: mpsc::UnboundedSender<MembershipEvent>,
    ) -> anyhow::Result<Self> {
        let socket = UdpSocket::bind(config.address).with_context(|| {
            format!(
                "cannot listen for gossip on {} (member.address must be an address of this host, and cluster.gossip_port must be free)",
                config.address
            )
        })?;
        socket.set_nonblocking(true)?;
        let _ = rustix::net::sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES);
        // Datagrams that wait for a dead router's MAC address count against this, and must leave room for the site's own.
        let _ = rustix::net::sockopt::set_socket_send_buffer_size(&socket, SOCKET_BUFFER_BYTES);
        let echo_period = config.timing.probe_period;
        let (local, cookie) = (config.id, config.keys.cookies().next().unwrap_or_default());
        let mut membership = Membership::new(config, random()?, Instant::now())
            .context("cannot start the membership protocol")?;
        membership.set_entropy_source(|| random().unwrap_or_default());
        let (commands, inbox) = std_mpsc::channel();
        let waker = Waker::new()?;
        let mut worker = Worker {
            waker: waker.clone(),
            round_at: Instant::now(),
            membership,
            directory: None,
            probe: Some(probe),
            socket,
            forwarder,
            longest_lease,
            lease,
            events,
            inbox,
            last_view: Arc::default(),
            view_revision: 0,
            slots: HashMap::new(),
            echoes: Echoes::new(local, echo_period, Instant::now()),
            echoes_lost: HashMap::new(),
            heard: HashMap::new(),
            pauses: PauseMonitor::new(local, &problems),
            peers: None,
            relay: Relay::default(),
            relay_reporter: problems.reporter(),
            resumed_at: None,
            compatibility: CompatibilityMonitor::new(local, problems),
            alive: true,
            unhandled_pauses: 0,
            cookie,
            path_test: None,
        };
        let thread = std::thread::Builder::new().name("membership".to_owned()).spawn(move || worker.run())?;
        Ok(Self { commands, waker, thread: Some(thread) })
    }

    /// Lets gossip fall back on QUIC. Its datagrams bypass the control task, whose turns can outlast a probe.
    pub fn relay_over(&self, peers: &Peers) {
        self.command(MembershipCommand::Peers(peers.clone()));
        let commands = self.commands.clone();
        let waker = self.waker.clone();
        peers.set_datagram_handler(Box::new(move |from, datagram| {
            let _ = commands.send(MembershipCommand::Relayed(from, datagram));
            waker.wake();
        }));
    }

    /// Sends a command. It is discarded if the thread has ended.
    pub fn command(&self, command: MembershipCommand) {
        let _ = self.commands.send(command);
        self.waker.wake();
    }

    /// Passes on the file's seeds at other sites, if those have row tables of their own.
    pub fn set_remote_seeds(&self, file: &phalanx_config::Config) {
        if file.has_local_sites() {
            self.command(MembershipCommand::RemoteSeeds(
                file.member.remote_seeds.iter().map(|seed| seed.address).collect(),
            ));
        }
    }
}

impl Drop for MembershipDriver {
    fn drop(&mut self) {
        self.command(MembershipCommand::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Worker {
    waker: Waker,
    /// When the thread last handled the echoes, the forwarder and the timers.
    round_at: Instant,
    membership: Membership,
    /// The gossip pool of all sites, with `owner_site = "local"`.
    directory: Option<Directory>,
    /// Looks for a running cluster while this member is joining.
    probe: Option<ClusterProbe>,
    socket: UdpSocket,
    forwarder: Arc<dyn Forwarder>,
    longest_lease: Duration,
    lease: Arc<Lease>,
    events: mpsc::UnboundedSender<MembershipEvent>,
    inbox: std_mpsc::Receiver<MembershipCommand>,
    last_view: Arc<View>,
    /// The revision of the view that was last compared with `last_view`.
    view_revision: u64,
    slots: HashMap<MemberId, MemberSlot>,
    echoes: Echoes,
    echoes_lost: HashMap<MemberId, u64>,
    /// The time of each peer's last echo reply.
    heard: HashMap<MemberId, Instant>,
    compatibility: CompatibilityMonitor,
    pauses: PauseMonitor,
    peers: Option<Peers>,
    relay: Relay,
    relay_reporter: Reporter,
    /// The end of the latest pause that was long enough to make the forwarder seem dead.
    resumed_at: Option<Instant>,
    alive: bool,
    /// The long pauses that the control task has yet to handle. A busy host may run this thread long before that task.
    unhandled_pauses: u32,
    /// The cookie with which this member sends hand-offs.
    cookie: u64,
    path_test: Option<PathTest>,
}

impl Worker {
    fn run(&mut self) {
        raise_priority();
        let mut buffer = vec![0; 64 << 10];
        let mut report_at = self.round_at;
        let mut woke_at = Instant::now();
        loop {
            let due = self.next_round();
            let timeout = due.saturating_duration_since(Instant::now());
            let has_datagrams = self.waker.wait(&[self.socket.as_fd()], timeout).unwrap_or(true);
            // A pause counts once, also if it began while the thread was working.
            let expected = due.max(woke_at);
            woke_at = Instant::now();
            self.handle_wake_up(woke_at, woke_at.saturating_duration_since(expected));
            self.check_clock();
            if has_datagrams {
                receive(&self.socket, &mut buffer, |from, datagram| {
                    self.relay.handle_datagram(woke_at, from);
                    dispatch(&mut self.membership, self.directory.as_mut(), from, datagram);
                });
            }
            while let Ok(command) = self.inbox.try_recv() {
                if matches!(command, MembershipCommand::Stop) {
                    return;
                }
                self.handle_command(command);
            }
            let now = Instant::now();
            if now < self.next_round() {
                self.drain();
                self.renew_lease();
                continue;
            }
            self.watch_forwarder(now);
            self.follow_probe(now);
            if self.membership.poll_timeout().is_some_and(|due| due <= now) {
                self.membership.handle_timeout(now);
            }
            self.echo(now);
            self.round_at = now;
            self.compatibility.update_join(&self.membership, now);
            self.drain();
            self.renew_lease();
            if report_at <= now {
                report_at = now + Duration::from_secs(1);
                self.relay_reporter.report(now, self.relay.conditions());
                let counters = *self.membership.counters();
                self.emit(MembershipEvent::Counters(counters, self.echoes_lost.clone()));
                self.compatibility.update(&self.membership, self.directory.as_ref(), now);
            }
        }
    }

    fn handle_wake_up(&mut self, now: Instant, late: Duration) {
        if late > FORWARDER_DEAD / 2 {
            self.resumed_at = Some(now);
        }
        if let Some(longest) = self.pauses.handle_wake_up(now, late) {
            self.membership.report_pause(now, longest);
        }
    }

    /// Checks for clock steps. A VM restored from a snapshot resumes with an old clock and RNG state.
    fn check_clock(&mut self) {
        if let Some(step) = self.compatibility.detect_clock_step() {
            match step {
                Step::Forward(by) => tracing::info!(?by, "system clock stepped forward"),
                Step::Back(by) => tracing::info!(?by, "system clock stepped back"),
            }
            self.membership.renew(Instant::now());
            if let Some(directory) = &mut self.directory {
                directory.renew(Instant::now());
            }
            let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            self.emit(MembershipEvent::ClockSet(wall.as_millis() as u64));
        }
    }

    /// Returns when the next round is due.
    fn next_round(&self) -> Instant {
        let now = Instant::now();
        let pools =
            [self.membership.poll_timeout(), self.directory.as_ref().and_then(Directory::poll_timeout)];
        let timer = pools.into_iter().flatten().fold(self.echoes.poll_timeout(), Instant::min);
        let timer = timer.saturating_duration_since(self.round_at);
        let polls = self.probe.is_some() || self.path_test.is_some() || self.echoes.awaits_reply(now);
        self.round_at + membership_rounds::interval(timer, self.longest_lease, polls)
    }

    fn handle_command(&mut self, command: MembershipCommand) {
        let now = Instant::now();
        match command {
            MembershipCommand::Metadata(metadata) => {
                if let Err(error) = self.membership.update_metadata(now, metadata) {
                    tracing::error!(%error, "cannot update gossip metadata");
                }
            }
            MembershipCommand::BeginLeave => self.membership.begin_leave(now),
            MembershipCommand::PauseHandled(late) => self.unhandled_pauses -= u32::from(late >= LONG_PAUSE),
            MembershipCommand::Preallocated => self.membership.report_table_reserved(now),
            MembershipCommand::AwaitsHealthChecks(awaits) => {
                self.membership.set_awaits_health_checks(now, awaits)
            }
            MembershipCommand::KeepsLeaseInPair(keeps) => self.membership.set_keeps_lease_in_pair(keeps),
            MembershipCommand::Done(name) => self.membership.report_done(now, name),
            MembershipCommand::Leave => self.membership.leave(now),
            MembershipCommand::Seeds(seeds) => self.membership.set_seeds(seeds),
            MembershipCommand::RemoteSeeds(seeds) => {
                if let Err(error) = self.set_remote_seeds(now, seeds) {
                    tracing::error!(%error, "cannot start gossip with other sites");
                }
            }
            MembershipCommand::DirectoryState(state, reply) => {
                let Some(directory) = &mut self.directory else { return };
                match (directory.handle_push_pull(now, &state), reply) {
                    (Ok(own), Some(reply)) => drop(reply.send(own)),
                    (Ok(_), None) => {}
                    (Err(error), _) => Self::log_push_pull_error(&error),
                }
            }
            MembershipCommand::Keys(keys) => {
                self.cookie = keys.cookies().next().unwrap_or_default();
                self.membership.set_keys(&keys);
            }
            MembershipCommand::TestPaths(request) => {
                self.path_test = Some(PathTest::begin(request, &mut self.membership, now))
            }
            MembershipCommand::SharedSettings(shared) => self.membership.set_shared(shared),
            MembershipCommand::PushPull(request, reply) => {
                match self.membership.handle_push_pull(now, &request) {
                    Ok(answer) => drop(reply.send(answer)),
                    Err(error) => Self::log_push_pull_error(&error),
                }
            }
            MembershipCommand::PushPullReply(reply) => {
                if let Err(error) = self.membership.handle_push_pull_reply(now, &reply) {
                    Self::log_push_pull_error(&error);
                }
            }
            MembershipCommand::Slots(slots) => self.slots = slots,
            MembershipCommand::Peers(peers) => self.peers = Some(peers),
            MembershipCommand::Relayed(peer, message) => self.handle_relayed(now, peer, &message),
            MembershipCommand::Stop => {}
        }
    }

    fn set_remote_seeds(&mut self, now: Instant, seeds: Vec<SocketAddr>) -> anyhow::Result<()> {
        match &mut self.directory {
            Some(directory) => directory.set_remote_seeds(seeds),
            None => self.directory = Some(Directory::new(&self.membership, seeds, random()?, now)?),
        }
        Ok(())
    }

    fn handle_relayed(&mut self, now: Instant, peer: MemberId, message: &[u8]) {
        match postcard::from_bytes(message) {
            Ok(Message::Copy(datagram)) => {
                let from = self.relay.handle_copy(now, peer);
                if let Some(from) = from {
                    dispatch(&mut self.membership, self.directory.as_mut(), from, datagram);
                }
                self.send_relayed(peer, &Message::WasNeeded(from.is_some()));
            }
            Ok(Message::WasNeeded(was_needed)) => self.relay.handle_reply(peer, was_needed),
            Err(error) => tracing::debug!(%peer, %error, "cannot decode QUIC datagram"),
        }
    }

    fn send_relayed(&mut self, peer: MemberId, message: &Message<'_>) {
        let Some((peers, bytes)) = self.peers.as_ref().zip(postcard::to_stdvec(message).ok()) else { return };
        if !peers.send_datagram(peer, bytes) {
            // No reply can end the problem while the peer is not connected.
            self.relay.handle_reply(peer, false);
        }
    }

    fn log_push_pull_error(error: &PushPullError) {
        tracing::debug!(%error, "cannot apply push-pull message");
    }

    /// Ties liveness to the packet path: a member whose forwarder has stalled stops gossiping.
    fn watch_forwarder(&mut self, now: Instant) {
        if self.alive && self.resumed_at.is_some_and(|at| now < at + FORWARDER_RESUME_TIME) {
            return;
        }
        let alive = self.forwarder.idle_for() < FORWARDER_DEAD;
        if alive != self.alive {
            self.alive = alive;
            if alive {
                tracing::info!("forwarder recovered");
            } else {
                tracing::error!("forwarder stalled; suspending gossip so that peers fail over");
            }
        }
        self.membership.set_forwarder_alive(now, alive);
    }

    fn follow_probe(&mut self, now: Instant) {
        self.probe.take_if(|_| self.membership.state() != MemberState::Joining);
        let knows_other_site =
            self.directory.as_ref().is_some_and(|directory| !directory.remote().is_empty());
        for sign in self.probe.iter().flat_map(ClusterProbe::poll_signs) {
            // Another site answers for an anycast VIP.
            if knows_other_site && matches!(sign, Sign::Answer { is_on_link: false, .. }) {
                continue;
            }
            self.membership.handle_sign(now, sign);
        }
    }

    fn renew_lease(&self) {
        self.lease.heartbeat();
        if self.membership.is_resuming() {
            // The lease of the previous daemon process stays valid until it expires.
            return;
        }
        let left = self
            .membership
            .lease_valid_until()
            .filter(|_| self.unhandled_pauses == 0)
            .map(|until| until.saturating_duration_since(Instant::now()))
            .unwrap_or_default();
        self.lease.renew(left);
        self.forwarder.renew_lease(left.min(self.longest_lease));
        self.forwarder.set_lease_grace(left.min(LATE_GRACE));
    }

    fn echo(&mut self, now: Instant) {
        let mut tokens = Vec::new();
        self.forwarder.poll_echoes(&mut tokens);
        for token in tokens {
            if let Some(test) = &mut self.path_test {
                test.handle_echo(token);
            }
            if let Some(peer) = self.echoes.handle_answer(now, token) {
                // The reply has arrived since the previous round.
                self.heard.insert(peer, self.round_at);
                self.membership.handle_echo_result(now, peer, true);
            }
        }
        while let Some(peer) = self.echoes.poll_lost(now) {
            *self.echoes_lost.entry(peer).or_default() += 1;
            self.membership.handle_echo_result(now, peer, false);
        }
        for (peer, token) in self.echoes.poll_due(now, &self.last_view, |peer| self.slots.contains_key(&peer))
        {
            // An echo without a next hop counts as lost, because a hand-off would fail too.
            let _ = self.forwarder.send_echo(self.slots[&peer], token);
        }
        let echoes = EchoSender {
            forwarder: &*self.forwarder,
            slots: &self.slots,
            socket: &self.socket,
            cookie: self.cookie,
        };
        self.path_test = self
            .path_test
            .take()
            .and_then(|test| test.advance(now, &mut self.membership, &echoes, &self.relay));
    }

    fn drive_directory(&mut self) {
        let Some(mut directory) = self.directory.take() else { return };
        let now = Instant::now();
        directory.follow(now, &self.membership);
        if directory.poll_timeout().is_some_and(|due| due <= now) {
            directory.handle_timeout(now);
        }
        while let Some(event) = directory.poll_event() {
            self.emit(MembershipEvent::Directory(event));
        }
        while let Some(transmit) = directory.poll_transmit() {
            self.send(transmit.to, &transmit.payload);
        }
        self.directory = Some(directory);
    }

    fn drain(&mut self) {
        while let Some(transmit) = self.membership.poll_transmit() {
            self.send(transmit.to, &transmit.payload);
        }
        self.drive_directory();
        // A peer's pause must be known before the warnings that it has caused.
        if self.membership.view_revision() != self.view_revision {
            self.pauses.handle_view(Instant::now(), self.membership.view());
        }
        while let Some(event) = self.membership.poll_event() {
            match event {
                Event::PushPull { with, .. } => {
                    let request = self.membership.push_pull_request();
                    self.emit(MembershipEvent::PushPull(with, request));
                }
                // The member keeps trying to join until the settings match. `compatibility` reports it meanwhile.
                Event::Refused { by, reason: JoinRefusal::Differs(field) } => {
                    tracing::debug!(%by, field = field.name(), "join refused because a cluster-wide setting differs");
                }
                // The `compatibility` module keeps a warning active for as long as the members' shared settings differ.
                Event::Warning(Warning::SharedDiffers { .. }) => {}
                Event::Stalled { late } => {
                    tracing::warn!(?late, "process was paused for longer than its lease");
                    self.forwarder.discard_backlog();
                    self.unhandled_pauses += u32::from(late >= LONG_PAUSE);
                    self.emit(MembershipEvent::Event(Event::Stalled { late }));
                }
                event => self.emit(MembershipEvent::Event(event)),
            }
        }
        // While resuming, the adopted tables are more accurate than a view that still lacks the other members.
        if self.membership.is_resuming() || self.membership.view_revision() == self.view_revision {
            return;
        }
        self.view_revision = self.membership.view_revision();
        if *self.membership.view() != *self.last_view {
            self.last_view = Arc::new(self.membership.view().clone());
            self.emit(MembershipEvent::View(Arc::clone(&self.last_view), self.heard.clone()));
            self.relay.handle_view(&self.last_view);
            self.heard.retain(|peer, _| self.last_view.get(*peer).is_some());
        }
    }

    fn send(&mut self, to: SocketAddr, payload: &[u8]) {
        if let Err(error) = self.socket.send_to(payload, to) {
            // Gossip is retransmitted, and a member that stays unreachable is declared dead.
            tracing::trace!(%to, %error, "cannot send gossip");
        }
        if let Some(peer) = self.relay.receiver(to) {
            self.send_relayed(peer, &Message::Copy(payload));
        }
    }

    fn emit(&self, event: MembershipEvent) {
        let _ = self.events.send(event);
    }
}

/// Passes a gossip datagram to the pool that it is for.
fn dispatch(
    membership: &mut Membership,
    directory: Option<&mut Directory>,
    from: SocketAddr,
    datagram: &[u8],
) {
    if !Directory::is_recipient(datagram) {
        membership.handle_datagram(Instant::now(), from, datagram);
    } else if let Some(directory) = directory {
        directory.handle_datagram(Instant::now(), from, datagram);
    }
}

/// Returns a random number from the kernel.
fn random() -> rustix::io::Result<u64> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())?;
    Ok(u64::from_ne_bytes(bytes))
}

/// Passes up to [`DATAGRAMS_AT_ONCE`] queued datagrams to `handle`.
fn receive(socket: &UdpSocket, buffer: &mut [u8], mut handle: impl FnMut(SocketAddr, &[u8])) {
    for _ in 0..DATAGRAMS_AT_ONCE {
        match socket.recv_from(buffer) {
            Ok((length, from)) => handle(from, &buffer[..length]),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return,
            // An ICMP error about an earlier datagram. Probes will detect whether that member is dead.
            Err(_) => {}
        }
    }
}

/// Raises this thread's priority if permitted, so that a busy host does not answer probes late and become suspected.
fn raise_priority() {
    // On Linux the nice value is per thread, and `None` selects the calling thread (setpriority(2)).
    if let Err(error) = rustix::process::setpriority_process(None, MEMBERSHIP_NICE) {
        tracing::debug!(%error, "cannot raise the priority of the membership thread");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagram_flood_is_handled_in_bounded_batches() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        let _ = rustix::net::sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES);
        let (to, sender) = (socket.local_addr().unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
        // Each handled datagram triggers another, up to this total. The kernel may deliver each one late.
        const ALL: usize = 4 * DATAGRAMS_AT_ONCE;
        sender.send_to(b"first", to).unwrap();
        let mut handled = 0;
        while handled < ALL {
            let before = handled;
            receive(&socket, &mut [0; 16], |_, _| {
                handled += 1;
                if handled < ALL {
                    sender.send_to(b"more", to).unwrap();
                }
            });
            assert!(handled - before <= DATAGRAMS_AT_ONCE, "the batch exceeds its limit");
        }
    }
}
