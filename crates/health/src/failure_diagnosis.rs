//! Connects to a backend's own address, so that the reason for a failed check can say if only that address answers.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use phalanx_decisions::backends::OwnAddress;
use phalanx_flow::{BackendId, Method};
use tokio::io::Interest;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

/// Connects to a backend's own address, through the kernel's routing.
pub(crate) async fn probe(address: SocketAddr, timeout: Duration) -> OwnAddress {
    outcome(timeout, TcpStream::connect(address)).await
}

/// Like [`probe`], and looks for a fault on the path of a check that comes from `source`.
pub(crate) async fn probe_path(
    backend: BackendId,
    port: u16,
    source: Option<IpAddr>,
    timeout: Duration,
) -> OwnAddress {
    let address = SocketAddr::new(backend.ip(), port);
    let source = source.filter(|source| source.is_ipv4() == address.is_ipv4());
    let from_source = async {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }.ok()?;
        socket.bind(SocketAddr::new(source?, 0)).ok()?;
        Some(outcome(timeout, socket.connect(address)).await)
    };
    let answer = match (from_source.await, source) {
        (Some(OwnAddress::Silent), Some(source)) => {
            // The route's own choice is the only other source to try, and may be the same.
            let has_other = route_source(address).await.is_some_and(|chosen| chosen != source);
            let answers = has_other && probe(address, timeout).await != OwnAddress::Silent;
            return if answers { OwnAddress::IgnoresSource(source) } else { OwnAddress::Silent };
        }
        (Some(answer), _) => answer,
        (None, _) => probe(address, timeout).await,
    };
    let gue_port = SocketAddr::new(backend.ip(), u16::from_be_bytes(backend.port));
    if answer != OwnAddress::Silent
        && backend.method == Method::Gue as u8
        && is_closed(gue_port, timeout).await
    {
        return OwnAddress::LacksDecapsulator;
    }
    answer
}

async fn outcome(timeout: Duration, connect: impl Future<Output = io::Result<TcpStream>>) -> OwnAddress {
    match tokio::time::timeout(timeout, connect).await {
        Ok(Ok(_)) => OwnAddress::Accepts,
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => OwnAddress::Refuses,
        _ => OwnAddress::Silent,
    }
}

async fn connect_udp(address: SocketAddr) -> Option<UdpSocket> {
    let socket = UdpSocket::bind(super::network::any_address(address)).await.ok()?;
    socket.connect(address).await.ok()?;
    Some(socket)
}

async fn route_source(address: SocketAddr) -> Option<IpAddr> {
    Some(connect_udp(address).await?.local_addr().ok()?.ip())
}

/// Returns true if an empty datagram to a UDP port gets an ICMP "port unreachable".
async fn is_closed(address: SocketAddr, timeout: Duration) -> bool {
    /// The backend has just answered, so the error does not take long.
    const LONGEST_WAIT: Duration = Duration::from_millis(300);
    let error = async {
        let socket = connect_udp(address).await?;
        socket.send(&[]).await.ok()?;
        tokio::time::timeout(timeout.min(LONGEST_WAIT), socket.ready(Interest::ERROR)).await.ok()?.ok()?;
        socket.take_error().ok()?
    };
    error.await.is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}
