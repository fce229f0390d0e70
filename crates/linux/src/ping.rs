//! ICMP and ICMPv6 echo (RFC 792, RFC 4443 §4).
//!
//! A ping can take two paths. [`routed_socket`] sends an [`echo_request`] by the host's routes and through its firewall.
//! [`PingSocket`] sends a [`Ping`] to a chosen next hop, and receives the reply before the firewall does.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::IpAddr;

use socket2::{Domain, Protocol, Socket, Type};

use crate::classic_bpf::{JEQ, LD_B_ABS, RET, instruction};
use crate::ip_packet::{self, checksum, header_bytes, icmp_of};
use crate::{Family, Framing, LinkAddress, Mac, PacketSocket, attach_filter, set_option};

const ETHERNET_BYTES: usize = 14;

/// The headers of a ping fit into this many bytes.
const FRAME_BYTES: usize = 128;

/// Builds an echo request of at least `length` bytes. `body` has the identifier, the sequence number and any data. The
/// ICMPv6 checksum lacks the pseudo-header, which a raw socket (RFC 3542 §3.1) or [`ip_packet::packet`] adds.
pub fn echo_request(family: Family, body: &[u8], length: usize) -> Vec<u8> {
    let echo_request = match family {
        Family::V4 => 8,
        Family::V6 => 128,
    };
    let mut message = [&[echo_request, 0, 0, 0], body].concat();
    let sum = checksum(&message);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    message.resize(length.max(message.len()), 0);
    message
}

/// Returns the body of an ICMP or ICMPv6 message, if it is an echo reply.
pub fn echo_reply_body(family: Family, message: &[u8]) -> Option<&[u8]> {
    let echo_reply = match family {
        Family::V4 => 0,
        Family::V6 => 129,
    };
    message.get(4..).filter(|_| message[0] == echo_reply)
}

/// Opens a non-blocking raw ICMP or ICMPv6 socket that never fragments.
pub fn routed_socket(family: Family) -> io::Result<Socket> {
    let (domain, protocol, level, option) = match family {
        Family::V4 => (Domain::IPV4, Protocol::ICMPV4, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER),
        Family::V6 => (Domain::IPV6, Protocol::ICMPV6, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER),
    };
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?;
    set_option(&socket, level, option, &libc::IP_PMTUDISC_DO)?;
    Ok(socket)
}

/// Sends pings as Ethernet frames, and receives the ICMP and ICMPv6 frames of all interfaces. It never blocks.
///
/// The kernel runs its filters on every IP packet of the host, so open it only while it is needed.
#[derive(Debug)]
pub struct PingSocket {
    ipv4: PacketSocket,
    ipv6: PacketSocket,
}

impl PingSocket {
    /// Opens the socket in the calling thread's network namespace.
    pub fn open() -> io::Result<Self> {
        // The offset is that of the IPv4 protocol or the IPv6 next header in an untagged frame.
        let open = |ethertype: libc::c_int, offset, protocol: libc::c_int| {
            let socket = PacketSocket::listen(Framing::WholeFrame, ethertype as u16)?;
            let filter = [
                instruction(LD_B_ABS, 0, 0, offset),
                instruction(JEQ, 0, 1, protocol.cast_unsigned()),
                instruction(RET, 0, 0, u32::MAX),
                instruction(RET, 0, 0, 0),
            ];
            attach_filter(&socket, &filter).map(|()| socket)
        };
        Ok(Self {
            ipv4: open(libc::ETH_P_IP, 23, libc::IPPROTO_ICMP)?,
            ipv6: open(libc::ETH_P_IPV6, 20, libc::IPPROTO_ICMPV6)?,
        })
    }

    /// Sends `ping` on an interface, in a frame with these MAC addresses.
    pub fn send(&self, ping: &Ping, interface: u32, from: Mac, to: Mac) -> io::Result<()> {
        let frame = ping.frame(from, to).ok_or(io::ErrorKind::InvalidInput)?;
        let socket = if ping.target.is_ipv4() { &self.ipv4 } else { &self.ipv6 };
        socket.send(LinkAddress::new(interface, ip_packet::ethertype(&frame[ETHERNET_BYTES..])), &frame)
    }

    /// Returns the beginnings of the frames that have arrived: up to `limit` for IPv4, and as many for IPv6.
    pub fn receive(&self, limit: usize) -> [Vec<Vec<u8>>; 2] {
        [&self.ipv4, &self.ipv6].map(|socket| {
            let receive = || Some(socket.receive(&mut [0; FRAME_BYTES]).ok()?.1.to_vec());
            std::iter::from_fn(receive).take(limit).collect()
        })
    }
}

/// An echo request whose reply shows whether a kernel has answered it.
///
/// A kernel builds a new IP header for its reply. A program that *reflects* the request, by rewriting it in place, keeps
/// the IPv4 identification or the IPv6 flow label.
#[derive(Clone, Copy, Debug)]
pub struct Ping {
    source: IpAddr,
    target: IpAddr,
    /// The identification or the flow label. It is random, and never 0, which kernels use.
    mark: [u8; 2],
}

impl Ping {
    /// Creates a ping with a new mark.
    pub fn new(source: IpAddr, target: IpAddr) -> Self {
        let [high, low, ..] = RandomState::new().hash_one(target).to_be_bytes();
        Self { source, target, mark: [high | 0x80, low] }
    }

    /// The address that is pinged.
    pub const fn target(&self) -> IpAddr {
        self.target
    }

    /// Builds the frame, unless the addresses are of different families.
    pub fn frame(&self, from: Mac, to: Mac) -> Option<Vec<u8>> {
        let [high, low] = self.mark;
        // The identifier repeats the mark, and the sequence number is 0.
        let message = echo_request(Family::of(self.target), &[high, low, 0, 0], 0);
        let packet = ip_packet::packet(self.source, self.target, icmp_of(self.target), self.mark, message)?;
        let ethertype = ip_packet::ethertype(&packet).to_be_bytes();
        Some([&to.0[..], &from.0, &ethertype, &packet].concat())
    }

    /// Returns the IP source address of a frame.
    pub fn sender(frame: &[u8]) -> Option<IpAddr> {
        let packet = frame.get(ETHERNET_BYTES..)?;
        Some(match packet.first()? >> 4 {
            4 => IpAddr::from(*packet.get(12..)?.first_chunk::<4>()?),
            _ => IpAddr::from(*packet.get(8..)?.first_chunk::<16>()?),
        })
    }

    /// Returns true if `frame`, which carries ICMP or ICMPv6, is any host's reply to this ping.
    pub fn is_answered_in(&self, frame: &[u8]) -> bool {
        let body = frame
            .get(ETHERNET_BYTES + header_bytes(self.target.is_ipv6())..)
            .and_then(|message| echo_reply_body(Family::of(self.target), message));
        Self::sender(frame) == Some(self.target) && body.is_some_and(|body| body.starts_with(&self.mark))
    }

    /// Returns true if `frame`, which carries ICMP or ICMPv6, is a reply that reflects this ping.
    pub fn is_reflected_in(&self, frame: &[u8]) -> bool {
        self.is_answered_in(frame) && has(frame, if self.target.is_ipv4() { 4 } else { 2 }, &self.mark)
    }
}

/// Returns true if the frame has `bytes` at this offset from its IP header.
fn has(frame: &[u8], offset: usize, bytes: &[u8]) -> bool {
    frame.get(ETHERNET_BYTES + offset..).is_some_and(|rest| rest.starts_with(bytes))
}
