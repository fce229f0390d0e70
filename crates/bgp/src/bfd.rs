//! One BFD session in asynchronous mode, without authentication or echoes (RFC 5880, RFC 5881, RFC 5883).
//!
//! ```text
//!   Down ── receives Down ──► Init ── receives Init or Up ──► Up
//!    │ ▲                        │                             │ ▲
//!    │ └────────────────────────┴── silence, or is told so ───┘ │
//!    └──────────────────────── receives Init ───────────────────┘
//! ```

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

/// The UDP port of single-hop control packets (RFC 5881 §4).
pub const BFD_PORT: u16 = 3784;

/// The UDP port of multihop control packets (RFC 5883 §5).
pub const BFD_MULTIHOP_PORT: u16 = 4784;

const PACKET_BYTES: usize = 24;

/// The least interval while the session is not up (§6.8.3).
const SLOW: Duration = Duration::from_secs(1);

// The flags (§4.1).
const POLL: u8 = 0x20;
const FINAL: u8 = 0x10;
const AUTHENTICATED: u8 = 0x04;
const MULTIPOINT: u8 = 0x01;

/// The timers of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BfdSettings {
    /// The least interval between packets, in both directions.
    pub interval: Duration,
    /// The number of missed packets after which the router gives the path up.
    pub multiplier: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    AdminDown = 0,
    Down = 1,
    Init = 2,
    Up = 3,
}

/// The reason for the last change of state (§4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Diagnostic {
    None = 0,
    DetectionTimeExpired = 1,
    NeighborSignaledDown = 3,
    ForwardingPlaneReset = 4,
    AdministrativelyDown = 7,
}

/// A BFD session. The driver must pass it only packets from its router, and check their TTL.
#[derive(Debug)]
pub struct Bfd {
    settings: BfdSettings,
    state: State,
    diagnostic: Diagnostic,
    discriminator: NonZeroU32,
    remote_discriminator: u32,
    /// The least interval at which the router accepts packets. Zero asks for none.
    remote_min_rx: Duration,
    detect_at: Option<Instant>,
    /// When the last packet was sent, and the random number that shortens the interval after it.
    last_sent: Option<(Instant, u8)>,
    /// A change of state is sent without waiting for the interval.
    has_news: bool,
    /// The router has yet to acknowledge the shorter interval of the state `Up` (§6.5).
    is_polling: bool,
    owes_final: bool,
    is_forwarding: bool,
    has_failed: bool,
}

impl Bfd {
    /// Creates a session that is down. The discriminator should be random.
    pub const fn new(settings: BfdSettings, discriminator: NonZeroU32) -> Self {
        Self {
            settings,
            state: State::Down,
            diagnostic: Diagnostic::None,
            discriminator,
            remote_discriminator: 0,
            remote_min_rx: Duration::from_micros(1),
            detect_at: None,
            last_sent: None,
            has_news: true,
            is_polling: false,
            owes_final: false,
            is_forwarding: true,
            has_failed: false,
        }
    }

    /// Returns true while both sides hear each other.
    pub fn is_up(&self) -> bool {
        self.state == State::Up
    }

    /// Returns true while the router's session is known to answer this one, or to be about to.
    pub const fn has_partner(&self) -> bool {
        matches!(self.state, State::Init | State::Up)
    }

    /// Handles a control packet (§6.8.6). An invalid one is ignored.
    pub fn handle_packet(&mut self, now: Instant, packet: &[u8]) {
        let Some(bytes) = packet.first_chunk::<PACKET_BYTES>() else { return };
        let word = |at: usize| u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let [version, flags, multiplier, length, ..] = *bytes;
        let remote = [State::AdminDown, State::Down, State::Init, State::Up][usize::from(flags >> 6)];
        let is_ours = word(8) == self.discriminator.get()
            || word(8) == 0 && matches!(remote, State::AdminDown | State::Down);
        let is_valid = version >> 5 == 1
            && (PACKET_BYTES..=packet.len()).contains(&usize::from(length))
            && multiplier != 0
            && flags & (AUTHENTICATED | MULTIPOINT) == 0
            && word(4) != 0;
        if !is_valid || !is_ours || !self.is_forwarding || self.state == State::AdminDown {
            return;
        }
        let is_new_session = std::mem::replace(&mut self.remote_discriminator, word(4)) != word(4);
        self.remote_min_rx = Duration::from_micros(word(16).into());
        let interval = self.settings.interval.max(Duration::from_micros(word(12).into()));
        self.detect_at = Some(now + interval * u32::from(multiplier));
        self.is_polling &= flags & FINAL == 0;
        self.owes_final |= flags & POLL != 0;
        match (self.state, remote) {
            // An operator has switched BFD off on the router, which says nothing of the path (RFC 5882 §3.2).
            (State::Init | State::Up, State::AdminDown) => {
                self.enter(State::Down, Diagnostic::NeighborSignaledDown)
            }
            // FRR replaces its session once BGP has told it the local address. The path works, as this packet shows.
            (State::Up, State::Down) if is_new_session => {
                self.enter(State::Init, Diagnostic::NeighborSignaledDown)
            }
            (State::Up, State::Down) => self.fail(Diagnostic::NeighborSignaledDown),
            (State::Down, State::Down) => self.enter(State::Init, self.diagnostic),
            (State::Down, State::Init) | (State::Init, State::Init | State::Up) => {
                self.enter(State::Up, Diagnostic::None);
            }
            _ => {}
        }
    }

    /// Handles the passing of time.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.detect_at.take_if(|at| *at <= now).is_some() {
            // §6.8.1.
            (self.remote_discriminator, self.remote_min_rx) = (0, Duration::from_micros(1));
            self.fail(Diagnostic::DetectionTimeExpired);
        }
    }

    /// Sets whether the host can forward. When it cannot, the session tells the router once, and falls silent.
    pub fn set_forwarding(&mut self, is_forwarding: bool) {
        if std::mem::replace(&mut self.is_forwarding, is_forwarding) && !is_forwarding {
            self.fail(Diagnostic::ForwardingPlaneReset);
        }
    }

    /// Ends the session, so that the next packet tells the router that the path has not failed.
    pub fn shut_down(&mut self) {
        self.enter(State::AdminDown, Diagnostic::AdministrativelyDown);
    }

    /// Returns true once after each failure of a session that was up.
    pub fn poll_failure(&mut self) -> bool {
        std::mem::take(&mut self.has_failed)
    }

    /// Returns the packet that is due, if any (§6.8.7).
    pub fn poll_transmit(&mut self, now: Instant, random: u8) -> Option<[u8; PACKET_BYTES]> {
        let flag = if std::mem::take(&mut self.owes_final) {
            FINAL
        } else if std::mem::take(&mut self.has_news) || self.transmit_at().is_some_and(|at| at <= now) {
            self.last_sent = Some((now, random));
            if self.is_polling { POLL } else { 0 }
        } else {
            return None;
        };
        let micros = |time: Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        let head = [
            1 << 5 | self.diagnostic as u8,
            (self.state as u8) << 6 | flag,
            self.settings.multiplier,
            PACKET_BYTES as u8,
        ];
        let words = [
            u32::from_be_bytes(head),
            self.discriminator.get(),
            self.remote_discriminator,
            micros(self.desired_min_tx()),
            micros(self.settings.interval),
            0,
        ];
        words.map(u32::to_be_bytes).as_flattened().try_into().ok()
    }

    /// Returns when to call [`Self::handle_timeout`] and [`Self::poll_transmit`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.detect_at.into_iter().chain(self.transmit_at()).min()
    }

    /// Each interval is 10 to 25 % shorter than the agreed one.
    fn transmit_at(&self) -> Option<Instant> {
        let (sent, random) =
            self.last_sent.filter(|_| self.is_forwarding && !self.remote_min_rx.is_zero())?;
        let interval = self.desired_min_tx().max(self.remote_min_rx);
        Some(sent + interval * (1530 - u32::from(random)) / 1700)
    }

    fn desired_min_tx(&self) -> Duration {
        if self.is_up() { self.settings.interval } else { self.settings.interval.max(SLOW) }
    }

    fn fail(&mut self, diagnostic: Diagnostic) {
        self.has_failed |= self.is_up();
        if matches!(self.state, State::Init | State::Up) {
            self.enter(State::Down, diagnostic);
        }
    }

    fn enter(&mut self, state: State, diagnostic: Diagnostic) {
        (self.state, self.diagnostic) = (state, diagnostic);
        (self.has_news, self.is_polling) = (true, state == State::Up);
    }
}

#[cfg(test)]
mod tests;
