//! Decides how long the membership thread sleeps. Wake-ups dominate an idle member's CPU time.

use std::time::Duration;

/// The interval between two rounds while the thread polls.
pub const TICK: Duration = Duration::from_millis(25);

/// The shortest interval otherwise. A LAN's periods are multiples of it, so its timers share their wake-ups.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(50);

/// The longest interval. Each round also checks that the forwarder is alive.
const LONGEST_INTERVAL: Duration = Duration::from_millis(100);

/// A round may be this late before the forwarder's lease runs out.
const LEASE_MARGIN: Duration = Duration::from_millis(75);

/// The time from one round to the next. `timer` is the time until the earliest timer, and `longest_lease` the longest
/// lease that the forwarder accepts. `polls` means that the thread waits for something that does not wake it.
pub fn interval(timer: Duration, longest_lease: Duration, polls: bool) -> Duration {
    if polls {
        TICK
    } else {
        timer.min(longest_lease.saturating_sub(LEASE_MARGIN)).clamp(SHORTEST_INTERVAL, LONGEST_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_sleeps_until_a_timer_or_the_lease_needs_it() {
        let ms = Duration::from_millis;
        for (timer, lease, polls, expected) in [
            (80, 10_000, false, 80),
            (0, 10_000, false, 50),
            (600, 10_000, false, 100),
            (80, 10_000, true, 25),
            (80, 125, false, 50),
            (30, 125, false, 50),
        ] {
            assert_eq!(interval(ms(timer), ms(lease), polls), ms(expected), "{timer} {lease} {polls}");
        }
    }
}
