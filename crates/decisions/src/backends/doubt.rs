//! Says when a member must not trust its own results, because it is or was cut off, or was paused.
//!
//! Its checks of a working backend have failed meanwhile, and it has missed its peers' failovers. Adopting the peers' results
//! would not do: a merge is symmetric, so the members that have kept serving would adopt the outdated results too.

use std::time::{Duration, Instant};

/// A database can fail over during a pause of this length.
pub const LONG_PAUSE: Duration = Duration::from_secs(3);

/// After the member's return, its restarted checks have results and its peers have connected within this time.
const RECHECK_TIME: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Doubt {
    /// The member's results stand.
    #[default]
    None,
    /// The member is cut off from its peers and its clients.
    CutOff,
    /// The member has just returned.
    Returned {
        /// The doubt ends at this time.
        until: Instant,
        /// A peer has sent its overrides since, so the member knows which backends were drained in its absence.
        has_overrides: bool,
    },
}

impl Doubt {
    /// Returns true if the member's failed checks are no reason to refuse a client, or to reset or drain a backend.
    pub(crate) fn is_in_doubt(self) -> bool {
        self != Self::None
    }

    /// Returns true if the member may be about to learn of a drain.
    pub(crate) const fn awaits_overrides(self) -> bool {
        matches!(self, Self::Returned { has_overrides: false, .. })
    }

    /// Returns the state of a member that has just returned, if a pause of this length calls for it.
    pub(crate) fn after_pause(now: Instant, length: Duration) -> Option<Self> {
        (length >= LONG_PAUSE).then(|| Self::returned(now))
    }

    /// Returns the next state, by the member's latest judgement of its isolation.
    pub(crate) fn next(self, now: Instant, is_cut_off: bool) -> Self {
        match self {
            _ if is_cut_off => Self::CutOff,
            Self::CutOff => Self::returned(now),
            Self::Returned { until, .. } if now < until => self,
            Self::Returned { .. } | Self::None => Self::None,
        }
    }

    /// Returns the state after a peer's overrides have arrived.
    pub(crate) const fn with_overrides(self) -> Self {
        match self {
            Self::Returned { until, .. } => Self::Returned { until, has_overrides: true },
            Self::None | Self::CutOff => self,
        }
    }

    fn returned(now: Instant) -> Self {
        Self::Returned { until: now + RECHECK_TIME, has_overrides: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubt_outlasts_a_cut_or_a_long_pause_by_three_seconds() {
        // One letter for each second. Inputs: cut off (`c`), a long pause (`P`), a short one (`p`), or a peer's overrides (`o`).
        // States: no doubt (`.`), in doubt (`d`), and also awaiting overrides (`w`).
        for (inputs, expected) in
            [(".cc....", ".ddwww."), (".c.o..", ".dwdd."), ("P...", "www."), ("p.", ".."), ("o.", "..")]
        {
            let mut doubt = Doubt::None;
            let mut now = crate::test_epoch();
            let step = |input| {
                now += Duration::from_secs(1);
                doubt = match input {
                    'P' => Doubt::after_pause(now, LONG_PAUSE).unwrap_or(doubt),
                    'p' => Doubt::after_pause(now, LONG_PAUSE / 2).unwrap_or(doubt),
                    'o' => doubt.with_overrides(),
                    _ => doubt.next(now, input == 'c'),
                };
                match (doubt.is_in_doubt(), doubt.awaits_overrides()) {
                    (false, _) => '.',
                    (true, false) => 'd',
                    (true, true) => 'w',
                }
            };
            assert_eq!(inputs.chars().map(step).collect::<String>(), expected, "{inputs}");
        }
    }
}
