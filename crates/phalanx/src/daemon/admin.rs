//! Serves the admin API on a dedicated thread.
//!
//! Routers stop using a member that does not answer `/healthz`, so that response must not wait for other work, such as
//! a long reload or a scan of a million flows. This thread only accepts connections and answers requests. [`Source`]
//! runs slow queries on the blocking pool.
//!
//! There are two listeners: a read-only one on TCP, and a Unix socket that also accepts actions.

use std::collections::VecDeque;
use std::ffi::CStr;
use std::io;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use phalanx_admin::AccessLevel;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use self::socket::SocketFile;
use super::status::Source;
use phalanx_config::{ADMIN_SOCKET, AdminConfig, shown};

mod socket;

/// The limit on concurrent connections. It is enough for supervisors, routers and a few operators, and well below the
/// usual soft limit of 1,024 file descriptors. A further connection closes the oldest, so a monitor that leaks
/// connections affects no other client.
const MAX_CONNECTIONS: usize = 64;

/// A connection that sends no request for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay before `accept` is retried after it failed, usually for lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// How long in-flight responses may take at shutdown, so that a client waiting for `leave` receives the result.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);

/// The admin server. Dropping it stops the server.
pub(super) struct AdminServer {
    stop: Option<watch::Sender<()>>,
    thread: Option<JoinHandle<()>>,
    _socket: Option<SocketFile>,
}

impl AdminServer {
    /// Listens on the configured addresses and serves data from `source`.
    pub(super) fn start(config: &AdminConfig, source: Arc<Source>) -> anyhow::Result<Self> {
        let listen = config.listen;
        let listener = std::net::TcpListener::bind(listen)
            .and_then(|listener| listener.set_nonblocking(true).map(|()| listener))
            .with_context(|| {
                format!("admin.listen: cannot listen on {listen}: choose a free port on one of this host's addresses")
            })?;
        let (actions, file) = open_socket(config.socket.as_deref())?.unzip();
        let socket = config.socket.as_deref().filter(|_| actions.is_some());
        let access = AccessLevel::ReadOnly { socket: socket.map(|path| shown(&path.to_string_lossy())) };
        let router = phalanx_admin::router(Arc::clone(&source), &access);
        let names = [host_names(&host_name()), config.allowed_hosts.clone()].concat();
        let router =
            if listen.ip().is_loopback() { phalanx_admin::local_names_only(router, &names) } else { router };
        // Browsers reach the Unix socket through a tunnel that listens on loopback.
        let read_write =
            phalanx_admin::local_names_only(phalanx_admin::router(source, &AccessLevel::ReadWrite), &names);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = watch::channel(());
        let thread = std::thread::Builder::new().name("admin".to_owned()).spawn(move || {
            let served = runtime.block_on(async {
                let listener = TcpListener::from_std(listener)?;
                let actions = actions.map(tokio::net::UnixListener::from_std).transpose()?;
                let read_write = async {
                    let Some(actions) = actions else { return };
                    serve(actions, read_write, IDLE_TIMEOUT, stopped.clone()).await;
                };
                tokio::join!(serve(listener, router, IDLE_TIMEOUT, stopped.clone()), read_write);
                io::Result::Ok(())
            });
            if let Err(error) = served {
                tracing::error!(%error, "admin API stopped");
            }
            runtime.shutdown_background();
        })?;
        Ok(Self { stop: Some(stop), thread: Some(thread), _socket: file })
    }
}

/// Returns the machine's host name, or an empty string if it is unavailable.
fn host_name() -> String {
    // POSIX limits a host name to 255 bytes.
    let mut name = [0u8; 256];
    // SAFETY: the call writes at most `name.len()` bytes to `name`.
    unsafe { libc::gethostname(name.as_mut_ptr().cast(), name.len()) };
    CStr::from_bytes_until_nul(&name).unwrap_or_default().to_string_lossy().into_owned()
}

/// Returns a host name with and without its domain. DNS is not asked for further names, because it can be slow or down.
fn host_names(host_name: &str) -> Vec<String> {
    let short = host_name.split_once('.').map(|(short, _)| short);
    [host_name].into_iter().chain(short).filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// Opens the Unix socket for actions. Failure is only a warning at the default path, and an error at any other.
fn open_socket(path: Option<&Path>) -> anyhow::Result<Option<(UnixListener, SocketFile)>> {
    let Some(path) = path else { return Ok(None) };
    match socket::listen(path) {
        Ok(socket) => Ok(Some(socket)),
        Err(error) if path == Path::new(ADMIN_SOCKET) => {
            tracing::warn!(
                path = ADMIN_SOCKET,
                error = format!("{error:#}"),
                hint = "fix the cause and restart, or set admin.socket to another path",
                "cannot listen on the admin socket; actions such as drain and leave are unavailable"
            );
            Ok(None)
        }
        Err(error) => {
            let path = shown(&path.to_string_lossy());
            Err(error.context(format!("admin.socket: cannot listen on {path}")))
        }
    }
}

impl Drop for AdminServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A TCP or Unix listener.
trait Listener: Send + Sync {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;
    fn next(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;
}

impl Listener for TcpListener {
    type Stream = tokio::net::TcpStream;
    async fn next(&self) -> io::Result<Self::Stream> {
        Ok(self.accept().await?.0)
    }
}

impl Listener for tokio::net::UnixListener {
    type Stream = tokio::net::UnixStream;
    async fn next(&self) -> io::Result<Self::Stream> {
        Ok(self.accept().await?.0)
    }
}

/// Serves connections until the sender of `stopped` is dropped. Closes those that send no request for `idle_timeout`.
async fn serve(
    listener: impl Listener,
    router: Router,
    idle_timeout: Duration,
    mut stopped: watch::Receiver<()>,
) {
    let mut open: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.next() => accepted,
            _ = stopped.changed() => break,
        };
        open.retain(|connection| !connection.is_finished());
        if accepted.is_err() || open.len() >= MAX_CONNECTIONS {
            // Aborting the oldest connection's task closes that connection.
            if let Some(oldest) = open.pop_front() {
                oldest.abort();
            }
        }
        let Ok(stream) = accepted else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(idle_timeout)
            .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router.clone()));
        let mut stopped = stopped.clone();
        let connection = async move {
            tokio::pin!(connection);
            // Errors are ignored: the client disconnected or did not speak HTTP.
            tokio::select! {
                _ = connection.as_mut() => return,
                _ = stopped.changed() => connection.as_mut().graceful_shutdown(),
            }
            let _ = connection.await;
        };
        open.push_back(tokio::spawn(connection).abort_handle());
    }
    let all_answered = async {
        while !open.iter().all(AbortHandle::is_finished) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, all_answered).await;
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;
    use phalanx_health::http;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Starts a server that answers `/` at once and `/late` at shutdown. Dropping the returned sender stops it.
    async fn server(idle_timeout: Duration) -> (SocketAddr, watch::Sender<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let (stop, stopped) = watch::channel(());
        let mut shutdown = stopped.clone();
        let late = get(async move || {
            let _ = shutdown.changed().await;
            "late"
        });
        let router = Router::new().route("/", get(async || "good")).route("/late", late);
        tokio::spawn(serve(listener, router, idle_timeout, stopped));
        (address, stop)
    }

    #[test]
    fn host_name_counts_with_and_without_its_domain() {
        assert_eq!(host_names("lb1.example.org"), ["lb1.example.org", "lb1"]);
        assert_eq!(host_names("lb1"), ["lb1"]);
        assert_eq!(host_names(""), [""; 0]);
    }

    #[tokio::test]
    async fn in_flight_request_is_answered_at_shutdown() {
        let (address, stop) = server(TIMEOUT).await;
        let late = tokio::spawn(http::get_from(address, "/late", TIMEOUT));
        // Once a later request has been answered, the first one is in flight.
        while http::get_from(address, "/", TIMEOUT).await.is_err() {}
        tokio::time::sleep(Duration::from_millis(50)).await;
        drop(stop);
        let response = late.await.expect("a task").expect("a response");
        assert_eq!(response, (200, b"late".to_vec()));
    }

    #[tokio::test]
    async fn connection_limit_closes_the_oldest_connection() {
        let (address, _stop) = server(TIMEOUT).await;
        let mut idle = Vec::new();
        for _ in 0..=MAX_CONNECTIONS {
            idle.push(TcpStream::connect(address).await.expect("connects"));
        }
        let response = http::get_from(address, "/", TIMEOUT).await.expect("a response");
        assert_eq!(response, (200, b"good".to_vec()));
        let mut closed = [0];
        let first = tokio::time::timeout(TIMEOUT, idle[0].read(&mut closed)).await.expect("it is closed");
        assert!(matches!(first, Ok(0) | Err(_)), "{first:?}");
        // The newest connection still works.
        let last = idle.last_mut().expect("one");
        last.write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.expect("writes");
        let mut text = String::new();
        last.read_to_string(&mut text).await.expect("a response");
        assert!(text.starts_with("HTTP/1.1 200"), "{text}");
    }

    #[tokio::test]
    async fn idle_connection_is_closed_after_a_response() {
        let idle_timeout = Duration::from_millis(300);
        let (address, _stop) = server(idle_timeout).await;
        let mut stream = TcpStream::connect(address).await.expect("connects");
        stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("writes");
        let mut buffer = [0; 1024];
        let length = stream.read(&mut buffer).await.expect("a response");
        assert!(buffer[..length].starts_with(b"HTTP/1.1 200"));
        let end = tokio::time::timeout(TIMEOUT, stream.read(&mut buffer)).await.expect("it is closed");
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
    }
}
