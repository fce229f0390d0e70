//! Asks the kernel whether it has a route, without a netlink socket.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

/// Returns true if this host has no route to `to`, or one that rejects packets. It sends nothing, and does not block.
pub fn lacks_route(from: Option<IpAddr>, to: IpAddr) -> bool {
    let any = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let Ok(socket) = UdpSocket::bind((from.unwrap_or(any), 0)) else { return false };
    // Connecting only looks the route up, so the port does not matter.
    socket.connect((to, 9)).is_err_and(|error| {
        matches!(error.kind(), ErrorKind::NetworkUnreachable | ErrorKind::HostUnreachable)
    })
}
