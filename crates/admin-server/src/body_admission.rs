//! Limits the memory that the bodies of concurrent requests take together. A request that does not fit waits, unread.

use axum::body::HttpBody as _;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use tokio::sync::Semaphore;

use crate::bodies::{MAX_DOCUMENT_BYTES, MAX_ORDER_BYTES};
use crate::error_response::ApiError;

/// The bytes that all listeners may still admit. There is room for two of the largest documents, so that one stalled
/// client blocks no other. Edits are made one at a time, so more would not be faster.
pub(crate) static FREE_BYTES: Semaphore = Semaphore::const_new(2 * MAX_DOCUMENT_BYTES);

/// Handles a request once its body fits. A body of unknown length counts as the largest document.
pub(crate) async fn admit(State(free): State<&'static Semaphore>, request: Request, next: Next) -> Response {
    let length = request.body().size_hint().exact().unwrap_or(MAX_DOCUMENT_BYTES as u64);
    // The limit on connections bounds the small bodies, and one that is too large is refused unread.
    if length <= MAX_ORDER_BYTES as u64 || length > MAX_DOCUMENT_BYTES as u64 {
        return next.run(request).await;
    }
    let permit = free.acquire_many(length as u32).await;
    // The task outlives a client that disconnects, as the document does in the queue of edits.
    let handled = tokio::spawn(async move {
        let _permit = permit;
        next.run(request).await
    });
    handled.await.unwrap_or_else(|_| ApiError::bug("the request's task failed").into_response())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::body::Body;
    use axum::{Router, middleware};
    use tower::ServiceExt as _;

    use super::*;
    use crate::bodies::tests::Stalling;

    #[tokio::test]
    async fn large_bodies_wait_until_earlier_ones_are_handled() {
        static FREE: Semaphore = Semaphore::const_new(2 * MAX_DOCUMENT_BYTES);
        static FINISH: Semaphore = Semaphore::const_new(0);
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let handler = async || {
            STARTED.fetch_add(1, Ordering::Relaxed);
            FINISH.acquire().await.unwrap().forget();
        };
        let router = Router::new().fallback(handler).layer(middleware::from_fn_with_state(&FREE, admit));
        let send = |body| tokio::spawn(router.clone().oneshot(Request::new(body)));
        let started = async || {
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            STARTED.load(Ordering::Relaxed)
        };
        let large = [Body::new(Stalling(0)), vec![0; MAX_DOCUMENT_BYTES].into(), vec![0; 100_000].into()];
        let clients = large.map(send);
        assert_eq!(started().await, 2);
        clients[0].abort();
        assert_eq!(started().await, 2, "a client that disconnects frees nothing");
        send("small".into());
        assert_eq!(started().await, 3);
        FINISH.add_permits(1);
        assert_eq!(started().await, 4);
    }
}
