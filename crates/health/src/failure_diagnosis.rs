//! Explains a failed check by comparing it with a connection to the backend's own address.
//!
//! The comparison only words the reason. It never changes a backend's health.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use phalanx_flow::{BackendId, Method};
use tokio::io::Interest;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

/// How a check failed to connect to the VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Symptom {
    /// The health check's SYN got no reply.
    Silent,
    /// The SYN got a RST, so the backend has the VIP.
    Refused,
}

/// How a backend responds on its own address, at the port of the check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OwnAddress {
    Accepts,
    Refuses,
    Silent,
    /// It answers, but not to this address of the member, which the checks come from.
    IgnoresSource(IpAddr),
    /// It answers, and reports that nothing listens on its GUE port.
    LacksDecapsulator,
}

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

/// Lists why a running backend may not answer on the VIP. From a member, these causes all look the same.
pub fn silent_vip_causes(backend: BackendId) -> String {
    let missing = if backend.method == Method::L2 as u8 { "the VIP" } else { "the VIP or its tunnel" };
    let decap = if backend.method == Method::L2 as u8 {
        ""
    } else {
        ", or `phalanx decap` where the kernel has no tunnel"
    };
    format!(
        "if it lacks {missing}, run `phalanx backend-setup` on it{decap}; if that changes nothing, a firewall drops the packets, \
         the network filters replies from the VIP, or the backend has no route for them"
    )
}

/// Returns the likely cause of the failure and its remedy, if the two observations point to one.
pub(crate) fn cause(symptom: Symptom, own_address: OwnAddress, backend: BackendId) -> Option<String> {
    match (symptom, own_address) {
        // A refusal counts as an answer, because the server may be set to listen on the VIP only.
        (Symptom::Silent, OwnAddress::Accepts | OwnAddress::Refuses) => Some(format!(
            "the backend answers on its own address but not on the VIP: {}",
            silent_vip_causes(backend)
        )),
        (Symptom::Silent, OwnAddress::IgnoresSource(source)) => Some(format!(
            "the backend answers this host, but not its address {source}, which checks come from: give the backend a \
             route to that address, and let its firewall admit it"
        )),
        (Symptom::Silent, OwnAddress::LacksDecapsulator) => Some(format!(
            "the backend rejects UDP port {}, so it lacks the tunnel: run `phalanx backend-setup` on it, and let its \
             firewall admit the port",
            u16::from_be_bytes(backend.port)
        )),
        (Symptom::Refused, OwnAddress::Accepts) => Some(
            "the server listens on the backend's own address but not on the VIP: make it listen on both"
                .to_owned(),
        ),
        (_, OwnAddress::Silent) | (Symptom::Refused, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_is_named_only_if_the_two_addresses_differ() {
        let cause =
            |symptom, own, method| cause(symptom, own, BackendId::new([10, 0, 2, 21].into(), method, 0));
        for own in [OwnAddress::Accepts, OwnAddress::Refuses] {
            assert!(
                cause(Symptom::Silent, own, Method::L2)
                    .unwrap()
                    .contains("lacks the VIP, run `phalanx backend-setup`")
            );
            assert!(
                cause(Symptom::Silent, own, Method::IpIp).unwrap().contains("lacks the VIP or its tunnel")
            );
        }
        assert!(cause(Symptom::Refused, OwnAddress::Accepts, Method::L2).unwrap().contains("not on the VIP"));
        assert_eq!(cause(Symptom::Silent, OwnAddress::Silent, Method::L2), None, "the host is down");
        assert_eq!(cause(Symptom::Refused, OwnAddress::Refuses, Method::L2), None, "the server is down");
    }
}
