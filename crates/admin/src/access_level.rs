//! What the clients of an admin API listener are allowed to do.

use crate::orders::Actions;

/// What the clients of one admin API listener are allowed to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessLevel {
    /// Clients can read the status, and actions are refused.
    ReadOnly {
        /// The Unix socket that accepts actions, if there is one.
        socket: Option<String>,
    },
    /// Clients can read the status and perform actions. This is for the Unix socket, whose file permissions restrict
    /// access.
    ReadWrite,
}

impl AccessLevel {
    pub(crate) fn to_response(&self) -> Actions {
        match self {
            Self::ReadOnly { socket } => Actions { taken: false, socket: socket.clone() },
            Self::ReadWrite => Actions { taken: true, socket: None },
        }
    }
}
