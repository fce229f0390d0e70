//! The receiving sockets of tunnels.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};

use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use crate::Family;
use crate::set_option;

/// include/uapi/linux/udp.h
const UDP_NO_CHECK6_RX: libc::c_int = 102;
const UDP_GRO: libc::c_int = 104;
/// The receive buffer size, by the kernel's accounting. It holds a client's full window of packets for a few tunnels.
const RECEIVE_BYTES: libc::c_int = 4 << 20;

/// Opens a non-blocking UDP socket that also accepts datagrams without a checksum, as tunnels send them (RFC 6935 §5).
///
/// While it is open, the kernel reassembles fragmented datagrams and sends no "port unreachable". The address need not
/// exist yet, and may be removed and added again.
pub fn tunnel_socket(address: IpAddr, port: u16) -> io::Result<UdpSocket> {
    let address = SocketAddr::new(address, port);
    let socket = open(Domain::for_address(address), Type::DGRAM, Protocol::UDP)?;
    if address.is_ipv6() {
        socket.set_freebind_v6(true)?;
        socket.set_only_v6(false)?;
        set_option(&socket, libc::SOL_UDP, UDP_NO_CHECK6_RX, &1)?;
    } else {
        socket.set_freebind_v4(true)?;
    }
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// A non-blocking socket that receives the inner packets of one kind of tunnel, on all addresses.
#[derive(Debug)]
pub struct TunnelReceiver {
    socket: Socket,
    /// Only a raw IPv4 socket delivers the outer header (raw(7)).
    has_ipv4_header: bool,
}

/// An inner packet, which has not been validated.
#[derive(Debug)]
pub struct Decapsulated<'a> {
    /// The outer source address.
    pub sender: IpAddr,
    /// The outer type of service or traffic class.
    pub outer_tos: u8,
    /// The inner packet.
    pub packet: &'a mut [u8],
}

impl TunnelReceiver {
    /// The size of a buffer that holds whatever one call of [`Self::receive`] reads.
    pub const BUFFER_BYTES: usize = 1 << 16;

    /// Receives IP in UDP, over IPv4 and, if the host has it, IPv6.
    pub fn udp(port: u16) -> io::Result<Self> {
        let socket = match tunnel_socket(Ipv6Addr::UNSPECIFIED.into(), port) {
            Ok(socket) => {
                let socket = Socket::from(socket);
                set_option(&socket, libc::SOL_IPV6, libc::IPV6_RECVTCLASS, &1)?;
                socket
            }
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            Err(_) => tunnel_socket(Ipv4Addr::UNSPECIFIED.into(), port)?.into(),
        };
        set_option(&socket, libc::SOL_IP, libc::IP_RECVTOS, &1)?;
        // Without this option, the kernel splits the datagrams that GRO or the sender has merged.
        let _ = set_option(&socket, libc::SOL_UDP, UDP_GRO, &1);
        Ok(Self { socket, has_ipv4_header: false })
    }

    /// Receives the packets of the IP protocol `inner` that arrive over `outer`.
    pub fn ip(outer: Family, inner: i32) -> io::Result<Self> {
        let (domain, level, option) = match outer {
            Family::V4 => (Domain::IPV4, libc::SOL_IP, libc::IP_RECVTOS),
            Family::V6 => (Domain::IPV6, libc::SOL_IPV6, libc::IPV6_RECVTCLASS),
        };
        let socket = open(domain, Type::RAW, Protocol::from(inner))?;
        set_option(&socket, level, option, &1)?;
        Ok(Self { socket, has_ipv4_header: outer == Family::V4 })
    }

    /// Reads from the socket once, and calls `visit` for each packet. Fails with `WouldBlock` if none is waiting.
    pub fn receive(&self, buffer: &mut [u8], mut visit: impl FnMut(Decapsulated<'_>)) -> io::Result<()> {
        let mut data = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
        // Aligned as control messages must be.
        let mut control = [0_usize; 16];
        // SAFETY: `msghdr` is plain data, for which all zeros are valid.
        let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
        (message.msg_iov, message.msg_iovlen) = (&raw mut data, 1);
        (message.msg_control, message.msg_controllen) =
            (control.as_mut_ptr().cast(), size_of_val(&control) as _);
        // SAFETY: the message points to the buffers with their sizes, and the kernel writes the address and its length.
        let (length, sender) = unsafe {
            SockAddr::try_init(|storage, size| {
                (message.msg_name, message.msg_namelen) = (storage.cast(), *size);
                let length = libc::recvmsg(self.socket.as_raw_fd(), &raw mut message, 0);
                *size = message.msg_namelen;
                usize::try_from(length).map_err(|_| io::Error::last_os_error())
            })
        }?;
        let sender = sender.as_socket().ok_or(io::ErrorKind::InvalidData)?.ip().to_canonical();
        // SAFETY: `recvmsg` has filled the control buffer, which is still live.
        let (outer_tos, segment_size) = unsafe { tos_and_segment_size(&message) };
        let header = if self.has_ipv4_header { usize::from(buffer[0] & 0x0f) * 4 } else { 0 };
        let packets = buffer.get_mut(header..length).unwrap_or_default();
        for packet in packets.chunks_mut(segment_size.unwrap_or(length).max(1)) {
            visit(Decapsulated { sender, outer_tos, packet });
        }
        Ok(())
    }
}

impl AsFd for TunnelReceiver {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Returns the outer type of service, and the size of each datagram if several were merged.
///
/// # Safety
/// `recvmsg` must have filled `message`, and its control buffer must be live.
unsafe fn tos_and_segment_size(message: &libc::msghdr) -> (u8, Option<usize>) {
    let mut tos = 0;
    let mut segment_size = None;
    // SAFETY: the macros stay within the control buffer, and each kind of message has data of the type that is read.
    unsafe {
        let mut next = libc::CMSG_FIRSTHDR(message);
        while let Some(control) = next.as_ref() {
            let data = libc::CMSG_DATA(next);
            let integer = || data.cast::<libc::c_int>().read_unaligned();
            match (control.cmsg_level, control.cmsg_type) {
                (libc::SOL_IP, libc::IP_TOS) => tos = data.read(),
                (libc::SOL_IPV6, libc::IPV6_TCLASS) => tos = integer() as u8,
                (libc::SOL_UDP, UDP_GRO) => segment_size = usize::try_from(integer()).ok(),
                _ => {}
            }
            next = libc::CMSG_NXTHDR(message, next);
        }
    }
    (tos, segment_size)
}

fn open(domain: Domain, kind: Type, protocol: Protocol) -> io::Result<Socket> {
    let socket = Socket::new(domain, kind.nonblocking(), Some(protocol))?;
    crate::set_receive_buffer(&socket, RECEIVE_BYTES)?;
    Ok(socket)
}
