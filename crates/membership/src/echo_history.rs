//! Judges the path to one peer by its hand-off echoes.
//!
//! Suspicions cannot show whose link is lossy, because gossip spreads them: a member that loses packets has its healthy
//! peers suspected by everyone. Echoes are first-hand evidence.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::echoes::ECHO_LOSSES;

/// How long a lapse counts. A lapse is a run of lost echoes that has ended, so a crash or a partition is at most one.
const WINDOW: Duration = Duration::from_secs(60);
/// The resolution of the window.
const SLOT: Duration = Duration::from_secs(5);

/// A path is lossy after this many lapses that were long enough for a suspicion.
const MAX_SUSPICIONS: u32 = 3;
/// It is also lossy after this many lapses, if one in [`ECHOES_PER_LAPSE`] echoes begins one. At that rate, a LAN's
/// members suspect each other every few minutes.
const MIN_LAPSES: u32 = 10;
const ECHOES_PER_LAPSE: u32 = 30;

/// The recent echoes to one peer.
#[derive(Debug, Default)]
pub(crate) struct EchoHistory {
    /// The echoes that were lost since the last reply.
    losses: u8,
    /// Each slot's start and counts, the oldest first.
    slots: VecDeque<(Instant, Counts)>,
    has_replied: bool,
    is_lossy: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    replies: u32,
    lapses: u32,
    suspicions: u32,
}

impl EchoHistory {
    /// Returns true if the latest echo was answered.
    pub(crate) const fn is_answering(&self) -> bool {
        self.losses == 0
    }

    /// Returns true if so many echoes in a row were lost that the peer is suspected.
    pub(crate) const fn is_failing(&self) -> bool {
        self.losses >= ECHO_LOSSES
    }

    /// Returns true if echoes get lost again and again.
    pub(crate) const fn is_lossy(&self) -> bool {
        self.is_lossy
    }

    pub(crate) fn handle_result(&mut self, now: Instant, is_answered: bool) {
        self.slots.retain(|(start, _)| now < *start + WINDOW);
        if self.slots.back().is_none_or(|(start, _)| now >= *start + SLOT) {
            self.slots.push_back((now, Counts::default()));
        }
        let was_failing = self.is_failing();
        if let Some((_, counts)) = self.slots.back_mut().filter(|_| is_answered) {
            counts.replies += 1;
            // The first echoes may be lost only because the peer does not know this member yet.
            if self.has_replied && self.losses > 0 {
                counts.lapses += 1;
                counts.suspicions += u32::from(was_failing);
            }
        }
        self.has_replied |= is_answered;
        self.losses = if is_answered { 0 } else { self.losses.saturating_add(1) };

        let sum = |count: fn(&Counts) -> u32| self.slots.iter().map(|(_, counts)| count(counts)).sum::<u32>();
        // The verdict stays until the evidence has halved, so that VIPs do not move back and forth.
        let weight = if self.is_lossy { 2 } else { 1 };
        let lapses = weight * sum(|counts| counts.lapses);
        self.is_lossy = weight * sum(|counts| counts.suspicions) >= MAX_SUSPICIONS
            || lapses >= MIN_LAPSES && lapses * ECHOES_PER_LAPSE >= sum(|counts| counts.replies);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends ten echoes per second for three minutes, and returns the seconds at whose end the path was lossy.
    fn lossy_seconds(is_lost: fn(u32) -> bool) -> Option<(u32, u32)> {
        #[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
        let start = Instant::now();
        let mut history = EchoHistory::default();
        let mut seconds = Vec::new();
        for count in 0..1800 {
            history.handle_result(start + Duration::from_millis(100) * count, !is_lost(count));
            seconds.extend(history.is_lossy().then_some(count / 10));
        }
        seconds.first().copied().zip(seconds.last().copied())
    }

    #[test]
    fn only_repeated_losses_make_a_path_lossy() {
        assert_eq!(lossy_seconds(|count| count % 100 == 50), None, "one echo in a hundred");
        assert_eq!(lossy_seconds(|count| (100..700).contains(&count)), None, "one long partition");
        assert_eq!(lossy_seconds(|count| count < 215 && count % 100 < 15), None, "a start and two pauses");
        assert_eq!(lossy_seconds(|count| count < 315 && count % 100 < 15), Some((31, 79)), "three pauses");
        assert_eq!(lossy_seconds(|count| (600..1000).contains(&count) && count % 8 == 0), Some((75, 149)));
    }
}
