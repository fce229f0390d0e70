//! Detects steps of the wall clock, for example by NTP on a host without an RTC battery, or after a VM snapshot is
//! restored.

use std::time::{Duration, Instant, SystemTime};

/// A smaller deviation between two samples is slewing, not a step (at most 500 ppm, see adjtimex(2)).
const MIN_STEP: Duration = Duration::from_millis(500);

/// The largest tolerated clock error. Beyond it, the creation times of flows on two members can no longer be ordered.
const MAX_SKEW: Duration = Duration::from_secs(24 * 3600);

/// The direction and size of a jump of the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Forward(Duration),
    Back(Duration),
}

/// Compares the wall clock with the monotonic clock.
#[derive(Debug)]
pub(super) struct WallClock {
    at: Instant,
    wall: SystemTime,
    /// The net amount by which the clock has been set back since the process started.
    ahead_at_start: Duration,
}

impl WallClock {
    pub(super) const fn new(at: Instant, wall: SystemTime) -> Self {
        Self { at, wall, ahead_at_start: Duration::ZERO }
    }

    /// Returns the step since the previous sample, if there was one.
    pub(super) fn detect_step(&mut self, at: Instant, wall: SystemTime) -> Option<Step> {
        let expected = self.wall + at.saturating_duration_since(self.at);
        (self.at, self.wall) = (at, wall);
        let step = match wall.duration_since(expected) {
            Ok(forward) => Step::Forward(forward),
            Err(back) => Step::Back(back.duration()),
        };
        match step {
            Step::Forward(by) | Step::Back(by) if by < MIN_STEP => return None,
            Step::Forward(by) => self.ahead_at_start = self.ahead_at_start.saturating_sub(by),
            Step::Back(by) => self.ahead_at_start += by,
        }
        Some(step)
    }

    /// Returns a warning if the clock was far ahead at startup. The creation times given to flows cannot be corrected.
    pub(super) fn warning(&self) -> Option<String> {
        (self.ahead_at_start >= MAX_SKEW).then(|| {
            format!(
                "this host's clock was {} ahead when this member started, so other members cannot order the creation times of its \
                 flows; restart this member",
                days(self.ahead_at_start)
            )
        })
    }

    /// Returns a warning if a member's start time `boot` (Unix time in microseconds) is far in the future.
    pub(super) fn warning_about(&self, member: impl std::fmt::Display, boot: u64) -> Option<String> {
        let started = SystemTime::UNIX_EPOCH + Duration::from_micros(boot);
        let ahead = started.duration_since(self.wall).ok().filter(|ahead| *ahead >= MAX_SKEW)?;
        Some(format!(
            "member {member} reports a start time {} in the future, so its clock or this host's is wrong; correct the clock \
             (for example with NTP), then restart the member on that host",
            days(ahead),
        ))
    }
}

fn days(time: Duration) -> String {
    format!("{} days", time.as_secs() / (24 * 3600))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn clock() -> (WallClock, Instant, SystemTime) {
        let (at, wall) = (Instant::now(), SystemTime::UNIX_EPOCH + 20_000 * DAY);
        (WallClock::new(at, wall), at, wall)
    }

    #[test]
    fn clock_step_is_detected_but_slewing_is_not() {
        let (mut clock, at, wall) = clock();
        assert_eq!(clock.detect_step(at + SECOND, wall + SECOND + SECOND / 1000), None);
        assert_eq!(
            clock.detect_step(at + 2 * SECOND, wall + 2 * SECOND + DAY),
            Some(Step::Forward(DAY - SECOND / 1000))
        );
        assert_eq!(clock.detect_step(at + 3 * SECOND, wall + 3 * SECOND + DAY), None, "once");
        assert_eq!(clock.detect_step(at + 4 * SECOND, wall + 4 * SECOND), Some(Step::Back(DAY)));
    }

    #[test]
    fn clock_far_ahead_at_start_advises_a_restart() {
        let (mut clock, at, wall) = clock();
        clock.detect_step(at, wall - 3 * DAY);
        assert!(clock.warning().is_some_and(|message| message.contains("3 days ahead")));
        // Negative control: setting the clock forward again clears the warning.
        clock.detect_step(at, wall);
        assert_eq!(clock.warning(), None);
    }

    #[test]
    fn member_with_future_boot_time_is_reported() {
        let (clock, _, wall) = clock();
        let boot = |at: SystemTime| at.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_micros() as u64;
        assert_eq!(clock.warning_about(2, boot(wall + DAY / 2)), None);
        let message = clock.warning_about(2, boot(wall + 4000 * DAY)).unwrap();
        assert!(message.contains("member 2") && message.contains("4000 days"), "{message}");
        assert_eq!(clock.warning_about(2, 1), None);
        assert!(clock.warning_about(2, u64::MAX).is_some());
    }
}
