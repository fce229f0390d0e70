//! Routes the UDP replies that a server sends through a delivery device.
//!
//! A server that listens on all addresses learns the VIP from `IP_PKTINFO`, and many pass that structure back with the
//! reply. It includes the receiving interface, and IPv4 then sends through that interface whatever the routes say
//! (`ip_route_output_key_hash_rcu` in net/ipv4/route.c). IPv6 takes the interface only as a hint.
//!
//! The reply is sent again from a raw socket, without the interface. Kernel forwarding would do the same, but is
//! subject to the firewall's forward chain, and cannot fragment a datagram that was built for the device's MTU.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd as _;

use etherparse::{IpNumber, Ipv4Slice, UdpHeader};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use super::PLACEHOLDER_ADDRESS;

/// The offset of the checksum in the UDP header (RFC 768).
const CHECKSUM: usize = 6;

/// A server's UDP reply to send, with the fields of its IP header.
#[derive(Debug, PartialEq, Eq)]
struct Reply<'a> {
    source: Ipv4Addr,
    destination: Ipv4Addr,
    tos: u8,
    ttl: u8,
    /// The UDP header and the payload.
    datagram: &'a [u8],
}

/// A control message with its padding (cmsg(3)).
#[repr(C)]
struct Control<T> {
    /// The kernel expects each message at a multiple of the word size. musl's `cmsghdr` is aligned less strictly.
    alignment: [usize; 0],
    header: libc::cmsghdr,
    data: T,
}

/// The `sendmsg` control messages of one UDP reply.
#[repr(C)]
struct Controls(Control<libc::in_pktinfo>, Control<libc::c_int>, Control<libc::c_int>);

#[derive(Debug)]
pub(super) struct ReplyRouter(Socket);

impl ReplyRouter {
    pub(super) fn open() -> io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(Protocol::UDP))?;
        // An unbound raw socket would get a copy of every datagram that the host receives.
        socket.set_freebind_v4(true)?;
        socket.bind(&SocketAddrV4::new(PLACEHOLDER_ADDRESS, 0).into())?;
        Ok(Self(socket))
    }

    /// Sends `packet` by the host's routes if it is a UDP datagram over IPv4, and drops it otherwise.
    pub(super) fn route(&self, packet: &mut [u8]) {
        if let Some(reply) = Reply::of(packet)
            && let Err(error) = self.send(&reply)
        {
            tracing::debug!(client = %reply.destination, %error, "cannot route UDP reply");
        }
    }

    fn send(&self, reply: &Reply<'_>) -> io::Result<()> {
        let to = SockAddr::from(SocketAddrV4::new(reply.destination, 0));
        let source = libc::in_addr { s_addr: reply.source.to_bits().to_be() };
        let info = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: source, ipi_addr: source };
        let mut controls = Controls(
            Control::new(libc::IP_PKTINFO, info),
            Control::new(libc::IP_TOS, reply.tos.into()),
            Control::new(libc::IP_TTL, reply.ttl.into()),
        );
        let mut data = libc::iovec {
            iov_base: reply.datagram.as_ptr().cast_mut().cast(),
            iov_len: reply.datagram.len(),
        };
        // SAFETY: `msghdr` is plain data, for which all zeros are valid.
        let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
        (message.msg_name, message.msg_namelen) = (to.as_ptr().cast_mut().cast(), to.len());
        (message.msg_iov, message.msg_iovlen) = (&raw mut data, 1);
        (message.msg_control, message.msg_controllen) =
            ((&raw mut controls).cast(), size_of::<Controls>() as _);
        // SAFETY: the call only reads. All that `message` points to outlives it, and has the stated size.
        let sent = unsafe { libc::sendmsg(self.0.as_raw_fd(), &raw const message, 0) };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

impl<'a> Reply<'a> {
    /// Parses a packet and completes its checksum, which the kernel may have left to the device.
    fn of(packet: &'a mut [u8]) -> Option<Self> {
        let ip = Ipv4Slice::from_slice(packet).ok()?;
        let header = ip.header();
        if header.protocol() != IpNumber::UDP || header.is_fragmenting_payload() {
            return None;
        }
        let (source, destination) = (header.source(), header.destination());
        let tos = header.dcp().value() << 2 | header.ecn().value();
        // The TTL ends the loop if a route leads back into the device.
        let ttl = header.ttl().checked_sub(1).filter(|ttl| *ttl > 0)?;
        let (udp, payload) = UdpHeader::from_slice(ip.payload().payload).ok()?;
        let checksum = udp.calc_checksum_ipv4_raw(source, destination, payload).ok()?;
        let range = header.slice().len()..usize::from(header.total_len());
        let datagram = packet.get_mut(range)?;
        datagram.get_mut(CHECKSUM..CHECKSUM + 2)?.copy_from_slice(&checksum.to_be_bytes());
        Some(Self { source: source.into(), destination: destination.into(), tos, ttl, datagram })
    }
}

impl<T> Control<T> {
    fn new(kind: libc::c_int, data: T) -> Self {
        // SAFETY: `cmsghdr` is plain data, for which all zeros are valid.
        let mut header: libc::cmsghdr = unsafe { std::mem::zeroed() };
        header.cmsg_len = (size_of::<libc::cmsghdr>() + size_of::<T>()) as _;
        (header.cmsg_level, header.cmsg_type) = (libc::IPPROTO_IP, kind);
        Self { alignment: [], header, data }
    }
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;

    use super::*;

    fn datagram(ttl: u8) -> Vec<u8> {
        let mut packet = Vec::new();
        let builder = PacketBuilder::ipv4([192, 0, 2, 1], [198, 18, 0, 2], ttl).udp(53, 4000);
        builder.write(&mut packet, b"reply").unwrap();
        packet
    }

    #[test]
    fn reply_keeps_its_header_fields_and_gets_a_checksum() {
        let whole = datagram(64);
        let mut offloaded = whole.clone();
        offloaded[1] = 0xba;
        offloaded[20 + CHECKSUM] ^= 0xff;
        let (source, destination) = ([192, 0, 2, 1].into(), [198, 18, 0, 2].into());
        let expected = Reply { source, destination, tos: 0xba, ttl: 63, datagram: &whole[20..] };
        assert_eq!(Reply::of(&mut offloaded), Some(expected));
    }

    #[test]
    fn other_packets_are_dropped() {
        assert_eq!(Reply::of(&mut datagram(1)), None);
        // Turn the packet into IPv6, into a fragment and into TCP.
        for (offset, value) in [(0, 0x65), (6, 0x20), (9, 6)] {
            let mut packet = datagram(64);
            packet[offset] = value;
            assert_eq!(Reply::of(&mut packet), None, "byte {offset}");
        }
        let mut packet = datagram(64);
        for length in 0..packet.len() {
            assert_eq!(Reply::of(&mut packet[..length]), None);
        }
    }
}
