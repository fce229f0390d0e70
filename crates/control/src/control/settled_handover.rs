//! Decides when a handover has no records left to deliver. From then on, members reset a connection with source NAT that
//! no holder knows, although previous row tables apply for the rest of the linger time.

use std::time::{Duration, Instant};

use super::Control;

/// The cluster must be calm for this long. A member does not know whether its peers still have records for it.
pub(super) const CALM_FOR: Duration = Duration::from_secs(2);

impl Control {
    /// Tells the planner whether the handover has settled: the cluster has been calm for [`CALM_FOR`]. Returns whether
    /// the forwarding plan has changed.
    pub(super) fn update_settled(&mut self, now: Instant) -> bool {
        if self.has_sources && self.handover.in_handover() && self.is_calm() {
            self.calm_since.get_or_insert(now);
        } else {
            self.calm_since = None;
        }
        let has_been_calm = self.calm_since.is_some_and(|since| now >= since + CALM_FOR);
        // The final reset ends every connection, so no record is worth waiting for.
        self.planner.set_settled(has_been_calm || self.has_begun_final_reset())
    }

    /// Whether all members use the same row table and answer, and no change or merge is pending.
    fn is_calm(&self) -> bool {
        !self.transferring
            && self.view.pending.is_none()
            && self.all_switched()
            && self.view.members.iter().all(|member| member.is_in_force() && !member.is_unresponsive())
    }
}
