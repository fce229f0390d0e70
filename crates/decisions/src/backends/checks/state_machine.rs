//! The state machine that turns check results and reloads into a backend's health.
//!
//! ```text
//!                     one success                       `fall` failures in a row
//!   Unknown ───────────────────────────► Healthy ─────────────────────────────────► Unhealthy
//!    │   ▲                                │   ▲                                      │    ▲
//!    │   └──── a different check ─────────┘   └───── `rise` successes in a row ──────┘    │
//!    └────────────────────────────── `fall` failures in a row ────────────────────────────┘
//! ```
//!
//! After the daemon's start a backend is `Starting`. Its first reply decides. A timeout or a peer's result makes it
//! `Unknown`. The first reply also decides after the member has been cut off or paused.

/// The health of a backend whose service has a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The daemon has just started, and has no result yet. The backend may have failed long ago, so it is never picked.
    Starting,
    /// The checks have not decided yet. This state never evicts a flow, withdraws a VIP or raises a warning.
    Unknown {
        /// True if the backend was already taking new flows, and so continues to. A new backend waits for its first
        /// successful check.
        in_use: bool,
    },
    /// The backend passes its checks.
    Healthy,
    /// The backend fails its checks.
    Unhealthy,
}

impl Health {
    /// The health of an added backend, until its checks decide.
    pub(crate) const NEW: Self = Self::Unknown { in_use: false };

    /// Returns true if a backend in this state takes new flows.
    pub const fn is_usable(self) -> bool {
        matches!(self, Self::Healthy | Self::Unknown { in_use: true })
    }
}

/// An input to the state machine of a backend's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// A health check passed.
    Passed,
    /// A check failed without a reply.
    TimedOut,
    /// The backend replied, and the reply failed the check.
    Rejected,
    /// A reload changed what the check tests, so earlier results no longer apply.
    CheckChanged,
    /// The member has been cut off or paused, so the backend may have changed unnoticed.
    Doubted,
    /// There is no result of this member's own, and the backend is assumed to be usable or not.
    Assumed { usable: bool },
}

/// The numbers of consecutive health check results that make a backend healthy or unhealthy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Thresholds {
    pub(crate) rise: u32,
    pub(crate) fall: u32,
}

/// Tracks the health of one backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tracker {
    health: Health,
    /// Consecutive successes while unhealthy, and consecutive failures otherwise.
    streak: u32,
    /// The next reply from the backend decides, regardless of the thresholds.
    next_reply_decides: bool,
}

impl Tracker {
    /// A backend at daemon start. One rejection makes it unhealthy, as it probably is on the other members.
    pub(crate) const AT_START: Self = Self { next_reply_decides: true, ..Self::new(Health::Starting) };

    /// A backend that was in use without a check, until a reload added one.
    pub(crate) const IN_USE: Self = Self::new(Health::Unknown { in_use: true });

    /// A backend that a reload added.
    pub(crate) const ADDED: Self = Self::new(Health::Unknown { in_use: false });

    pub(crate) const fn new(health: Health) -> Self {
        Self { health, streak: 0, next_reply_decides: false }
    }

    pub(crate) const fn health(self) -> Health {
        self.health
    }

    /// Returns true until the backend has replied to a check since the start, or since [`Event::Doubted`].
    pub(crate) const fn awaits_reply(self) -> bool {
        self.next_reply_decides
    }

    /// Returns true if the latest result differs from the state, or the state is not decided.
    pub(crate) const fn is_undecided(self) -> bool {
        self.streak > 0 || !matches!(self.health, Health::Healthy | Health::Unhealthy)
    }

    /// Returns the backend's health state after `event`.
    #[must_use]
    pub(crate) fn next(self, event: Event, Thresholds { rise, fall }: Thresholds) -> Self {
        use Event::{Assumed, CheckChanged, Doubted, Passed, Rejected, TimedOut};
        use Health::{Healthy, Starting, Unhealthy, Unknown};
        // Extends the streak, and changes to the state `then` once it has the `needed` length.
        let count = |needed, then| match self.streak.saturating_add(1) {
            streak if streak < needed => Self { streak, ..self },
            _ => Self::new(then),
        };
        let unknown = |in_use| Self { health: Unknown { in_use }, ..self };
        match (self.health, event) {
            (_, Doubted) => Self { next_reply_decides: true, ..self },
            (Starting, Assumed { usable }) => unknown(usable),
            (Starting, CheckChanged) | (_, Assumed { .. }) => self,
            (Starting, Passed | TimedOut | Rejected) => unknown(false).next(event, Thresholds { rise, fall }),
            (Unknown { .. } | Healthy, Passed) => Self::new(Healthy),
            (Unknown { .. } | Healthy, Rejected) if self.next_reply_decides => Self::new(Unhealthy),
            (Unknown { .. } | Healthy, TimedOut | Rejected) => count(fall, Unhealthy),
            (Unknown { .. }, CheckChanged) => Self::new(self.health),
            (Healthy, CheckChanged) => Self::IN_USE,
            (Unhealthy, Passed) if self.next_reply_decides => Self::new(Healthy),
            (Unhealthy, Passed) => count(rise, Healthy),
            (Unhealthy, TimedOut) => Self { streak: 0, ..self },
            (Unhealthy, Rejected) => Self::new(Unhealthy),
            // The operator may just have corrected the check, but the backend stays out until it passes.
            (Unhealthy, CheckChanged) => Self { next_reply_decides: true, ..Self::new(Unhealthy) },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: Tracker = Tracker::new(Health::Healthy);
    const UNHEALTHY: Tracker = Tracker::new(Health::Unhealthy);

    /// Returns the state after each event, with `rise = 2` and `fall = 3`. Events: `+` passed, `-` timed out, `x`
    /// rejected, `c` check changed, `d` doubted, `u` assumed usable, `n` assumed not usable. States: `s` starting, `H` healthy, `U` unhealthy, `i` unknown and in use, `w` unknown and waiting.
    fn walk(mut tracker: Tracker, events: &str) -> String {
        let step = |event| {
            let event = match event {
                '+' => Event::Passed,
                '-' => Event::TimedOut,
                'x' => Event::Rejected,
                'u' | 'n' => Event::Assumed { usable: event == 'u' },
                'd' => Event::Doubted,
                _ => Event::CheckChanged,
            };
            tracker = tracker.next(event, Thresholds { rise: 2, fall: 3 });
            match tracker.health() {
                Health::Starting => 's',
                Health::Healthy => 'H',
                Health::Unhealthy => 'U',
                Health::Unknown { in_use: true } => 'i',
                Health::Unknown { in_use: false } => 'w',
            }
        };
        events.chars().map(step).collect()
    }

    #[test]
    fn each_state_handles_each_event() {
        for (tracker, expected) in [
            (Tracker::AT_START, ["HHH", "wwU", "UUU", "sss"]),
            (Tracker::IN_USE, ["HHH", "iiU", "iiU", "iii"]),
            (Tracker::ADDED, ["HHH", "wwU", "wwU", "www"]),
            (HEALTHY, ["HHH", "HHU", "HHU", "iii"]),
            (UNHEALTHY, ["UHH", "UUU", "UUU", "UUU"]),
        ] {
            assert_eq!(
                ["+++", "---", "xxx", "ccc"].map(|events| walk(tracker, events)),
                expected,
                "{tracker:?}"
            );
        }
    }

    #[test]
    fn agreeing_check_resets_the_count() {
        assert_eq!(walk(HEALTHY, "--+--+--+"), "HHHHHHHHH");
        assert_eq!(walk(UNHEALTHY, "+-+-++"), "UUUUUH");
    }

    #[test]
    fn single_rejection_decides_only_before_the_first_success() {
        assert_eq!(walk(Tracker::AT_START, "-x++xx"), "wUUHHH");
        assert_eq!(walk(Tracker::AT_START, "+xxx"), "HHHU");
    }

    #[test]
    fn assumption_counts_only_without_an_own_result() {
        assert_eq!(walk(Tracker::AT_START, "un---"), "iiiiU");
        assert_eq!(walk(Tracker::AT_START, "ux"), "iU");
        assert_eq!(walk(Tracker::AT_START, "nu+"), "wwH");
        assert_eq!(walk(Tracker::AT_START, "xu"), "UU");
    }

    #[test]
    fn changed_check_discards_earlier_results() {
        assert_eq!(walk(HEALTHY, "--cxxx"), "HHiiiU");
        assert_eq!(walk(Tracker::ADDED, "--c--+"), "wwwwwH");
        assert_eq!(walk(UNHEALTHY, "c+"), "UH");
        assert_eq!(walk(UNHEALTHY, "cx++"), "UUUH");
    }

    #[test]
    fn first_reply_after_a_doubt_decides() {
        assert_eq!(walk(HEALTHY, "dx++"), "HUUH");
        assert_eq!(walk(HEALTHY, "d+xx"), "HHHH");
        assert_eq!(walk(HEALTHY, "d---"), "HHHU");
        assert_eq!(walk(UNHEALTHY, "d--+"), "UUUH");
        assert_eq!(walk(UNHEALTHY, "dx++"), "UUUH");
        assert_eq!(walk(UNHEALTHY, "--++"), "UUUH", "negative control");
    }

    #[test]
    fn state_matches_reference_model_for_all_short_sequences() {
        for (rise, fall) in [(1, 1), (1, 3), (2, 2), (3, 1)] {
            for bits in 0u32..1 << 10 {
                let (mut tracker, mut healthy, mut run) = (HEALTHY, true, 0);
                for passed in (0..10).map(|bit| bits >> bit & 1 == 1) {
                    let event = if passed { Event::Passed } else { Event::Rejected };
                    tracker = tracker.next(event, Thresholds { rise, fall });
                    // Reference model: the state follows the latest run of results that was long enough.
                    run = if passed == healthy { 0 } else { run + 1 };
                    if run == if healthy { fall } else { rise } {
                        (healthy, run) = (passed, 0);
                    }
                    assert_eq!(tracker.health() == Health::Healthy, healthy, "{rise} {fall} {bits:b}");
                }
            }
        }
    }
}
