//! Tests the clients' way to the VIPs that this member holds, by pinging each VIP through the router.
//!
//! The router sends the ping to the MAC address that it has for the VIP, and any member's forwarder answers. Each round
//! also pings the router itself, which tells a wrong entry from a router that drops or limits pings. A router that has
//! never passed a VIP's ping may filter it, so that proves nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::packets::Mac;
use crate::cluster_probe::Ping;

const ROUND: Duration = Duration::from_secs(1);
/// The interval between the pings of a VIP, unless the last one was lost.
const INTERVAL: Duration = Duration::from_secs(5);
/// The most VIPs in a round, because routers handle such packets slowly. The others wait for their turn.
const MAX_PER_ROUND: usize = 8;
/// After this many lost pings in a row, the member announces the VIP again.
const LOSSES_TO_ANNOUNCE: u8 = 2;
/// After this many, the announcements have not helped.
const LOSSES_TO_REPORT: u8 = 6;

/// The way from this member to a router that answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Way {
    pub(super) index: u32,
    pub(super) own: (IpAddr, Mac),
    pub(super) router: (IpAddr, Mac),
}

/// The pings of all VIPs (sans-io).
#[derive(Debug, Default)]
pub(super) struct VipPings {
    /// By VIP and router.
    tests: BTreeMap<(IpAddr, IpAddr), Test>,
    round_at: Option<Instant>,
}

#[derive(Debug)]
struct Test {
    due: Instant,
    has_passed: bool,
    losses: u8,
    /// The ping of the VIP and that of the router, each with whether it was answered.
    sent: Option<[(Ping, bool); 2]>,
}

/// What to do after a round.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The frames to send, each with the index of its interface.
    pub(super) frames: Vec<(u32, Vec<u8>)>,
    pub(super) to_announce: BTreeSet<IpAddr>,
}

impl VipPings {
    /// The VIPs that a router no longer sends to a member, each with that router.
    pub(super) fn misdirected(&self) -> impl Iterator<Item = (IpAddr, IpAddr)> {
        self.tests.iter().filter(|(_, test)| test.losses >= LOSSES_TO_REPORT).map(|(key, _)| *key)
    }

    /// Handles received ICMP and ICMPv6 frames.
    pub(super) fn handle_frames(&mut self, frames: &[Vec<u8>]) {
        for (ping, is_answered) in self.tests.values_mut().filter_map(|test| test.sent.as_mut()).flatten() {
            *is_answered |= frames.iter().any(|frame| ping.is_answered_in(frame));
        }
    }

    /// Returns true if the next round is due.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.round_at.is_none_or(|at| at <= now)
    }

    /// Forgets the addresses that are no VIPs any more.
    pub(super) fn retain(&mut self, is_vip: impl Fn(IpAddr) -> bool) {
        self.tests.retain(|(vip, _), _| is_vip(*vip));
    }

    /// Judges the last round, and starts the next. `held` has the VIPs that this member holds, with each way to them.
    pub(super) fn start_round(&mut self, now: Instant, held: &[(IpAddr, Way)]) -> Round {
        self.round_at = Some(now + ROUND);
        let mut ways: BTreeMap<_, _> = held.iter().map(|(vip, way)| ((*vip, way.router.0), way)).collect();
        let mut round = Round::default();
        for (key, test) in &mut self.tests {
            let answers = test.sent.take().map(|pings| pings.map(|(_, is_answered)| is_answered));
            match answers {
                _ if !ways.contains_key(key) => test.losses = 0,
                Some([true, _]) => {
                    test.has_passed = true;
                    test.losses = 0;
                }
                Some([false, true]) if test.has_passed => {
                    test.losses = test.losses.saturating_add(1);
                    test.due = now;
                    if test.losses == LOSSES_TO_ANNOUNCE {
                        round.to_announce.insert(key.0);
                    }
                }
                Some([false, _]) | None => {}
            }
        }
        ways.retain(|key, _| self.tests.get(key).is_none_or(|test| test.due <= now));
        let mut due: Vec<_> = ways.into_iter().collect();
        // A test that is about to reach its verdict does not wait for all others.
        due.sort_by_key(|(key, _)| {
            self.tests.get(key).map(|test| (!(1..LOSSES_TO_REPORT).contains(&test.losses), test.due))
        });
        for ((vip, router), way) in due.into_iter().take(MAX_PER_ROUND) {
            // The VIP's ping goes first, so that a rate limit hits the other one.
            let pings = [vip, router].map(|to| Ping::new(way.own.0, to));
            let frames = pings.iter().filter_map(|ping| {
                ping.frame(phalanx_netlink::Mac(way.own.1), phalanx_netlink::Mac(way.router.1))
            });
            round.frames.extend(frames.map(|frame| (way.index, frame)));
            let new = Test { due: now, has_passed: false, losses: 0, sent: None };
            let test = self.tests.entry((vip, router)).or_insert(new);
            test.due = now + INTERVAL;
            test.sent = Some(pings.map(|ping| (ping, false)));
        }
        round
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vip_offer::tests::address;

    const ROUTER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(198, 18, 255, 254));

    struct Lan {
        pings: VipPings,
        held: Vec<(IpAddr, Way)>,
        now: Instant,
        announcements: usize,
    }

    impl Lan {
        fn new(vips: u16) -> Self {
            let way = Way { index: 1, own: (address(9999), [2; 6]), router: (ROUTER, [4; 6]) };
            let held = (0..vips).map(|number| (address(number), way)).collect();
            Self { pings: VipPings::default(), held, now: Instant::now(), announcements: 0 }
        }

        /// Runs rounds in which the selected addresses answer, and returns the number of misdirected VIPs.
        fn run(&mut self, rounds: u32, answers: impl Fn(IpAddr) -> bool) -> usize {
            for _ in 0..rounds {
                let round = self.pings.start_round(self.now, &self.held);
                assert!(round.frames.len() <= 2 * MAX_PER_ROUND);
                self.announcements += round.to_announce.len();
                let mut replies: Vec<Vec<u8>> = round.frames.into_iter().map(|(_, frame)| frame).collect();
                for frame in &mut replies {
                    // Swap the IPv4 addresses, and change the ICMP type.
                    frame[26..34].rotate_left(4);
                    frame[34] = 0;
                }
                replies.retain(|frame| Ping::sender(frame).is_some_and(&answers));
                self.pings.handle_frames(&replies);
                self.now += ROUND;
            }
            self.pings.misdirected().count()
        }
    }

    #[test]
    fn vip_that_stops_answering_is_announced_and_then_reported() {
        let mut lan = Lan::new(1);
        assert_eq!(lan.run(5, |_| true), 0);
        assert_eq!((lan.run(3, |to| to == ROUTER), lan.announcements), (0, 1));
        assert_eq!((lan.run(4, |to| to == ROUTER), lan.announcements), (1, 1));
        assert_eq!(lan.run(2, |_| true), 0);
    }

    #[test]
    fn router_that_filters_pings_proves_nothing() {
        let mut lan = Lan::new(1);
        assert_eq!(lan.run(60, |to| to == ROUTER), 0, "it has never passed one");
        lan.run(10, |_| true);
        assert_eq!((lan.run(60, |_| false), lan.announcements), (0, 0), "it drops all");
    }

    #[test]
    fn report_ends_when_the_vip_moves() {
        let mut lan = Lan::new(1);
        lan.run(5, |_| true);
        assert_eq!(lan.run(10, |to| to == ROUTER), 1);
        lan.held.clear();
        assert_eq!(lan.run(1, |to| to == ROUTER), 0);
    }

    #[test]
    fn each_of_many_vips_has_its_turn() {
        let mut lan = Lan::new(100);
        lan.run(14, |_| true);
        assert_eq!(lan.run(20, |to| to != address(99)), 1);
        assert_eq!(lan.run(120, |to| to == ROUTER), 100);
    }
}
