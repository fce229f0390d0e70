use std::cell::Cell;
use std::io;
use std::net::SocketAddr;

use crate::{Credentials, Peer};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Extension, Router};
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use super::*;
use crate::credentials::tests::valid_files;
use crate::listeners::{Pollers, Stream, Tcp, Unix};

const TIMEOUT: Duration = Duration::from_secs(30);
/// More than the sockets' buffers hold.
const LARGE: usize = 64 << 20;

thread_local! {
    /// Set when the server has begun to handle `/late`. A test's server runs on the test's thread.
    static LATE_BEGAN: Cell<bool> = const { Cell::new(false) };
}

/// Starts a server that answers `/` at once and `/late` at shutdown. Dropping the returned sender stops it.
async fn server(idle_timeout: Duration, credentials: Option<Credentials>) -> (SocketAddr, watch::Sender<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = watch::channel(());
    let mut shutdown = stopped.clone();
    let late = get(async move || {
        LATE_BEGAN.set(true);
        let _ = shutdown.changed().await;
        "late"
    });
    let plain = Router::new().route("/", get(async || "plain")).route("/late", late);
    let plain = plain.route("/refuse", post(async || (StatusCode::PAYLOAD_TOO_LARGE, "refused")));
    let plain = plain.route("/large", get(async || vec![b'x'; LARGE]));
    let tls = credentials.map(|credentials| (credentials, Router::new().route("/", get(async || "secure"))));
    tokio::spawn(serve(Tcp { listener, plain, tls }, idle_timeout, stopped));
    (address, stop)
}

async fn connect(address: SocketAddr) -> TcpStream {
    TcpStream::connect(address).await.unwrap()
}

async fn connect_tls(address: SocketAddr, trusted: &CertificateDer<'static>) -> io::Result<impl Stream> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(trusted.clone()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config.with_no_client_auth()));
    connector.connect("localhost".try_into().unwrap(), connect(address).await).await
}

async fn send_get(stream: &mut impl Stream, path: &str) {
    stream
        .write_all(format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes())
        .await
        .unwrap();
    stream.flush().await.unwrap();
}

/// Reads until the server closes the connection, and returns the body of the response, if any.
async fn body_at_close(mut stream: impl Stream) -> String {
    let mut bytes = Vec::new();
    let _ = timeout(TIMEOUT, stream.read_to_end(&mut bytes)).await.expect("the server closes the connection");
    String::from_utf8_lossy(&bytes)
        .split_once("\r\n\r\n")
        .map(|(_, body)| body.to_owned())
        .unwrap_or_default()
}

async fn get_root(mut stream: impl Stream) -> String {
    send_get(&mut stream, "/").await;
    body_at_close(stream).await
}

/// Returns a connection whose request is being handled.
async fn in_flight(address: SocketAddr) -> TcpStream {
    let mut stream = connect(address).await;
    send_get(&mut stream, "/late").await;
    while !LATE_BEGAN.take() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    stream
}

#[tokio::test]
async fn long_request_outlasts_the_idle_timeout_and_is_answered_at_shutdown() {
    let (address, stop) = server(Duration::from_millis(300), None).await;
    let late = in_flight(address).await;
    let mut idle = connect(address).await;
    idle.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    assert_eq!(body_at_close(idle).await, "plain");
    drop(stop);
    assert_eq!(body_at_close(late).await, "late");
}

#[tokio::test]
async fn response_that_is_not_read_is_abandoned() {
    const IDLE: Duration = Duration::from_millis(500);
    let (address, _stop) = server(IDLE, None).await;
    for (pause, is_complete) in [(Duration::ZERO, true), (4 * IDLE, false)] {
        let mut stream = connect(address).await;
        send_get(&mut stream, "/large").await;
        stream.readable().await.unwrap();
        tokio::time::sleep(pause).await;
        let received = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.unwrap();
        assert_eq!(received > LARGE as u64, is_complete, "{received} bytes after {pause:?}");
    }
}

#[tokio::test]
async fn connection_limit_closes_the_oldest_idle_connection() {
    let (address, stop) = server(2 * TIMEOUT, None).await;
    let late = in_flight(address).await;
    let mut idle = VecDeque::new();
    for _ in 0..=MAX_CONNECTIONS {
        idle.push_back(connect(address).await);
    }
    assert_eq!(get_root(connect(address).await).await, "plain");
    assert_eq!(body_at_close(idle.pop_front().unwrap()).await, "");
    assert_eq!(get_root(idle.pop_back().unwrap()).await, "plain");
    drop(stop);
    assert_eq!(body_at_close(late).await, "late");
}

#[tokio::test]
async fn new_connection_is_served_when_all_others_are_busy() {
    let (address, _stop) = server(2 * TIMEOUT, None).await;
    let mut busy = VecDeque::new();
    for _ in 0..MAX_CONNECTIONS {
        busy.push_back(in_flight(address).await);
    }
    assert_eq!(get_root(connect(address).await).await, "plain");
    assert_eq!(body_at_close(busy.pop_front().unwrap()).await, "");
}

#[tokio::test]
async fn client_that_sends_a_refused_body_receives_the_refusal() {
    let (address, _stop) = server(TIMEOUT, None).await;
    let mut stream = connect(address).await;
    // The body is larger than the socket buffers.
    let body = vec![b' '; 20_000_000];
    let head = format!("POST /refuse HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n", body.len());
    stream.write_all(&[head.as_bytes(), &body].concat()).await.expect("the connection is not reset");
    assert_eq!(body_at_close(stream).await, "refused");
}

#[tokio::test]
async fn one_port_serves_tls_and_plain_http_and_takes_a_new_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let (files, first) = valid_files(directory.path());
    let credentials = Credentials::load(&files).unwrap();
    let (address, _stop) = server(TIMEOUT, Some(credentials.clone())).await;
    assert_eq!(get_root(connect(address).await).await, "plain");
    let established = connect_tls(address, &first).await.unwrap();
    let (files, second) = valid_files(directory.path());
    assert!(connect_tls(address, &second).await.is_err());
    credentials.replace(&Credentials::load(&files).unwrap());
    assert_eq!(get_root(connect_tls(address, &second).await.unwrap()).await, "secure");
    assert_eq!(get_root(established).await, "secure");
}

#[tokio::test]
async fn silent_client_and_stalled_handshake_time_out() {
    let directory = tempfile::tempdir().unwrap();
    let credentials = Credentials::load(&valid_files(directory.path()).0).ok();
    let (address, _stop) = server(Duration::from_millis(100), credentials).await;
    for sent in [&[][..], &[22, 3, 1]] {
        let mut stream = connect(address).await;
        stream.write_all(sent).await.unwrap();
        assert_eq!(body_at_close(stream).await, "");
    }
}

#[tokio::test]
async fn unix_socket_identifies_the_user() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("admin.sock");
    let router = Router::new().route("/", get(async |Extension(peer): Extension<Peer>| peer.to_string()));
    let (_stop, stopped) = watch::channel(());
    tokio::spawn(serve(Unix::new(UnixListener::bind(&path).unwrap(), None, router), TIMEOUT, stopped));
    let peer = get_root(UnixStream::connect(&path).await.unwrap()).await;
    assert!(peer.ends_with(" on the Unix socket"), "{peer}");
}

/// Serves a request whose client has half-closed before the server began, and returns the response.
async fn response_after_half_close(listener: impl Listener, mut stream: impl Stream) -> String {
    send_get(&mut stream, "/").await;
    stream.shutdown().await.unwrap();
    let (_stop, stopped) = watch::channel(());
    tokio::spawn(serve(listener, TIMEOUT, stopped));
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn half_close_cancels_a_request_only_where_changes_are_accepted() {
    let router = Router::new().route("/", get(|| tokio::time::sleep(Duration::from_millis(50))));
    let connected = async || {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = connect(listener.local_addr().unwrap()).await;
        (listener, stream)
    };
    let (listener, stream) = connected().await;
    let response = response_after_half_close(Pollers { listener, router: router.clone() }, stream).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    let (listener, stream) = connected().await;
    let response =
        response_after_half_close(Tcp { listener, plain: router.clone(), tls: None }, stream).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("admin.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let stream = UnixStream::connect(&path).await.unwrap();
    assert_eq!(response_after_half_close(Unix::new(listener, None, router), stream).await, "");
}
