//! Decides when a member advertises its routes again after its site's drain.
//!
//! While a site gains its first owner, the members use different row tables. A connection that enters there can then get
//! its record on a member that its next packet does not visit, and another site would guess among other backends.

use std::time::Duration;

use phalanx_flow::MemberId;
use phalanx_membership::{MemberView, View};

/// The longest wait, for a cluster whose transfers are stuck or whose members keep changing.
pub const WAIT_LIMIT: Duration = Duration::from_secs(30);

/// The state of a member whose site's drain has ended.
#[derive(Clone, Copy, Debug)]
pub struct SiteReturn<'a> {
    /// This member.
    pub local: MemberId,
    /// The members that share its rows.
    pub view: &'a View,
    /// The weight that the member asks for.
    pub weight: u32,
    /// Another member advertises a route, so the clients are served meanwhile.
    pub has_other_routes: bool,
    /// The time since the drain ended.
    pub waited: Duration,
}

impl SiteReturn<'_> {
    /// Returns true once the member may advertise its routes.
    pub fn may_advertise(&self) -> bool {
        self.is_weight_in_force() || !self.has_other_routes || self.waited >= WAIT_LIMIT
    }

    /// Returns true if every responsive member uses the row table with this member's weight, and no other is planned.
    fn is_weight_in_force(&self) -> bool {
        self.view.pending.is_none()
            && self.view.get(self.local).is_none_or(|own| own.metadata.weight == self.weight)
            && self.view.lagging_peers(self.local).all(MemberView::is_unresponsive)
    }
}
