//! Non-blocking packet sockets for one ethertype (packet(7)).

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};

use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use crate::Family;
use crate::classic_bpf::{JEQ, JSET, JUMP, LD_B_ABS, LD_B_IND, LD_H_ABS, LD_W_ABS, LDX_IMM, LDX_MSH, RET};

const ADDRESS_BYTES: libc::socklen_t = size_of::<libc::sockaddr_ll>() as libc::socklen_t;

/// Sends and receives whole Ethernet frames of one ethertype, on all interfaces.
#[derive(Debug)]
pub struct EthernetSocket {
    socket: Socket,
    ethertype: u16,
}

impl EthernetSocket {
    /// Opens the socket in the calling thread's network namespace.
    pub fn open(ethertype: u16) -> io::Result<Self> {
        let protocol = Protocol::from(i32::from(ethertype.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol))?;
        Ok(Self { socket, ethertype })
    }

    /// Like [`Self::open`] for IPv4 or IPv6, but the socket receives only ICMP or ICMPv6.
    pub fn open_icmp(family: Family) -> io::Result<Self> {
        // The offset is that of the IPv4 protocol or the IPv6 next header in an untagged frame.
        let (ethertype, offset, protocol) = match family {
            Family::V4 => (libc::ETH_P_IP, 23, libc::IPPROTO_ICMP),
            Family::V6 => (libc::ETH_P_IPV6, 20, libc::IPPROTO_ICMPV6),
        };
        let this = Self::open(ethertype as u16)?;
        this.socket.attach_filter(&[
            SockFilter::new(LD_B_ABS, 0, 0, offset),
            SockFilter::new(JEQ, 0, 1, protocol.cast_unsigned()),
            SockFilter::new(RET, 0, 0, u32::MAX),
            SockFilter::new(RET, 0, 0, 0),
        ])?;
        Ok(this)
    }

    /// Sends a frame as it is, including its source address.
    pub fn send(&self, interface: u32, frame: &[u8]) -> io::Result<()> {
        let to = address(interface, self.ethertype);
        let fd = self.socket.as_raw_fd();
        // SAFETY: `frame` and `to` outlive the call, and the lengths passed are their sizes.
        let sent = unsafe {
            libc::sendto(fd, frame.as_ptr().cast(), frame.len(), 0, (&raw const to).cast(), ADDRESS_BYTES)
        };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Returns the next frame, cut to the size of `buffer`, and the index of the interface that received it.
    pub fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<(u32, &'a [u8])> {
        let (mut from, mut size) = (address(0, 0), ADDRESS_BYTES);
        let (fd, room) = (self.socket.as_raw_fd(), buffer.len());
        // SAFETY: the call writes at most `room` bytes to `buffer` and `size` bytes to `from`, which are their sizes.
        let length = unsafe {
            libc::recvfrom(fd, buffer.as_mut_ptr().cast(), room, 0, (&raw mut from).cast(), &raw mut size)
        };
        let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;
        Ok((from.sll_ifindex.cast_unsigned(), &buffer[..length]))
    }
}

impl AsFd for EthernetSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Opens a non-blocking socket from which each read returns one IPv4 packet that `interface` has received.
pub fn capture_ipv4(interface: u32) -> io::Result<OwnedFd> {
    /// Room for a burst of a few thousand packets.
    const BUFFER_BYTES: libc::c_int = 4 << 20;
    // With protocol 0 the socket receives nothing until it is bound.
    let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), None)?;
    crate::set_receive_buffer(&socket, BUFFER_BYTES)?;
    bind(socket, interface, libc::ETH_P_IP as u16)
}

/// Opens a non-blocking socket from which each read returns one TCP reset that this host sends through `interface`,
/// from its IP header on. While it is open, the kernel clones every packet of the interface.
pub fn capture_sent_resets(interface: u32) -> io::Result<OwnedFd> {
    /// The ancillary loads of include/uapi/linux/filter.h.
    const ETHERTYPE: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_PROTOCOL).cast_unsigned();
    const PACKET_TYPE: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE).cast_unsigned();
    const TCP: u32 = libc::IPPROTO_TCP as u32;
    /// Room for the resets of a server that exits with thousands of connections.
    const BUFFER_BYTES: libc::c_int = 4 << 20;
    let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), None)?;
    crate::set_receive_buffer(&socket, BUFFER_BYTES)?;
    socket.attach_filter(&[
        SockFilter::new(LD_W_ABS, 0, 0, PACKET_TYPE),
        SockFilter::new(JEQ, 0, 15, libc::PACKET_OUTGOING.into()),
        SockFilter::new(LD_W_ABS, 0, 0, ETHERTYPE),
        SockFilter::new(JEQ, 0, 4, libc::ETH_P_IPV6 as u32),
        // IPv6 without extension headers.
        SockFilter::new(LDX_IMM, 0, 0, 40),
        SockFilter::new(LD_B_ABS, 0, 0, 6),
        SockFilter::new(JEQ, 0, 10, TCP),
        SockFilter::new(JUMP, 0, 0, 6),
        // IPv4, unless it is a later fragment.
        SockFilter::new(JEQ, 0, 8, libc::ETH_P_IP as u32),
        SockFilter::new(LD_H_ABS, 0, 0, 6),
        SockFilter::new(JSET, 6, 0, 0x1fff),
        SockFilter::new(LDX_MSH, 0, 0, 0),
        SockFilter::new(LD_B_ABS, 0, 0, 9),
        SockFilter::new(JEQ, 0, 3, TCP),
        // The flag RST.
        SockFilter::new(LD_B_IND, 0, 0, 13),
        SockFilter::new(JSET, 0, 1, 0x04),
        SockFilter::new(RET, 0, 0, u32::MAX),
        SockFilter::new(RET, 0, 0, 0),
    ])?;
    // Only a socket for all ethertypes receives outgoing packets.
    bind(socket, interface, libc::ETH_P_ALL as u16)
}

fn bind(socket: Socket, interface: u32, ethertype: u16) -> io::Result<OwnedFd> {
    let to = address(interface, ethertype);
    // SAFETY: `to` outlives the call, and the length passed is its size.
    if unsafe { libc::bind(socket.as_raw_fd(), (&raw const to).cast(), ADDRESS_BYTES) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(socket.into())
}

const fn address(interface: u32, ethertype: u16) -> libc::sockaddr_ll {
    libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ethertype.to_be(),
        sll_ifindex: interface.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    }
}
