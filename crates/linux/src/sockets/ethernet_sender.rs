//! Sends single Ethernet frames on any interface.
//!
//! The kernel builds the link header itself, with the interface's own MAC address as the source. It omits the header on
//! interfaces that have none.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::sync::OnceLock;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use crate::Mac;

/// Length of an Ethernet header.
const HEADER: usize = 14;

/// `ETH_P_802_EX1`, which is reserved for experiments. No part of the kernel knows this protocol.
const UNKNOWN_PROTOCOL: u16 = 0x88b5;

/// Sends single Ethernet frames, and receives none.
///
/// Reuse one sender: closing a packet socket waits for an RCU grace period (`packet_release` in
/// `net/packet/af_packet.c`). That takes tens of milliseconds, or seconds while the kernel verifies a BPF program.
#[derive(Debug)]
pub struct FrameSender {
    socket: OwnedFd,
    /// Sends frames with the header that they have. Few hosts need it, so it is opened at its first use.
    verbatim: OnceLock<OwnedFd>,
}

impl FrameSender {
    /// Opens the socket in the calling thread's network namespace.
    pub fn open() -> io::Result<Self> {
        Ok(Self { socket: packet_socket(SocketType::DGRAM)?, verbatim: OnceLock::new() })
    }

    /// Sends a frame without blocking. The interface's MAC address replaces the frame's source address.
    pub fn send(&self, interface: u32, frame: &[u8]) -> io::Result<()> {
        let Some((&[a, b, c, d, e, f, _, _, _, _, _, _, t, u], packet)) = frame.split_first_chunk::<HEADER>()
        else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        send_to(&self.socket, interface, Mac([a, b, c, d, e, f]), u16::from_be_bytes([t, u]), packet)
    }

    /// Sends a frame on an Ethernet interface without blocking, so that a bond leaves its source MAC address unchanged.
    ///
    /// A `balance-tlb` or `balance-alb` bond spreads only what its sender declares as IP over its ports, and sends all else
    /// through the port that has its own address (`bond_xmit_tlb_slave_get` in drivers/net/bonding/bond_alb.c).
    pub fn send_unbalanced(&self, interface: u32, frame: &[u8]) -> io::Result<()> {
        let socket = if let Some(socket) = self.verbatim.get() {
            socket
        } else {
            let opened = packet_socket(SocketType::RAW)?;
            self.verbatim.get_or_init(|| opened)
        };
        send_to(socket, interface, Mac::default(), UNKNOWN_PROTOCOL, frame)
    }

    /// Sends an IPv4 or IPv6 packet to a neighbour without blocking.
    pub(crate) fn send_ip(&self, interface: u32, neighbour: Mac, packet: &[u8]) -> io::Result<()> {
        let is_ipv6 = packet.first().is_some_and(|first| first >> 4 == 6);
        send_to(
            &self.socket,
            interface,
            neighbour,
            if is_ipv6 { libc::ETH_P_IPV6 } else { libc::ETH_P_IP } as u16,
            packet,
        )
    }
}

/// Sends frames with a mark through `lo`, where a tc filter can redirect them by that mark.
#[derive(Debug)]
pub struct MarkedSender {
    socket: OwnedFd,
    mark: u32,
    buffer: Vec<u8>,
}

impl MarkedSender {
    /// Opens the socket in the calling thread's network namespace.
    pub fn open() -> io::Result<Self> {
        let socket = packet_socket(SocketType::RAW)?;
        crate::set_option(&socket, libc::SOL_PACKET, libc::PACKET_VNET_HDR, &1_i32)?;
        Ok(Self { socket, mark: 0, buffer: Vec::new() })
    }

    /// Sends a frame as it is, without blocking. `offloads` is its `struct virtio_net_hdr`, all zeros for a plain frame.
    pub fn send(&mut self, mark: u32, offloads: [u8; 10], frame: &[u8]) -> io::Result<()> {
        let Some(&[.., high, low]) = frame.first_chunk::<HEADER>() else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        if mark != self.mark {
            crate::set_option(&self.socket, libc::SOL_SOCKET, libc::SO_MARK, &mark)?;
            self.mark = mark;
        }
        self.buffer.clear();
        self.buffer.extend_from_slice(&offloads);
        self.buffer.extend_from_slice(frame);
        send_to(&self.socket, crate::LOOPBACK, Mac::default(), u16::from_be_bytes([high, low]), &self.buffer)
    }
}

fn packet_socket(kind: SocketType) -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::PACKET, kind, SocketFlags::CLOEXEC, None)?)
}

fn send_to(
    socket: &OwnedFd,
    interface: u32,
    neighbour: Mac,
    ethertype: u16,
    packet: &[u8],
) -> io::Result<()> {
    let Mac([a, b, c, d, e, f]) = neighbour;
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ethertype.to_be(),
        sll_ifindex: interface.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [a, b, c, d, e, f, 0, 0],
    };
    // SAFETY: `packet` and `address` outlive the call, and the lengths passed are their sizes.
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            packet.as_ptr().cast(),
            packet.len(),
            libc::MSG_DONTWAIT,
            (&raw const address).cast(),
            size_of_val(&address) as libc::socklen_t,
        )
    };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

impl AsFd for FrameSender {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
