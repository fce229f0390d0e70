//! The timers that run on a member after a membership change.
//!
//! ```text
//!   table switch ─────► previous tables still apply ── linger time over, all members switched ──► handover ends
//!   orphaned records ─► kept ───────────────────────── no table has assigned them to us in time ─► swept
//!   we were absent ───► all records are stale ──────── peers have sent their records ────────────► marks cleared
//! ```
//! An orphan is a record that no table assigns to this member. The three timers run independently, and none expires
//! while our transfers are in progress.

use std::time::{Duration, Instant};

/// Delay before a member drops records of which it is no longer owner or backup, which gives the other members'
/// transfers time to finish.
pub(super) const SWEEP_AFTER: Duration = Duration::from_secs(1);

/// Grace period for orphans, the records that none of our row tables assigns to us. Their sender may have a newer table
/// that assigns them to us, and a returning member takes some seconds to learn that it was readmitted.
pub(super) const ORPHAN_GRACE: Duration = Duration::from_secs(10);

/// Time after our return within which peers have sent all records that they share with us, provided that no handover is
/// in progress.
pub(super) const STALE_PERIOD: Duration = Duration::from_secs(10);

/// The deadlines that the module documentation describes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HandoverTimers {
    /// The start of the handover.
    started_at: Option<Instant>,
    /// The time of the next removal of orphans (records that no row table assigns to us).
    pub(super) sweep: Option<Instant>,
    /// No record is swept before this time, because orphans have arrived.
    pub(super) orphans: Option<Instant>,
    /// The time when we returned with records that may have missed updates.
    stale_since: Option<Instant>,
}

impl HandoverTimers {
    /// Handles a table switch. A handover starts if there are previous row tables (`has_previous`).
    pub(super) fn begin(&mut self, now: Instant, has_previous: bool) {
        self.started_at = has_previous.then_some(now);
        self.sweep_soon(now);
    }

    /// Schedules a sweep, because there may be orphans.
    pub(super) fn sweep_soon(&mut self, now: Instant) {
        self.sweep = Some(now + SWEEP_AFTER);
    }

    /// Keeps newly arrived orphans (records that no row table assigns to us) for [`ORPHAN_GRACE`], because our view may
    /// lag.
    pub(super) fn defer_orphan_sweep(&mut self, now: Instant) {
        self.orphans = Some(now + ORPHAN_GRACE);
        self.sweep.get_or_insert(now + ORPHAN_GRACE);
    }

    /// Starts or restarts the period in which all records are stale, because their flows may have ended while we were
    /// absent.
    pub(super) fn begin_stale_period(&mut self, now: Instant) {
        self.stale_since = Some(now);
    }

    /// Postpones all deadlines by the length of a pause, because we have not yet received what peers did during it.
    pub(super) fn postpone(&mut self, by: Duration) {
        for since in [&mut self.started_at, &mut self.sweep, &mut self.orphans, &mut self.stale_since] {
            *since = since.map(|at| at + by);
        }
    }

    pub(super) const fn in_handover(&self) -> bool {
        self.started_at.is_some()
    }

    pub(super) const fn is_sweeping(&self) -> bool {
        self.sweep.is_some()
    }

    pub(super) const fn in_stale_period(&self) -> bool {
        self.stale_since.is_some()
    }

    /// Whether the handover has lasted for `linger`.
    pub(super) fn linger_has_passed(&self, now: Instant, linger: Duration) -> bool {
        self.started_at.is_some_and(|opened| now.duration_since(opened) >= linger)
    }

    pub(super) const fn end_handover(&mut self) {
        self.started_at = None;
    }

    /// Ends the stale period if peers have had time to send their records. Returns whether it ended.
    pub(super) fn end_stale_period(&mut self, now: Instant) -> bool {
        let is_over = self.started_at.is_none()
            && self.stale_since.is_some_and(|since| now.duration_since(since) >= STALE_PERIOD);
        if is_over {
            self.stale_since = None;
        }
        is_over
    }

    /// Returns whether a sweep is due, and clears its timer if so.
    pub(super) fn take_due_sweep(&mut self, now: Instant) -> bool {
        self.sweep.take_if(|at| *at <= now).is_some()
    }

    /// Returns whether orphans are still in their grace period, and reschedules the sweep for its end if so.
    pub(super) fn keeps_orphans(&mut self, now: Instant) -> bool {
        let until = self.orphans.filter(|until| *until > now);
        if until.is_some() {
            self.sweep = until;
        }
        until.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn start() -> Instant {
        crate::test_epoch()
    }

    #[test]
    fn handover_lasts_one_linger_time_plus_pauses() {
        let now = start();
        let mut after = HandoverTimers::default();
        assert!(!after.linger_has_passed(now, Duration::ZERO), "no handover has started");
        after.begin(now, true);
        assert_eq!([59, 60].map(|s| after.linger_has_passed(now + s * SECOND, 60 * SECOND)), [false, true]);
        after.postpone(5 * SECOND);
        assert_eq!([64, 65].map(|s| after.linger_has_passed(now + s * SECOND, 60 * SECOND)), [false, true]);
        after.begin(now, false);
        assert!(!after.in_handover(), "there is no previous table");
    }

    #[test]
    fn stale_period_ends_once_after_the_handover() {
        let now = start();
        let mut after = HandoverTimers::default();
        after.begin(now, true);
        after.begin_stale_period(now);
        assert!(!after.end_stale_period(now + STALE_PERIOD), "the handover is in progress");
        after.end_handover();
        assert!(!after.end_stale_period(now + STALE_PERIOD - SECOND));
        assert_eq!(
            [after.end_stale_period(now + STALE_PERIOD), after.end_stale_period(now + STALE_PERIOD)],
            [true, false]
        );
    }

    #[test]
    fn orphans_are_kept_for_their_grace_period() {
        let now = start();
        let mut after = HandoverTimers::default();
        after.defer_orphan_sweep(now);
        after.sweep_soon(now);
        assert!(!after.take_due_sweep(now) && after.take_due_sweep(now + SWEEP_AFTER));
        assert!(after.keeps_orphans(now + SWEEP_AFTER) && after.is_sweeping());
        let later = now + ORPHAN_GRACE;
        assert!(after.take_due_sweep(later) && !after.keeps_orphans(later) && !after.is_sweeping());
    }
}
