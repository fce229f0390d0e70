//! The sender of a request: its rights, the author's name that its actions carry, and their log events.

use std::fmt;
use std::net::SocketAddr;

use phalanx_admin::Actions;

use crate::error_response::ApiError;

/// The maximum length of an author's name in bytes, which is what an override can hold.
const MAX_AUTHOR: usize = 64;

/// The other end of a connection. The server adds it to the extensions of each request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Peer {
    /// A client of the TCP listener.
    Tcp(SocketAddr),
    /// A client of the Unix socket.
    Unix {
        /// The user who runs the client, if known.
        user: Option<String>,
    },
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix { user: Some(user) } => write!(f, "{user} on the Unix socket"),
            Self::Unix { user: None } => f.write_str("Unix socket"),
        }
    }
}

/// The authenticated sender of a request.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) rights: Actions,
    pub(crate) peer: Peer,
}

impl Caller {
    /// Returns the author of an action. A client can state any name, so the name of its token always comes first.
    pub(crate) fn author(&self, stated: &str) -> String {
        let stated: String = stated.chars().filter(|character| !character.is_control()).collect();
        let stated = stated.trim();
        let shortened = |room: usize| &stated[..stated.floor_char_boundary(room)];
        match (&self.rights.token, &self.peer) {
            (Some(token), _) if stated.is_empty() || stated == token => token.clone(),
            (Some(token), _) => format!("{token} ({})", shortened(MAX_AUTHOR - token.len() - " ()".len())),
            (None, _) if !stated.is_empty() => shortened(MAX_AUTHOR).to_owned(),
            (None, Peer::Unix { user: Some(user) }) => user.clone(),
            (None, _) => "unknown".to_owned(),
        }
    }

    /// Performs an action, and logs it first: the client may disconnect, or the daemon exit, before it completes.
    pub(crate) async fn logged<T, E: Into<ApiError>>(
        &self,
        action: &str,
        author: &str,
        outcome: impl Future<Output = Result<T, E>>,
    ) -> Result<T, ApiError> {
        tracing::info!(action, author, client = %self.peer, "action requested");
        outcome.await.map_err(Into::into).inspect_err(|error| {
            tracing::info!(action, author, client = %self.peer, error = error.message(), "action refused");
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn author_is_the_token_then_the_stated_name_then_the_user() {
        let author = |token: Option<&str>, stated: &str| {
            let rights = Actions { token: token.map(str::to_owned), ..Actions::default() };
            Caller { rights, peer: Peer::Unix { user: Some("root".into()) } }.author(stated)
        };
        assert_eq!(author(Some("ci"), ""), "ci");
        assert_eq!(author(Some("ci"), "ci"), "ci");
        assert_eq!(author(Some("ci"), " al\nice "), "ci (alice)");
        assert_eq!(author(None, "alice"), "alice");
        assert_eq!(author(None, "\u{1b} "), "root");
        let long = author(Some("ci"), &"é".repeat(100));
        assert!(long.len() <= MAX_AUTHOR && long.starts_with("ci (é") && long.ends_with("é)"), "{long}");
    }
}
