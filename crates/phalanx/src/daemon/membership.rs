//! Drives [`Membership`]: its gossip socket, its deadlines, the forwarder's lease and the hand-off echoes.
//!
//! ```text
//!  control ── Command (unbounded, seldom) ──► ┌─────────────────────┐ ── MembershipEvent (unbounded) ──► control
//!                                             │ thread "membership" │
//!  gossip socket (UDP) ◄────────────────────► │  owns Membership    │ ── renew_lease, send_echo ───────► forwarder
//!                                             └─────────────────────┘
//! ```
//! A thread of its own, so that nothing the runtime does delays a probe: a member that answers late is suspected.

use std::collections::HashMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::mpsc as std_mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use phalanx_flow::{MemberId, MemberSlot};
use phalanx_forwarder::Forwarder;
use phalanx_membership::{
    Config, Counters, Digest, Echoes, Event, KeyRing, Membership, Metadata, PushPullError, Refusal, Shared,
    View, Warning,
};
use tokio::sync::{mpsc, oneshot};

use super::clock::Step;
use super::lease::Lease;
use super::notices::Notices;
use super::strangers::StrangersWatch;

/// How often the thread looks at commands, echoes, the forwarder and what is due, all in one go: an idle member's processor time goes into its
/// wakes. Datagrams do not wait for it.
const WAKE: Duration = Duration::from_millis(25);

/// How long a program in the kernel goes on recording when its daemon is dead: what it records then is told to nobody, and the backup may know
/// an earlier connection of the same tuple. Much more than `WAKE`, or a busy machine would send its new flows to their backups.
pub const ALONE: Duration = Duration::from_millis(100);

/// For this long after its last sign a daemon is rather late than dead: its program goes on recording where nobody else can.
const LATE: Duration = Duration::from_millis(500);

/// A forwarder that has shown no sign of life for this long does not carry packets: its threads wake ten times a second.
const FORWARDER_DEAD: Duration = Duration::from_millis(500);

/// The thread does little, and all others wait for it.
const MEMBERSHIP_NICE: i32 = -15;

/// Room for the datagrams of a burst; the kernel's limit may make it less.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Datagrams that are handled in one go. After a stall more may wait, and a flood has no end: timers, the forwarder's lease and commands get
/// their turn in between. So many take a few milliseconds, less than [`WAKE`].
const DATAGRAMS_AT_ONCE: usize = 256;

/// What the control task asks of the thread.
#[derive(Debug)]
pub enum Command {
    /// See [`Membership::update_metadata`].
    Metadata(Metadata),
    /// See [`Membership::begin_leave`].
    BeginLeave,
    /// See [`Membership::report_room`].
    RoomMade,
    /// See [`Membership::report_done`].
    Done(Digest),
    /// See [`Membership::leave`].
    Leave,
    /// See [`Membership::set_keys`].
    Keys(KeyRing),
    /// See [`Membership::set_shared`].
    Shared(Shared),
    /// A peer's push-pull request, and where the reply goes.
    PushPull(Vec<u8>, oneshot::Sender<Vec<u8>>),
    /// The reply to ours.
    PushPullReply(Vec<u8>),
    /// Positions of the members in the plan in force, for echoes.
    Slots(HashMap<MemberId, MemberSlot>),
    /// Ends the thread.
    Stop,
}

/// What the control task hears.
#[derive(Debug)]
pub enum MembershipEvent {
    /// The view has changed in anything.
    View(Arc<View>),
    /// An event of the membership.
    Event(Event),
    /// Send this request to the member, and its reply back with [`Command::PushPullReply`].
    PushPull(MemberId, Vec<u8>),
    /// The system's clock was set; the time of day is this, in milliseconds since 1970.
    ClockSet(u64),
    /// A reading of the counters, once a second.
    Counters(Counters, HashMap<MemberId, u64>),
}

/// The driver: owns the thread.
pub struct MembershipDriver {
    commands: std_mpsc::Sender<Command>,
    thread: Option<JoinHandle<()>>,
}

impl MembershipDriver {
    /// Binds the gossip socket to the member's data address and starts. The forwarder's lease is renewed for `longest_lease` at the most;
    /// `lease` shows the whole of it. Whom the member does not understand stands in `notices`.
    pub fn start(
        config: Config,
        forwarder: Arc<dyn Forwarder>,
        longest_lease: Duration,
        notices: Notices,
        lease: Arc<Lease>,
        events: mpsc::UnboundedSender<MembershipEvent>,
    ) -> anyhow::Result<Self> {
        let socket = UdpSocket::bind(config.address).with_context(|| {
            format!(
                "listen for gossip on {}: member.address must be an address of this host and cluster.gossip_port free",
                config.address
            )
        })?;
        socket.set_nonblocking(true)?;
        let _ = rustix::net::sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES);
        let mut seed = [0; 8];
        rustix::rand::getrandom(&mut seed, rustix::rand::GetRandomFlags::empty())?;
        let echo_period = config.timing.probe_period;
        let local = config.id;
        let membership = Membership::new(config, u64::from_ne_bytes(seed), Instant::now())
            .context("start the membership")?;
        let (commands, inbox) = std_mpsc::channel();
        let mut worker = Worker {
            membership,
            socket,
            forwarder,
            longest_lease,
            lease,
            events,
            inbox,
            last_view: Arc::default(),
            slots: HashMap::new(),
            echoes: Echoes::new(local, echo_period, Instant::now()),
            echoes_lost: HashMap::new(),
            strangers: StrangersWatch::new(local, notices),
            alive: true,
        };
        let thread = std::thread::Builder::new().name("membership".to_owned()).spawn(move || worker.run())?;
        Ok(Self { commands, thread: Some(thread) })
    }

    /// Sends a command; lost if the thread has ended.
    pub fn command(&self, command: Command) {
        let _ = self.commands.send(command);
    }
}

impl Drop for MembershipDriver {
    fn drop(&mut self) {
        self.command(Command::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Worker {
    membership: Membership,
    socket: UdpSocket,
    forwarder: Arc<dyn Forwarder>,
    longest_lease: Duration,
    lease: Arc<Lease>,
    events: mpsc::UnboundedSender<MembershipEvent>,
    inbox: std_mpsc::Receiver<Command>,
    last_view: Arc<View>,
    slots: HashMap<MemberId, MemberSlot>,
    echoes: Echoes,
    echoes_lost: HashMap<MemberId, u64>,
    strangers: StrangersWatch,
    alive: bool,
}

impl Worker {
    fn run(&mut self) {
        run_first();
        let mut buffer = vec![0; 64 << 10];
        let mut look_at = Instant::now();
        let mut report_at = look_at;
        loop {
            let has_datagrams = self.wait(look_at);
            self.stir();
            if has_datagrams {
                receive(&self.socket, &mut buffer, |from, datagram| {
                    self.membership.handle_datagram(Instant::now(), from, datagram);
                });
            }
            let now = Instant::now();
            if now < look_at {
                self.drain();
                continue;
            }
            look_at = (look_at + WAKE).max(now);
            while let Ok(command) = self.inbox.try_recv() {
                if matches!(command, Command::Stop) {
                    return;
                }
                self.carry_out(command);
            }
            let now = Instant::now();
            self.watch_forwarder(now);
            if self.membership.poll_timeout().is_some_and(|due| due <= now) {
                self.membership.handle_timeout(now);
            }
            self.echo(now);
            self.drain();
            self.renew_lease();
            if report_at <= now {
                report_at = now + Duration::from_secs(1);
                let counters = *self.membership.counters();
                self.tell(MembershipEvent::Counters(counters, self.echoes_lost.clone()));
                self.strangers.look(&self.membership, now);
            }
        }
    }

    /// A machine that was put back to a snapshot has the clock and the generator of that time until somebody sets them.
    fn stir(&mut self) {
        let mut random = [0; 8];
        if rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty()).is_ok() {
            self.membership.stir(u64::from_ne_bytes(random));
        }
        if let Some(step) = self.strangers.look_at_clock() {
            match step {
                Step::Forward(by) => tracing::info!(?by, "the clock of this machine was set forward"),
                Step::Back(by) => tracing::info!(?by, "the clock of this machine was set back"),
            }
            self.membership.renew(Instant::now());
            let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            self.tell(MembershipEvent::ClockSet(wall.as_millis() as u64));
        }
    }

    /// Waits for datagrams, or until then; whether there are any.
    fn wait(&self, until: Instant) -> bool {
        let timeout = until.saturating_duration_since(Instant::now());
        let timeout = rustix::event::Timespec { tv_sec: 0, tv_nsec: i64::from(timeout.subsec_nanos()) };
        let mut polled = [rustix::event::PollFd::new(&self.socket, rustix::event::PollFlags::IN)];
        // An error is the socket's, which a call on it takes away.
        !matches!(rustix::event::poll(&mut polled, Some(&timeout)), Ok(0))
    }

    fn carry_out(&mut self, command: Command) {
        let now = Instant::now();
        match command {
            Command::Metadata(metadata) => {
                if let Err(error) = self.membership.update_metadata(now, metadata) {
                    tracing::error!("the member's metadata is refused: {error}");
                }
            }
            Command::BeginLeave => self.membership.begin_leave(now),
            Command::RoomMade => self.membership.report_room(now),
            Command::Done(name) => self.membership.report_done(now, name),
            Command::Leave => self.membership.leave(now),
            Command::Keys(keys) => self.membership.set_keys(&keys),
            Command::Shared(shared) => self.membership.set_shared(shared),
            Command::PushPull(request, reply) => match self.membership.handle_push_pull(now, &request) {
                Ok(answer) => drop(reply.send(answer)),
                Err(error) => Self::refuse(&error),
            },
            Command::PushPullReply(reply) => {
                if let Err(error) = self.membership.handle_push_pull_reply(now, &reply) {
                    Self::refuse(&error);
                }
            }
            Command::Slots(slots) => self.slots = slots,
            Command::Stop => {}
        }
    }

    fn refuse(error: &PushPullError) {
        tracing::debug!("push-pull: {error}");
    }

    /// Alive means the packet path is: a member whose forwarder stands still says nothing any more.
    fn watch_forwarder(&mut self, now: Instant) {
        let alive = self.forwarder.idle_for() < FORWARDER_DEAD;
        if alive != self.alive {
            self.alive = alive;
            if alive {
                tracing::info!("the forwarder runs again");
            } else {
                tracing::error!("the forwarder stands still: this member keeps silent until it runs again");
            }
        }
        self.membership.set_forwarder_alive(now, alive);
    }

    fn renew_lease(&self) {
        self.lease.look();
        if self.membership.is_resuming() {
            // The earlier start's lease is as good as it ever was, until it ends.
            return;
        }
        let left = self
            .membership
            .lease_valid_until()
            .map(|until| until.saturating_duration_since(Instant::now()))
            .unwrap_or_default();
        self.lease.renew(left);
        self.forwarder.renew_lease(left.min(self.longest_lease));
        self.forwarder.stand_in(left.min(LATE));
    }

    fn echo(&mut self, now: Instant) {
        let mut tokens = Vec::new();
        self.forwarder.poll_echoes(&mut tokens);
        for token in tokens {
            if let Some(peer) = self.echoes.handle_answer(now, token) {
                self.membership.handle_echo_result(now, peer, true);
            }
        }
        while let Some(peer) = self.echoes.poll_lost(now) {
            *self.echoes_lost.entry(peer).or_default() += 1;
            self.membership.handle_echo_result(now, peer, false);
        }
        for (peer, token) in self.echoes.poll_due(now, &self.last_view, |peer| self.slots.contains_key(&peer))
        {
            // What has no next hop yet counts as lost: nothing could be handed off either.
            let _ = self.forwarder.send_echo(self.slots[&peer], token);
        }
    }

    fn drain(&mut self) {
        while let Some(transmit) = self.membership.poll_transmit() {
            self.send(transmit.to, &transmit.payload);
        }
        while let Some(event) = self.membership.poll_event() {
            match event {
                Event::PushPull { with, .. } => {
                    let request = self.membership.push_pull_request();
                    self.tell(MembershipEvent::PushPull(with, request));
                }
                // It waits outside until the others have the same, and `strangers` says so for as long.
                Event::Refused { by, reason: Refusal::Differs(field) } => {
                    tracing::debug!(%by, field = field.name(), "refused");
                }
                // It stands among the notices for as long as it holds.
                Event::Warning(Warning::SharedDiffers { .. }) => {}
                Event::Stalled { late } => {
                    tracing::warn!(?late, "this process did not run for longer than its lease");
                    self.forwarder.discard_backlog();
                    self.tell(MembershipEvent::Event(Event::Stalled { late }));
                }
                event => self.tell(MembershipEvent::Event(event)),
            }
        }
        // Who resumes has its tables from an earlier start, which are better than a view without the others.
        if !self.membership.is_resuming() && *self.membership.view() != *self.last_view {
            self.last_view = Arc::new(self.membership.view().clone());
            self.tell(MembershipEvent::View(Arc::clone(&self.last_view)));
        }
    }

    fn send(&self, to: SocketAddr, payload: &[u8]) {
        if let Err(error) = self.socket.send_to(payload, to) {
            // Gossip is repeated; a destination that stays unreachable is found dead.
            tracing::trace!(%to, "gossip: {error}");
        }
    }

    fn tell(&self, event: MembershipEvent) {
        let _ = self.events.send(event);
    }
}

/// Gives what waits in the socket to `handle`, [`DATAGRAMS_AT_ONCE`] at the most.
fn receive(socket: &UdpSocket, buffer: &mut [u8], mut handle: impl FnMut(SocketAddr, &[u8])) {
    for _ in 0..DATAGRAMS_AT_ONCE {
        match socket.recv_from(buffer) {
            Ok((length, from)) => handle(from, &buffer[..length]),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return,
            // An ICMP error about an earlier datagram; the member it went to is found dead by its silence.
            Err(_) => {}
        }
    }
}

/// Lets this thread run before the others of a busy machine, if we may: who answers a probe late is suspected.
fn run_first() {
    // On Linux a nice value is a thread's own, and 0 is the calling one (setpriority(2)).
    // SAFETY: the call takes no pointers.
    let status = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, MEMBERSHIP_NICE) };
    if status != 0 {
        tracing::debug!("the membership thread keeps its priority: {}", std::io::Error::last_os_error());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_datagrams_is_handled_in_bounded_portions() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        let _ = rustix::net::sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES);
        let (to, sender) = (socket.local_addr().unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
        // One comes for each that is handled, up to so many. The kernel may take its time with each.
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
            assert!(handled - before <= DATAGRAMS_AT_ONCE, "the rest waits for the next turn");
        }
    }
}
