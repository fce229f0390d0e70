//! Protects the action routes against cross-site request forgery. Of all web pages, only the member's own may use them.
//!
//! Any page can make its visitor's browser send a POST to `localhost`, where a tunnel may lead to the socket that
//! accepts actions. Browsers identify the sending page in headers, whereas the CLI and curl send no such headers.

use axum::extract::Request;
use axum::http::uri::{Authority, Uri};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};

use crate::error_response::ApiError;

/// The header that browsers send to trustworthy origins, such as loopback (W3C Fetch Metadata §2.2).
const SITE: &str = "sec-fetch-site";

/// Rejects requests that another web page has sent.
pub(crate) async fn own_page_only(request: Request, next: Next) -> Response {
    let headers = request.headers();
    // `none` means that the user initiated the request. `same-site` is rejected, because it includes other ports of
    // this host.
    let is_cross_origin = headers.get_all(SITE).iter().any(|site| site != "same-origin" && site != "none");
    if !is_cross_origin && headers.get_all(header::ORIGIN).iter().all(|origin| matches_host(origin, headers))
    {
        return next.run(request).await;
    }
    let error = "cross-origin request from another web page refused, nothing was changed: use this member's web UI, the phalanx command or a client other than a browser";
    ApiError::new(StatusCode::FORBIDDEN, error).into_response()
}

/// Returns true if `origin` matches the request's `Host`. Browsers send `Origin` with every POST (RFC 6454 §7), as
/// `null` for some pages.
fn matches_host(origin: &HeaderValue, headers: &HeaderMap) -> bool {
    let Ok(origin) = Uri::try_from(origin.as_bytes()) else { return false };
    let host = headers.get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    origin.scheme().is_some() && origin.authority().is_some() && origin.authority() == host.as_ref()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::body::Body;
    use phalanx_admin::{Actions, ErrorBody};
    use phalanx_testkit::admin::Fake;

    use super::*;
    use crate::tests::{answer, read_only};
    use crate::{AccessLevel, router};

    /// Sends a leave request with these headers to the host `localhost:7980`.
    async fn leave(headers: &[(&str, &str)]) -> (StatusCode, String) {
        let request = Request::post("/v1/leave").header(header::HOST, "localhost:7980");
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let request = request.body(Body::from("{\"force\": true}")).expect("a request");
        let (status, _, body) =
            answer(router(Arc::new(Fake { ready: true }), &AccessLevel::ReadWrite), request).await;
        (status, body)
    }

    #[tokio::test]
    async fn same_origin_and_non_browser_requests_are_accepted() {
        let own = ("origin", "http://localhost:7980");
        for headers in [
            &[][..],
            &[own, ("sec-fetch-site", "same-origin"), ("content-type", "application/json")],
            &[own],
            &[("sec-fetch-site", "none")],
            // The content type that `curl -d` sends.
            &[("content-type", "application/x-www-form-urlencoded")],
            &[("content-type", "text/plain")],
        ] {
            assert_eq!(leave(headers).await.0, StatusCode::OK, "{headers:?}");
        }
    }

    #[tokio::test]
    async fn cross_origin_requests_are_rejected() {
        for headers in [
            &[("sec-fetch-site", "cross-site")][..],
            &[("sec-fetch-site", "same-site"), ("origin", "http://localhost:7980")],
            &[("origin", "https://example.com")],
            &[("origin", "http://localhost:8080")],
            &[("origin", "http://localhost")],
            &[("origin", "http://127.0.0.1:7980")],
            &[("origin", "localhost:7980")],
            &[("origin", "null")],
            &[("origin", "")],
            &[("origin", "http://localhost:7980"), ("origin", "https://example.com")],
        ] {
            let (status, body) = leave(headers).await;
            assert_eq!(status, StatusCode::FORBIDDEN, "{headers:?}");
            let reply: ErrorBody = serde_json::from_str(&body).expect("an error");
            assert!(reply.error.contains("another web page"), "{headers:?}: {}", reply.error);
        }
    }

    #[tokio::test]
    async fn actions_route_reports_access_level_and_socket() {
        let ask = async |access: &AccessLevel| -> Actions {
            let request = Request::get("/v1/actions").body(Body::empty()).expect("a request");
            let (status, _, body) = answer(router(Arc::new(Fake { ready: true }), access), request).await;
            assert_eq!(status, StatusCode::OK);
            serde_json::from_str(&body).expect("an answer")
        };
        assert_eq!(ask(&AccessLevel::ReadWrite).await, Actions { taken: true, socket: None, token: None });
        let socket = Some("/run/phalanx/admin.sock".to_owned());
        assert_eq!(ask(&read_only()).await, Actions { taken: false, socket, token: None });
    }
}
