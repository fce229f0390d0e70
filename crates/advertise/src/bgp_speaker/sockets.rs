//! Finds the path to a router, and opens the sockets for BGP and BFD.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use phalanx_config::Password;
use phalanx_linux::classic_bpf::{JGE, LD_B_ABS, RET};
use phalanx_linux::{Lookup, Netlink, NetworkLink, RouteKind, set_option};
use socket2::{Domain, SockAddr, SockFilter, Socket, Type};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

/// Every packet has the highest TTL. That reaches distant routers, and passes the check of RFC 5082 and RFC 5881 §5.
pub(super) const TTL: u8 = 255;

/// The traffic class of network control, CS6 (RFC 4594 §3.2).
const NETWORK_CONTROL: u32 = 0xc0;

/// The source ports of BFD (RFC 5881 §4).
const BFD_SOURCE_PORTS: std::ops::RangeInclusive<u16> = 49_152..=65_535;

/// `struct tcp_md5sig` in include/uapi/linux/tcp.h.
#[repr(C)]
struct Md5Signature {
    address: socket2::SockAddrStorage,
    flags: u8,
    prefix_length: u8,
    key_length: u16,
    interface: i32,
    key: [u8; 80],
}

/// The link that this member shares with a router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SharedLink {
    pub(super) index: u32,
    /// This member's link-local address on it.
    pub(super) link_local: Option<Ipv6Addr>,
}

/// Returns the link to a router, or `None` if the router is further away, is on this host, or has no route.
pub(super) async fn shared_link(router: SocketAddr) -> Option<SharedLink> {
    let find = move || {
        let mut netlink = Netlink::open().ok()?;
        let index = match router {
            SocketAddr::V6(v6) if v6.scope_id() != 0 => v6.scope_id(),
            _ => {
                let hop = netlink.lookup(&Lookup::to(router.ip())).ok()?;
                (hop.kind == RouteKind::Unicast && hop.gateway.is_none()).then_some(hop.index)?
            }
        };
        let link_local = netlink.addresses().ok()?.iter().find_map(|own| match own.address {
            IpAddr::V6(v6) if own.index == index && v6.is_unicast_link_local() => Some(v6),
            _ => None,
        });
        Some(SharedLink { index, link_local })
    };
    tokio::task::spawn_blocking(find).await.ok()?
}

/// Returns the interface on which the router will send the VIPs' packets, if the forwarder does not receive on it.
///
/// That interface is known only if it has the next hop `local` and also leads to the router. Otherwise, as for a source on
/// a dummy interface, the result is `None`.
pub(super) async fn unserved_interface(
    local: IpAddr,
    router: SocketAddr,
    served: Vec<String>,
) -> Option<String> {
    let find = move || {
        let mut netlink = Netlink::open().ok()?;
        let index = match router {
            SocketAddr::V6(v6) if v6.scope_id() != 0 => v6.scope_id(),
            _ => netlink.lookup(&Lookup::to(router.ip())).ok()?.index,
        };
        netlink.addresses().ok()?.iter().find(|own| own.address == local && own.index == index)?;
        let links = netlink.links().ok()?;
        let link = links.iter().find(|link| link.index == index && !link.loopback)?;
        // XDP may run on the ports of a bond or a bridge.
        let covers = |other: &NetworkLink| other.index == index || other.master == Some(index);
        (!links.iter().any(|other| served.contains(&other.name) && covers(other))).then(|| link.name.clone())
    };
    tokio::task::spawn_blocking(find).await.ok()?
}

/// Connects to a router. The connection fails once the router has accepted no data for `hold_time` (RFC 9687).
pub(super) async fn connect(
    router: SocketAddr,
    source: Option<IpAddr>,
    password: Option<&Password>,
    hold_time: Duration,
    min_ttl: u8,
) -> io::Result<TcpStream> {
    let socket = open(router, Type::STREAM)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_user_timeout(Some(hold_time))?;
    let (level, name) = if router.is_ipv4() {
        (libc::IPPROTO_IP, libc::IP_MINTTL)
    } else {
        (libc::IPPROTO_IPV6, libc::IPV6_MINHOPCOUNT)
    };
    set_option(&socket, level, name, &libc::c_int::from(min_ttl))?;
    if let Some(password) = password {
        sign(&socket, router, password).map_err(|error| context("the kernel refuses TCP MD5", &error))?;
    }
    socket
        .bind(&local(router, source, 0))
        .map_err(|error| context("the source address is unusable", &error))?;
    TcpSocket::from_std_stream(socket.into()).connect(router).await
}

/// Makes a datagram socket drop the packets with a lower TTL.
pub(super) fn filter_by_ttl(socket: &Socket, is_ipv4: bool, min_ttl: u8) -> io::Result<()> {
    let ttl_offset = if is_ipv4 { 8 } else { 7 };
    socket.attach_filter(&[
        SockFilter::new(LD_B_ABS, 0, 0, (libc::SKF_NET_OFF + ttl_offset).cast_unsigned()),
        SockFilter::new(JGE, 0, 1, min_ttl.into()),
        SockFilter::new(RET, 0, 0, u32::MAX),
        SockFilter::new(RET, 0, 0, 0),
    ])
}

/// Opens the socket that receives one router's BFD packets, on the port that `router` has.
pub(super) fn bfd_receiver(
    mut router: SocketAddr,
    source: Option<IpAddr>,
    min_ttl: u8,
) -> io::Result<UdpSocket> {
    let socket = open(router, Type::DGRAM)?;
    filter_by_ttl(&socket, router.is_ipv4(), min_ttl)?;
    // All peers share the port. Connecting to port 0 makes the kernel match on the router's address alone
    // (`compute_score` in net/ipv4/udp.c), so other routers' packets go to other sockets.
    socket.set_reuse_address(true)?;
    socket.bind(&local(router, source, router.port()))?;
    router.set_port(0);
    socket.connect(&router.into())?;
    UdpSocket::from_std(socket.into())
}

/// Opens the socket that sends one session's BFD packets.
pub(super) fn bfd_sender(router: SocketAddr, source: Option<IpAddr>) -> io::Result<std::net::UdpSocket> {
    let socket = open(router, Type::DGRAM)?;
    let mut binds = BFD_SOURCE_PORTS.map(|port| socket.bind(&local(router, source, port)));
    let is_taken = |result: &io::Result<()>| {
        result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    };
    binds.find(|result| !is_taken(result)).unwrap_or_else(|| Err(io::ErrorKind::AddrInUse.into()))?;
    Ok(socket.into())
}

fn open(router: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(router), kind.nonblocking(), None)?;
    if router.is_ipv4() {
        socket.set_ttl_v4(TTL.into())?;
        socket.set_tos_v4(NETWORK_CONTROL)?;
    } else {
        socket.set_only_v6(true)?;
        socket.set_unicast_hops_v6(TTL.into())?;
        socket.set_tclass_v6(NETWORK_CONTROL)?;
    }
    Ok(socket)
}

fn local(router: SocketAddr, source: Option<IpAddr>, port: u16) -> SockAddr {
    let any = if router.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(source.unwrap_or(any), port).into()
}

/// Makes the kernel sign and verify all segments (RFC 2385).
fn sign(socket: &Socket, router: SocketAddr, Password(password): &Password) -> io::Result<()> {
    let mut signature = Md5Signature {
        address: SockAddr::from(router).as_storage(),
        flags: 0,
        prefix_length: 0,
        key_length: password.len() as u16,
        interface: 0,
        key: [0; 80],
    };
    signature.key.get_mut(..password.len()).ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(password);
    set_option(socket, libc::IPPROTO_TCP, libc::TCP_MD5SIG, &signature)
}

fn context(what: &str, error: &io::Error) -> io::Error {
    io::Error::other(format!("{what} ({error})"))
}
