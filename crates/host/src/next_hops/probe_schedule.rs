//! Decides when the kernel probes each neighbour, and keeps those probes within `member.arp_rate_limit`.

use std::collections::HashMap;
use std::time::Duration;

use phalanx_linux::Reachability;

/// The interval for a neighbour that answers. With DSR the member sees no replies, and would not notice a changed MAC
/// address otherwise.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(10);

/// The first interval for a neighbour that does not answer. It doubles with each probe.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The requests that the kernel sends to a silent neighbour, one per second (`mcast_solicit`).
const SOLICITS: u32 = 3;

/// Why this member sends to a neighbour, the least important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    /// It is a removed backend that still has records, or a member that is down.
    Former,
    /// It is a configured backend.
    Backend,
    /// It is a router or a living member. There are few, and their probes never wait.
    Essential,
}

impl Need {
    /// The time until the next probe, after this many without an answer. `None` stands for a neighbour that answers.
    pub(super) fn interval(self, unanswered: Option<u32>) -> Duration {
        let Some(unanswered) = unanswered else { return CONFIRM_INTERVAL };
        RETRY_INTERVAL.saturating_mul(2_u32.saturating_pow(unanswered)).min(self.longest_retry())
    }

    /// Ranks the probes that are due. A silent backend usually comes first, but every neighbour gets its turn.
    pub(super) fn urgency(self, is_silent: bool, waited: Duration) -> u128 {
        let scale = if is_silent { self } else { Self::Former };
        waited.as_micros() / scale.longest_retry().as_millis()
    }

    const fn longest_retry(self) -> Duration {
        match self {
            Self::Former => Duration::from_secs(60),
            Self::Backend => Duration::from_secs(5),
            Self::Essential => RETRY_INTERVAL,
        }
    }
}

/// The ARP packets that a probe causes, given the state of the kernel's entry.
pub(super) const fn packets(state: Reachability, is_silent: bool) -> u32 {
    match state {
        Reachability::Permanent
        | Reachability::NoArp
        | Reachability::Reachable
        | Reachability::Incomplete => 0,
        Reachability::Stale | Reachability::Failed | Reachability::Unknown => {
            if is_silent {
                SOLICITS
            } else {
                1
            }
        }
    }
}

/// The packets that each interface may still send in this second. It is negative while the kernel repeats requests that
/// the limit has not counted yet.
#[derive(Debug, Default)]
pub(super) struct Allowance(HashMap<u32, i64>);

impl Allowance {
    /// The limit sets one packet per second aside for the kernel.
    const FREE: i64 = 1;

    pub(super) fn begin_second(&mut self) {
        self.0.values_mut().for_each(|left| *left += Self::FREE);
        self.0.retain(|_, left| *left < Self::FREE);
    }

    /// Returns true if a probe may begin. `take` takes one packet from the limit, if there is room.
    pub(super) fn admits(&mut self, interface: u32, mut take: impl FnMut() -> bool) -> bool {
        let left = self.0.entry(interface).or_insert(Self::FREE);
        while *left <= 0 && take() {
            *left += 1;
        }
        *left > 0
    }

    pub(super) fn spend(&mut self, interface: u32, packets: u32) {
        *self.0.entry(interface).or_insert(Self::FREE) -= i64::from(packets);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_back_off_by_need() {
        for (need, expected) in [
            (Need::Essential, [10, 1, 1, 1, 1]),
            (Need::Backend, [10, 1, 4, 5, 5]),
            (Need::Former, [10, 1, 4, 8, 60]),
        ] {
            let probes = [None, Some(0), Some(2), Some(3), Some(u32::MAX)];
            assert_eq!(probes.map(|unanswered| need.interval(unanswered).as_secs()), expected, "{need:?}");
        }
    }

    #[test]
    fn silent_backend_goes_first_but_starves_no_other() {
        let silent = Need::Backend.urgency(true, Duration::from_secs(5));
        for (need, is_silent) in [(Need::Backend, false), (Need::Former, true)] {
            assert!(silent > need.urgency(is_silent, Duration::from_secs(50)));
            assert!(silent < need.urgency(is_silent, Duration::from_secs(70)));
        }
    }

    #[test]
    fn repeated_requests_count_against_the_limit() {
        for (room, expected) in [(0, 30), (4, 150), (1_000, 30 * 24 * SOLICITS)] {
            let mut allowance = Allowance::default();
            let mut sent = 0;
            for _second in 0..30 {
                allowance.begin_second();
                let mut room = 0..room;
                for _neighbour in 0..24 {
                    if allowance.admits(1, || room.next().is_some()) {
                        allowance.spend(1, packets(Reachability::Failed, true));
                        sent += SOLICITS;
                    }
                }
            }
            assert_eq!(sent, expected, "{room}");
        }
    }
}
