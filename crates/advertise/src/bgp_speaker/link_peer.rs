//! Finds the router at the other end of a point-to-point link.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use phalanx_linux::{Address, Netlink, NetworkLink};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use super::sockets::{self, TTL};

/// A router answers a solicitation within half a second, but at most every three seconds (RFC 4861 §6.2.6).
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);

// RFC 4861 §4.1 and §4.2.
const ROUTER_SOLICITATION: u8 = 133;
const ROUTER_ADVERTISEMENT: u8 = 134;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);

/// Returns the router's address. An error is a clause.
pub(super) async fn find(interface: String, port: u16) -> Result<SocketAddr, String> {
    let name = interface.clone();
    let read = move || {
        let mut netlink = Netlink::open()?;
        Ok::<_, phalanx_linux::Error>((netlink.link(&name)?, netlink.addresses()?))
    };
    let (link, addresses) = match tokio::task::spawn_blocking(read)
        .await
        .map_err(|error| error.to_string())?
    {
        Ok((link, addresses)) if link.up && link.running => (link, addresses),
        Ok(_) => return Err(format!("interface {interface} is down or has no carrier")),
        Err(error) if error.is_not_found() => return Err(format!("this host has no interface {interface}")),
        Err(error) => return Err(error.to_string()),
    };
    if let Some(router) = addresses.iter().filter(|own| own.index == link.index).find_map(other_end) {
        return Ok(SocketAddr::new(router.into(), port));
    }
    match tokio::time::timeout(ANSWER_TIMEOUT, exchange_advertisements(&link)).await {
        Ok(Ok(router)) => Ok(SocketAddrV6::new(router, port, 0, link.index).into()),
        Ok(Err(error)) => {
            Err(format!("cannot use IPv6 on {interface}, which has no IPv4 /31 or /30 either ({error})"))
        }
        Err(_) => Err(format!(
            "{interface} has no IPv4 /31 or /30, and no router sends IPv6 router advertisements on it"
        )),
    }
}

/// Returns the other host address of a /31 or /30.
const fn other_end(own: &Address) -> Option<Ipv4Addr> {
    match (own.address, own.prefix) {
        (IpAddr::V4(address), 31) => Some(Ipv4Addr::from_bits(address.to_bits() ^ 1)),
        (IpAddr::V4(address), 30) => Some(Ipv4Addr::from_bits(address.to_bits() ^ 3)),
        _ => None,
    }
}

/// Sends an advertisement, without which the router refuses the session, and returns the source of the router's.
async fn exchange_advertisements(link: &NetworkLink) -> io::Result<Ipv6Addr> {
    let socket = Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(Protocol::ICMPV6))?;
    socket.bind_device(Some(link.name.as_bytes()))?;
    socket.set_multicast_hops_v6(TTL.into())?;
    socket.set_multicast_loop_v6(false)?;
    sockets::filter_by_ttl(&socket, false, TTL)?;
    // A raw socket has the same calls as one for UDP. The kernel computes the checksums.
    let socket = UdpSocket::from_std(socket.into())?;
    let own_mac = link.mac.iter().flat_map(|mac| [1, 1].into_iter().chain(mac.0));
    // The router lifetime is zero, so nobody takes this host for a default router.
    for (kind, length, group) in
        [(ROUTER_ADVERTISEMENT, 16, ALL_NODES), (ROUTER_SOLICITATION, 8, ALL_ROUTERS)]
    {
        let mut message = vec![0; length];
        message[0] = kind;
        message.extend(own_mac.clone());
        socket.send_to(&message, SocketAddrV6::new(group, 0, 0, link.index)).await?;
    }
    loop {
        let mut message = [0; 16];
        if let (16, SocketAddr::V6(source)) = socket.recv_from(&mut message).await?
            && message[..2] == [ROUTER_ADVERTISEMENT, 0]
            && source.ip().is_unicast_link_local()
        {
            return Ok(*source.ip());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_subnet_of_two_hosts_names_the_router() {
        for (last, prefix, router) in [
            (1, 31, Some(0)),
            (4, 31, Some(5)),
            (5, 30, Some(6)),
            (6, 30, Some(5)),
            (1, 29, None),
            (1, 32, None),
        ] {
            let own = Address { index: 2, address: [10, 0, 0, last].into(), prefix };
            assert_eq!(other_end(&own).map(|address| address.octets()[3]), router, "{last}/{prefix}");
        }
    }
}
