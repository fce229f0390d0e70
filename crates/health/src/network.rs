//! The two paths from a check to its backend: through the forwarder to the VIP, or through the kernel to the backend's
//! own address.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_config::{CheckKey, HealthKind, Protocol, source_address};
use phalanx_decisions::backends::OwnAddress;
use phalanx_flow::BackendId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::check_failure::CheckFailure;
use super::connection::Connection;
use super::ports::Ports;
use super::tcp_stack::Transmit;
use super::{ProbeSender, datagram, failure_diagnosis};

/// The size of the send and receive buffers of a check that exchanges data, in bytes. It fits a request, or the start of a response.
const HTTP_BUFFER: usize = 8 << 10;

/// The size of a TCP check's buffers, in bytes. It exchanges no data, but should advertise a plausible window.
const TCP_BUFFER: usize = 1 << 10;

/// The network operations of a health check task. Tests replace them with fakes.
pub(crate) trait Network: Send + Sync + 'static {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send;

    /// Connects to the checked address.
    fn connect(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// Sends a UDP datagram to the checked address, and waits for one for which `is_reply` is true.
    fn exchange(
        &self,
        request: &[u8],
        is_reply: impl Fn(&[u8]) -> bool + Send,
    ) -> impl Future<Output = Result<Vec<u8>, CheckFailure>> + Send;

    /// Returns true if the backend's host has stopped answering ARP or NDP, and no error would tell the check so.
    fn is_host_silent(&self) -> bool;

    /// Connects to the backend's own address.
    fn probe_own_address(&self) -> impl Future<Output = OwnAddress> + Send;

    /// Hides the checks from the host's firewall, and returns since when they have been hidden.
    fn hide_from_firewall(&self) -> Result<Instant, String>;
}

/// The path of client packets: through the forwarder, to the VIP on one backend.
pub(crate) struct ForwardingPath {
    pub(crate) ports: Arc<Ports>,
    pub(crate) transmit: Transmit,
    pub(crate) member: IpAddr,
    pub(crate) sender: Arc<dyn ProbeSender>,
    pub(crate) key: Arc<CheckKey>,
}

impl Network for ForwardingPath {
    type Stream = Connection;

    async fn connect(&self) -> io::Result<Connection> {
        let CheckKey { socket, backend, kind, .. } = &*self.key;
        let buffer = if *kind == HealthKind::Tcp { TCP_BUFFER } else { HTTP_BUFFER };
        Connection::open(
            &self.ports,
            source(self.member, *socket, *backend)?,
            *socket,
            buffer,
            &self.transmit,
        )
        .await
    }

    async fn exchange(
        &self,
        request: &[u8],
        is_reply: impl Fn(&[u8]) -> bool + Send,
    ) -> Result<Vec<u8>, CheckFailure> {
        let CheckKey { socket, backend, .. } = *self.key;
        let port = source(self.member, socket, backend)
            .and_then(|source| self.ports.open(Protocol::Udp, source, socket, Arc::clone(&self.transmit)))
            .map_err(CheckFailure::of_connect)?;
        port.accept_other_sources(backend.ip());
        datagram::exchange(&port, socket, &self.transmit, request, is_reply).await
    }

    fn is_host_silent(&self) -> bool {
        self.sender.is_host_silent(self.key.backend)
    }

    async fn probe_own_address(&self) -> OwnAddress {
        let CheckKey { socket, backend, timeout, .. } = *self.key;
        failure_diagnosis::probe_path(
            backend,
            socket.port(),
            source(self.member, socket, backend).ok(),
            timeout,
        )
        .await
    }

    fn hide_from_firewall(&self) -> Result<Instant, String> {
        self.ports.hide_from_firewall().map_err(|error| error.to_string())
    }
}

/// Ordinary sockets to a backend's own address.
pub(crate) struct KernelPath(pub(crate) Arc<CheckKey>);

impl Network for KernelPath {
    type Stream = TcpStream;

    async fn connect(&self) -> io::Result<TcpStream> {
        let stream = TcpStream::connect(self.0.socket).await?;
        stream.set_nodelay(true)?;
        // Close with a RST, so that frequent checks leave no ports in TIME_WAIT.
        socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
        Ok(stream)
    }

    async fn exchange(
        &self,
        request: &[u8],
        is_reply: impl Fn(&[u8]) -> bool + Send,
    ) -> Result<Vec<u8>, CheckFailure> {
        datagram::exchange_by_socket(self.0.socket, request, is_reply).await
    }

    /// The kernel reports a silent host as an ICMP error.
    fn is_host_silent(&self) -> bool {
        false
    }

    async fn probe_own_address(&self) -> OwnAddress {
        failure_diagnosis::probe(self.0.socket, self.0.timeout).await
    }

    fn hide_from_firewall(&self) -> Result<Instant, String> {
        Err("the check uses the kernel's sockets".to_owned())
    }
}

/// The source address of the next check of `service`, which follows the current routes.
pub(crate) fn source(member: IpAddr, service: SocketAddr, backend: BackendId) -> io::Result<IpAddr> {
    let route_source = |to: IpAddr| {
        // Nothing is sent: the kernel only looks for a route.
        let socket = UdpSocket::bind(any_address(service)).ok()?;
        socket.connect((to, service.port())).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    source_address::for_health_check(member, service.ip(), backend.ip(), route_source).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::AddrNotAvailable,
            format!("this host has no source address for health checks to VIP {}", service.ip()),
        )
    })
}

/// The unspecified address and port of the family of `peer`.
pub(crate) fn any_address(peer: SocketAddr) -> SocketAddr {
    if peer.is_ipv4() { ([0; 4], 0).into() } else { ([0_u16; 8], 0).into() }
}
