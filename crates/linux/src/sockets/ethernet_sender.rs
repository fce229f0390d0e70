//! Sends single Ethernet frames on any interface.
//!
//! The kernel builds the link header itself, with the interface's own MAC address as the source. It omits the header on
//! interfaces that have none.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::OnceLock;

use crate::{Framing, LinkAddress, Mac, PacketSocket, ip_packet};

/// Length of an Ethernet header.
const HEADER: usize = 14;

/// `ETH_P_802_EX1`, which is reserved for experiments. No part of the kernel knows this protocol.
const UNKNOWN_PROTOCOL: u16 = 0x88b5;

/// Sends single Ethernet frames, and receives none.
///
/// Reuse one sender, because closing a [`PacketSocket`] is slow.
#[derive(Debug)]
pub struct FrameSender {
    socket: PacketSocket,
    /// Sends frames with the header that they have. Few hosts need it, so it is opened at its first use.
    verbatim: OnceLock<PacketSocket>,
}

impl FrameSender {
    /// Opens the socket in the calling thread's network namespace.
    pub fn open() -> io::Result<Self> {
        Ok(Self { socket: PacketSocket::open(Framing::Payload)?, verbatim: OnceLock::new() })
    }

    /// Sends a frame without blocking. The interface's MAC address replaces the frame's source address.
    pub fn send(&self, interface: u32, frame: &[u8]) -> io::Result<()> {
        let Some((&[a, b, c, d, e, f, _, _, _, _, _, _, t, u], packet)) = frame.split_first_chunk::<HEADER>()
        else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let to = LinkAddress::new(interface, u16::from_be_bytes([t, u])).with_mac(Mac([a, b, c, d, e, f]));
        self.socket.send(to, packet)
    }

    /// Sends a frame on an Ethernet interface without blocking, so that a bond leaves its source MAC address unchanged.
    ///
    /// A `balance-tlb` or `balance-alb` bond spreads only what its sender declares as IP over its ports, and sends all else
    /// through the port that has its own address (`bond_xmit_tlb_slave_get` in drivers/net/bonding/bond_alb.c).
    pub fn send_unbalanced(&self, interface: u32, frame: &[u8]) -> io::Result<()> {
        let socket = if let Some(socket) = self.verbatim.get() {
            socket
        } else {
            let opened = PacketSocket::open(Framing::WholeFrame)?;
            self.verbatim.get_or_init(|| opened)
        };
        socket.send(LinkAddress::new(interface, UNKNOWN_PROTOCOL), frame)
    }

    /// Sends an IPv4 or IPv6 packet to a neighbour without blocking.
    pub fn send_ip(&self, interface: u32, neighbour: Mac, packet: &[u8]) -> io::Result<()> {
        self.socket
            .send(LinkAddress::new(interface, ip_packet::ethertype(packet)).with_mac(neighbour), packet)
    }
}

/// Sends frames with a mark through `lo`, where a tc filter can redirect them by that mark.
#[derive(Debug)]
pub struct MarkedSender {
    socket: PacketSocket,
    mark: u32,
    buffer: Vec<u8>,
}

impl MarkedSender {
    /// Opens the socket in the calling thread's network namespace.
    pub fn open() -> io::Result<Self> {
        let socket = PacketSocket::open(Framing::WholeFrame)?;
        socket.set_option(libc::PACKET_VNET_HDR, &1_i32)?;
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
        self.socket.send(LinkAddress::new(crate::LOOPBACK, u16::from_be_bytes([high, low])), &self.buffer)
    }
}

impl AsFd for FrameSender {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
