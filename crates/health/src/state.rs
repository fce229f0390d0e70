//! The rise/fall state machine that turns check results into a health state.

/// The health of one backend, determined by counting consecutive check results.
///
/// ```text
///               `fall` failures in a row
///   Healthy ─────────────────────────► Unhealthy
///      ▲                                   │
///      └───────────────────────────────────┘
///               `rise` successes in a row
/// ```
/// A result that agrees with the current state resets the count. Before the first success, a single negative reply is
/// enough to make the backend unhealthy: no earlier result contradicts it, and a member that has just joined must not
/// send new connections to a backend that all others avoid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    healthy: bool,
    /// True while the backend is only assumed to be healthy, and no check has confirmed it.
    assumed: bool,
    /// Checks in a row that contradict the state.
    contrary_count: u32,
    rise: u32,
    fall: u32,
}

impl Health {
    /// A backend that checks have shown to be healthy.
    pub const fn healthy(rise: u32, fall: u32) -> Self {
        Self { healthy: true, assumed: false, contrary_count: 0, rise, fall }
    }

    /// A backend that is assumed healthy until it rejects a check or fails `fall` checks in a row. This is the state at
    /// daemon start, when no check has run but connections may already exist.
    pub const fn assumed(rise: u32, fall: u32) -> Self {
        Self { assumed: true, ..Self::healthy(rise, fall) }
    }

    /// A backend that is unhealthy until its first successful check. This is the state of a backend that a reload adds.
    pub const fn added(rise: u32, fall: u32) -> Self {
        Self { healthy: false, assumed: false, contrary_count: rise.saturating_sub(1), rise, fall }
    }

    /// Returns true if the backend is healthy.
    pub const fn is_healthy(&self) -> bool {
        self.healthy
    }

    /// Counts a check, and returns the new state if it changed. `answered` is true if a failure was a negative reply
    /// and not a timeout.
    pub fn handle_check(&mut self, good: bool, answered: bool) -> Option<bool> {
        let denied = self.assumed && answered;
        self.assumed &= !good;
        if good == self.healthy {
            self.contrary_count = 0;
            return None;
        }
        self.contrary_count = self.contrary_count.saturating_add(1);
        let needed = match self.healthy {
            true if denied => 1,
            true => self.fall,
            false => self.rise,
        };
        if self.contrary_count < needed {
            return None;
        }
        self.healthy = good;
        self.assumed = false;
        self.contrary_count = 0;
        Some(good)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `checks` to the state machine: `+` is a success, `-` a timeout and `x` a negative reply. In `expected`,
    /// `H` and `U` are changes to healthy and unhealthy, and `.` is no change.
    fn walk(mut health: Health, checks: &str, expected: &str) {
        let changes: String = checks
            .chars()
            .map(|check| match health.handle_check(check == '+', check == 'x') {
                Some(true) => 'H',
                Some(false) => 'U',
                None => '.',
            })
            .collect();
        assert_eq!(changes, expected, "{checks}");
    }

    #[test]
    fn state_changes_after_fall_failures_or_rise_successes() {
        walk(Health::healthy(2, 3), "---", "..U");
        walk(Health::healthy(2, 3), "---++", "..U.H");
        walk(Health::healthy(1, 1), "-+-+", "UHUH");
        walk(Health::healthy(2, 3), "---++---", "..U.H..U");
    }

    #[test]
    fn agreeing_check_resets_the_count() {
        walk(Health::healthy(2, 3), "--+--+--+", ".........");
        walk(Health::healthy(2, 3), "---+-+-+-", "..U......");
        walk(Health::healthy(2, 3), "++++---", "......U");
    }

    #[test]
    fn added_backend_needs_one_success_at_first_and_rise_later() {
        assert!(!Health::added(3, 1).is_healthy());
        walk(Health::added(3, 1), "+", "H");
        walk(Health::added(3, 1), "-++++-+++", "...H.U..H");
        walk(Health::added(1, 2), "-+--+", ".H.UH");
    }

    #[test]
    fn assumed_backend_fails_on_first_rejection_but_not_first_timeout() {
        walk(Health::assumed(2, 3), "x", "U");
        walk(Health::assumed(2, 3), "-x++xx", ".U.H..");
        walk(Health::assumed(2, 3), "---", "..U");
        walk(Health::assumed(2, 3), "+xxx", "...U");
        walk(Health::healthy(2, 3), "xxx", "..U");
    }

    #[test]
    fn state_matches_reference_model_for_all_short_sequences() {
        for (rise, fall) in [(1, 1), (1, 3), (2, 2), (3, 1)] {
            for bits in 0u32..1 << 10 {
                let checks: Vec<bool> = (0..10).map(|bit| bits >> bit & 1 == 1).collect();
                let mut health = Health::healthy(rise, fall);
                for end in 1..=checks.len() {
                    let changed = health.handle_check(checks[end - 1], true);
                    // Reference model: the state follows the latest run of results that was long enough.
                    let mut state = true;
                    let mut run = 0;
                    for &check in &checks[..end] {
                        run = if check == state { 0 } else { run + 1 };
                        if run == if state { fall } else { rise } {
                            state = check;
                            run = 0;
                        }
                    }
                    assert_eq!(health.is_healthy(), state, "{rise} {fall} {checks:?} {end}");
                    assert!(changed.is_none_or(|now| now == state));
                }
            }
        }
    }
}
