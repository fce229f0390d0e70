//! The messages between members' gossip layers.

use std::net::SocketAddr;
use std::time::Instant;

use phalanx_membership::{Directory, Membership};

/// The port of every member's gossip.
pub(crate) const PORT: u16 = 7946;

/// The gap between the boot and session numbers of consecutive starts. Real ones are microsecond timestamps, so session
/// renewals never catch up with the next start.
pub(crate) const STARTS_APART: u64 = 1 << 20;

#[derive(Clone, Debug)]
pub(crate) enum Message {
    Datagram(SocketAddr, Vec<u8>),
    /// A member's full state. `reply_to` is set in the first of the two messages of a push-pull exchange.
    State {
        pool: Pool,
        state: Vec<u8>,
        reply_to: Option<usize>,
    },
}

/// The gossip among one site's members, or that between the sites.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pool {
    Site,
    Directory,
}

impl Message {
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::Datagram(_, bytes) | Self::State { state: bytes, .. } => bytes,
        }
    }

    /// Passes the message to the pool that it is for. Returns the reply, with the index of its recipient.
    pub(crate) fn deliver(
        self,
        now: Instant,
        membership: &mut Membership,
        directory: Option<&mut Directory>,
    ) -> Option<(usize, Self)> {
        match self {
            Self::Datagram(from, bytes) => {
                match directory {
                    Some(directory) if Directory::is_recipient(&bytes) => {
                        directory.handle_datagram(now, from, &bytes);
                    }
                    _ => membership.handle_datagram(now, from, &bytes),
                }
                None
            }
            Self::State { pool, state, reply_to } => {
                // A malformed state changes nothing, and gets no reply.
                let own = match (pool, directory) {
                    (Pool::Directory, Some(directory)) => directory.handle_push_pull(now, &state).ok(),
                    _ if reply_to.is_some() => membership.handle_push_pull(now, &state).ok(),
                    _ => {
                        let _ = membership.handle_push_pull_reply(now, &state);
                        None
                    }
                };
                Some((reply_to?, Self::State { pool, state: own?, reply_to: None }))
            }
        }
    }
}
