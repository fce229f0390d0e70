//! The kinds of listener. Each identifies its clients, and picks the routes that a connection may use.

use std::io;
use std::sync::Arc;

use crate::Peer;
use axum::Router;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::Mutex;

use crate::credentials::Credentials;
use crate::socket::{CHECK_EVERY, SocketFile};

/// The first byte that a TLS client sends (RFC 8446 §5.1). No HTTP request begins with it.
const TLS_HANDSHAKE: u8 = 22;

/// A connection's byte stream.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A connection that is ready for HTTP.
pub(crate) struct Client {
    pub(crate) stream: Box<dyn Stream>,
    pub(crate) peer: Peer,
    pub(crate) router: Router,
    /// Whether a client that half-closes gets its response. Otherwise the end of its input cancels its request, which a
    /// connection needs if it accepts changes: a queued one must not be made after its client has given up.
    pub(crate) allows_half_close: bool,
}

/// A TCP or Unix listener.
pub(crate) trait Listener: Send + Sync + 'static {
    type Accepted: Send + 'static;
    fn accept(&self) -> impl Future<Output = io::Result<Self::Accepted>> + Send;
    /// Prepares a connection for HTTP. It runs in the connection's own task, because it waits for the client.
    fn prepare(self: Arc<Self>, accepted: Self::Accepted) -> impl Future<Output = io::Result<Client>> + Send;
}

/// The listener on `admin.listen`. With TLS, the same port serves both HTTPS and plain HTTP.
pub(crate) struct Tcp {
    pub(crate) listener: TcpListener,
    /// The routes for plain HTTP. They only read.
    pub(crate) plain: Router,
    /// The credentials and the routes for HTTPS.
    pub(crate) tls: Option<(Credentials, Router)>,
}

impl Listener for Tcp {
    type Accepted = TcpStream;

    async fn accept(&self) -> io::Result<TcpStream> {
        Ok(self.listener.accept().await?.0)
    }

    async fn prepare(self: Arc<Self>, stream: TcpStream) -> io::Result<Client> {
        let peer = Peer::Tcp(stream.peer_addr()?);
        if let Some((credentials, router)) = &self.tls {
            let mut first = [0];
            stream.peek(&mut first).await?;
            if first == [TLS_HANDSHAKE] {
                // Nagle's algorithm would hold the first response back until the session tickets are acknowledged.
                stream.set_nodelay(true)?;
                let stream = credentials.acceptor().accept(stream).await?;
                return Ok(Client {
                    stream: Box::new(stream),
                    peer,
                    router: router.clone(),
                    allows_half_close: false,
                });
            }
        }
        Ok(Client { stream: Box::new(stream), peer, router: self.plain.clone(), allows_half_close: true })
    }
}

/// The listener on `admin.health_listen`.
pub(crate) struct Pollers {
    pub(crate) listener: TcpListener,
    pub(crate) router: Router,
}

impl Listener for Pollers {
    type Accepted = TcpStream;

    async fn accept(&self) -> io::Result<TcpStream> {
        Ok(self.listener.accept().await?.0)
    }

    async fn prepare(self: Arc<Self>, stream: TcpStream) -> io::Result<Client> {
        let peer = Peer::Tcp(stream.peer_addr()?);
        Ok(Client { stream: Box::new(stream), peer, router: self.router.clone(), allows_half_close: true })
    }
}

/// The listener on `admin.socket`.
pub(crate) struct Unix {
    /// The listener, and its file if that is to be restored.
    socket: Mutex<(UnixListener, Option<SocketFile>)>,
    router: Router,
}

impl Unix {
    pub(crate) fn new(listener: UnixListener, file: Option<SocketFile>, router: Router) -> Self {
        Self { socket: Mutex::new((listener, file)), router }
    }
}

impl Listener for Unix {
    type Accepted = UnixStream;

    async fn accept(&self) -> io::Result<UnixStream> {
        let (listener, file) = &mut *self.socket.lock().await;
        loop {
            if let Ok(accepted) = tokio::time::timeout(CHECK_EVERY, listener.accept()).await {
                return Ok(accepted?.0);
            }
            if let Some(restored) = file.as_mut().and_then(SocketFile::restore) {
                *listener = UnixListener::from_std(restored)?;
            }
        }
    }

    async fn prepare(self: Arc<Self>, stream: UnixStream) -> io::Result<Client> {
        // Only local accounts are looked up, because a directory service can be slow or down.
        let accounts = tokio::fs::read_to_string("/etc/passwd").await.unwrap_or_default();
        let user = stream.peer_cred().ok().map(|peer| user_name(&accounts, peer.uid()));
        Ok(Client {
            stream: Box::new(stream),
            peer: Peer::Unix { user },
            router: self.router.clone(),
            allows_half_close: false,
        })
    }
}

/// Returns the name of a user in the text of passwd(5), or else the number.
fn user_name(accounts: &str, uid: u32) -> String {
    let uid = uid.to_string();
    let account = accounts.lines().find(|account| account.split(':').nth(2) == Some(&uid));
    account.and_then(|account| account.split(':').next()).map_or_else(|| format!("uid {uid}"), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_without_a_local_account_is_named_by_uid() {
        let accounts = "root:x:0:0::/root:/bin/sh\nalice:x:1000:7::/home/alice:/bin/sh\n";
        assert_eq!([0, 1000, 7].map(|uid| user_name(accounts, uid)), ["root", "alice", "uid 7"]);
    }
}
