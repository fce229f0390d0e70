//! The receiving socket of UDP tunnels.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;

use socket2::{Domain, Protocol, Socket, Type};

/// include/uapi/linux/udp.h
const UDP_NO_CHECK6_RX: libc::c_int = 102;
/// The receive buffer size, by the kernel's accounting. It holds a client's full window of packets for a few tunnels.
const RECEIVE_BYTES: libc::c_int = 4 << 20;

/// Opens a non-blocking UDP socket that also accepts datagrams without a checksum, as tunnels send them (RFC 6935 §5).
///
/// While it is open, the kernel reassembles fragmented datagrams and sends no "port unreachable". The address need not
/// exist yet, and may be removed and added again.
pub fn tunnel_socket(address: IpAddr, port: u16) -> io::Result<UdpSocket> {
    let address = SocketAddr::new(address, port);
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_freebind_v6(true)?;
        set(&socket, libc::SOL_UDP, UDP_NO_CHECK6_RX, 1)?;
    } else {
        socket.set_freebind_v4(true)?;
    }
    // Exceeding the system's limit requires CAP_NET_ADMIN in the initial user namespace. Without it, accept the limit.
    if set(&socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, RECEIVE_BYTES).is_err() {
        socket.set_recv_buffer_size(RECEIVE_BYTES as usize)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

fn set(socket: &Socket, level: libc::c_int, name: libc::c_int, value: libc::c_int) -> io::Result<()> {
    let size = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the pointer and length are those of `value`, which lives through the call.
    let result =
        unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), size) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
