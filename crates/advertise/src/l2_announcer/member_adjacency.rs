//! Tracks which members this member can exchange frames with on one LAN. Gossip cannot show that, because it may use
//! another interface.
//!
//! ```text
//!              in the view             two-way hello
//!   (nothing) ────────────► Awaited ──────────────────► Heard
//!                              │                        │   ▲
//!                DEAD_INTERVAL │          DEAD_INTERVAL │   │ two-way hello
//!                              └───────► Unheard ◄──────┘   │
//!                                           └───────────────┘
//! ```
//! A hello is two-way if it lists this member, as in OSPF (RFC 2328 §10.1). So a member that can send but not receive
//! is unheard too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;

use super::hello_frame::{Hello, MemberSet};
use super::packets::Mac;

const HELLO_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum interval between hello frames that are triggered by new members.
const MIN_HELLO_INTERVAL: Duration = Duration::from_millis(100);
/// How long a member may be silent. Three hellos in a row may be lost.
const DEAD_INTERVAL: Duration = Duration::from_millis(2250);
/// A longer gap between polls means that this process was paused, so that silence proves nothing.
const MAX_POLL_GAP: Duration = Duration::from_millis(1250);
/// The maximum number of hello frame senders that are remembered, because any host can send such frames.
const MAX_SENDERS: usize = 1024;

/// The state machine in the module's diagram, for all peers on one interface.
#[derive(Debug)]
pub(super) struct Adjacencies {
    local: MemberId,
    /// The peers that gossip knows and whose version sends hello frames on the LAN.
    peers: BTreeMap<MemberId, State>,
    /// The recent senders of hellos, including members that gossip has lost, each with its last hello and that one's time.
    senders: BTreeMap<Mac, (Hello, Instant)>,
    hello_sent: Option<Instant>,
    hello_at: Instant,
    polled: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The peer's hello frames are awaited or arriving. Without another one, the peer becomes unheard at this time.
    Until(Instant),
    Unheard,
}

/// What an input changed in the set of members that this member can reach on the LAN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// The set of members whose hello frames do not arrive, [`Adjacencies::unheard`], has changed.
    pub(super) unheard: bool,
    /// A member appeared on the LAN or vanished from it. It may have answered for this member's VIPs.
    pub(super) senders: bool,
}

impl Adjacencies {
    pub(super) const fn new(now: Instant, local: MemberId) -> Self {
        Self {
            local,
            peers: BTreeMap::new(),
            senders: BTreeMap::new(),
            hello_sent: None,
            hello_at: now,
            polled: now,
        }
    }

    /// The peers that have been silent for too long.
    pub(super) fn unheard(&self) -> BTreeSet<MemberId> {
        self.peers.iter().filter(|(_, state)| **state == State::Unheard).map(|(id, _)| *id).collect()
    }

    /// The peers that are heard, or still awaited.
    pub(super) fn heard(&self) -> impl Iterator<Item = MemberId> {
        self.peers.iter().filter(|(_, state)| **state != State::Unheard).map(|(id, _)| *id)
    }

    /// The member that sends hello frames from the MAC address `mac`.
    pub(super) fn member_at(&self, mac: Mac) -> Option<MemberId> {
        self.senders.get(&mac).map(|(hello, _)| hello.member)
    }

    /// Returns true if the member at `mac` says that it is not active yet.
    pub(super) fn is_starting(&self, mac: Mac) -> bool {
        self.senders.get(&mac).is_some_and(|(hello, _)| hello.is_starting)
    }

    /// Replaces the set of peers from which hello frames are expected on the LAN.
    pub(super) fn set_peers(&mut self, now: Instant, peers: &BTreeSet<MemberId>) {
        self.peers.retain(|id, _| peers.contains(id));
        for id in peers {
            self.peers.entry(*id).or_insert(State::Until(now + DEAD_INTERVAL));
        }
    }

    /// Handles a hello frame from a member of this cluster.
    pub(super) fn handle_hello(&mut self, now: Instant, from: Mac, hello: &Hello) -> Changes {
        let mut changes = Changes::default();
        if hello.member == self.local {
            return changes;
        }
        if self.senders.len() < MAX_SENDERS || self.senders.contains_key(&from) {
            changes.senders = self.senders.insert(from, (*hello, now)).is_none();
        }
        if changes.senders {
            // Reply soon, so that the sender need not wait for a two-way hello.
            self.hello_at = self.hello_at.min(self.hello_sent.map_or(now, |sent| sent + MIN_HELLO_INTERVAL));
        }
        if let Some(state) = self.peers.get_mut(&hello.member).filter(|_| hello.hears.contains(self.local)) {
            changes.unheard = *state == State::Unheard;
            *state = State::Until(now + DEAD_INTERVAL);
        }
        changes
    }

    /// Expires silent members. Call it several times per second, after the received hellos have been handled.
    pub(super) fn handle_timeout(&mut self, now: Instant) -> Changes {
        let was_paused = now.saturating_duration_since(self.polled) > MAX_POLL_GAP;
        self.polled = now;
        let mut changes = Changes::default();
        for state in self.peers.values_mut() {
            match *state {
                State::Until(_) if was_paused => *state = State::Until(now + DEAD_INTERVAL),
                State::Until(deadline) if deadline <= now => {
                    *state = State::Unheard;
                    changes.unheard = true;
                }
                State::Until(_) | State::Unheard => {}
            }
        }
        let before = self.senders.len();
        self.senders.retain(|_, (_, at)| was_paused || now < *at + DEAD_INTERVAL);
        changes.senders = self.senders.len() != before;
        changes
    }

    /// Returns the members to list in a hello, if one is due.
    pub(super) fn poll_hello(&mut self, now: Instant) -> Option<MemberSet> {
        if now < self.hello_at {
            return None;
        }
        (self.hello_sent, self.hello_at) = (Some(now), now + HELLO_INTERVAL);
        Some(self.senders.values().map(|(hello, _)| hello.member).collect())
    }

    /// Returns when the next hello is due.
    pub(super) const fn poll_timeout(&self) -> Instant {
        self.hello_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: MemberId = MemberId(1);
    const PEER: MemberId = MemberId(2);
    const MAC: Mac = [2; 6];
    const STEP: Duration = Duration::from_millis(250);

    fn hello(hears: &[MemberId]) -> Hello {
        Hello { cluster: 0, member: PEER, hears: hears.iter().copied().collect(), is_starting: false }
    }

    fn awaiting() -> (Adjacencies, Instant) {
        let now = Instant::now();
        let mut lan = Adjacencies::new(now, LOCAL);
        lan.set_peers(now, &BTreeSet::from([PEER]));
        (lan, now)
    }

    /// Runs for `time`, while the peer sends `hello`. Returns true if the peer is then unheard.
    fn run(lan: &mut Adjacencies, now: &mut Instant, time: Duration, hello: Option<Hello>) -> bool {
        let end = *now + time;
        while *now < end {
            *now += STEP;
            if let Some(hello) = &hello {
                lan.handle_hello(*now, MAC, hello);
            }
            lan.handle_timeout(*now);
        }
        lan.unheard().contains(&PEER)
    }

    #[test]
    fn peer_that_is_never_heard_times_out() {
        let (mut lan, mut now) = awaiting();
        assert!(!run(&mut lan, &mut now, DEAD_INTERVAL - STEP, None));
        assert_eq!(lan.handle_timeout(now + STEP), Changes { unheard: true, senders: false });
        lan.set_peers(now, &BTreeSet::from([PEER]));
        assert_eq!(lan.unheard(), BTreeSet::from([PEER]), "a new view does not restart the timer");
        lan.set_peers(now, &BTreeSet::new());
        assert!(lan.unheard().is_empty());
    }

    #[test]
    fn heard_peer_falls_silent_and_returns() {
        let (mut lan, mut now) = awaiting();
        assert!(!run(&mut lan, &mut now, 3 * DEAD_INTERVAL, Some(hello(&[LOCAL]))));
        assert!(!run(&mut lan, &mut now, DEAD_INTERVAL - STEP, None));
        assert_eq!(lan.member_at(MAC), Some(PEER));
        let both = Changes { unheard: true, senders: true };
        assert_eq!(lan.handle_timeout(now + STEP), both);
        assert_eq!(lan.member_at(MAC), None);
        assert_eq!(lan.handle_hello(now + STEP, MAC, &hello(&[LOCAL])), both);
        assert!(lan.unheard().is_empty());
    }

    #[test]
    fn peer_that_cannot_receive_is_unheard() {
        let (mut lan, mut now) = awaiting();
        assert!(run(&mut lan, &mut now, DEAD_INTERVAL, Some(hello(&[MemberId(3)]))));
    }

    #[test]
    fn member_outside_the_view_is_identified_but_never_unheard() {
        let mut now = Instant::now();
        let mut lan = Adjacencies::new(now, LOCAL);
        assert!(!run(&mut lan, &mut now, DEAD_INTERVAL, Some(hello(&[]))));
        assert_eq!(lan.member_at(MAC), Some(PEER));
        assert!(!run(&mut lan, &mut now, 2 * DEAD_INTERVAL, None));
    }

    #[test]
    fn own_pause_does_not_count_as_silence() {
        let (mut lan, mut now) = awaiting();
        now += 10 * DEAD_INTERVAL;
        assert!(!run(&mut lan, &mut now, DEAD_INTERVAL, None));
        assert!(run(&mut lan, &mut now, STEP, None));
    }

    #[test]
    fn hellos_are_periodic_and_a_new_sender_triggers_one() {
        let (mut lan, now) = awaiting();
        assert_eq!((lan.poll_hello(now), lan.poll_hello(now)), (Some(MemberSet::default()), None));
        assert_eq!(lan.poll_timeout(), now + HELLO_INTERVAL);
        lan.handle_hello(now, MAC, &hello(&[]));
        assert_eq!(lan.poll_timeout(), now + MIN_HELLO_INTERVAL);
        assert!(lan.poll_hello(now + MIN_HELLO_INTERVAL).is_some_and(|hears| hears.contains(PEER)));
    }
}
