//! Reads request bodies within limits of size and time, and writes large responses.

use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};

use crate::error_response::ApiError;

/// The maximum size of a request that defines services, which is that of a configuration file. It is about ten times the
/// size of 1,000 services with 10,000 backends as indented JSON.
pub(crate) const MAX_DOCUMENT_BYTES: usize = 16_000_000;

/// The maximum size of the request for any other action, which has a few short fields.
pub(crate) const MAX_ORDER_BYTES: usize = 64_000;

/// The time in which a client must send its body. The largest document then needs about 4 Mbit/s.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads a whole body. One whose `Content-Length` exceeds `limit` is refused unread, and a chunked one at the limit.
pub(crate) async fn read(body: Body, limit: usize, timeout: Duration) -> Result<Bytes, ApiError> {
    let too_large = || {
        let error = format!("the request body exceeds the limit of {limit} bytes; nothing was changed");
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, error)
    };
    if body.size_hint().lower() > limit as u64 {
        return Err(too_large());
    }
    match tokio::time::timeout(timeout, Limited::new(body, limit).collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large()),
        Ok(Err(_)) => Err(ApiError::new(
            StatusCode::BAD_REQUEST,
            "the request body is incomplete, nothing was changed: send the request again",
        )),
        Err(_) => Err(ApiError::new(
            StatusCode::REQUEST_TIMEOUT,
            format!(
                "the request body did not arrive within {}, nothing was changed: send the request again",
                humantime::format_duration(timeout)
            ),
        )),
    }
}

/// Builds and serialises a response on the blocking pool, because megabytes of it would delay `/healthz`.
pub(crate) async fn large_response<T: IntoResponse>(build: impl FnOnce() -> T + Send + 'static) -> Response {
    tokio::task::spawn_blocking(move || build().into_response()).await.unwrap_or_else(|_| {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "this member is shutting down").into_response()
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use std::convert::Infallible;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use hyper::body::Frame;

    use super::*;

    /// A body of unknown length that sends this many chunks of 1,000 bytes, and then stalls.
    pub(crate) struct Stalling(pub(crate) usize);

    impl axum::body::HttpBody for Stalling {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            let Some(left) = self.0.checked_sub(1) else { return Poll::Pending };
            self.0 = left;
            Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(&[b' '; 1000])))))
        }
    }

    #[tokio::test]
    async fn body_is_limited_in_size_and_time() {
        let status = async |body| {
            let result = read(body, 2000, Duration::from_millis(20)).await;
            result.map(|bytes| bytes.len()).map_err(|error| error.into_response().status().as_u16())
        };
        assert_eq!(status(Body::from(vec![0; 2000])).await, Ok(2000));
        assert_eq!(status(Body::from(vec![0; 2001])).await, Err(413));
        assert_eq!(status(Body::new(Stalling(3))).await, Err(413));
        assert_eq!(status(Body::new(Stalling(2))).await, Err(408));
    }
}
