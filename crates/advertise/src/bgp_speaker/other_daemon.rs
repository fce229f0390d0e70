//! Finds a session that another daemon on this host has with a router. A router keeps one session for each address, so the
//! member's would end that one, and its BFD packets would mix with the other daemon's.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use phalanx_config::BGP_PORT;

/// `TCP_ESTABLISHED` in include/net/tcp_states.h.
const ESTABLISHED: &str = "01";

/// Returns the address from which the member would connect, if a connection to the router from there exists.
pub(super) async fn occupied_source(router: SocketAddr, source: Option<IpAddr>) -> Option<IpAddr> {
    let find = move || {
        let any = if router.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        // Connecting makes the kernel choose the address, and sends nothing.
        let probe = UdpSocket::bind((source.unwrap_or(any), 0)).ok()?;
        probe.connect(router).ok()?;
        let local = probe.local_addr().ok()?.ip();
        let tables = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"].map(fs::read_to_string);
        tables.iter().flatten().any(|table| has_session(table, local, router)).then_some(local)
    };
    tokio::task::spawn_blocking(find).await.ok()?
}

/// Searches a table of `/proc/net/tcp`. Either side may have opened the connection.
fn has_session(table: &str, local: IpAddr, router: SocketAddr) -> bool {
    let is_session = |line: &str| {
        let mut fields = line.split_whitespace().skip(1);
        let near = socket(fields.next()?)?;
        let far = socket(fields.next()?)?;
        let is_bgp = far.port() == router.port() || near.port() == BGP_PORT;
        Some(fields.next()? == ESTABLISHED && is_bgp && near.ip() == local && far.ip() == router.ip())
    };
    table.lines().any(|line| is_session(line) == Some(true))
}

/// Parses `ADDRESS:PORT`, whose address consists of 32-bit words in the host's byte order.
fn socket(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let mut octets = Vec::new();
    for start in (0..address.len()).step_by(8) {
        octets.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(&octets[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))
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
