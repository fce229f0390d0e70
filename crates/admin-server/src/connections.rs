//! Accepts connections and serves HTTP on them, within limits of number and time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tokio_io_timeout::TimeoutWriter;

use crate::listeners::{Client, Listener};

/// The limit on concurrent connections. It is enough for supervisors, routers and a few operators, and well below the
/// usual soft limit of 1,024 file descriptors. A further connection closes the oldest idle one, so a monitor that leaks
/// connections affects no other client.
const MAX_CONNECTIONS: usize = 64;

/// A connection that sends no request, reads none of its response, or does not complete its TLS handshake for this long is closed.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long input is discarded after the last response. Closing at once would reset a client that is still sending a
/// refused body, before it has read the refusal (RFC 9112 §9.6).
const LINGER: Duration = Duration::from_secs(2);

/// The delay before `accept` is retried after it failed, usually for lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// How long in-flight responses may take at shutdown, so that a client waiting for `leave` receives the result.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);

/// An open connection.
struct Connection {
    task: AbortHandle,
    /// Locked while a request is being handled. That is never long for a client without rights.
    activity: Arc<tokio::sync::Mutex<()>>,
}

/// Serves connections until the sender of `stopped` is dropped. Closes those that are silent or stalled for `idle_timeout`.
pub(crate) async fn serve<L: Listener>(
    listener: L,
    idle_timeout: Duration,
    mut stopped: watch::Receiver<()>,
) {
    let listener = Arc::new(listener);
    let mut open: VecDeque<Connection> = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stopped.changed() => break,
        };
        open.retain(|connection| !connection.task.is_finished());
        if accepted.is_err() || open.len() >= MAX_CONNECTIONS {
            // If all are busy, the oldest still gives way: the new connection may be a router's health check.
            let oldest_idle = open.iter().position(|connection| connection.activity.try_lock().is_ok());
            if let Some(connection) = open.remove(oldest_idle.unwrap_or(0)) {
                connection.task.abort();
            }
        }
        let Ok(accepted) = accepted else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        let client = timeout(idle_timeout, Arc::clone(&listener).prepare(accepted));
        let (activity, mut stopped) = (Arc::default(), stopped.clone());
        let own_activity = Arc::clone(&activity);
        let task = tokio::spawn(async move {
            let client = tokio::select! {
                client = client => client,
                _ = stopped.changed() => return,
            };
            match client {
                Ok(Ok(client)) => serve_client(client, own_activity, idle_timeout, stopped).await,
                Ok(Err(error)) => tracing::debug!(%error, "cannot set up an admin connection"),
                Err(_) => {}
            }
        });
        open.push_back(Connection { task: task.abort_handle(), activity });
    }
    let all_answered = async {
        while !open.iter().all(|connection| connection.task.is_finished()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let _ = timeout(SHUTDOWN_GRACE, all_answered).await;
}

/// Serves one connection. Errors are ignored: the client disconnected or did not speak HTTP.
async fn serve_client(
    Client { mut stream, peer, router, allows_half_close }: Client,
    activity: Arc<tokio::sync::Mutex<()>>,
    idle_timeout: Duration,
    mut stopped: watch::Receiver<()>,
) {
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(peer.clone());
        let (response, activity) = (router.call(request), Arc::clone(&activity));
        async move {
            let _busy = activity.lock().await;
            response.await
        }
    });
    {
        // A response holds its memory until the client has read it.
        let mut stream = TimeoutWriter::new(&mut stream);
        stream.set_timeout(Some(idle_timeout));
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .half_close(allows_half_close)
            .header_read_timeout(idle_timeout)
            .serve_connection(TokioIo::new(Box::pin(stream)), service);
        tokio::pin!(connection);
        tokio::select! {
            result = connection.as_mut() => if result.is_err() { return },
            _ = stopped.changed() => {
                connection.as_mut().graceful_shutdown();
                let _ = connection.await;
                return;
            }
        }
    }
    let mut discarded = tokio::io::sink();
    tokio::select! {
        _ = timeout(LINGER, tokio::io::copy(&mut stream, &mut discarded)) => {}
        _ = stopped.changed() => {}
    }
}

#[cfg(test)]
mod tests;
