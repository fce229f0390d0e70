//! Compresses large responses for clients that accept `deflate`, as browsers do. The services of a large catalog are megabytes
//! of very similar JSON, which the web UI polls.

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};

use crate::bodies::large_response;
use crate::error_response::ApiError;

/// A smaller body fits a few packets.
const MIN_BYTES: u64 = 4_096;

/// Higher levels take several times as long, and save little more.
const LEVEL: u8 = 3;

/// The middleware. A body of unknown length passes unchanged.
pub(crate) async fn compress(request: Request, next: Next) -> Response {
    let is_accepted = accepts_deflate(request.headers());
    let mut response = next.run(request).await;
    if response.body().size_hint().exact().is_none_or(|length| length < MIN_BYTES) {
        return response;
    }
    response.headers_mut().append(header::VARY, HeaderValue::from_static("accept-encoding"));
    if !is_accepted {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    let Ok(plain) = axum::body::to_bytes(body, usize::MAX).await else {
        return ApiError::bug("cannot read the response").into_response();
    };
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("deflate"));
    // HTTP's `deflate` is the zlib format (RFC 9110 §8.4.1.2).
    large_response(move || {
        Response::from_parts(parts, Body::from(miniz_oxide::deflate::compress_to_vec_zlib(&plain, LEVEL)))
    })
    .await
}

fn accepts_deflate(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, "q=1"));
        // A weight of 0 refuses the coding (RFC 9110 §12.4.2).
        let weight = weight.split_once('=').and_then(|(_, weight)| weight.trim().parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("deflate") && weight.is_some_and(|weight| weight > 0.0)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_testkit::admin::Fake;
    use tower::ServiceExt as _;

    use super::*;

    /// Returns whether the response is compressed, and its body.
    async fn get(path: &str, accepted: &str) -> (bool, Vec<u8>) {
        let request = axum::http::Request::get(path)
            .header(header::ACCEPT_ENCODING, accepted)
            .body(Body::empty())
            .unwrap();
        let router = crate::router(Arc::new(Fake { ready: true }), &crate::tests::read_only());
        let (parts, body) = router.oneshot(request).await.unwrap().into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        assert!(
            parts.headers.get(header::CONTENT_LENGTH).is_none_or(|length| *length == body.len().to_string())
        );
        (parts.headers.contains_key(header::CONTENT_ENCODING), body.into())
    }

    #[tokio::test]
    async fn only_large_responses_are_compressed_and_only_on_request() {
        let (_, plain) = get("/openapi.json", "identity").await;
        for (accepted, expected) in [
            ("gzip, deflate, br", true),
            ("Deflate;q=0.5", true),
            ("gzip", false),
            ("deflate; q=0", false),
            ("", false),
        ] {
            let (is_compressed, mut body) = get("/openapi.json", accepted).await;
            assert_eq!(is_compressed, expected, "{accepted}");
            if is_compressed {
                assert!(body.len() < plain.len() / 2);
                body = miniz_oxide::inflate::decompress_to_vec_zlib(&body).unwrap();
            }
            assert!(body == plain, "{accepted}");
        }
        assert!(!get("/v1/actions", "deflate").await.0);
    }
}
