//! A schedule that a member's periodic tasks share, so that one wake-up of the runtime serves all that are due.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sleeps until the next multiple of `period` on the shared schedule. Two wake-ups may be a little less than `period` apart.
pub async fn next_tick(period: Duration) {
    tokio::time::sleep_until((*ORIGIN + next_multiple(ORIGIN.elapsed(), period)).into()).await;
}

fn next_multiple(time: Duration, period: Duration) -> Duration {
    time + period - Duration::from_nanos_u128(time.as_nanos() % period.as_nanos())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_that_sleep_at_different_times_wake_together() {
        let ms = Duration::from_millis;
        for (time, period, next) in
            [(0, 1000, 1000), (3, 1000, 1000), (999, 500, 1000), (1000, 1000, 2000), (1700, 2000, 2000)]
        {
            assert_eq!(next_multiple(ms(time), ms(period)), ms(next), "{time} and {period} ms");
        }
    }
}
