//! Chooses when checks start: spread over their interval, but in small batches.
//!
//! Waking the thread costs more CPU time than a check does. Start times are therefore rounded to a grid, so that one
//! wake-up serves many checks. Each check's step is a power of two, so checks with different settings coincide too.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use phalanx_config::CheckKey;
use tokio::time::Instant;

/// The largest average number of checks that start together. More would save little, and delay the first one's reply.
const BATCH: f64 = 64.0;

/// The share by which each interval varies in either direction, so that members do not check in step.
const JITTER: f64 = 0.1;

/// The least number of steps per interval. It leaves at least three start times within the jitter.
const STEPS_PER_INTERVAL: u32 = 16;

/// The least number of steps per timeout. A batch is processed within its step, so it uses little of any timeout.
const STEPS_PER_TIMEOUT: u32 = 8;

/// The grid of start times that all checks of a member share.
#[derive(Debug)]
pub(crate) struct Schedule {
    origin: Instant,
    /// The time in which [`BATCH`] checks become due, in milliseconds.
    batch_ms: AtomicU64,
}

impl Schedule {
    pub(crate) const fn new(origin: Instant) -> Self {
        Self { origin, batch_ms: AtomicU64::new(u64::MAX) }
    }

    /// Adapts the grid to the rate of `checks`.
    pub(crate) fn set_checks<'a>(&self, checks: impl Iterator<Item = &'a CheckKey>) {
        let per_second: f64 = checks.map(|check| check.interval.as_secs_f64().recip()).sum();
        self.batch_ms.store((BATCH * 1000.0 / per_second) as u64, Ordering::Relaxed);
    }

    /// Returns the start of a first check, at most `within` after `now`. `random` is between 0 and 1.
    pub(crate) fn first(&self, check: &CheckKey, now: Instant, within: Duration, random: f64) -> Instant {
        self.round_down(now + within.mul_f64(random), self.step(check))
    }

    /// Returns the start of the check after the one that started at `began`, about `interval` later. `random` is between 0 and 1.
    pub(crate) fn next(&self, check: &CheckKey, interval: Duration, began: Instant, random: f64) -> Instant {
        let step = self.step(check);
        // The extra step keeps the rounded time within the jitter, and the average interval unchanged.
        let shortest = interval.mul_f64(1.0 - JITTER) + step;
        let range = interval.mul_f64(1.0 + JITTER).saturating_sub(shortest);
        self.round_down(began + shortest + range.mul_f64(random), step)
    }

    fn step(&self, check: &CheckKey) -> Duration {
        let longest = (check.interval.min(check.retry_interval) / STEPS_PER_INTERVAL)
            .min(check.connect_timeout / STEPS_PER_TIMEOUT);
        let ms = self.batch_ms.load(Ordering::Relaxed).min(longest.as_millis() as u64);
        Duration::from_millis(1 << ms.max(1).ilog2())
    }

    fn round_down(&self, time: Instant, step: Duration) -> Instant {
        time - Duration::from_nanos(((time - self.origin).as_nanos() % step.as_nanos()) as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use phalanx_testkit::config::checked;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn check(interval_ms: u64, timeout_ms: u64) -> CheckKey {
        let service = checked().services.remove(0);
        let [interval, timeout] = [interval_ms, timeout_ms].map(Duration::from_millis);
        CheckKey {
            interval,
            retry_interval: interval,
            timeout,
            connect_timeout: timeout,
            ..service.check_key(&service.backends[0]).unwrap()
        }
    }

    #[test]
    fn jitter_stays_within_a_tenth_and_keeps_the_average() {
        let mut random = StdRng::from_seed([1; 32]);
        for check in [check(100, 10), check(128, 128), check(1000, 1000), check(600_000, 60_000)] {
            let mut began = Instant::now();
            let schedule = Schedule::new(began);
            let ratio = |_| {
                let next = schedule.next(&check, check.interval, began, random.random());
                (next - std::mem::replace(&mut began, next)).div_duration_f64(check.interval)
            };
            let all: Vec<f64> = (0..1000).map(ratio).collect();
            assert!(all.iter().all(|ratio| (0.9..=1.1).contains(ratio)), "{check:?}");
            assert!(all.iter().any(|ratio| *ratio < 0.95) && all.iter().any(|ratio| *ratio > 1.05));
            assert!((all.iter().sum::<f64>() - 1000.0).abs() < 6.0, "{check:?}");
        }
    }

    /// Returns the number of checks at each start time, over three intervals.
    fn batches(check: &CheckKey, count: usize) -> Vec<usize> {
        let (now, mut random) = (Instant::now(), StdRng::from_seed([1; 32]));
        let schedule = Schedule::new(now);
        schedule.set_checks(std::iter::repeat_n(check, count));
        let mut batches = BTreeMap::new();
        for _ in 0..count {
            let mut start = schedule.first(check, now, check.interval, random.random());
            while start < now + check.interval * 3 {
                *batches.entry(start).or_default() += 1;
                start = schedule.next(check, check.interval, start, random.random());
            }
        }
        batches.into_values().collect()
    }

    #[test]
    fn checks_start_in_small_batches_throughout_the_interval() {
        let average = |batches: &[usize]| batches.iter().sum::<usize>() / batches.len();
        for interval_ms in [1000, 10_000] {
            let batches = batches(&check(interval_ms, 1000), 10_000);
            assert!((32..=64).contains(&average(&batches)), "{batches:?}");
            assert!(batches.iter().all(|size| *size <= 128), "{batches:?}");
        }
        // Negative control: the shortest timeout leaves no room for batches.
        assert_eq!(average(&batches(&check(10_000, 10), 10_000)), 1);
    }
}
