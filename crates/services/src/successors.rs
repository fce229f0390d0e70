//! Stores the members that took over when this one left. If they restart meanwhile, only their pinned tables have the
//! connections, and a cluster that this member formed without them would reset those.

use std::time::Duration;

use phalanx_flow::MemberId;

use crate::StateDirectory;

const FILE: &str = "successors";

/// The time after its leave for which a member waits. It covers the restart of a daemon, and delays little else.
const AWAITED_FOR: Duration = Duration::from_secs(30);

impl StateDirectory {
    /// Stores the successors of a leave at this Unix time.
    pub fn store_successors(&self, successors: &[MemberId], wall_ms: u64) -> Result<(), String> {
        self.save(FILE, &(successors.iter().map(|id| id.0).collect::<Vec<_>>(), wall_ms))
    }

    /// Returns the successors of the last leave, and how long after this Unix time a start still waits for them.
    pub fn successors(&self, wall_ms: u64) -> (Vec<MemberId>, Duration) {
        let (ids, left_ms) = self.load::<(Vec<u32>, u64)>(FILE).into_iter().next().unwrap_or_default();
        (ids.into_iter().map(MemberId).collect(), remaining_wait(left_ms, wall_ms))
    }
}

/// A leave in the future shows that the clock has stepped, so its age is unknown.
fn remaining_wait(left_ms: u64, wall_ms: u64) -> Duration {
    wall_ms
        .checked_sub(left_ms)
        .map_or(Duration::ZERO, |age| AWAITED_FOR.saturating_sub(Duration::from_millis(age)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_waits_only_after_a_recent_leave() {
        for (wall_ms, seconds) in [(100_000, 30), (106_000, 24), (130_000, 0), (900_000, 0), (99_000, 0)] {
            assert_eq!(remaining_wait(100_000, wall_ms), Duration::from_secs(seconds), "{wall_ms}");
        }
    }
}
