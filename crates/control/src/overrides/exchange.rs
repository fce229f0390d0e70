//! Keeps a member's overrides equal to those of its peers.
//!
//! Two members exchange all their overrides when they connect, when an operator sets one, and periodically in case an
//! update was missed.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_forwarder::{BackendKey, ServiceKey};

use super::{Due, OverrideRequest, OverrideSubject, Overrides, Suspension, WireOverrides};
use crate::peer_replies::NoReply;

/// The interval of the periodic exchange, which goes to one peer at a time.
const EXCHANGE_EVERY: Duration = Duration::from_secs(5);

/// An output of [`OverrideExchange::poll_event`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OverrideEvent {
    /// The overrides have changed. The driver must store them and put them in force.
    Changed,
    /// This subject's override was set or cleared, or has expired.
    Replaced(OverrideSubject),
    /// This backend's drain deadline has passed.
    DeadlineReached(OverrideSubject),
}

/// A member's overrides, and the state of their exchange with its peers (sans-io).
///
/// After every input, call [`poll_event`](Self::poll_event) until it returns `None`. Then send
/// [`Overrides::to_wire`] to the members of [`poll_peers`](Self::poll_peers), and pass each result to
/// [`handle_reply`](Self::handle_reply).
#[derive(Debug, Default)]
pub struct OverrideExchange {
    overrides: Arc<Overrides>,
    connected: BTreeSet<MemberId>,
    turn: usize,
    exchanged_at: Option<Instant>,
    due: BTreeSet<MemberId>,
    events: VecDeque<OverrideEvent>,
}

impl OverrideExchange {
    /// Starts with stored overrides, which the driver already has in force.
    pub fn new(now: Instant, stored: Overrides) -> Self {
        let events =
            stored.active(now).map(|(subject, _)| OverrideEvent::Replaced(subject.clone())).collect();
        Self { overrides: Arc::new(stored), events, ..Self::default() }
    }

    /// The current overrides.
    pub const fn overrides(&self) -> &Arc<Overrides> {
        &self.overrides
    }

    /// Handles a new connection to `peer`.
    pub fn handle_connected(&mut self, peer: MemberId) {
        self.connected.insert(peer);
        self.due.insert(peer);
    }

    /// Handles the loss of the connection to `peer`.
    pub fn handle_disconnected(&mut self, peer: MemberId) {
        self.connected.remove(&peer);
    }

    /// Merges the overrides that a peer has sent. The reply is [`Overrides::to_wire`].
    pub fn handle_request(&mut self, now: Instant, received: WireOverrides) {
        if received.is_empty() {
            return;
        }
        let overrides = Arc::make_mut(&mut self.overrides);
        let before: BTreeSet<OverrideSubject> =
            overrides.active(now).map(|(subject, _)| subject.clone()).collect();
        let suspensions = overrides.suspensions.clone();
        let changed = overrides.merge(now, received);
        if !changed.is_empty() || suspensions != overrides.suspensions {
            self.events.push_back(OverrideEvent::Changed);
        }
        // A starting member also receives expired and cleared overrides, which replace nothing.
        let replaced =
            changed.into_iter().filter(|one| before.contains(one) || overrides.get(now, one).is_some());
        self.events.extend(replaced.map(OverrideEvent::Replaced));
    }

    /// Handles the result of sending the overrides to a peer. The periodic exchange makes up for a failure.
    pub fn handle_reply(&mut self, now: Instant, reply: Result<WireOverrides, NoReply>) {
        if let Ok(received) = reply {
            self.handle_request(now, received);
        }
    }

    /// Handles expiries and drain deadlines, and schedules the periodic exchange. Call it about once per second.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.overrides.is_empty() {
            return;
        }
        let overrides = Arc::make_mut(&mut self.overrides);
        let restored = overrides.restore_weights(now);
        let mut due = overrides.poll_due(now);
        if !restored.is_empty() {
            due.extend(restored.into_iter().map(|subject| (subject, Due::Ends)));
            self.share();
        }
        self.events.extend((!due.is_empty()).then_some(OverrideEvent::Changed));
        self.events.extend(due.into_iter().filter_map(|(subject, due)| match due {
            Due::Ends => Some(OverrideEvent::Replaced(subject)),
            Due::Resets => Some(OverrideEvent::DeadlineReached(subject)),
            Due::StopsResetting => None,
        }));
        let peers: Vec<MemberId> = self.connected.iter().copied().collect();
        if !peers.is_empty() && self.exchanged_at.is_none_or(|at| now.duration_since(at) >= EXCHANGE_EVERY) {
            self.exchanged_at = Some(now);
            self.turn = self.turn.wrapping_add(1);
            self.due.insert(peers[self.turn % peers.len()]);
        }
    }

    /// Sets the identities and names of the configured services.
    pub fn set_services(&mut self, services: impl IntoIterator<Item = (ServiceKey, String)>) {
        Arc::make_mut(&mut self.overrides).set_services(services);
    }

    /// See [`Overrides::set_backends`].
    pub fn set_backends(&mut self, backends: BTreeSet<(ServiceKey, BackendKey)>) {
        Arc::make_mut(&mut self.overrides).set_backends(backends);
    }

    /// Schedules an exchange of the overrides with all connected peers.
    pub fn share(&mut self) {
        self.due.extend(&self.connected);
    }

    /// Sets overrides on member `local`. The caller then calls [`Self::share`], or sends them itself to wait for the replies.
    pub fn set(&mut self, now: Instant, wall_ms: u64, local: MemberId, requests: Vec<OverrideRequest>) {
        self.events.push_back(OverrideEvent::Changed);
        for request in requests {
            self.events.push_back(OverrideEvent::Replaced(request.subject.clone()));
            Arc::make_mut(&mut self.overrides).set(now, wall_ms, local, request);
        }
    }

    /// Sets and shares overrides that yield to an operator's. See [`Overrides::set_yielding`].
    pub fn set_yielding(&mut self, now: Instant, local: MemberId, requests: Vec<OverrideRequest>) {
        if !requests.is_empty() {
            self.events.push_back(OverrideEvent::Changed);
            self.share();
        }
        for request in requests {
            let replaced = OverrideEvent::Replaced(request.subject.clone());
            if !self.events.contains(&replaced) {
                self.events.push_back(replaced);
            }
            Arc::make_mut(&mut self.overrides).set_yielding(now, local, request);
        }
    }

    /// Sets and shares suspensions of `site` on member `local`.
    pub fn suspend(&mut self, wall_ms: u64, local: MemberId, site: &str, suspensions: &[Suspension]) {
        self.set_suspensions(wall_ms, local, site, suspensions, true);
    }

    /// Lifts suspensions of `site` on member `local`, and shares that.
    pub fn lift(&mut self, wall_ms: u64, local: MemberId, site: &str, suspensions: &[Suspension]) {
        self.set_suspensions(wall_ms, local, site, suspensions, false);
    }

    fn set_suspensions(
        &mut self,
        wall_ms: u64,
        local: MemberId,
        site: &str,
        all: &[Suspension],
        is_set: bool,
    ) {
        if all.is_empty() {
            return;
        }
        let overrides = Arc::make_mut(&mut self.overrides);
        for suspension in all {
            overrides.set_suspension(wall_ms, local, (site.to_owned(), *suspension), is_set);
        }
        self.events.push_back(OverrideEvent::Changed);
        self.share();
    }

    /// The next event for the driver.
    pub fn poll_event(&mut self) -> Option<OverrideEvent> {
        self.events.pop_front()
    }

    /// The members to send the overrides to now.
    pub fn poll_peers(&mut self) -> Vec<MemberId> {
        std::mem::take(&mut self.due).into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::OverrideValue;
    use super::OverrideEvent::{Changed, Replaced};
    use super::*;

    const SUBJECT: OverrideSubject = OverrideSubject::Member(3);

    fn drained(now: Instant, lasts: Option<Duration>) -> OverrideExchange {
        let mut exchange = OverrideExchange::default();
        let (value, author) = (OverrideValue::Drain, "alice".to_owned());
        exchange.set(
            now,
            1,
            MemberId(1),
            vec![OverrideRequest { subject: SUBJECT, value, author, lasts, deadline: None }],
        );
        assert_eq!(events(&mut exchange), [Changed, Replaced(SUBJECT)]);
        exchange
    }

    fn events(exchange: &mut OverrideExchange) -> Vec<OverrideEvent> {
        std::iter::from_fn(|| exchange.poll_event()).collect()
    }

    #[test]
    fn override_is_reported_once_when_it_arrives_and_once_when_it_expires() {
        let now = crate::test_epoch();
        let (sender, mut receiver) = (drained(now, Some(EXCHANGE_EVERY)), OverrideExchange::default());
        for expected in [&[Changed, Replaced(SUBJECT)][..], &[]] {
            receiver.handle_request(now, sender.overrides().to_wire(now));
            assert_eq!(events(&mut receiver), expected);
        }
        let later = now + EXCHANGE_EVERY;
        receiver.handle_timeout(later);
        assert_eq!(events(&mut receiver), [Changed, Replaced(SUBJECT)]);

        let mut starting = OverrideExchange::default();
        starting.handle_request(later, sender.overrides().to_wire(later));
        assert_eq!(events(&mut starting), [Changed], "an expired override replaces nothing");
    }

    #[test]
    fn periodic_exchange_rotates() {
        let now = crate::test_epoch();
        let mut exchange = drained(now, None);
        let peers = [2, 3, 4].map(MemberId);
        peers.iter().for_each(|peer| exchange.handle_connected(*peer));
        assert_eq!(exchange.poll_peers(), peers);
        let asked = [0, 0, 1, 2].map(|round| {
            exchange.handle_timeout(now + EXCHANGE_EVERY * round);
            exchange.poll_peers()
        });
        assert_eq!(asked, [&peers[1..2], &[], &peers[2..], &peers[..1]]);
    }
}
