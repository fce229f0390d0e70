//! Connects to a daemon, and exchanges one request for its response.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Bytes;
use hyper::header::{self, HeaderValue};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

use super::early_response::KeepReading;
use super::{Response, tls};

/// The time limit of a TCP or TLS handshake. It allows for two lost SYNs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum size of a response body, in bytes. The status of 10,000 backends needs about 5 MB.
const MAX_BODY: usize = 256 << 20;

type Message = hyper::Request<Full<Bytes>>;

/// The way to a daemon.
pub(crate) enum Transport {
    Unix(PathBuf),
    Tcp { addresses: Vec<SocketAddr>, tls: Option<tls::Connector> },
}

/// The step at which a request failed. The daemon may have received the request only in the last case.
pub(super) enum Failure {
    Connect(io::Error),
    Handshake(io::Error),
    Exchange(io::Error),
}

impl Transport {
    /// Sends `request` on a new connection, and waits up to `timeout` for the whole response.
    pub(super) async fn exchange(&self, request: Message, timeout: Duration) -> Result<Response, Failure> {
        let connect_timeout = timeout.min(CONNECT_TIMEOUT);
        let response = match self {
            Self::Unix(path) => {
                let stream = UnixStream::connect(path).await.map_err(Failure::Connect)?;
                within(timeout, send(KeepReading(stream), "localhost", request)).await
            }
            Self::Tcp { addresses, tls } => {
                let (stream, address) =
                    connect(addresses, connect_timeout).await.map_err(Failure::Connect)?;
                let stream = KeepReading(stream);
                match tls {
                    // A loopback listener accepts any address as the host, but only some names.
                    None => within(timeout, send(stream, &address.to_string(), request)).await,
                    Some(tls) => {
                        let stream = within(connect_timeout, tls.connect(stream)).await;
                        within(timeout, send(stream.map_err(Failure::Handshake)?, &tls.authority, request))
                            .await
                    }
                }
            }
        };
        response.map_err(Failure::Exchange)
    }
}

/// Tries each address: a name may also resolve to an IPv6 address on which the daemon does not listen.
async fn connect(addresses: &[SocketAddr], timeout: Duration) -> io::Result<(TcpStream, SocketAddr)> {
    let mut failure = io::ErrorKind::NotFound.into();
    for address in addresses {
        match within(timeout, TcpStream::connect(address)).await {
            Ok(stream) => return Ok((stream, *address)),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

async fn within<T>(timeout: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(timeout, work).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    host: &str,
    mut request: Message,
) -> io::Result<Response> {
    request.headers_mut().insert(header::HOST, HeaderValue::try_from(host).map_err(io::Error::other)?);
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    // The task ends when the request is dropped. The response or its body reports the connection's errors.
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
    let body = Limited::new(body, MAX_BODY).collect().await.map_err(io::Error::other)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}
