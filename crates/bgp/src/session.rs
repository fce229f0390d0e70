//! The BGP state machine of one TCP connection (RFC 4271 §8). The speaker only connects, so there are no collisions.
//!
//! ```text
//!   OpenSent ── OPEN ──► OpenConfirm ── KEEPALIVE ──► Established
//!       └─────────────────────┴────────────────────────────┴── error, NOTIFICATION, hold timer, cease ──► Closed
//! ```

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::notification::{
    BgpNotificationMessage as Notification, CeaseError, FiniteStateMachineError, HoldTimerExpiredError,
    OpenMessageError,
};

use crate::decode::{self, Message, Open};
use crate::{Attributes, DefaultRoute, DefaultRoutes, Role, Routes, encode};

/// How long a router may take to send its OPEN.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// The parameters of a session.
#[derive(Clone, Copy, Debug)]
pub struct SessionSettings {
    /// The speaker's AS number.
    pub local_asn: u32,
    /// The AS number that the router must have. `None` accepts any but the speaker's own.
    pub peer_asn: Option<u32>,
    /// The speaker's BGP identifier.
    pub router_id: Ipv4Addr,
    /// The hold time to propose, at least 3 s.
    pub hold_time: Duration,
    /// The next hop of all routes. With an IPv4 address, the session carries no IPv6 routes.
    pub next_hop: IpAddr,
    /// The speaker's link-local address, if the router is on its link (RFC 2545 §3).
    pub link_local: Option<Ipv6Addr>,
    /// The role to offer, and to check the router's against.
    pub role: Option<Role>,
}

impl SessionSettings {
    pub(crate) fn is_internal(&self) -> bool {
        self.peer_asn == Some(self.local_asn)
    }
}

/// A state in the diagram above.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// The router has yet to send its OPEN.
    OpenSent,
    /// The router has yet to accept the speaker's OPEN.
    OpenConfirm,
    /// Routes are advertised.
    Established,
    /// The session has ended for this reason, which is a clause. The driver sends what is left, and disconnects.
    Closed(String),
}

/// A set of unicast address families.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Families {
    /// IPv4 unicast.
    pub ipv4: bool,
    /// IPv6 unicast.
    pub ipv6: bool,
}

impl Families {
    /// Returns true if the set has the family of `address`.
    pub const fn includes(self, address: IpAddr) -> bool {
        if address.is_ipv4() { self.ipv4 } else { self.ipv6 }
    }
}

/// A reason for the driver to end a session (RFC 4486, RFC 9384).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cease {
    /// The speaker exits, or no longer has this peer with these settings.
    Shutdown,
    /// BFD has found that the path has failed.
    BfdDown,
}

/// One BGP session.
///
/// **Getters**: [`state`](Self::state), [`families`](Self::families), [`advertised`](Self::advertised),
/// [`peer_asn`](Self::peer_asn), [`default_routes`](Self::default_routes). **Inputs**:
/// [`handle_bytes`](Self::handle_bytes), [`handle_timeout`](Self::handle_timeout). **Commands**:
/// [`set_routes`](Self::set_routes), [`cease`](Self::cease). **Outputs**: [`poll_transmit`](Self::poll_transmit),
/// [`poll_timeout`](Self::poll_timeout).
#[derive(Debug)]
pub struct Session {
    settings: SessionSettings,
    state: State,
    families: Families,
    has_as4: bool,
    peer_asn: Option<u32>,
    default_routes: DefaultRoutes,
    /// The negotiated hold time. Zero switches both timers off.
    hold_time: Duration,
    hold_until: Option<Instant>,
    keepalive_at: Option<Instant>,
    /// The start of a message whose rest has not arrived.
    partial: Vec<u8>,
    /// The OPEN, KEEPALIVE and NOTIFICATION that wait to be sent.
    queued: Vec<u8>,
    wanted: Arc<Routes>,
    /// The routes that the router was given.
    sent: Routes,
    pending: Pending,
    has_sent_end_of_rib: bool,
}

/// What the next UPDATEs must contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Pending {
    Nothing,
    Changes,
    Everything,
}

impl Session {
    /// Begins a session on a connection that has just opened.
    pub fn new(now: Instant, settings: SessionSettings) -> Self {
        let mut queued = Vec::new();
        encode::write(&encode::open(&settings), &mut queued);
        Self {
            settings,
            state: State::OpenSent,
            families: Families::default(),
            has_as4: false,
            peer_asn: None,
            default_routes: DefaultRoutes::default(),
            hold_time: OPEN_TIMEOUT,
            hold_until: Some(now + OPEN_TIMEOUT),
            keepalive_at: None,
            partial: Vec::new(),
            queued,
            wanted: Arc::default(),
            sent: Routes::new(),
            pending: Pending::Changes,
            has_sent_end_of_rib: false,
        }
    }

    /// The current state.
    pub const fn state(&self) -> &State {
        &self.state
    }

    /// The families whose routes reach the router now.
    pub fn families(&self) -> Families {
        if self.state == State::Established { self.families } else { Families::default() }
    }

    /// The router's AS number, once its OPEN is accepted.
    pub const fn peer_asn(&self) -> Option<u32> {
        self.peer_asn
    }

    /// The default routes that the router advertises.
    pub const fn default_routes(&self) -> DefaultRoutes {
        self.default_routes
    }

    /// The number of routes that the router was given.
    pub fn advertised(&self) -> usize {
        self.sent.len()
    }

    /// Returns true if [`Self::poll_transmit`] may have bytes.
    pub fn has_output(&self) -> bool {
        !self.queued.is_empty() || self.state == State::Established && self.pending != Pending::Nothing
    }

    /// Handles bytes from the connection, which may end within a message.
    pub fn handle_bytes(&mut self, now: Instant, bytes: &[u8]) {
        let mut buffer = std::mem::take(&mut self.partial);
        buffer.extend_from_slice(bytes);
        let mut start = 0;
        while !self.is_closed() {
            match decode::message(&buffer[start..]) {
                Ok(Some((message, length))) => {
                    start += length;
                    self.handle_message(now, message);
                }
                Ok(None) => {
                    self.partial = buffer[start..].to_vec();
                    return;
                }
                Err(notification) => {
                    self.fail(notification, "the router sent a malformed message".to_owned())
                }
            }
        }
    }

    /// Handles the passing of time.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.hold_until.is_some_and(|until| until <= now) {
            let error = HoldTimerExpiredError::Unspecific { sub_code: 0, value: Box::default() };
            let reason = format!("the router sent nothing for {} s", self.hold_time.as_secs());
            self.fail(Notification::HoldTimerExpiredError(error), reason);
        } else if self.keepalive_at.is_some_and(|at| at <= now) {
            self.keepalive_at = Some(now + self.hold_time / 3);
            // A router that does not read must not make the queue grow.
            if self.queued.is_empty() {
                encode::write(&BgpMessage::KeepAlive, &mut self.queued);
            }
        }
    }

    /// Sets the routes that the router should have.
    pub fn set_routes(&mut self, routes: Arc<Routes>) {
        if !Arc::ptr_eq(&self.wanted, &routes) {
            self.wanted = routes;
            self.pending = self.pending.max(Pending::Changes);
        }
    }

    /// Ends the session.
    pub fn cease(&mut self, cause: Cease) {
        let value = Box::default();
        let (error, reason) = match cause {
            Cease::Shutdown => {
                (CeaseError::AdministrativeShutdown { value }, "this member ended the session")
            }
            Cease::BfdDown => (CeaseError::BfdDown { value }, "BFD went down"),
        };
        self.fail(Notification::CeaseError(error), reason.to_owned());
    }

    /// Returns the bytes to send, if any. Call it only once the previous ones are sent: changes then merge while the
    /// router is slow, instead of piling up.
    pub fn poll_transmit(&mut self) -> Vec<u8> {
        let mut out = std::mem::take(&mut self.queued);
        if self.state == State::Established && self.pending != Pending::Nothing {
            self.write_updates(&mut out);
        }
        out
    }

    /// Returns when to call [`Self::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.hold_until.into_iter().chain(self.keepalive_at).min()
    }

    fn handle_message(&mut self, now: Instant, message: Message) {
        match (&self.state, message) {
            (_, Message::Notification(reason)) => self.close(format!("the router reported {reason}")),
            (State::OpenSent, Message::Open(open)) => self.handle_open(now, &open),
            (State::OpenConfirm, Message::Keepalive) => self.state = State::Established,
            (State::Established, Message::Keepalive) => {}
            (State::Established, Message::Update(update)) => self.default_routes.apply(update),
            (State::Established, Message::RouteRefresh) => self.pending = Pending::Everything,
            _ => {
                let error = FiniteStateMachineError::Unspecific { value: Box::default() };
                let reason = "the router sent a message out of order".to_owned();
                self.fail(Notification::FiniteStateMachineError(error), reason);
            }
        }
        if !self.is_closed() {
            self.hold_until = (!self.hold_time.is_zero()).then(|| now + self.hold_time);
        }
    }

    /// RFC 4271 §6.2, and RFC 6286 §2.2.
    fn handle_open(&mut self, now: Instant, open: &Open) {
        let (settings, value) = (self.settings, Box::default());
        let over_ipv6 = settings.next_hop.is_ipv6();
        let families = Families {
            ipv4: open.families.ipv4 && (!over_ipv6 || open.has_extended_next_hop),
            ipv6: open.families.ipv6 && over_ipv6,
        };
        let wanted_role = settings.role.map(Role::counterpart);
        let (error, reason) = if settings
            .peer_asn
            .map_or(open.asn == settings.local_asn, |asn| asn != open.asn)
        {
            let wanted = settings.peer_asn.map_or_else(|| "\"external\"".to_owned(), |asn| asn.to_string());
            let reason = format!("the router has AS {}, but the peer's asn is {wanted}", open.asn);
            (OpenMessageError::BadPeerAs { value }, reason)
        } else if let Some(((wanted, name), role)) = wanted_role.zip(open.role)
            && role != wanted
        {
            (
                OpenMessageError::RoleMismatch { value },
                format!("the peer's role needs the role {name} on the router"),
            )
        } else if open.router_id.is_unspecified()
            || settings.is_internal() && open.router_id == settings.router_id
        {
            let reason = format!("the router's ID {} is invalid, or is this member's too", open.router_id);
            (OpenMessageError::BadBgpIdentifier { value }, reason)
        } else if matches!(open.hold_seconds, 1 | 2) {
            (
                OpenMessageError::UnacceptableHoldTime { value },
                "the router's hold time is below 3 s".to_owned(),
            )
        } else if families == Families::default() {
            let needed = if over_ipv6 {
                "IPv6 unicast, or IPv4 unicast with extended next hops"
            } else {
                "IPv4 unicast"
            };
            (OpenMessageError::UnsupportedCapability { value }, format!("the router does not offer {needed}"))
        } else {
            (self.state, self.families, self.has_as4) = (State::OpenConfirm, families, open.has_as4);
            self.peer_asn = Some(open.asn);
            let absent = |is_carried: bool| is_carried.then_some(DefaultRoute::Absent);
            self.default_routes = DefaultRoutes { ipv4: absent(families.ipv4), ipv6: absent(families.ipv6) };
            self.hold_time = settings.hold_time.min(Duration::from_secs(open.hold_seconds.into()));
            self.keepalive_at = (!self.hold_time.is_zero()).then(|| now + self.hold_time / 3);
            return encode::write(&BgpMessage::KeepAlive, &mut self.queued);
        };
        self.fail(Notification::OpenMessageError(error), reason);
    }

    fn write_updates(&mut self, out: &mut Vec<u8>) {
        let pending = std::mem::replace(&mut self.pending, Pending::Nothing);
        let Self { settings, wanted, sent, families, .. } = self;
        let gone = sent.extract_if(.., |address, _| !wanted.contains_key(address));
        encode::withdraw(settings, &gone.map(|(address, _)| address).collect::<Vec<_>>(), out);
        let mut groups: BTreeMap<&Attributes, Vec<IpAddr>> = BTreeMap::new();
        for (address, attributes) in wanted.iter().filter(|(address, _)| families.includes(**address)) {
            let before = sent.insert(*address, Arc::clone(attributes));
            if pending == Pending::Everything || before.as_ref() != Some(attributes) {
                groups.entry(attributes).or_default().push(*address);
            }
        }
        for (attributes, addresses) in groups {
            encode::advertise(settings, self.has_as4, attributes, &addresses, out);
        }
        if !std::mem::replace(&mut self.has_sent_end_of_rib, true) {
            encode::end_of_rib(self.families, out);
        }
    }

    fn fail(&mut self, notification: Notification, reason: String) {
        if !self.is_closed() {
            encode::write(&BgpMessage::Notification(notification), &mut self.queued);
            self.close(reason);
        }
    }

    fn close(&mut self, reason: String) {
        (self.state, self.hold_until, self.keepalive_at) = (State::Closed(reason), None, None);
        self.sent.clear();
        self.default_routes = DefaultRoutes::default();
    }

    const fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed(_))
    }
}

#[cfg(test)]
mod tests;
