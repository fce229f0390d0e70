//! Tracks which VIPs this member answers for, and schedules their announcements (gratuitous ARP, unsolicited NA).
//!
//! ```text
//!              this member ranks first            another one does
//!   (nothing) ─────────────────────────► Held ───────────────────────► Yielding
//!       ▲                                 │                              │
//!       ├───────── nobody does ───────────┘                              │
//!       └───────── the other one announces, or OVERLAP expires ──────────┘
//! ```
//! When a VIP moves, an overlap is better than a gap. Either member can forward the packets, whereas an unanswered
//! request is retried only after a second.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// A member announces a new VIP at once, and again after each of these pauses. A frame may be lost, or neighbours may
/// have heard the previous holder last. Three announcements are the most that RFC 4861 §7.2.6 allows.
const PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];

/// How long a member keeps answering for a VIP that has moved, unless it sees the new holder's announcement first.
const OVERLAP: Duration = Duration::from_secs(1);

/// The delay before the holder defends a VIP that another host claims. By then gossip has shown whether that host is
/// the newly elected member.
const DEFENCE_AFTER: Duration = Duration::from_secs(2);

/// The minimum interval between defences (`DEFEND_INTERVAL`, RFC 5227 §1.1).
const DEFENCE_EVERY: Duration = Duration::from_secs(10);

/// The result of the election for one VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Election {
    Local,
    Peer,
    Vacant,
}

/// The state machine in the module's diagram. Call [`Responder::assign`] whenever the ranking changes. Then call
/// [`Responder::poll_announcement`] until it returns `None`, and again at [`Responder::poll_timeout`].
#[derive(Debug, Default)]
pub(super) struct Responder {
    vips: BTreeMap<IpAddr, VipState>,
    /// The scheduled announcements, earliest first.
    due: BTreeSet<(Instant, IpAddr)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VipState {
    Held {
        /// The number of announcements sent in the current series.
        sent: usize,
        due: Option<Instant>,
        defended: Option<Instant>,
    },
    Yielding {
        until: Instant,
    },
}

impl Responder {
    /// Returns true if this member holds `address`, or any VIP if `address` is `None`.
    pub(super) fn holds(&self, address: Option<IpAddr>) -> bool {
        let is_held = |state: &VipState| matches!(state, VipState::Held { .. });
        match address {
            Some(address) => self.vips.get(&address).is_some_and(is_held),
            None => self.vips.values().any(is_held),
        }
    }

    /// The VIPs that this member holds or has yielded.
    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        self.vips.keys().copied().collect()
    }

    /// Returns true if this member should reply to a request for `address`.
    pub(super) fn answers(&self, now: Instant, address: IpAddr) -> bool {
        match self.vips.get(&address) {
            Some(VipState::Held { .. }) => true,
            Some(VipState::Yielding { until }) => now < *until,
            None => false,
        }
    }

    /// Applies an election result. Returns `Some(true)` if this member acquired the VIP, and `Some(false)` if it
    /// released it.
    pub(super) fn assign(&mut self, now: Instant, address: IpAddr, election: Election) -> Option<bool> {
        match (self.holds(Some(address)), election) {
            (false, Election::Local) => {
                self.announce(address, 0, now, None);
                Some(true)
            }
            (true, Election::Peer) => {
                self.forget(address);
                self.vips.insert(address, VipState::Yielding { until: now + OVERLAP });
                Some(false)
            }
            (held, Election::Vacant) => {
                self.forget(address);
                held.then_some(false)
            }
            _ => None,
        }
    }

    /// Announces all held VIPs again, for example because a new member may have answered for them during a partition.
    pub(super) fn reannounce(&mut self, now: Instant) {
        for address in self.addresses() {
            if self.holds(Some(address)) {
                self.announce(address, 0, now, None);
            }
        }
    }

    /// Handles another host's claim to `address`.
    pub(super) fn handle_claim(&mut self, now: Instant, address: IpAddr) {
        match self.vips.get(&address) {
            Some(VipState::Yielding { .. }) => self.forget(address),
            Some(VipState::Held { due, defended, .. }) => {
                let is_rate_limited =
                    defended.is_some_and(|at| now.saturating_duration_since(at) < DEFENCE_EVERY);
                // An announcement that is already scheduled follows the claim, and so serves as the defence.
                if due.is_none() && !is_rate_limited {
                    self.announce(address, PAUSES.len(), now + DEFENCE_AFTER, Some(now));
                }
            }
            None => {}
        }
    }

    /// Returns the next VIP whose announcement is due.
    pub(super) fn poll_announcement(&mut self, now: Instant) -> Option<IpAddr> {
        let (at, address) = self.due.first().copied().filter(|(at, _)| *at <= now)?;
        self.due.remove(&(at, address));
        if let Some(VipState::Held { sent, due, .. }) = self.vips.get_mut(&address) {
            *due = PAUSES.get(*sent).map(|pause| now + *pause);
            *sent += 1;
            self.due.extend(due.map(|due| (due, address)));
        }
        Some(address)
    }

    /// Returns when the next announcement is due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    fn announce(&mut self, address: IpAddr, sent: usize, at: Instant, defended: Option<Instant>) {
        self.forget(address);
        self.vips.insert(address, VipState::Held { sent, due: Some(at), defended });
        self.due.insert((at, address));
    }

    fn forget(&mut self, address: IpAddr) {
        if let Some(VipState::Held { due: Some(due), .. }) = self.vips.remove(&address) {
            self.due.remove(&(due, address));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn address() -> IpAddr {
        IpAddr::from([192, 0, 2, 1])
    }

    /// Runs for `seconds`, and returns the times of the announcements in seconds.
    fn announced(responder: &mut Responder, from: Instant, seconds: u64) -> Vec<u64> {
        let mut times = Vec::new();
        while let Some(at) = responder.poll_timeout().filter(|at| *at < from + Duration::from_secs(seconds)) {
            assert_eq!(responder.poll_announcement(at), Some(address()));
            times.push((at - from).as_secs());
        }
        times
    }

    fn held(now: Instant) -> Responder {
        let mut responder = Responder::default();
        assert_eq!(responder.assign(now, address(), Election::Local), Some(true));
        responder
    }

    #[test]
    fn elected_member_answers_and_announces_three_times() {
        let now = Instant::now();
        let mut responder = held(now);
        assert!(responder.answers(now, address()) && responder.holds(None));
        assert_eq!(announced(&mut responder, now, 100), [0, 1, 4]);
        assert_eq!(responder.assign(now, address(), Election::Local), None);
        assert_eq!(responder.poll_timeout(), None, "nothing is new");
        let mut responder = Responder::default();
        assert_eq!(responder.assign(now, address(), Election::Peer), None);
        assert!(!responder.answers(now, address()));
    }

    #[test]
    fn previous_holder_answers_until_the_new_one_announces() {
        let now = Instant::now();
        let mut responder = held(now);
        assert_eq!(responder.assign(now, address(), Election::Peer), Some(false));
        assert!(responder.answers(now, address()) && !responder.holds(None));
        assert!(!responder.answers(now + OVERLAP, address()), "the overlap is limited");
        assert_eq!(responder.poll_timeout(), None, "no announcement is scheduled");
        responder.handle_claim(now, address());
        assert!(!responder.answers(now, address()));
    }

    #[test]
    fn vip_without_candidate_is_released_at_once() {
        let now = Instant::now();
        let mut responder = held(now);
        assert_eq!(responder.assign(now, address(), Election::Vacant), Some(false));
        assert!(!responder.answers(now, address()));
        assert_eq!(
            (responder.poll_timeout(), responder.assign(now, address(), Election::Vacant)),
            (None, None)
        );
    }

    #[test]
    fn only_held_vips_are_announced_again() {
        let now = Instant::now();
        let mut responder = held(now);
        announced(&mut responder, now, 100);
        responder.reannounce(now + 100 * SECOND);
        assert_eq!(announced(&mut responder, now, 200), [100, 101, 104]);
        responder.assign(now, address(), Election::Peer);
        responder.reannounce(now);
        assert_eq!(responder.poll_timeout(), None);
    }

    #[test]
    fn vip_is_defended_at_most_every_ten_seconds() {
        let now = Instant::now();
        let mut responder = held(now);
        announced(&mut responder, now, 100);
        let mut times = Vec::new();
        for second in 0..22 {
            let now = now + second * SECOND;
            responder.handle_claim(now, address());
            times.extend(responder.poll_announcement(now).map(|_| second));
        }
        assert_eq!(times, [2, 12]);
    }

    #[test]
    fn defence_is_cancelled_when_gossip_moves_the_vip() {
        let now = Instant::now();
        let mut responder = held(now);
        announced(&mut responder, now, 100);
        responder.handle_claim(now, address());
        responder.assign(now + SECOND, address(), Election::Peer);
        assert_eq!(responder.poll_timeout(), None);
    }
}
