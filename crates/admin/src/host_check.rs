//! Protects a loopback listener against DNS rebinding.
//!
//! A web page can point its own host name at 127.0.0.1, and then read from local listeners through its visitor's
//! browser. The browser still sends that name in `Host`, so such requests can be rejected.

use std::net::IpAddr;

use axum::Router;
use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};

use crate::problem::{ApiError, with_problem_type};
use crate::types::ErrorBody;

/// Makes `router` reject requests whose host is neither an IP address nor `localhost`. Requests without a host, which
/// HTTP/1.0 allows, are accepted.
pub fn local_names_only(router: Router) -> Router {
    router.layer(middleware::from_fn(check))
}

async fn check(request: Request, next: Next) -> Response {
    let headers = request.headers().get_all(header::HOST);
    // A request target in absolute form also names a host (RFC 9112 §3.2.2).
    let is_foreign = request.uri().authority().is_some_and(|host| !is_local(host))
        || headers
            .iter()
            .filter(|host| !host.is_empty())
            .any(|host| !Authority::try_from(host.as_bytes()).is_ok_and(|host| is_local(&host)));
    if !is_foreign {
        return next.run(request).await;
    }
    let error = "the Host header must be an IP address or localhost: use a URL such as http://127.0.0.1:7980";
    let body = ErrorBody { error: error.into(), parameter: None };
    // Version 0.1 never sent this error, so no client expects it as `application/json`.
    with_problem_type(ApiError(StatusCode::MISDIRECTED_REQUEST, body).into_response())
}

fn is_local(authority: &Authority) -> bool {
    let host = authority.host();
    let address = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    host.eq_ignore_ascii_case("localhost") || address.parse::<IpAddr>().is_ok()
}
