//! Protects a loopback listener against DNS rebinding.
//!
//! A web page can point its own host name at 127.0.0.1, and then read from local listeners through its visitor's
//! browser. The browser still sends that name in `Host`, so such requests can be rejected.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};

use crate::error_response::{ApiError, with_problem_type};

/// Makes `router` reject requests whose host is not an IP address, `localhost` or one of `names`. Requests without a
/// host, which HTTP/1.0 allows, are accepted.
///
/// `/healthz` and the routes below it accept any host, because health checkers and proxies send names of their own choice.
pub fn local_names_only(router: Router, names: &[String]) -> Router {
    router.layer(middleware::from_fn_with_state(Arc::<[String]>::from(names), check))
}

async fn check(State(names): State<Arc<[String]>>, request: Request, next: Next) -> Response {
    let headers = request.headers().get_all(header::HOST);
    // A request target in absolute form also names a host (RFC 9112 §3.2.2).
    let is_foreign = request.uri().authority().is_some_and(|host| !is_local(host, &names))
        || headers
            .iter()
            .filter(|host| !host.is_empty())
            .any(|host| !Authority::try_from(host.as_bytes()).is_ok_and(|host| is_local(&host, &names)));
    let path = request.uri().path();
    if !is_foreign || path == "/healthz" || path.starts_with(crate::service_health_route::PREFIX) {
        return next.run(request).await;
    }
    let error = "the Host header must be an IP address, localhost or this machine's host name: use a URL such as \
        http://127.0.0.1:7980, or add the name to admin.allowed_hosts";
    // No client expects this error as `application/json`.
    with_problem_type(ApiError::new(StatusCode::MISDIRECTED_REQUEST, error).into_response())
}

fn is_local(authority: &Authority, names: &[String]) -> bool {
    let host = authority.host();
    let address = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    // A final dot only marks a name as fully qualified (RFC 3986 §3.2.2).
    let is_host = |name: &str| name.trim_end_matches('.').eq_ignore_ascii_case(host.trim_end_matches('.'));
    address.parse::<IpAddr>().is_ok() || is_host("localhost") || names.iter().any(|name| is_host(name))
}
