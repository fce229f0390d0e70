//! Tracks whether a router's replies to one kind of request reach this member, which asks twice per second.
//!
//! ```text
//!                  replies for PROOF                     no reply for SILENCE
//!   Answering ◄──────────────────────── Unsure ─────────────────────────────► Silent
//!       └────────── no reply for PROOF ───► ▲ ◄────────── a reply ──────────────┘
//! ```
//! A member gives up VIPs only while its router is `Silent` and a peer's is `Answering`. `Unsure` lies between the two in
//! both directions, so nothing moves when the router fails or returns for all members.

use std::time::{Duration, Instant};

use crate::member::fitness::routers::RouterState;

type Mac = [u8; 6];

const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// Two requests in a row may be lost.
const PROOF: Duration = Duration::from_millis(1750);
/// It exceeds [`PROOF`] by the time that peers need to publish their state.
const SILENCE: Duration = Duration::from_millis(3750);
/// A longer gap between polls means that this process was paused, so that silence proves nothing.
const MAX_POLL_GAP: Duration = Duration::from_millis(1250);

/// The state machine in the module's diagram.
#[derive(Debug)]
pub struct RouterWatch {
    state: RouterState,
    /// The router's MAC address and the time of its first reply, if its replies have continued since.
    replies: Option<(Mac, Instant)>,
    /// The time of the last reply, or of the start.
    heard: Instant,
    /// The router has replied to the last request.
    has_replied: bool,
    request_at: Instant,
    polled: Instant,
}

/// Where to send a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Unicast spares the LAN's other hosts (RFC 1122 §2.3.2.1, RFC 4861 §7.3.1).
    To(Mac),
    /// The router's MAC address is unknown, or may have changed.
    ToAll,
}

impl RouterWatch {
    /// Creates the watch of a router that has not been asked yet.
    pub const fn new(now: Instant) -> Self {
        Self {
            state: RouterState::Unsure,
            replies: None,
            heard: now,
            has_replied: false,
            request_at: now,
            polled: now,
        }
    }

    /// The present state.
    pub const fn state(&self) -> RouterState {
        self.state
    }

    /// Handles a reply from this MAC address.
    pub fn handle_reply(&mut self, now: Instant, mac: Mac) {
        let first = self.replies.map_or(now, |(_, first)| first);
        self.replies = Some((mac, first));
        self.heard = now;
        self.has_replied = true;
        self.state = if now >= first + PROOF { RouterState::Answering } else { RouterState::Unsure };
    }

    /// Restarts the count of silence, because this member may have missed replies.
    pub const fn restart_silence(&mut self, now: Instant) {
        self.heard = now;
    }

    /// Advances the state, and returns a request if one is due. Call it several times per second.
    pub fn poll_request(&mut self, now: Instant) -> Option<Request> {
        if now > self.polled + MAX_POLL_GAP {
            self.restart_silence(now);
        }
        self.polled = now;
        if now >= self.heard + SILENCE {
            self.state = RouterState::Silent;
        } else if now >= self.heard + PROOF && self.replies.take().is_some() {
            self.state = RouterState::Unsure;
        }
        if now < self.request_at {
            return None;
        }
        // Counting from the due time keeps the rate, although polls are a little late.
        self.request_at = (self.request_at + REQUEST_INTERVAL).max(now + REQUEST_INTERVAL / 2);
        // After an unanswered request the router's MAC address may have changed, so the next request goes to all hosts.
        let known = self.replies.filter(|_| self.has_replied);
        self.has_replied = false;
        Some(known.map_or(Request::ToAll, |(mac, _)| Request::To(mac)))
    }
}

#[cfg(test)]
mod tests {
    use super::RouterState::{Answering, Silent, Unsure};
    use super::*;

    const MAC: Mac = [2, 0, 0, 0, 0, 1];
    const POLL: Duration = Duration::from_millis(250);

    /// Polls a watch that starts at `start`, and returns its state after each poll.
    fn states(start: u32, polls: u32, replies: impl Fn(u32) -> bool) -> Vec<RouterState> {
        let epoch = crate::test_epoch();
        let mut watch = RouterWatch::new(epoch + POLL * start);
        let poll = |count| {
            let now = epoch + POLL * count;
            if count >= start && watch.poll_request(now).is_some() && replies(count) {
                watch.handle_reply(now, MAC);
            }
            watch.state()
        };
        (0..polls).map(poll).collect()
    }

    #[test]
    fn router_that_fails_for_all_is_never_silent_for_one_member_while_it_answers_another() {
        for outage in [20..60, 21..61] {
            let [one, other] = [0, 1].map(|start| states(start, 80, |count| !outage.contains(&count)));
            let mut sequence = one.clone();
            sequence.dedup();
            assert_eq!(sequence, [Unsure, Answering, Unsure, Silent, Unsure, Answering]);
            // A peer's state may be a second old.
            for (own, peer) in [(&one, &other), (&other, &one)] {
                assert!((4..80).all(|at| own[at] != Silent || !peer[at - 4..=at].contains(&Answering)));
            }
        }
    }

    #[test]
    fn two_lost_requests_change_nothing() {
        assert_eq!(states(0, 40, |count| !(20..24).contains(&count))[10..], [Answering; 30]);
    }

    #[test]
    fn router_that_never_answers_is_silent() {
        assert_eq!(states(0, 20, |_| false).last(), Some(&Silent));
    }

    #[test]
    fn pause_is_no_silence_and_a_lost_request_is_followed_by_a_broadcast() {
        let start = crate::test_epoch();
        let mut watch = RouterWatch::new(start);
        assert_eq!(watch.poll_request(start), Some(Request::ToAll));
        watch.handle_reply(start, MAC);
        assert_eq!(watch.poll_request(start + 10 * SILENCE), Some(Request::To(MAC)));
        assert_eq!(watch.poll_request(start + 10 * SILENCE + REQUEST_INTERVAL), Some(Request::ToAll));
        assert_eq!(watch.state(), Unsure);
    }
}
