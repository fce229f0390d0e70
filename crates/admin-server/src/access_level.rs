//! What the clients of an admin API listener are allowed to do, and the middleware that enforces it.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use phalanx_admin::Actions;

use crate::caller::{Caller, Peer};
use crate::csrf_protection::own_page_only;
use crate::error_response::ApiError;
use crate::tokens::Tokens;

/// Unknown tokens are logged at most this often, because anyone who reaches the listener can send them.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What the clients of one admin API listener are allowed to do.
#[derive(Clone, Debug)]
pub enum AccessLevel {
    /// Clients can read the status, and actions are refused.
    ReadOnly {
        /// The Unix socket that accepts actions, if there is one.
        socket: Option<String>,
    },
    /// Clients can read the status and perform actions. This is for the Unix socket, whose file permissions restrict
    /// access.
    ReadWrite,
    /// Clients have the rights of their bearer token. This is only for connections with TLS.
    ByToken(Tokens),
}

/// The state of [`authenticate`].
pub(crate) struct Authenticator {
    access: AccessLevel,
    last_logged: Mutex<Option<Instant>>,
}

impl Authenticator {
    pub(crate) fn new(access: &AccessLevel) -> Arc<Self> {
        Arc::new(Self { access: access.clone(), last_logged: Mutex::default() })
    }

    /// Returns a request's rights, or the reason why its token is not accepted.
    fn rights(&self, headers: &HeaderMap, peer: &Peer) -> Result<Actions, &'static str> {
        match &self.access {
            AccessLevel::ReadOnly { socket } => Ok(Actions { socket: socket.clone(), ..Actions::default() }),
            AccessLevel::ReadWrite => Ok(Actions { taken: true, ..Actions::default() }),
            AccessLevel::ByToken(tokens) => {
                let secret = bearer_token(headers)
                    .ok_or("this listener needs a token: send the header `Authorization: Bearer TOKEN`")?;
                let Some(holder) = tokens.holder(secret.as_bytes()) else {
                    self.log_unknown_token(peer);
                    return Err("unknown token: use one from this member's admin.token_file");
                };
                Ok(Actions { taken: holder.may_write, socket: None, token: Some(holder.name) })
            }
        }
    }

    fn log_unknown_token(&self, peer: &Peer) {
        let mut last_logged = self.last_logged.lock().unwrap_or_else(PoisonError::into_inner);
        if last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *last_logged = Some(Instant::now());
            tracing::warn!(client = %peer, "request with an unknown token refused");
        }
    }
}

/// Adds the [`Caller`] to a request, or refuses the request before its body is read.
pub(crate) async fn authenticate(
    State(authenticator): State<Arc<Authenticator>>,
    mut request: Request,
    next: Next,
) -> Response {
    let peer = request.extensions().get::<Peer>().cloned().unwrap_or(Peer::Unix { user: None });
    match authenticator.rights(request.headers(), &peer) {
        Ok(rights) => {
            request.extensions_mut().insert(Caller { rights, peer });
            next.run(request).await
        }
        Err(reason) => {
            let challenge =
                [(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"phalanx\""))];
            (challenge, ApiError::new(StatusCode::UNAUTHORIZED, reason)).into_response()
        }
    }
}

/// Refuses an action, before its body is read, if the caller may only read or another web page has sent it.
pub(crate) async fn writers_only(
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Response {
    let error = match caller.rights {
        Actions { taken: true, .. } => return own_page_only(request, next).await,
        Actions { token: Some(name), .. } => {
            format!("the token {name} is read-only, nothing was changed: use a read-write token")
        }
        Actions { socket: Some(socket), .. } => format!(
            "this listener is read-only; without TLS and tokens, actions are accepted only on the Unix socket \
             {socket}: use the phalanx command on that host, or curl --unix-socket {socket} -X {} http://localhost{}",
            request.method(),
            request.uri().path()
        ),
        Actions { socket: None, .. } => {
            "without TLS and tokens, actions are accepted only on a Unix socket, and this member has none: see \
             its log for the cause, or set admin.socket to another path"
                .to_owned()
        }
    };
    ApiError::new(StatusCode::FORBIDDEN, error).into_response()
}

/// Returns the token in the `Authorization` header, whose scheme is case-insensitive (RFC 9110 §11.1).
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

#[cfg(test)]
mod tests;
