//! Runs a single health check against one backend.

use std::future::Future;
use std::io;
use std::time::Duration;

use phalanx_forwarder::SendError;
use tokio::io::{AsyncRead, AsyncWrite};

use super::FIRST_PORT;
use super::local_error;
use super::tls::{self, Curves};
use crate::http;
use phalanx_config::HealthKind;

/// The reason why a check failed, worded for the log.
#[derive(Debug, thiserror::Error)]
pub(super) enum CheckFailure {
    /// The backend did not reply, or its HTTP response took too long.
    #[error("no response within {}", humantime::format_duration(*.0))]
    Timeout(Duration),
    /// The health check timed out because its packets could not be sent.
    #[error("cannot send to the backend: {0}")]
    Unsent(SendError),
    /// This host lacks a resource to run the check, so the result says nothing about the backend.
    #[error("check could not run: {0}")]
    Local(String),
    /// The health check's connection was refused or broke.
    #[error("connection failed: {0}")]
    Connect(io::Error),
    /// The TLS handshake failed.
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
    /// The reply was not a valid HTTP response.
    #[error("no valid HTTP response: {0}")]
    Http(io::Error),
    /// The HTTP response had an unexpected status.
    #[error("status {found} instead of {expected}")]
    Status {
        /// The HTTP status that the backend returned.
        found: u16,
        /// The HTTP status that the configuration expects.
        expected: u16,
    },
    /// The connection was interrupted, and the second field says why this host's firewall cannot be ruled out.
    #[error(
        "{0}; if this member's firewall rejects with RST, make it accept TCP from the VIP to ports {FIRST_PORT} and \
         above (cannot install an nftables table: {1})"
    )]
    MaybeFirewall(Box<Self>, String),
}

impl CheckFailure {
    /// Replaces a timeout with the real cause if the check's last packet could not be sent.
    pub(super) fn explained(self, unsent: Option<SendError>) -> Self {
        match (self, unsent) {
            (Self::Timeout(_), Some(SendError::Io(error))) => {
                local_error::cause(&error).map_or(Self::Unsent(SendError::Io(error)), Self::Local)
            }
            (Self::Timeout(_), Some(unsent)) => Self::Unsent(unsent),
            (bad, _) => bad,
        }
    }

    /// Returns true if the backend replied and the reply failed the check.
    pub(super) fn is_negative_reply(&self) -> bool {
        match self {
            Self::Timeout(_) | Self::Unsent(_) | Self::Local(_) => false,
            Self::Connect(error) => {
                matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset)
            }
            Self::Tls(_) | Self::Http(_) | Self::Status { .. } => true,
            Self::MaybeFirewall(bad, _) => bad.is_negative_reply(),
        }
    }

    /// Returns true if an established connection could fail in this way because the backend received a RST.
    pub(super) fn is_interruption(&self) -> bool {
        match self {
            Self::Timeout(_) | Self::Connect(_) | Self::Http(_) => true,
            // rustls reports protocol errors and alerts as invalid data.
            Self::Tls(error) => error.kind() != io::ErrorKind::InvalidData,
            Self::Unsent(_) | Self::Local(_) | Self::Status { .. } | Self::MaybeFirewall(..) => false,
        }
    }
}

/// Runs a check over the connection that `connect` opens, all within `timeout`. `host` is the default Host header.
pub(super) async fn check<S: AsyncRead + AsyncWrite + Unpin, F: Future<Output = io::Result<S>>>(
    kind: &HealthKind,
    host: &str,
    timeout: Duration,
    connect: impl Fn() -> F,
) -> Result<(), CheckFailure> {
    let steps = async {
        let failed =
            |error| local_error::cause(&error).map_or(CheckFailure::Connect(error), CheckFailure::Local);
        let stream = connect().await.map_err(failed)?;
        match kind {
            HealthKind::Tcp => Ok(()),
            HealthKind::Http { tls: is_tls, path, host: configured, expect_status } => {
                let host = configured.as_deref().unwrap_or(host);
                // Boxed, so that TCP checks do not carry the state of TLS and HTTP.
                let status = if *is_tls {
                    Box::pin(async {
                        let stream = match tls::connect(stream, host, Curves::Implemented).await {
                            Err(error) if tls::is_handshake_failure(&error) => {
                                tls::connect(connect().await.map_err(failed)?, host, Curves::All).await
                            }
                            result => result,
                        };
                        Ok(http::status(stream.map_err(CheckFailure::Tls)?, host, path).await)
                    })
                    .await?
                } else {
                    Box::pin(http::status(stream, host, path)).await
                };
                let found = status.map_err(CheckFailure::Http)?;
                let expected = *expect_status;
                if found == expected { Ok(()) } else { Err(CheckFailure::Status { found, expected }) }
            }
        }
    };
    tokio::time::timeout(timeout, steps).await.unwrap_or(Err(CheckFailure::Timeout(timeout)))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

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
        HealthKind::Http { tls: false, path: "/up".into(), host: None, expect_status: 200 }
    }

    fn https(host: &str) -> HealthKind {
        HealthKind::Http { tls: true, path: "/up".into(), host: Some(host.into()), expect_status: 200 }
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

    #[tokio::test]
    async fn https_sends_sni_accepts_any_name_and_never_resumes() {
        const LONG: Duration = Duration::from_secs(10);
        for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
            let address = tls_server(version).await;
            for _ in 0..2 {
                check(&https("www.example.org:8443"), "h", LONG, || TcpStream::connect(address))
                    .await
                    .unwrap();
            }
            let bad =
                check(&https("192.0.2.1"), "h", LONG, || TcpStream::connect(address)).await.unwrap_err();
            assert_eq!(bad.to_string(), "status 404 instead of 200");
        }
    }

    #[tokio::test]
    async fn https_fails_against_plain_http_server() {
        let address = server("HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await;
        let bad = check(&https("www.example.org"), "h", TIMEOUT, || TcpStream::connect(address)).await;
        let bad = bad.unwrap_err();
        assert!(matches!(bad, CheckFailure::Tls(_)) && bad.is_negative_reply(), "{bad}");
    }

    #[tokio::test]
    async fn tcp_check_passes_only_with_a_listener() {
        let address = server("").await;
        check(&HealthKind::Tcp, "", TIMEOUT, || TcpStream::connect(address)).await.unwrap();
        let closed_port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let bad = check(&HealthKind::Tcp, "", TIMEOUT, || TcpStream::connect(closed_port)).await.unwrap_err();
        assert!(matches!(bad, CheckFailure::Connect(_)), "{bad}");
    }

    #[tokio::test]
    async fn http_check_requires_the_expected_status() {
        let address = server("HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n").await;
        check(&http(), "h", TIMEOUT, || TcpStream::connect(address)).await.unwrap();
        let address = server("HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n").await;
        let bad = check(&http(), "h", TIMEOUT, || TcpStream::connect(address)).await.unwrap_err();
        assert_eq!(bad.to_string(), "status 503 instead of 200");
    }

    #[tokio::test]
    async fn silent_server_passes_tcp_and_fails_http() {
        let address = server("").await;
        check(&HealthKind::Tcp, "", TIMEOUT, || TcpStream::connect(address)).await.unwrap();
        let bad = check(&http(), "h", TIMEOUT, || TcpStream::connect(address)).await.unwrap_err();
        assert_eq!(bad.to_string(), "no response within 300ms");
    }

    #[tokio::test]
    async fn non_http_reply_fails_http_check() {
        let address = server("SSH-2.0-x\r\n").await;
        let bad = check(&http(), "h", TIMEOUT, || TcpStream::connect(address)).await.unwrap_err();
        assert!(matches!(bad, CheckFailure::Http(_)), "{bad}");
    }

    #[tokio::test]
    async fn local_error_is_not_blamed_on_the_backend() {
        let out_of_descriptors =
            || std::future::ready(Err::<TcpStream, _>(io::Error::from_raw_os_error(libc::EMFILE)));
        let bad = check(&HealthKind::Tcp, "", TIMEOUT, out_of_descriptors).await.unwrap_err();
        assert!(matches!(bad, CheckFailure::Local(_)), "{bad}");
    }

    #[tokio::test]
    async fn pending_connection_times_out() {
        let bad = check(&HealthKind::Tcp, "", TIMEOUT, std::future::pending::<io::Result<TcpStream>>)
            .await
            .unwrap_err();
        assert!(matches!(bad, CheckFailure::Timeout(_)), "{bad}");
    }
}
