//! Reads what a router says of a packet that was too big for its next link, and judges whether it can be about one of ours.
//!
//! Anybody can send such a message. What it quotes must be a packet as this member sends them, to somebody whom it sends to, and larger
//! than what is claimed to fit (RFC 5927 §4 and §7). Over IPv4 routers need quote only eight bytes behind the header (RFC 792), so that
//! nothing further in can be asked for.

use std::net::IpAddr;

use etherparse::icmpv4::DestUnreachableHeader::FragmentationNeeded;
use etherparse::{
    Icmpv4Type, Icmpv6Slice, Icmpv6Type, IpNumber, LaxNetSlice, LaxSlicedPacket, TransportSlice,
};
use phalanx_control::{Destination, Destinations};
use phalanx_flow::{BackendId, Method, checksum};

/// The least that is believed of IPv4: the Linux kernel's own bound (`ip_rt_min_pmtu` in `net/ipv4/route.c`), so that a forged message
/// cannot make packets as small as it likes.
const LEAST_V4: u16 = 552;

/// IPv6 has no link that takes less, and a message that says so is to be ignored (RFC 8201 §4).
const LEAST_V6: u16 = 1280;

/// What old routers, which do not say what fits, may mean: usual MTUs (RFC 1191 §7.1), largest first.
const PLATEAUS: [u16; 8] = [65_535, 32_000, 17_914, 8_166, 4_352, 2_002, 1_492, 1_006];

/// Where the source ports of our tunnels begin ([`phalanx_flow::encap::source_port`]).
const FIRST_SOURCE_PORT: u16 = 0xc000;

/// What stands right behind the outer IP header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Carried {
    /// A packet (`ipip`).
    Packet,
    /// UDP to this port (`gue`, hand-offs).
    Udp(u16),
}

/// A packet was too big for the path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooBig {
    /// Who is said to have sent the packet.
    pub source: IpAddr,
    /// Where it went.
    pub destination: IpAddr,
    /// What was in it.
    pub carried: Carried,
    /// The largest packet that fits, in bytes.
    pub mtu: u16,
}

impl TooBig {
    /// Reads an ICMP message of IPv4, as a raw socket gives it: with the IP header in front (raw(7)).
    pub fn read_v4(message: &[u8]) -> Option<Self> {
        let message = LaxSlicedPacket::from_ip(message).ok()?;
        let Some(TransportSlice::Icmpv4(icmp)) = message.transport else { return None };
        let Icmpv4Type::DestinationUnreachable(FragmentationNeeded { next_hop_mtu }) = icmp.icmp_type()
        else {
            return None;
        };
        // The kernel gives the message to raw sockets before it looks at the checksum.
        let intact = checksum::finish(checksum::of_slice(icmp.slice())) == 0;
        intact.then(|| Self::of_quote(icmp.payload(), next_hop_mtu)).flatten()
    }

    /// Reads an ICMPv6 message, as a raw socket gives it: without the IP header, and with its checksum found right (ipv6(7), RFC 3542 §3.1).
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
                // Nobody complains of what may be fragmented.
                header.dont_fragment().then_some(())?;
                (header.source_addr().into(), header.destination_addr().into(), length, LEAST_V4)
            }
            LaxNetSlice::Ipv6(ip) => {
                let header = ip.header();
                let length = header.payload_length().saturating_add(40);
                (header.source_addr().into(), header.destination_addr().into(), length, LEAST_V6)
            }
            LaxNetSlice::Arp(_) => return None,
        };
        let mtu = match mtu {
            0 => PLATEAUS.into_iter().find(|plateau| *plateau < length).unwrap_or(LEAST_V4),
            said => said,
        };
        let payload = quote.ip_payload()?;
        let carried = match payload.ip_number {
            IpNumber::IPV4 | IpNumber::IPV6 => Carried::Packet,
            IpNumber::UDP => {
                let [s0, s1, d0, d1] = *payload.payload.first_chunk::<4>()?;
                (u16::from_be_bytes([s0, s1]) >= FIRST_SOURCE_PORT).then_some(())?;
                Carried::Udp(u16::from_be_bytes([d0, d1]))
            }
            _ => return None,
        };
        let possible = length > mtu && (source.is_ipv4() || mtu >= least);
        possible.then_some(Self { source, destination, carried, mtu: mtu.max(least) })
    }

    /// Whether a member at `local`, which takes hand-offs on `handoff_port` as all do, sends such packets to one of these.
    /// A destination's own source address takes precedence over `local`.
    pub fn is_of(&self, local: IpAddr, handoff_port: u16, destinations: &Destinations) -> bool {
        let carried = |to: &Destination| match to.backend {
            None => Some(Carried::Udp(handoff_port)),
            Some(backend) => carried_to(&backend),
        };
        let mut all = destinations.members.iter().chain(&destinations.backends);
        all.any(|to| {
            (to.source.unwrap_or(local), to.address) == (self.source, self.destination)
                && carried(to) == Some(self.carried)
        })
    }
}

/// What packets to a backend carry; `None` if they are the client's own, of which routers tell the client.
fn carried_to(backend: &BackendId) -> Option<Carried> {
    match Method::from_u8(backend.method)? {
        Method::L2 => None,
        Method::IpIp => Some(Carried::Packet),
        Method::Gue => Some(Carried::Udp(u16::from_be_bytes(backend.port))),
    }
}

#[cfg(test)]
mod tests;
