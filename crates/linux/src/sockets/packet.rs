//! Packet sockets (packet(7)), which send and receive below the IP stack.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use libc::{c_int, socklen_t};
use rustix::time::Timespec;
use socket2::{Domain, Protocol, Socket, Type};

use super::options::{get_option, int_option, set_option};
use crate::Mac;

const ADDRESS_BYTES: socklen_t = size_of::<LinkAddress>() as socklen_t;

/// `SIOCGSTAMPNS_OLD` of include/uapi/asm-generic/sockios.h.
const GET_TIMESTAMP: u16 = 0x8907;

/// The part of a frame that a [`PacketSocket`] sends and receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// The whole frame, including its link header (`SOCK_RAW`).
    WholeFrame,
    /// Only the payload. The kernel adds and removes the link header (`SOCK_DGRAM`).
    Payload,
}

/// A packet socket. It stays in the network namespace of the thread that opened it.
///
/// Reuse one where possible: closing it waits for an RCU grace period (`packet_release` in `net/packet/af_packet.c`).
/// That takes tens of milliseconds, or seconds while the kernel verifies a BPF program.
#[derive(Debug)]
pub struct PacketSocket(Socket);

impl PacketSocket {
    /// The interface index that binds a socket to all interfaces, including those added later.
    pub const ALL_INTERFACES: u32 = 0;

    /// Opens a blocking socket. It receives nothing until it is [bound](Self::bind), so a filter that is attached before
    /// that sees every packet.
    pub fn open(framing: Framing) -> io::Result<Self> {
        Socket::new(Domain::PACKET, framing.socket_type(), None).map(Self)
    }

    /// Like [`Self::open`], but the socket does not block.
    pub fn open_nonblocking(framing: Framing) -> io::Result<Self> {
        Self::listen(framing, 0)
    }

    /// Opens a non-blocking socket that receives `ethertype` on all interfaces at once, before it can have a filter.
    pub fn listen(framing: Framing, ethertype: u16) -> io::Result<Self> {
        let protocol = Protocol::from(i32::from(ethertype.to_be()));
        Socket::new(Domain::PACKET, framing.socket_type().nonblocking(), Some(protocol)).map(Self)
    }

    /// Binds the socket to an interface and an ethertype. With ethertype 0, a new socket still receives nothing.
    pub fn bind(&self, interface: u32, ethertype: u16) -> io::Result<()> {
        let address = LinkAddress::new(interface, ethertype);
        // SAFETY: `address` outlives the call, and the length passed is its size.
        let result = unsafe { libc::bind(self.as_raw_fd(), (&raw const address).cast(), ADDRESS_BYTES) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// The address that the socket is bound to. `None` once its interface has been removed, even if it was recreated.
    pub fn bound_address(&self) -> Option<LinkAddress> {
        let mut address = LinkAddress::new(0, 0);
        let mut length = ADDRESS_BYTES;
        // SAFETY: the pointer and length are those of `address`.
        let result =
            unsafe { libc::getsockname(self.as_raw_fd(), (&raw mut address).cast(), &raw mut length) };
        (result == 0 && address.0.sll_ifindex > 0).then_some(address)
    }

    /// Sends one packet. This never blocks, even on a blocking socket.
    pub fn send(&self, to: LinkAddress, packet: &[u8]) -> io::Result<()> {
        // SAFETY: `packet` and `to` outlive the call, and the lengths passed are their sizes.
        let sent = unsafe {
            libc::sendto(
                self.as_raw_fd(),
                packet.as_ptr().cast(),
                packet.len(),
                libc::MSG_DONTWAIT,
                (&raw const to).cast(),
                ADDRESS_BYTES,
            )
        };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Returns the origin of the next packet, and the packet, cut to the size of `buffer`.
    pub fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<(LinkAddress, &'a [u8])> {
        let mut from = LinkAddress::new(0, 0);
        let mut size = ADDRESS_BYTES;
        // SAFETY: `buffer` and `from` outlive the call, and the lengths passed are their sizes.
        let length = unsafe {
            libc::recvfrom(
                self.as_raw_fd(),
                buffer.as_mut_ptr().cast(),
                buffer.len(),
                0,
                (&raw mut from).cast(),
                &raw mut size,
            )
        };
        let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;
        Ok((from, &buffer[..length]))
    }

    /// Sets a `SOL_PACKET` option. `value` must have the C type that the option takes.
    pub fn set_option<T>(&self, name: c_int, value: &T) -> io::Result<()> {
        set_option(self, libc::SOL_PACKET, name, value)
    }

    /// Joins bound sockets of one interface into a fanout group, which delivers each incoming flow to one of them. A single
    /// socket needs no group.
    pub fn fan_out(sockets: &[impl AsRef<Self>]) -> io::Result<()> {
        let [first, others @ ..] = sockets else { return Ok(()) };
        if others.is_empty() {
            return Ok(());
        }
        let first = first.as_ref();
        let flags = libc::PACKET_FANOUT_HASH | libc::PACKET_FANOUT_FLAG_IGNORE_OUTGOING;
        // The kernel chooses an unused group ID.
        first.set_option(libc::PACKET_FANOUT, &((flags | libc::PACKET_FANOUT_FLAG_UNIQUEID) << 16))?;
        let group = int_option(first, libc::SOL_PACKET, libc::PACKET_FANOUT)?.cast_unsigned() & 0xffff;
        for socket in others {
            socket.as_ref().set_option(libc::PACKET_FANOUT, &(flags << 16 | group))?;
        }
        Ok(())
    }

    /// The number of frames that the kernel has dropped since the last call.
    pub fn take_drops(&self) -> u64 {
        let statistics = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
        get_option(self, libc::SOL_PACKET, libc::PACKET_STATISTICS, statistics)
            .map_or(0, |statistics| statistics.tp_drops.into())
    }

    /// The time of day at which the frame arrived that was last read from the queue. The kernel records such times from the
    /// first call on.
    pub fn last_arrival(&self) -> Option<Timespec> {
        // SAFETY: all-zero is a valid `timespec`.
        let mut arrival: libc::timespec = unsafe { std::mem::zeroed() };
        // SAFETY: this request writes one `timespec`.
        if unsafe { libc::ioctl(self.as_raw_fd(), GET_TIMESTAMP.into(), &raw mut arrival) } < 0 {
            return None;
        }
        Some(Timespec { tv_sec: arrival.tv_sec, tv_nsec: arrival.tv_nsec })
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for PacketSocket {
    #[inline]
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

impl From<PacketSocket> for OwnedFd {
    fn from(socket: PacketSocket) -> Self {
        socket.0.into()
    }
}

impl Framing {
    const fn socket_type(self) -> Type {
        match self {
            Self::WholeFrame => Type::RAW,
            Self::Payload => Type::DGRAM,
        }
    }
}

/// The address of a packet socket, or a packet's destination or origin. It has the layout of `struct sockaddr_ll`.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub struct LinkAddress(libc::sockaddr_ll);

impl LinkAddress {
    /// An address without a MAC address, which is enough for [`Framing::WholeFrame`].
    pub const fn new(interface: u32, ethertype: u16) -> Self {
        Self(libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: ethertype.to_be(),
            sll_ifindex: interface.cast_signed(),
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        })
    }

    /// Adds the destination for the link header that the kernel builds with [`Framing::Payload`].
    pub const fn with_mac(self, Mac([a, b, c, d, e, f]): Mac) -> Self {
        Self(libc::sockaddr_ll { sll_halen: 6, sll_addr: [a, b, c, d, e, f, 0, 0], ..self.0 })
    }

    /// The interface's index.
    pub const fn interface(&self) -> u32 {
        self.0.sll_ifindex.cast_unsigned()
    }

    /// The source MAC address of a received frame.
    pub const fn mac(&self) -> Mac {
        let [a, b, c, d, e, f, ..] = self.0.sll_addr;
        Mac([a, b, c, d, e, f])
    }

    /// Whether a received frame was sent to this host alone, not by broadcast or multicast.
    pub const fn is_unicast(&self) -> bool {
        self.0.sll_pkttype == libc::PACKET_HOST
    }

    /// Whether the interface's frames start with an Ethernet header. Only addresses from the kernel have this information.
    pub const fn is_ethernet(&self) -> bool {
        matches!(self.0.sll_hatype, libc::ARPHRD_ETHER | libc::ARPHRD_LOOPBACK)
    }
}
