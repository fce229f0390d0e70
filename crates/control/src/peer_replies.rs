//! The results of a request to other members.

use std::fmt;

use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::View;

/// Why a request to a peer has no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoReply {
    /// The peer's version does not support the request.
    Unsupported,
    /// The peer is not connected, or sent no valid reply in time. Holds the reason.
    Silent(String),
}

impl fmt::Display for NoReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unsupported => f.write_str("the member does not support the request, or is shutting down"),
            Self::Silent(reason) => f.write_str(reason),
        }
    }
}

impl std::error::Error for NoReply {}

/// The result of one request for each member that it was sent to, by ascending ID.
pub type Replies<T> = Vec<(MemberId, Result<T, NoReply>)>;

/// Returns the members other than `local` that are not suspected.
pub fn live_peers(view: &View, local: MemberId) -> Vec<MemberId> {
    let live = view.members.iter().filter(|member| member.id != local && member.liveness == Liveness::Alive);
    live.map(|member| member.id).collect()
}
