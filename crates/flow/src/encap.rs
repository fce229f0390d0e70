//! Rewrites a packet for transmission: to a backend, to another member, or back to the client.
//!
//! All functions rewrite the frame in place. They check the size before they change anything, so after
//! [`EncapError::TooBig`] the frame can still be passed to [`too_big`].

mod decapsulate;
mod hand_off;
mod headers;
mod icmp;
#[cfg(test)]
mod tests;

pub use decapsulate::{DecapError, open, parse_inner};
pub use hand_off::{
    GENEVE_LENGTH, GENEVE_PORT, HandOffError, HandOffFlags, HandOffHeader, hand_off_bytes, parse_hand_off,
};
pub use icmp::{
    BareSegment, IcmpError, ReplyError, bare_segment_length, echo_reply, icmp_error, tcp_reset, too_big,
    write_bare_segment,
};

use crate::Method;
use crate::checksum;
use crate::key::UDP;
use crate::nat::{self, Checksum, Endpoint, Side};
use crate::packet::{Frame, Packet};

/// Length of an Ethernet header in bytes.
pub(crate) const ETHERNET: usize = 14;
const UDP_LENGTH: usize = 8;
/// IP protocol numbers of an IPv4 or IPv6 packet inside another (RFC 2003, RFC 2473, RFC 4213).
const IPV4_INSIDE: u8 = 4;
const IPV6_INSIDE: u8 = 41;

/// The MAC addresses of an outgoing frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct LinkHeader {
    /// The MAC address of the egress interface.
    pub source: [u8; 6],
    /// The MAC address of the next hop.
    pub destination: [u8; 6],
}

/// Whether outer UDP headers carry a checksum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum UdpChecksum {
    /// No checksum, since the inner packet has its own. RFC 768 allows this over IPv4. RFC 6935 §5 allows it for
    /// tunnels over IPv6, under the conditions of RFC 6936 §4. The receiver must accept it, as a Linux FOU or GUE port
    /// does (`net/ipv4/fou_core.c` never sets `use_udp6_rx_checksums`).
    #[default]
    Zero,
    /// A checksum over the whole packet, which requires reading all of it.
    Full,
}

/// The outer headers of a tunnel packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outer {
    /// The forwarding method. [`hand_off`] ignores it.
    pub method: Method,
    /// The family of both addresses, 4 or 6.
    pub family: u8,
    /// This member's address, IPv4-mapped for IPv4.
    pub source: [u8; 16],
    /// The address of the backend or member, IPv4-mapped for IPv4.
    pub destination: [u8; 16],
    /// UDP source port, 49,152 to 65,535: see [`source_port`].
    pub source_port: u16,
    /// The port of the decapsulator, of a NAT backend, or of the member ([`GENEVE_PORT`]).
    pub destination_port: u16,
    /// The IPv6 flow label, in the low 20 bits. It lets routers apply ECMP to tunnel packets (RFC 6438).
    pub flow_label: u32,
    /// The IPv4 identification, used only if DF is clear (RFC 6864 §4.1).
    pub identification: u16,
    /// The DF bit of IPv4. Clear it only if the outer packet is to be fragmented.
    pub dont_fragment: bool,
    /// The TTL or hop limit. RFC 1700 recommends 64.
    pub ttl: u8,
    /// Selects whether the outer UDP header has a checksum.
    pub checksum: UdpChecksum,
}

impl Outer {
    /// Default headers for a flow with this hash: DF set, a TTL of 64 and no UDP checksum. IPv4 addresses are passed
    /// IPv4-mapped.
    #[inline(always)]
    pub const fn new(
        method: Method,
        family: u8,
        source: [u8; 16],
        destination: [u8; 16],
        destination_port: u16,
        flow_hash: u64,
    ) -> Self {
        Self {
            method,
            family,
            source,
            destination,
            source_port: source_port(flow_hash),
            destination_port,
            flow_label: (flow_hash >> 32) as u32 & 0xf_ffff,
            identification: 0,
            dont_fragment: true,
            ttl: 64,
            checksum: UdpChecksum::Zero,
        }
    }
}

/// The reason why a packet could not be encapsulated. The frame is unchanged, except that it is unusable after
/// `NoRoom`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EncapError {
    /// The packet exceeds the path MTU.
    TooBig {
        /// The largest IP packet that would fit, in bytes. This is the MTU to report to the client.
        mtu: u16,
    },
    /// The packet's TTL is 1 or 0.
    TtlExpired,
    /// Not enough headroom, or the packet is not in the frame.
    NoRoom,
}

/// Bytes that `method` adds to an IP packet when the outer addresses are of `family`.
#[inline(always)]
pub const fn overhead(method: Method, family: u8) -> u16 {
    match method {
        Method::L2 | Method::Nat | Method::Snat => 0,
        Method::IpIp => ip_length(family) as u16,
        Method::Gue => ip_length(family).wrapping_add(UDP_LENGTH) as u16,
    }
}

/// Bytes that a hand-off adds to an IP packet when the members' addresses are of `family`: 68 or 88.
#[inline(always)]
pub const fn hand_off_overhead(family: u8) -> u16 {
    ip_length(family).wrapping_add(UDP_LENGTH).wrapping_add(GENEVE_LENGTH) as u16
}

const _: () = assert!(
    ETHERNET + hand_off_overhead(6) as usize <= crate::packet::HEADROOM,
    "the headroom must suffice for a bare IP packet"
);

#[inline(always)]
const fn ip_length(family: u8) -> usize {
    if family == 4 { 20 } else { 40 }
}

/// The outer UDP source port for a flow with this hash, 49,152 to 65,535 (RFC 6335 §6). It uses bits that do not select
/// the row.
#[inline(always)]
pub const fn source_port(flow_hash: u64) -> u16 {
    0xc000 | (flow_hash >> 32) as u16 & 0x3fff
}

/// The number of shares in which flows are spread over the routers that lead to one destination.
pub const ECMP_BUCKETS: u32 = 16;

/// Returns a flow's share of [`ECMP_BUCKETS`].
#[inline(always)]
pub const fn ecmp_bucket(flow_hash: u64) -> u32 {
    (flow_hash >> 32) as u32 & (ECMP_BUCKETS - 1)
}

/// Prepares a packet for its backend: decrements the TTL, encapsulates it by `outer.method`, and adds the Ethernet
/// header `link` without VLAN tags. `mtu` is the path MTU, in bytes of IP packet.
///
/// The type of service is copied to the outer header: DSCP as in the uniform model of RFC 2983, and ECN as in the
/// normal mode of RFC 6040 §4.1.
///
/// With [`Method::Nat`] this is [`nat::forward`] for a complete checksum, which refuses ICMP errors. With
/// [`Method::Snat`] the caller must have translated the source.
#[inline(always)]
pub fn encapsulate<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    outer: &Outer,
    mtu: u16,
    link: &LinkHeader,
) -> Result<(), EncapError> {
    match outer.method {
        Method::L2 => forward_l2(frame, packet, mtu, link),
        Method::IpIp => wrap(frame, packet, outer, Layer::Ip, mtu, link),
        Method::Gue => wrap(frame, packet, outer, Layer::Udp, mtu, link),
        Method::Nat | Method::Snat if outer.family != packet.key.family => Err(EncapError::NoRoom),
        Method::Nat | Method::Snat => {
            let backend = Endpoint { address: outer.destination, port: outer.destination_port.to_be_bytes() };
            nat::forward(frame, packet, Side::Destination, &backend, Checksum::Complete, mtu, link)
        }
    }
}

/// Whether the packet passes the MTU and TTL checks of [`encapsulate`].
#[inline(always)]
pub const fn is_forwardable(packet: &Packet, method: Method, family: u8, mtu: u16) -> bool {
    fits(packet, overhead(method, family), mtu) && packet.ttl > 1
}

/// Whether the packet is no larger than `mtu` with `added` bytes in front.
#[inline(always)]
const fn fits(packet: &Packet, added: u16, mtu: u16) -> bool {
    (packet.l3_length as u32).wrapping_add(added as u32) <= mtu as u32
}

/// Prepares a packet for a backend on the same segment: decrements the TTL and rewrites the MAC addresses.
#[inline(always)]
pub fn forward_l2<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    mtu: u16,
    link: &LinkHeader,
) -> Result<(), EncapError> {
    check_mtu_and_ttl(packet, mtu)?;
    expand_head(frame, packet, 0)?;
    decrement_ttl(frame, packet.key.family, ETHERNET)?;
    headers::ethernet(frame, link, packet.key.family)
}

/// The checks of a router before it forwards a packet without encapsulation.
#[inline(always)]
pub const fn check_mtu_and_ttl(packet: &Packet, mtu: u16) -> Result<(), EncapError> {
    if packet.l3_length > mtu {
        return Err(EncapError::TooBig { mtu });
    }
    if packet.ttl <= 1 {
        return Err(EncapError::TtlExpired);
    }
    Ok(())
}

/// Encapsulates a packet in Geneve over UDP, for a hand-off to another member.
///
/// The inner packet is unchanged. Only the member that forwards it decrements its TTL, so the path has the same length
/// whichever member received it. The hop count prevents loops.
#[inline(always)]
pub fn hand_off<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    header: &HandOffHeader,
    outer: &Outer,
    mtu: u16,
    link: &LinkHeader,
) -> Result<(), EncapError> {
    wrap(frame, packet, outer, Layer::HandOff(header), mtu, link)
}

/// Decrements the TTL of the IP packet at `l3_offset`, and updates its checksum (RFC 1624).
#[inline(always)]
pub fn decrement_ttl<F: Frame>(frame: &mut F, family: u8, l3_offset: usize) -> Result<(), EncapError> {
    if family == 4 {
        let at = l3_offset.wrapping_add(8);
        let Some([ttl, protocol, c0, c1]) = frame.read::<4>(at) else { return Err(EncapError::NoRoom) };
        if ttl <= 1 {
            return Err(EncapError::TtlExpired);
        }
        let lower = ttl.wrapping_sub(1);
        let [c0, c1] = checksum::with_lower_ttl([c0, c1]);
        written(frame.write(at, [lower, protocol, c0, c1]))
    } else {
        let at = l3_offset.wrapping_add(7);
        let Some([hop_limit]) = frame.read::<1>(at) else { return Err(EncapError::NoRoom) };
        if hop_limit <= 1 {
            return Err(EncapError::TtlExpired);
        }
        written(frame.write(at, [hop_limit.wrapping_sub(1)]))
    }
}

/// The headers between the outer IP header and the inner packet.
#[derive(Clone, Copy)]
enum Layer<'a> {
    Ip,
    Udp,
    HandOff(&'a HandOffHeader),
}

#[inline(always)]
fn wrap<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    outer: &Outer,
    layer: Layer<'_>,
    mtu: u16,
    link: &LinkHeader,
) -> Result<(), EncapError> {
    let ip = ip_length(outer.family);
    let (added, protocol) = match layer {
        Layer::Ip if packet.key.family == 4 => (ip, IPV4_INSIDE),
        Layer::Ip => (ip, IPV6_INSIDE),
        Layer::Udp => (ip.wrapping_add(UDP_LENGTH), UDP),
        Layer::HandOff(_) => (ip.wrapping_add(UDP_LENGTH).wrapping_add(GENEVE_LENGTH), UDP),
    };
    if !fits(packet, added as u16, mtu) {
        return Err(EncapError::TooBig { mtu: mtu.saturating_sub(added as u16) });
    }
    let forwarded = !matches!(layer, Layer::HandOff(_));
    if forwarded && packet.ttl <= 1 {
        return Err(EncapError::TtlExpired);
    }
    expand_head(frame, packet, added)?;
    let inner = ETHERNET.wrapping_add(added);
    if forwarded {
        decrement_ttl(frame, packet.key.family, inner)?;
    }
    // This cannot overflow: the sum is at most the MTU, which has 16 bits.
    let total = packet.l3_length.wrapping_add(added as u16);
    headers::ethernet_and_ip(frame, link, outer, packet.tos, protocol, total)?;
    if let Layer::HandOff(header) = layer {
        let at = inner.wrapping_sub(GENEVE_LENGTH);
        written(frame.write(at, hand_off_bytes(header, packet.key.family)))?;
    }
    if protocol == UDP {
        headers::udp(frame, ETHERNET.wrapping_add(ip), outer, total.wrapping_sub(ip as u16))?;
    }
    Ok(())
}

/// Removes trailing padding, and moves the frame's start to leave room for an Ethernet header and `added` bytes before
/// the IP packet.
#[inline(always)]
fn expand_head<F: Frame>(frame: &mut F, packet: &Packet, added: usize) -> Result<(), EncapError> {
    let l3 = usize::from(packet.l3_offset);
    let end = l3.wrapping_add(usize::from(packet.l3_length));
    if frame.len() != end {
        written(frame.truncate(end))?;
    }
    let delta = (l3 as isize).wrapping_sub(ETHERNET as isize).wrapping_sub(added as isize);
    // Skip the call if possible: it invalidates all packet pointers and bounds checks of the XDP program.
    if delta == 0 { Ok(()) } else { written(frame.move_head(delta)) }
}

/// Turns a failed write into [`EncapError::NoRoom`].
#[inline(always)]
pub(crate) const fn written(ok: bool) -> Result<(), EncapError> {
    if ok { Ok(()) } else { Err(EncapError::NoRoom) }
}
