//! The delay between two attempts to connect.

use std::time::Duration;

const FIRST: Duration = Duration::from_secs(1);

/// The speaker accepts no connections, so this is also how long a router that has restarted may lack the routes.
const LONGEST: Duration = Duration::from_secs(10);

/// A session that lasts this long ends the series of failures. A router that drops each session at once does not.
const STABLE: Duration = Duration::from_secs(10);

/// An exponential backoff with the jitter of RFC 4271 §10.
#[derive(Debug, Default)]
pub struct Backoff {
    last: Duration,
}

impl Backoff {
    /// Returns the delay after an attempt whose session was established for `lasted`.
    pub fn next(&mut self, lasted: Duration, random: u8) -> Duration {
        self.last = if lasted >= STABLE { FIRST } else { (2 * self.last).clamp(FIRST, LONGEST) };
        self.last - self.last * u32::from(random) / 1024
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_until_a_session_is_stable() {
        let mut backoff = Backoff::default();
        let delays = [0, 0, 1, 0, 0, 0, 60, 0].map(|lasted| backoff.next(Duration::from_secs(lasted), 0));
        assert_eq!(delays.map(|delay| delay.as_secs()), [1, 2, 4, 8, 10, 10, 1, 2]);
        assert_eq!(Backoff::default().next(Duration::ZERO, u8::MAX).as_millis(), 750);
    }
}
