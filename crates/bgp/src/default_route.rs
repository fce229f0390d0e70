//! The only routes that the speaker learns: the default route of each family.

use std::net::IpAddr;

/// What a router advertises for the default route of one family, from worst to best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DefaultRoute {
    /// The router has not advertised it, or has withdrawn it.
    #[default]
    Absent,
    /// It has the graceful shutdown community, so any other is preferred (RFC 8326).
    ShuttingDown,
    /// The router advertises it.
    Present,
}

/// A router's default routes. A family that the session does not carry has `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DefaultRoutes {
    /// `0.0.0.0/0`.
    pub ipv4: Option<DefaultRoute>,
    /// `::/0`.
    pub ipv6: Option<DefaultRoute>,
}

impl DefaultRoutes {
    /// Returns the default route that would lead to `destination`.
    pub const fn to(self, destination: IpAddr) -> Option<DefaultRoute> {
        if destination.is_ipv4() { self.ipv4 } else { self.ipv6 }
    }

    /// Applies an UPDATE, in which `None` means no change.
    pub(crate) fn apply(&mut self, update: Self) {
        self.ipv4 = self.ipv4.map(|before| update.ipv4.unwrap_or(before));
        self.ipv6 = self.ipv6.map(|before| update.ipv6.unwrap_or(before));
    }
}
