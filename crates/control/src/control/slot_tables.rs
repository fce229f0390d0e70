//! Lets the caller compute slot tables (hash slot to backend) on another thread before it applies them, so that a
//! change of backends does not hold up the control task.

use std::time::Instant;

use phalanx_flow::RankedBackend;
use phalanx_forwarder::Draft;

use super::Control;
use crate::planner::Service;

impl Control {
    /// The forwarding plan that [`Self::reconfigure`] would install, or [`Self::set_usable`] if `services` is `None`.
    /// `by_site` is for [`Self::set_usable_by_site`]. Nothing changes.
    ///
    /// The caller can pass the draft to [`Forwarder::prepare`](phalanx_forwarder::Forwarder::prepare) on another thread,
    /// and handle any input meanwhile. Those commands are then quick if they get the same lists while the draft exists.
    pub fn draft(
        &mut self,
        now: Instant,
        services: Option<&[Service]>,
        usable: &[Vec<RankedBackend>],
        by_site: &[Vec<Vec<RankedBackend>>],
    ) -> Draft {
        self.planner.draft(now, services, usable, by_site)
    }
}
