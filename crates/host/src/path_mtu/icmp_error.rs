//! Parses ICMP "fragmentation needed" and "packet too big" errors, and checks that they can refer to this member's
//! packets.
//!
//! Anyone can forge such an error. The quoted packet must therefore look like one that this member sends, go to one of
//! its destinations, and exceed the reported MTU (RFC 5927 §4 and §7). IPv4 routers need to quote only eight bytes
//! after the IP header (RFC 792), so nothing beyond that can be checked.

use std::net::IpAddr;

use etherparse::icmpv4::DestUnreachableHeader::FragmentationNeeded;
use etherparse::{
    Icmpv4Type, Icmpv6Slice, Icmpv6Type, IpNumber, LaxNetSlice, LaxSlicedPacket, TransportSlice,
};
use phalanx_control::{Destination, Destinations};
use phalanx_flow::{BackendId, Method, checksum};

/// Lower IPv4 MTUs are raised to this value, so that a forged error cannot force tiny packets. Linux uses the same
/// bound (`ip_rt_min_pmtu` in `net/ipv4/route.c`).
const MIN_MTU_V4: u16 = 552;

/// The minimum IPv6 MTU. An error that reports less must be ignored (RFC 8201 §4).
const MIN_MTU_V6: u16 = 1280;

/// Common MTUs, largest first, for old routers that do not report the next hop's MTU (RFC 1191 §7.1).
const PLATEAUS: [u16; 8] = [65_535, 32_000, 17_914, 8_166, 4_352, 2_002, 1_492, 1_006];

/// The lowest UDP source port of this member's tunnels ([`phalanx_flow::encap::source_port`]).
const FIRST_SOURCE_PORT: u16 = 0xc000;

/// The payload that follows the outer IP header of a quoted packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotedPayload {
    /// The tunnel carried an IP packet (method `ipip`).
    Packet,
    /// The packet was UDP to this port: a GUE tunnel, or a hand-off between members.
    Udp(u16),
}

/// A router's report that a packet exceeded the path MTU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooBig {
    /// The source address of the packet that the ICMP error quotes.
    pub source: IpAddr,
    /// The destination address of the packet that the ICMP error quotes.
    pub destination: IpAddr,
    /// The payload type of the packet that the ICMP error quotes.
    pub carried: QuotedPayload,
    /// The path MTU that the ICMP error reports, in bytes.
    pub mtu: u16,
}

impl TooBig {
    /// Parses an ICMPv4 message as read from a raw socket, which includes the IP header (raw(7)).
    pub fn read_v4(message: &[u8]) -> Option<Self> {
        let message = LaxSlicedPacket::from_ip(message).ok()?;
        let Some(TransportSlice::Icmpv4(icmp)) = message.transport else { return None };
        let Icmpv4Type::DestinationUnreachable(FragmentationNeeded { next_hop_mtu }) = icmp.icmp_type()
        else {
            return None;
        };
        // The kernel delivers the message to raw sockets before it verifies the checksum.
        let intact = checksum::finish(checksum::of_slice(icmp.slice())) == 0;
        intact.then(|| Self::of_quote(icmp.payload(), next_hop_mtu)).flatten()
    }

    /// Parses an ICMPv6 message as read from a raw socket, which strips the IP header and verifies the checksum
    /// (ipv6(7), RFC 3542 §3.1).
    pub fn read_v6(message: &[u8]) -> Option<Self> {
        let icmp = Icmpv6Slice::from_slice(message).ok()?;
        let Icmpv6Type::PacketTooBig { mtu } = icmp.icmp_type() else { return None };
        Self::of_quote(icmp.payload(), u16::try_from(mtu).ok()?)
    }

    fn of_quote(quote: &[u8], mtu: u16) -> Option<Self> {
        let quote = LaxSlicedPacket::from_ip(quote).ok()?;
        let (source, destination, length, least): (IpAddr, IpAddr, u16, u16) = match quote.net.as_ref()? {
            LaxNetSlice::Ipv4(ip) => {
                let header = ip.header();
                let length = header.total_len();
                // Routers send "fragmentation needed" only for packets with the DF bit.
                header.dont_fragment().then_some(())?;
                (header.source_addr().into(), header.destination_addr().into(), length, MIN_MTU_V4)
            }
            LaxNetSlice::Ipv6(ip) => {
                let header = ip.header();
                let length = header.payload_length().saturating_add(40);
                (header.source_addr().into(), header.destination_addr().into(), length, MIN_MTU_V6)
            }
            LaxNetSlice::Arp(_) => return None,
        };
        let mtu = match mtu {
            0 => PLATEAUS.into_iter().find(|plateau| *plateau < length).unwrap_or(MIN_MTU_V4),
            reported => reported,
        };
        let payload = quote.ip_payload()?;
        let carried = match payload.ip_number {
            IpNumber::IPV4 | IpNumber::IPV6 => QuotedPayload::Packet,
            IpNumber::UDP => {
                let [s0, s1, d0, d1] = *payload.payload.first_chunk::<4>()?;
                (u16::from_be_bytes([s0, s1]) >= FIRST_SOURCE_PORT).then_some(())?;
                QuotedPayload::Udp(u16::from_be_bytes([d0, d1]))
            }
            _ => return None,
        };
        let possible = length > mtu && (source.is_ipv4() || mtu >= least);
        possible.then_some(Self { source, destination, carried, mtu: mtu.max(least) })
    }

    /// Returns true if a member at `local` sends packets like the quoted one to one of `destinations`. All members
    /// receive hand-offs on `handoff_port`. A destination's own source address takes precedence over `local`.
    pub fn matches_sent_packet(&self, local: IpAddr, handoff_port: u16, destinations: &Destinations) -> bool {
        let carried = |to: &Destination| match to.backend {
            None => Some(QuotedPayload::Udp(handoff_port)),
            Some(backend) => payload_to(&backend),
        };
        let mut all = destinations.members.iter().chain(&destinations.backends);
        all.any(|to| {
            (to.source.unwrap_or(local), to.address) == (self.source, self.destination)
                && carried(to) == Some(self.carried)
        })
    }
}

/// Returns the payload type of packets to a backend. Returns `None` without a tunnel, where a router's
/// report reaches the client.
fn payload_to(backend: &BackendId) -> Option<QuotedPayload> {
    match Method::from_u8(backend.method)? {
        Method::L2 | Method::Nat | Method::Snat => None,
        Method::IpIp => Some(QuotedPayload::Packet),
        Method::Gue => Some(QuotedPayload::Udp(u16::from_be_bytes(backend.port))),
    }
}

#[cfg(test)]
mod tests;
