//! Schedules the pings of VIPs through routers, and keeps their results.
//!
//! The router sends such a ping to the MAC address that it has for the VIP, and any member's forwarder answers.
//! [`crate::member::fitness::routers`] decides what lost pings mean.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::member::fitness::routers::VipPings;

/// The most pings in a round, because routers handle such packets slowly. The other paths wait for their turn.
const MAX_PER_ROUND: usize = 8;
/// After this many lost pings in a row, a path no longer counts as passing.
const LOSSES_TO_DOUBT: u8 = 2;
/// After this many, it counts as lost.
const LOSSES_TO_REPORT: u8 = 6;

/// How often a [`Prober`] pings.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// The time that a ping has for its reply.
    round: Duration,
    /// The interval between the pings of a path, unless it is urgent or its result is undecided.
    interval: Duration,
}

impl Pace {
    /// The intervals of pings to a VIP through this member's routers.
    pub const OF_VIPS: Self = Self { round: Duration::from_secs(1), interval: Duration::from_secs(5) };
    /// The intervals of the pings that compare this member's default gateway with those of its peers.
    pub const OF_GATEWAYS: Self =
        Self { round: Duration::from_millis(200), interval: Duration::from_secs(1) };
}

/// What the caller knows of a path through a router.
#[derive(Clone, Copy, Debug, Default)]
pub struct PingPath {
    /// It gets a ping in every round.
    pub is_urgent: bool,
    /// The router does not answer this member's pings for itself.
    pub is_silent: bool,
}

/// The latest results of a path that were all the same. One of the two counts is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Streak {
    /// The number of answered pings.
    pub passes: u8,
    /// The number of lost ones.
    pub losses: u8,
}

impl Streak {
    pub(crate) const fn after(self, has_passed: bool) -> Self {
        if has_passed {
            Self { passes: self.passes.saturating_add(1), losses: 0 }
        } else {
            Self { passes: 0, losses: self.losses.saturating_add(1) }
        }
    }
}

/// The pings of the paths that `K` names.
#[derive(Debug)]
pub struct Prober<K> {
    pace: Pace,
    tests: BTreeMap<K, Test>,
    round_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Test {
    /// `None` before the first ping, which is due at once.
    due: Option<Instant>,
    result: VipPings,
    streak: Streak,
    path: PingPath,
    awaits_reply: bool,
}

/// What to do in a round.
#[derive(Debug)]
pub struct Round<K> {
    /// The paths to ping.
    pub to_ping: Vec<K>,
    /// The paths that have stopped passing.
    pub stopped: Vec<K>,
    /// A [result](Prober::result) has changed.
    pub has_news: bool,
}

impl<K: Copy + Ord> Prober<K> {
    /// Creates a prober without paths.
    pub const fn new(pace: Pace) -> Self {
        Self { pace, tests: BTreeMap::new(), round_at: None }
    }

    /// The result of a path, or `None` if it is not tested.
    pub fn result(&self, key: &K) -> Option<VipPings> {
        self.tests.get(key).map(|test| test.result)
    }

    /// Like [`Self::result`], but the path counts as lost after fewer losses: as soon as it would no longer count as
    /// passing.
    pub fn urgent_result(&self, key: &K) -> Option<VipPings> {
        self.tests
            .get(key)
            .map(|test| if test.streak.losses >= LOSSES_TO_DOUBT { VipPings::Lost } else { test.result })
    }

    /// The latest results of a path.
    pub fn streak(&self, key: &K) -> Streak {
        self.tests.get(key).map(|test| test.streak).unwrap_or_default()
    }

    /// Returns true if the next round is due.
    pub fn is_due(&self, now: Instant) -> bool {
        self.round_at.is_none_or(|at| at <= now)
    }

    /// Handles the reply to a path's ping of this round. Returns true if its result has changed.
    pub fn handle_reply(&mut self, key: &K) -> bool {
        let Some(test) = self.tests.get_mut(key).filter(|test| test.awaits_reply) else { return false };
        test.awaits_reply = false;
        test.streak = test.streak.after(true);
        std::mem::replace(&mut test.result, VipPings::Passing) != VipPings::Passing
    }

    /// Disregards the pings of this round that have no reply yet.
    pub fn ignore_unanswered(&mut self) {
        for test in self.tests.values_mut() {
            test.awaits_reply = false;
        }
    }

    /// Judges the last round, and starts the next for these paths.
    pub fn start_round(&mut self, now: Instant, paths: impl IntoIterator<Item = (K, PingPath)>) -> Round<K> {
        self.round_at = Some(now + self.pace.round);
        let mut round = Round { to_ping: Vec::new(), stopped: Vec::new(), has_news: false };
        // Rebuilding the map drops the tests of the paths that the caller no longer lists.
        let mut before = std::mem::take(&mut self.tests);
        for (key, path) in paths {
            let mut test = before.remove(&key).unwrap_or_default();
            let result = test.result;
            test.judge(now, path);
            // An urgent path counts as lost sooner. See `urgent_result`.
            let is_urgently_lost = path.is_urgent && test.streak.losses == LOSSES_TO_DOUBT;
            round.has_news |= test.result != result || is_urgently_lost;
            if result == VipPings::Passing && test.result != result {
                round.stopped.push(key);
            }
            self.tests.insert(key, test);
        }
        // A dropped test takes its result with it.
        round.has_news |= before.values().any(|test| test.result != VipPings::Undecided);
        let mut due: Vec<_> = self
            .tests
            .iter_mut()
            .filter(|(_, test)| test.path.is_urgent || test.due.is_none_or(|due| due <= now))
            .collect();
        // A round has few pings. Urgent paths come first, then untested ones, then those that are about to reach their
        // result.
        due.sort_by_key(|(_, test)| {
            (!test.path.is_urgent, test.due.is_some(), !test.is_undecided(), test.due)
        });
        for (key, test) in due.into_iter().take(MAX_PER_ROUND) {
            test.due = Some(now + self.pace.interval);
            test.awaits_reply = true;
            round.to_ping.push(*key);
        }
        round
    }
}

impl Test {
    /// Ends a round for this test: a ping that still awaits its reply counts as lost.
    fn judge(&mut self, now: Instant, path: PingPath) {
        if std::mem::take(&mut self.awaits_reply) {
            self.streak = self.streak.after(false);
            match self.streak.losses {
                ..LOSSES_TO_DOUBT => {}
                LOSSES_TO_DOUBT..LOSSES_TO_REPORT => self.result = VipPings::Undecided,
                LOSSES_TO_REPORT.. => self.result = VipPings::Lost,
            }
            if self.is_undecided() {
                self.due = Some(now);
            }
        }
        // The router answers again. While none of its IP packets arrived, the losses said nothing about its entry for
        // the VIP, so the test starts over.
        if self.path.is_silent && !path.is_silent && self.streak.losses > 0 {
            *self = Self { due: Some(now), ..Self::default() };
        }
        self.path = path;
    }

    /// Whether the latest pings were lost, but too few of them to count the path as lost.
    fn is_undecided(&self) -> bool {
        (1..LOSSES_TO_REPORT).contains(&self.streak.losses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Lan {
        prober: Prober<u16>,
        paths: Vec<(u16, PingPath)>,
        now: Instant,
        stops: usize,
    }

    impl Lan {
        fn new(vips: u16) -> Self {
            let paths = (0..vips).map(|vip| (vip, PingPath::default())).collect();
            Self { prober: Prober::new(Pace::OF_VIPS), paths, now: crate::test_epoch(), stops: 0 }
        }

        /// Runs rounds in which the selected VIPs answer, and returns the number of VIPs whose pings are lost.
        fn run(&mut self, rounds: u32, answers: impl Fn(u16) -> bool) -> usize {
            for _ in 0..rounds {
                let round = self.prober.start_round(self.now, self.paths.clone());
                assert!(round.to_ping.len() <= MAX_PER_ROUND);
                self.stops += round.stopped.len();
                for vip in round.to_ping.into_iter().filter(|vip| answers(*vip)) {
                    self.prober.handle_reply(&vip);
                }
                self.now += Pace::OF_VIPS.round;
            }
            self.prober.tests.values().filter(|test| test.result == VipPings::Lost).count()
        }
    }

    #[test]
    fn vip_that_stops_answering_is_noticed_and_then_reported() {
        let mut lan = Lan::new(1);
        assert_eq!(lan.run(5, |_| true), 0);
        assert_eq!((lan.run(3, |_| false), lan.stops), (0, 1));
        assert_eq!((lan.run(4, |_| false), lan.stops), (1, 1));
        assert_eq!(lan.run(6, |_| true), 0);
    }

    #[test]
    fn vip_whose_pings_have_never_passed_has_not_stopped() {
        let mut lan = Lan::new(1);
        assert_eq!((lan.run(60, |_| false), lan.stops), (1, 0));
    }

    #[test]
    fn losses_are_discarded_when_the_router_answers_again_or_the_vip_moves() {
        let mut lan = Lan::new(1);
        lan.paths[0].1.is_silent = true;
        assert_eq!(lan.run(10, |_| false), 1);
        lan.paths[0].1.is_silent = false;
        assert_eq!([1, 10].map(|rounds| lan.run(rounds, |_| false)), [0, 1]);
        lan.paths.clear();
        assert_eq!(lan.run(1, |_| false), 0);
    }

    #[test]
    fn each_of_many_vips_has_its_turn_and_an_urgent_one_has_every_round() {
        let mut lan = Lan::new(100);
        lan.run(14, |_| true);
        assert_eq!(lan.run(20, |vip| vip != 99), 1);
        assert_eq!(lan.run(120, |_| false), 100);
        lan.paths[50].1.is_urgent = true;
        lan.run(10, |_| true);
        assert_eq!(lan.prober.streak(&50).passes, 10);
    }
}
