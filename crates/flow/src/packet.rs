//! Packet parsing, limited to the fields that a load balancer needs.
//!
//! [`parse`] reads a frame through a [`Reader`] and returns a [`Packet`], or a [`ParseError`] with a [`Reason`].

mod parse;
mod reader;
#[cfg(test)]
pub(crate) mod test_packets;
#[cfg(test)]
mod tests;

pub(crate) use parse::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, quoted_ports_offset};
pub use parse::{ParseError, Reason, parse, parse_plain};
pub use reader::{Frame, FrameBuf, HEADROOM, Reader};

use crate::key::FlowKey;

/// The first header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Link {
    /// An Ethernet header, with up to two VLAN tags.
    Ethernet,
    /// The IP header, without a link-layer header.
    Ip,
}

/// Bits of a TCP header's flags byte (RFC 9293 §3.1).
pub mod tcp_flags {
    /// No more data from the sender.
    pub const FIN: u8 = 1;
    /// Synchronise sequence numbers.
    pub const SYN: u8 = 2;
    /// Reset the connection.
    pub const RST: u8 = 4;
    /// Push: deliver the data without waiting for more.
    pub const PSH: u8 = 8;
    /// The acknowledgment number is valid.
    pub const ACK: u8 = 16;
    /// The urgent pointer is valid.
    pub const URG: u8 = 32;
    /// ECN echo (RFC 3168).
    pub const ECE: u8 = 64;
    /// Congestion window reduced (RFC 3168).
    pub const CWR: u8 = 128;
}

/// The part of an IP datagram that a packet carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Fragment {
    /// The whole datagram. This includes an IPv6 "atomic fragment" (RFC 6946).
    Whole,
    /// The first fragment, which has the ports.
    First {
        /// Identification: 16 bits in IPv4, 32 in IPv6.
        id: u32,
    },
    /// Any other fragment, which has no ports.
    Later {
        /// Identification: 16 bits in IPv4, 32 in IPv6.
        id: u32,
    },
}

/// The classes of packets that the decision distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PacketKind {
    /// TCP with SYN and without ACK: a new connection.
    TcpSyn,
    /// Any other TCP segment.
    Tcp {
        /// Bits of [`tcp_flags`].
        flags: u8,
    },
    /// A UDP datagram, or its first fragment.
    Datagram,
    /// An ICMP or ICMPv6 error. The key is that of the flow it refers to. The quoted packet went from the service to
    /// the client, so the key has its source and destination swapped.
    IcmpError,
    /// An unfragmented ICMP or ICMPv6 echo request.
    EchoRequest,
    /// A fragment that is not the first: only addresses and protocol are known.
    LaterFragment,
    /// ICMPv6 types 133 to 137 (RFC 4861). These always go to the kernel, whatever their destination.
    NeighbourDiscovery,
    /// A packet that belongs to no flow. The key has its protocol number.
    Other,
}

/// The result of [`parse`]. Offsets are relative to the start of the frame, and are valid until the frame's head moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet {
    /// The flow, with zeros for unknown ports. For [`PacketKind::IcmpError`] it is the flow that the error refers to.
    pub key: FlowKey,
    /// The packet's class.
    pub kind: PacketKind,
    /// The part of the IP datagram that the packet carries.
    pub fragment: Fragment,
    /// The TCP sequence number, or that of the segment which an ICMP error quotes. Otherwise 0.
    pub tcp_sequence: u32,
    /// The TCP acknowledgment number, or 0 for other protocols. Valid only with [`tcp_flags::ACK`].
    pub tcp_acknowledgment: u32,
    /// The offset of the IP header: 0, 14, 18 or 22.
    pub l3_offset: u16,
    /// The length of the IP packet in bytes, according to its header. The frame may be longer because of padding, but
    /// not shorter.
    pub l3_length: u16,
    /// The offset of the first byte after the IP headers, which is normally the transport header.
    pub l4_offset: u16,
    /// Bytes from `l4_offset` to the end of the IP packet.
    pub l4_length: u16,
    /// The number of bytes after the TCP, UDP or ICMP header. Equals `l4_length` if there is no such header.
    pub payload_length: u16,
    /// Time to live, or hop limit.
    pub ttl: u8,
    /// Type of service, or traffic class: DSCP in the high six bits, ECN in the low two.
    pub tos: u8,
    /// The DF bit of IPv4. Always true for IPv6, whose routers never fragment.
    pub dont_fragment: bool,
    /// The packet is an ICMP error that declares the destination of a TCP segment unreachable or prohibited, and quotes its
    /// sequence number.
    pub is_rejection: bool,
}

impl Packet {
    /// A synthetic packet without a frame: unfragmented, and with all lengths zero.
    pub const fn bare(key: FlowKey, kind: PacketKind) -> Self {
        Self {
            key,
            kind,
            fragment: Fragment::Whole,
            tcp_sequence: 0,
            tcp_acknowledgment: 0,
            l3_offset: 0,
            l3_length: 0,
            l4_offset: 0,
            l4_length: 0,
            payload_length: 0,
            ttl: 64,
            tos: 0,
            dont_fragment: true,
            is_rejection: false,
        }
    }

    /// The offset of the first byte after the TCP, UDP or ICMP header.
    #[inline(always)]
    pub const fn payload_offset(&self) -> u16 {
        self.l4_offset.wrapping_add(self.l4_length).wrapping_sub(self.payload_length)
    }

    /// The flags of a TCP segment, or 0 for other protocols.
    #[inline(always)]
    pub const fn tcp_flags(&self) -> u8 {
        match self.kind {
            PacketKind::TcpSyn => tcp_flags::SYN,
            PacketKind::Tcp { flags } => flags,
            _ => 0,
        }
    }

    /// The key whose row brings all fragments of a datagram to one member, or `None` if the packet is not a fragment.
    ///
    /// The identification replaces the ports, so that every row function includes it. The key may equal that of a real
    /// flow, so it must never be used in the flow table.
    ///
    /// Addresses and identification alone identify an IPv6 datagram (RFC 8200 §4.5). The key's protocol is then 0,
    /// because only the first fragment shows which protocol follows the extension headers.
    #[inline(always)]
    pub const fn fragment_key(&self) -> Option<FlowKey> {
        let id = match self.fragment {
            Fragment::Whole => return None,
            Fragment::First { id } | Fragment::Later { id } => id,
        };
        let [a, b, c, d] = id.to_be_bytes();
        Some(FlowKey {
            source_port: [a, b],
            destination_port: [c, d],
            protocol: if self.key.family == 4 { self.key.protocol } else { 0 },
            ..self.key
        })
    }
}
