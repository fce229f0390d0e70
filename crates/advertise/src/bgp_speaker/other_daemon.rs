//! Finds a session that another daemon on this host has with a router. A router keeps one session for each address, so the
//! member's would end that one, and its BFD packets would mix with the other daemon's.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use phalanx_config::BGP_PORT;
use phalanx_host::open_sockets;

/// Returns the address from which the member would connect, if a connection to the router from there exists.
pub(super) async fn occupied_source(router: SocketAddr, source: Option<IpAddr>) -> Option<IpAddr> {
    let find = move || {
        let any = if router.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        // Connecting makes the kernel choose the address, and sends nothing.
        let probe = UdpSocket::bind((source.unwrap_or(any), 0)).ok()?;
        probe.connect(router).ok()?;
        let local = probe.local_addr().ok()?.ip();
        let is_session = |(near, far): (SocketAddr, SocketAddr)| {
            // Either side may have opened the connection.
            let is_bgp = far.port() == router.port() || near.port() == BGP_PORT;
            is_bgp && near.ip() == local && far.ip() == router.ip()
        };
        open_sockets::connections().any(is_session).then_some(local)
    };
    tokio::task::spawn_blocking(find).await.ok()?
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn only_a_connection_to_the_router_from_the_same_address_counts() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let router = listener.local_addr().unwrap();
        assert_eq!(occupied_source(router, None).await, None);
        let _session = TcpStream::connect(router).unwrap();
        assert_eq!(occupied_source(router, None).await, Some(router.ip()));
        assert_eq!(occupied_source(router, Some([127, 0, 0, 2].into())).await, None);
    }
}
