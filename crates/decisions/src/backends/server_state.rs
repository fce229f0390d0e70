//! What a member tells its peers about its own server, with `backends = "members"`.

use serde::{Deserialize, Serialize};

/// The state of a member's server for one service. This is a wire format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerState {
    /// The service has no health check.
    Unchecked,
    /// The check has not decided yet.
    Undecided {
        /// The server takes new connections meanwhile.
        in_use: bool,
    },
    /// The server passes its check.
    Healthy,
    /// The server fails its check, for this reason.
    Unhealthy(String),
    /// Clients cannot use the server, whatever its check says, for this reason.
    Unreachable(String),
}

impl ServerState {
    /// Returns true if the server can take new connections.
    pub const fn is_usable(&self) -> bool {
        matches!(self, Self::Unchecked | Self::Healthy | Self::Undecided { in_use: true })
    }
}
