//! Runs a single health check against one backend.

use std::future::Future;
use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tokio_rustls::client::TlsStream;

use super::check_failure::CheckFailure;
use super::network::Network;
use super::tls::{self, Application, Curves};
use crate::{dns, exchange, grpc, http, mysql, postgres, response_check};
use phalanx_config::{DnsQuery, ExpectedResponse, HealthKind, HttpMethod};

/// The time limits of a check.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// For the whole check.
    pub(super) whole: Duration,
    /// For its TCP handshake. A server's kernel completes that even while the server is too busy to reply.
    pub(super) connect: Duration,
}

/// Runs a check over the TCP connection that `connect` opens. `host` is the default Host header.
pub(super) async fn check<S: AsyncRead + AsyncWrite + Unpin, F: Future<Output = io::Result<S>>>(
    kind: &HealthKind,
    host: &str,
    limits: Limits,
    connect: impl Fn() -> F,
) -> Result<(), CheckFailure> {
    let deadline = Instant::now() + limits.whole;
    let connect = || async {
        let connected = tokio::time::timeout(limits.connect, connect()).await;
        connected.map_err(|_| CheckFailure::Timeout(limits.connect))?.map_err(CheckFailure::of_connect)
    };
    // The futures are boxed, so that TCP checks do not carry the state of TLS and HTTP.
    let steps = async {
        match kind {
            HealthKind::Tcp => connect().await.map(drop),
            HealthKind::TcpExchange(exchange) => {
                Box::pin(exchange::over_tcp(connect().await?, exchange, deadline)).await
            }
            HealthKind::Http { tls: is_tls, method, path, host: configured, expect } => {
                let host = configured.as_deref().unwrap_or(host);
                let result = if *is_tls {
                    let stream = Box::pin(connect_tls(&connect, host, Application::Http1)).await?;
                    Box::pin(check_http(stream, *method, host, path, expect, deadline)).await
                } else {
                    Box::pin(check_http(connect().await?, *method, host, path, expect, deadline)).await
                };
                result.map_err(|failure| match failure {
                    // The reason quotes the body, which may repeat the path.
                    CheckFailure::Content(reason) => {
                        CheckFailure::Content(phalanx_config::without_repeated(&reason, [&**path]))
                    }
                    failure => failure,
                })
            }
            HealthKind::Grpc { tls: is_tls, service, host: configured } => {
                let host = configured.as_deref().unwrap_or(host);
                if *is_tls {
                    let stream = Box::pin(connect_tls(&connect, host, Application::Http2)).await?;
                    Box::pin(grpc::check(stream, true, host, service)).await
                } else {
                    Box::pin(grpc::check(connect().await?, false, host, service)).await
                }
            }
            HealthKind::Mysql { user } => Box::pin(mysql::check(connect().await?, user, deadline)).await,
            HealthKind::Postgres { tls: true, user, database } => {
                let connect = || async { postgres::request_tls(connect().await?).await };
                let stream = Box::pin(connect_tls(connect, host, Application::Postgres)).await?;
                Box::pin(postgres::check(stream, user, database, deadline)).await
            }
            HealthKind::Postgres { tls: false, user, database } => {
                Box::pin(postgres::check(connect().await?, user, database, deadline)).await
            }
            HealthKind::Dns(query) => {
                let request = dns::Request::new(query)?;
                request
                    .verify(&Box::pin(request.exchange(connect().await?)).await.map_err(CheckFailure::Dns)?)
            }
            HealthKind::Udp(_) | HealthKind::Script { .. } => {
                Err(CheckFailure::Local("this kind of check uses no connection".to_owned()))
            }
        }
    };
    // The steps are polled before the timer, so an incomplete reply can be quoted at the same deadline.
    tokio::time::timeout_at(deadline, steps).await.unwrap_or(Err(CheckFailure::Timeout(limits.whole)))
}

async fn check_http(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    method: HttpMethod,
    host: &str,
    path: &str,
    expected: &ExpectedResponse,
    deadline: Instant,
) -> Result<(), CheckFailure> {
    let response = http::request(stream, method, host, path).await.map_err(CheckFailure::Http)?;
    response_check::verify(response, expected, deadline).await
}

/// Connects with TLS, and again with more curves if the server accepts none of the first offer.
async fn connect_tls<S: AsyncRead + AsyncWrite + Unpin, F: Future<Output = Result<S, CheckFailure>>>(
    connect: impl Fn() -> F,
    host: &str,
    application: Application,
) -> Result<Box<TlsStream<S>>, CheckFailure> {
    let stream = match tls::connect(connect().await?, host, Curves::Implemented, application).await {
        Err(error) if tls::is_handshake_failure(&error) => {
            tls::connect(connect().await?, host, Curves::All, application).await
        }
        result => result,
    };
    stream.map(Box::new).map_err(CheckFailure::Tls)
}

/// Runs a DNS check over UDP. The query is sent once, because `fall` already allows for lost packets.
pub(super) async fn check_over_udp(query: &DnsQuery, network: &impl Network) -> Result<(), CheckFailure> {
    let request = dns::Request::new(query)?;
    request.verify(&network.exchange(&request.message, |reply| request.has_id_of(reply)).await?)
}

pub(super) async fn within(
    timeout: Duration,
    steps: impl Future<Output = Result<(), CheckFailure>>,
) -> Result<(), CheckFailure> {
    tokio::time::timeout(timeout, steps).await.unwrap_or(Err(CheckFailure::Timeout(timeout)))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use phalanx_config::{Exchange, ExpectedReply, Payload};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(300);

    /// A server that answers every connection with `response`, or never if it is empty.
    async fn server(response: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let mut open = Vec::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                if !response.is_empty() {
                    let mut buffer = [0; 512];
                    let _ = stream.read(&mut buffer).await;
                    let _ = stream.write_all(response.as_bytes()).await;
                }
                open.push(stream);
            }
        });
        address
    }

    fn http() -> HealthKind {
        HealthKind::Http {
            tls: false,
            method: HttpMethod::Get,
            path: "/up".into(),
            host: None,
            expect: ExpectedResponse::default(),
        }
    }

    fn https(host: &str) -> HealthKind {
        HealthKind::Http {
            tls: true,
            method: HttpMethod::Get,
            path: "/up".into(),
            host: Some(host.into()),
            expect: ExpectedResponse::default(),
        }
    }

    /// A TLS server with a self-signed certificate for another name. It returns 200 if the SNI is `www.example.org`
    /// and the session is new, and 404 otherwise.
    async fn tls_server(version: &'static rustls::SupportedProtocolVersion) -> SocketAddr {
        let own = rcgen::generate_simple_self_signed(["other.example.org".to_owned()]).unwrap();
        let key = rustls::pki_types::PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
        let settings =
            rustls::ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
                .with_protocol_versions(&[version])
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![own.cert.der().clone()], key.into())
                .unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(settings));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let Ok(mut stream) = acceptor.accept(stream).await else { continue };
                let session = stream.get_ref().1;
                let sni_matches = session.server_name() == Some("www.example.org");
                let is_resumed = session.handshake_kind() == Some(rustls::HandshakeKind::Resumed);
                let _ = stream.read(&mut [0; 512]).await;
                let line = if sni_matches && !is_resumed { "200 OK" } else { "404 Not Found" };
                let response = format!("HTTP/1.1 {line}\r\ncontent-length: 0\r\n\r\n");
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        address
    }

    const fn limited_to(timeout: Duration) -> Limits {
        Limits { whole: timeout, connect: timeout }
    }

    #[tokio::test]
    async fn connect_timeout_limits_only_the_handshake() {
        let limits = Limits { whole: Duration::from_secs(20), connect: Duration::from_millis(50) };
        let bad =
            check(&http(), "h", limits, std::future::pending::<io::Result<TcpStream>>).await.unwrap_err();
        assert_eq!(bad.to_string(), "no response within 50ms");

        let (client, mut server) = tokio::io::duplex(1024);
        let client = std::sync::Mutex::new(Some(client));
        let respond_late = async {
            tokio::time::sleep(limits.connect * 2).await;
            server.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        };
        let kind = http();
        let connect = || async { Ok(client.lock().unwrap().take().unwrap()) };
        tokio::join!(check(&kind, "h", limits, connect), respond_late).0.unwrap();
    }

    #[tokio::test]
    async fn https_sends_sni_accepts_any_name_and_never_resumes() {
        const LONG: Duration = Duration::from_secs(10);
        for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
            let address = tls_server(version).await;
            for _ in 0..2 {
                check(&https("www.example.org:8443"), "h", limited_to(LONG), || TcpStream::connect(address))
                    .await
                    .unwrap();
            }
            let bad = check(&https("192.0.2.1"), "h", limited_to(LONG), || TcpStream::connect(address))
                .await
                .unwrap_err();
            assert_eq!(bad.to_string(), "status 404 instead of 200");
        }
    }

    #[tokio::test]
    async fn https_fails_against_plain_http_server() {
        let address = server("HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await;
        let bad =
            check(&https("www.example.org"), "h", limited_to(TIMEOUT), || TcpStream::connect(address)).await;
        let bad = bad.unwrap_err();
        assert!(matches!(bad, CheckFailure::Tls(_)) && bad.is_negative_reply(), "{bad}");
    }

    #[tokio::test]
    async fn tcp_check_passes_only_with_a_listener() {
        let address = server("").await;
        check(&HealthKind::Tcp, "", limited_to(TIMEOUT), || TcpStream::connect(address)).await.unwrap();
        let closed = phalanx_testkit::ClosedPort::reserve().unwrap();
        let bad = check(&HealthKind::Tcp, "", limited_to(TIMEOUT), || TcpStream::connect(closed.address))
            .await
            .unwrap_err();
        assert!(matches!(bad, CheckFailure::Connect(_)), "{bad}");
    }

    #[tokio::test]
    async fn http_check_requires_the_expected_status() {
        let address = server("HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n").await;
        check(&http(), "h", limited_to(TIMEOUT), || TcpStream::connect(address)).await.unwrap();
        let address = server("HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n").await;
        let bad = check(&http(), "h", limited_to(TIMEOUT), || TcpStream::connect(address)).await.unwrap_err();
        assert_eq!(bad.to_string(), "status 503 instead of 200");
    }

    #[tokio::test]
    async fn http_check_stays_for_a_body_that_follows_its_header() {
        for (status, passes) in [(200, true), (503, false)] {
            let (stream, mut server) = tokio::io::duplex(512);
            let stream = std::cell::Cell::new(Some(stream));
            let respond = async {
                let _ = server.read(&mut [0; 512]).await;
                server.write_all(format!("HTTP/1.0 {status} X\r\n\r\n").as_bytes()).await.unwrap();
                tokio::time::sleep(Duration::from_millis(10)).await;
                let written = server.write_all(b"{}").await;
                drop(server);
                written
            };
            let kind = http();
            let connect = || std::future::ready(Ok(stream.take().unwrap()));
            let (verdict, written) = tokio::join!(check(&kind, "h", limited_to(TIMEOUT), connect), respond);
            assert_eq!(verdict.is_ok(), passes);
            written.expect("the check has not closed the connection");
        }
    }

    #[tokio::test]
    async fn endless_body_does_not_fail_a_check_with_a_short_timeout() {
        let address = server("HTTP/1.1 200 OK\r\ncontent-length: 900\r\n\r\n").await;
        check(&http(), "h", limited_to(Duration::from_millis(150)), || TcpStream::connect(address))
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn body_is_read_only_as_far_as_needed() {
        let check = async |response, text: &str| {
            let expect = ExpectedResponse { text: Some(text.to_owned()), ..ExpectedResponse::default() };
            let kind = HealthKind::Http {
                tls: false,
                method: HttpMethod::Get,
                path: "/".into(),
                host: None,
                expect,
            };
            let address = server(response).await;
            check(&kind, "h", limited_to(TIMEOUT), || TcpStream::connect(address))
                .await
                .map_err(|bad| bad.to_string())
        };
        let unfinished = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nre\r\n3\r\nady\r\n";
        assert_eq!(check(unfinished, "ready").await, Ok(()));
        assert_eq!(check(unfinished, "other").await.unwrap_err(), "no response within 300ms");
        let complete = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nbusy";
        assert_eq!(check(complete, "OK").await.unwrap_err(), "body lacks \"OK\" (4 bytes: \"busy\")");
    }

    #[tokio::test]
    async fn silent_server_passes_tcp_and_fails_http() {
        let address = server("").await;
        check(&HealthKind::Tcp, "", limited_to(TIMEOUT), || TcpStream::connect(address)).await.unwrap();
        let bad = check(&http(), "h", limited_to(TIMEOUT), || TcpStream::connect(address)).await.unwrap_err();
        assert_eq!(bad.to_string(), "no response within 300ms");
    }

    #[tokio::test]
    async fn exchange_tells_silence_from_a_wrong_reply() {
        let expect = ExpectedReply { text: Some("+PONG".to_owned()), ..ExpectedReply::default() };
        let kind =
            HealthKind::TcpExchange(Exchange { send: Some(Payload::Binary(vec![0])), expect: Some(expect) });
        for (response, reason) in
            [("", "no response within 300ms"), ("-ERR", "reply lacks \"+PONG\" (4 bytes: \"-ERR\")")]
        {
            let address = server(response).await;
            let bad =
                check(&kind, "", limited_to(TIMEOUT), || TcpStream::connect(address)).await.unwrap_err();
            assert_eq!(bad.to_string(), reason);
        }
    }

    #[tokio::test]
    async fn non_http_reply_fails_http_check() {
        let address = server("SSH-2.0-x\r\n").await;
        let bad = check(&http(), "h", limited_to(TIMEOUT), || TcpStream::connect(address)).await.unwrap_err();
        assert!(matches!(bad, CheckFailure::Http(_)), "{bad}");
    }

    #[tokio::test]
    async fn local_error_is_not_blamed_on_the_backend() {
        let out_of_descriptors =
            || std::future::ready(Err::<TcpStream, _>(io::Error::from_raw_os_error(libc::EMFILE)));
        let bad = check(&HealthKind::Tcp, "", limited_to(TIMEOUT), out_of_descriptors).await.unwrap_err();
        assert!(matches!(bad, CheckFailure::Local(_)), "{bad}");
    }

    #[tokio::test]
    async fn pending_connection_times_out() {
        let bad =
            check(&HealthKind::Tcp, "", limited_to(TIMEOUT), std::future::pending::<io::Result<TcpStream>>)
                .await
                .unwrap_err();
        assert!(matches!(bad, CheckFailure::Timeout(_)), "{bad}");
    }
}
