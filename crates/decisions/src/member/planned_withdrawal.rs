//! Decides when a member that drains or leaves withdraws its BGP routes: once the routers have stopped sending to it.
//!
//! It keeps advertising until then, because afterwards its router would drop the packets, and their absence would prove nothing.

use std::time::{Duration, Instant};

use phalanx_bgp::Shutdown;
use phalanx_flow::decide::Outcome;
use phalanx_forwarder::Counters;

/// The longest wait in each stage. RFC 4271 §10 suggests this interval between a router's advertisements.
const LIMIT: Duration = Duration::from_secs(30);

/// The least and the most silence that shows that the traffic has gone.
const MIN_SILENCE: Duration = Duration::from_secs(1);
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// How long a pause of the traffic lengthens the silence to wait for.
const PAUSE_MEMORY: Duration = Duration::from_secs(60);

/// The packets that routers and neighbours send to this member.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientTraffic {
    /// The highest count. The counters are not read at one instant, so a later one may be lower.
    packets: u64,
    sampled_at: Option<Instant>,
    seen_at: Option<Instant>,
    /// The longest recent pause, and when it ended.
    pause: Option<(Duration, Instant)>,
    /// The recent rate of the clients' packets.
    pub packets_per_second: u64,
}

impl ClientTraffic {
    /// Takes a sample of the forwarder's counters.
    pub fn handle_counters(&mut self, now: Instant, counters: &Counters) {
        // Only the clients' packets that routers and neighbours send here count. Hand-offs, pings, NAT replies and the
        // packets that pass to the kernel are subtracted.
        let others =
            [Outcome::Passed, Outcome::Echo, Outcome::NatReply].map(|outcome| counters.outcome(outcome));
        let decided = counters.outcomes.iter().sum::<u64>() - others.iter().sum::<u64>();
        self.handle_count(now, decided.saturating_sub(counters.handoffs_in));
    }

    /// Takes the total of the clients' packets, and updates their rate and their longest recent pause.
    fn handle_count(&mut self, now: Instant, packets: u64) {
        let added = packets.saturating_sub(self.packets);
        self.packets += added;
        let Some(before) = self.sampled_at.replace(now) else { return };
        self.packets_per_second = (added * 1000).div_ceil(((now - before).as_millis() as u64).max(1));
        if added == 0 {
            return;
        }
        // The traffic has paused from the last sample with packets to the last one without.
        let pause = self.seen_at.replace(now).map_or(Duration::ZERO, |seen_at| before - seen_at);
        if self.pause.is_none_or(|(longest, at)| pause >= longest || now - at >= PAUSE_MEMORY) {
            self.pause = Some((pause, now));
        }
    }

    /// Returns true if no packet has arrived for long enough, counted from `since` at the earliest.
    ///
    /// Sparse traffic has pauses of its own, so the silence must last twice as long as the longest recent pause.
    fn has_gone(&self, now: Instant, since: Instant) -> bool {
        let pause =
            self.pause.filter(|(_, at)| now - *at < PAUSE_MEMORY).map_or(Duration::ZERO, |(pause, _)| pause);
        let silence = self
            .sampled_at
            .unwrap_or(now)
            .saturating_duration_since(self.seen_at.unwrap_or(since).max(since));
        silence >= (2 * pause).clamp(MIN_SILENCE, MAX_SILENCE)
    }
}

/// A member's wait for the routers.
#[derive(Clone, Copy, Debug)]
pub struct RouterWait {
    /// The stage that the withdrawal has reached.
    pub stage: Shutdown,
    since: Instant,
    stage_since: Instant,
}

/// Why a member stops waiting for the routers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitEnd {
    /// The clients' packets have stopped.
    Silence,
    /// No other member advertises, so the traffic has nowhere to go.
    NoSuccessor,
    /// The time limit has passed.
    Limit,
}

impl RouterWait {
    /// Begins the wait at its first stage.
    pub const fn new(now: Instant) -> Self {
        Self { stage: Shutdown::Lengthened, since: now, stage_since: now }
    }

    /// Advances the stage, and returns why the wait ends, if it does.
    pub fn advance(&mut self, now: Instant, traffic: &ClientTraffic, has_successor: bool) -> Option<WaitEnd> {
        let end = if traffic.has_gone(now, self.since) {
            WaitEnd::Silence
        } else if !has_successor {
            WaitEnd::NoSuccessor
        } else {
            if now - self.stage_since < LIMIT {
                return None;
            }
            WaitEnd::Limit
        };
        // Whatever ends the first stage only begins the second, which lasts for at least `MIN_SILENCE`.
        match self.stage {
            Shutdown::Lengthened => {
                *self = Self { stage: Shutdown::Graceful, stage_since: now, ..*self };
                None
            }
            Shutdown::Graceful => (now - self.stage_since >= MIN_SILENCE).then_some(end),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a wait from second 20, with a packet in the seconds that `arrives` selects. Returns after how many seconds its second
    /// stage begins, and when and why it ends.
    fn wait(has_successor: bool, arrives: impl Fn(u64) -> bool) -> (u64, u64, WaitEnd) {
        let start = crate::test_epoch();
        let at = |second| start + Duration::from_secs(second);
        let mut traffic = ClientTraffic::default();
        let mut wait = RouterWait::new(at(20));
        let mut packets = 0;
        let end = (0..100).find_map(|second| {
            packets += u64::from(arrives(second));
            traffic.handle_count(at(second), packets);
            let waited = second.checked_sub(20)?;
            let end = wait.advance(at(second), &traffic, has_successor)?;
            Some(((wait.stage_since - wait.since).as_secs(), waited, end))
        });
        end.unwrap()
    }

    #[test]
    fn each_stage_lasts_until_the_traffic_has_gone() {
        assert_eq!(wait(true, |_| false), (1, 2, WaitEnd::Silence));
        assert_eq!(wait(true, |second| second <= 35), (16, 17, WaitEnd::Silence));
        assert_eq!(
            wait(true, |second| second <= 32 && second % 4 == 0),
            (18, 19, WaitEnd::Silence),
            "sparse traffic"
        );
        assert_eq!(wait(true, |second| second <= 55), (30, 36, WaitEnd::Silence), "a reserve site");
        assert_eq!(wait(true, |_| true), (30, 60, WaitEnd::Limit));
        assert_eq!(wait(false, |_| true), (0, 1, WaitEnd::NoSuccessor));
    }

    #[test]
    fn hand_offs_from_other_members_are_not_client_traffic() {
        let now = crate::test_epoch();
        let mut traffic = ClientTraffic::default();
        let mut counters = Counters::default();
        traffic.handle_counters(now, &counters);
        counters.handoffs_in = 70;
        counters.outcomes[Outcome::Hit as usize] = 100;
        counters.outcomes[Outcome::Passed as usize] = 500;
        traffic.handle_counters(now + Duration::from_secs(2), &counters);
        assert_eq!(traffic.packets_per_second, 15);
    }
}
