//! Translates one address and port of a packet, and updates its checksums incrementally (RFC 3022 §4, RFC 1624).
//!
//! ```text
//!  request   client ─► VIP:port        becomes   client ─► backend:port      Side::Destination
//!  reply     backend:port ─► client    becomes   VIP:port ─► client          Side::Source
//! ```
//!
//! The decision selects a request's backend. A reply needs no decision, because its source identifies its service.
//! A packet that was corrupt before the translation still has a wrong checksum after it.

#[cfg(test)]
mod tests;

use crate::checksum::fold;
use crate::encap::{EncapError, LinkHeader, check_mtu_and_ttl, forward_l2, hand_off_overhead, written};
use crate::key::{FlowKey, TCP, mapped, unmapped};
use crate::packet::{Frame, Packet, PacketKind, quoted_ports_offset, tcp_flags};

/// The offsets of the checksum fields in their headers.
const IPV4_CHECKSUM: usize = 10;
const TCP_CHECKSUM: usize = 16;
const UDP_CHECKSUM: usize = 6;
const ICMP_CHECKSUM: usize = 2;

/// An address and a port, in the form that a [`FlowKey`] has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(C)]
pub struct Endpoint {
    /// The address, IPv4-mapped for IPv4.
    pub address: [u8; 16],
    /// The port, in network byte order.
    pub port: [u8; 2],
}

/// The end of a packet's [`FlowKey`] that is translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The source, in a reply.
    Source,
    /// The destination, in a request.
    Destination,
}

/// The content of a TCP or UDP checksum field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checksum {
    /// The checksum, as on the wire.
    Complete,
    /// The sum of the pseudo-header. The kernel or the NIC adds the rest later (`CHECKSUM_PARTIAL`).
    Partial,
}

/// The difference that a rewrite makes to a TCP or UDP checksum.
#[derive(Clone, Copy, Debug)]
pub struct ChecksumChange {
    protocol: u8,
    pseudo_header: Change,
    transport_header: Change,
}

impl ChecksumChange {
    /// Returns the new content of the checksum field.
    #[inline(always)]
    pub const fn applied_to(self, field: [u8; 2], checksum: Checksum) -> [u8; 2] {
        match checksum {
            Checksum::Complete => {
                self.pseudo_header.and(self.transport_header).in_transport_checksum(self.protocol, field)
            }
            Checksum::Partial => self.pseudo_header.in_sum(field),
        }
    }

    /// The amount that is added to the sum of the pseudo-header, in memory order.
    #[inline(always)]
    pub const fn of_pseudo_header(self) -> u16 {
        fold(self.pseudo_header.0)
    }

    /// The amount that is added to the sum of the TCP or UDP header, in memory order.
    #[inline(always)]
    pub const fn of_transport_header(self) -> u16 {
        fold(self.transport_header.0)
    }

    /// Whether the checksum is that of UDP, in which 0 means that there is none.
    #[inline(always)]
    pub const fn is_udp(self) -> bool {
        self.protocol != TCP
    }

    #[inline(always)]
    const fn and(self, other: Self) -> Self {
        Self {
            protocol: self.protocol,
            pseudo_header: self.pseudo_header.and(other.pseudo_header),
            transport_header: self.transport_header.and(other.transport_header),
        }
    }
}

/// Prepares a packet for its next hop: [`translate`], then [`forward_l2`]. After [`EncapError::TooBig`] and
/// [`EncapError::TtlExpired`] the frame is unchanged.
#[inline(always)]
pub fn forward<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    side: Side,
    to: &Endpoint,
    checksum: Checksum,
    mtu: u16,
    link: &LinkHeader,
) -> Result<(), EncapError> {
    check_mtu_and_ttl(packet, mtu)?;
    translate(frame, packet, side, to, checksum)?;
    forward_l2(frame, packet, mtu, link)
}

/// [`forward`] for source NAT, which replaces both sides. The checksum is updated once.
#[inline(always)]
pub fn forward_both<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    [source, destination]: [&Endpoint; 2],
    checksum: Checksum,
    mtu: u16,
    link: &LinkHeader,
) -> Result<(), EncapError> {
    check_mtu_and_ttl(packet, mtu)?;
    let first = write_endpoint(frame, packet, Side::Source, source)?;
    let second = write_endpoint(frame, packet, Side::Destination, destination)?;
    update_checksum(frame, packet, first.and(second), checksum)?;
    forward_l2(frame, packet, mtu, link)
}

/// Replaces one side of a TCP or UDP packet by `to`, which must be of the packet's family. A later fragment has no
/// ports, so only its address changes.
///
/// Any other packet is left unchanged, with [`EncapError::NoRoom`]. ICMP errors need [`translate_error`], which is
/// separate because it costs the verifier much more.
#[inline(always)]
pub fn translate<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    side: Side,
    to: &Endpoint,
    checksum: Checksum,
) -> Result<(), EncapError> {
    let change = write_endpoint(frame, packet, side, to)?;
    update_checksum(frame, packet, change, checksum)
}

/// Does all of [`translate`] but the update of the TCP or UDP checksum, and returns the change of that.
#[inline(always)]
fn write_endpoint<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    side: Side,
    to: &Endpoint,
) -> Result<ChecksumChange, EncapError> {
    if !matches!(
        packet.kind,
        PacketKind::TcpSyn | PacketKind::Tcp { .. } | PacketKind::Datagram | PacketKind::LaterFragment
    ) {
        return Err(EncapError::NoRoom);
    }
    let (family, from) = (packet.key.family, side.of(&packet.key));
    let address = Change::of_address(family, &from.address, &to.address);
    write_address(frame, family, usize::from(packet.l3_offset), side, &to.address, address)?;
    if !matches!(packet.kind, PacketKind::LaterFragment) {
        written(frame.write(usize::from(packet.l4_offset).wrapping_add(side.port_offset()), to.port))?;
    }
    Ok(ChecksumChange {
        protocol: packet.key.protocol,
        pseudo_header: address,
        transport_header: Change::of_word(from.port, to.port),
    })
}

#[inline(always)]
fn update_checksum<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    change: ChecksumChange,
    checksum: Checksum,
) -> Result<(), EncapError> {
    if matches!(packet.kind, PacketKind::LaterFragment) {
        return Ok(());
    }
    let at = usize::from(packet.l4_offset).wrapping_add(checksum_offset(packet.key.protocol));
    written(frame.update_checksum(at, change, checksum))
}

/// Lowers the MSS of a SYN or SYN-ACK, so that its receiver's segments can be handed off over a path with this `mtu`, and
/// to at most `bound`, unless that is 0. Only an MSS in the first option is changed, which is where the common TCP stacks put it.
#[inline(always)]
pub fn clamp_mss<F: Frame>(frame: &mut F, packet: &Packet, mtu: u16, bound: u16, checksum: Checksum) {
    const MSS_OPTION: [u8; 2] = [2, 4];
    const TCP_HEADER: u16 = 20;
    if packet.tcp_flags() & tcp_flags::SYN == 0
        || packet.l4_length.wrapping_sub(packet.payload_length) <= TCP_HEADER
    {
        return;
    }
    let ip_header: u16 = if packet.key.family == 4 { 20 } else { 40 };
    let fits = mtu.saturating_sub(ip_header.wrapping_add(TCP_HEADER).wrapping_add(hand_off_overhead(6)));
    let limit = if bound == 0 { fits } else { fits.min(bound) };
    let l4 = usize::from(packet.l4_offset);
    let option = l4.wrapping_add(TCP_HEADER.into());
    let Some([kind, length, m0, m1]) = frame.read(option) else { return };
    if [kind, length] != MSS_OPTION || u16::from_be_bytes([m0, m1]) <= limit {
        return;
    }
    let [n0, n1] = limit.to_be_bytes();
    let change = ChecksumChange {
        protocol: TCP,
        pseudo_header: Change(0),
        transport_header: Change::of_word([m0, m1], [n0, n1]),
    };
    if frame.write(option, [kind, length, n0, n1]) {
        // The checksum precedes the option, so it is within the frame.
        let _ = frame.update_checksum(l4.wrapping_add(TCP_CHECKSUM), change, checksum);
    }
}

/// Replaces one side of the flow that a [`PacketKind::IcmpError`] refers to, in its IP header and in its quote
/// (RFC 5508 §4.2). The ICMP checksum must be complete.
///
/// With [`Side::Source`] the error comes from `to` afterwards, also if a router sent it. The router's address belongs
/// to the backends' network, and would not pass a source address filter on the way to the client.
#[inline(always)]
pub fn translate_error<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    side: Side,
    to: &Endpoint,
) -> Result<(), EncapError> {
    if !matches!(packet.kind, PacketKind::IcmpError) {
        return Err(EncapError::NoRoom);
    }
    let (family, l3) = (packet.key.family, usize::from(packet.l3_offset));
    let mut change = translate_quote(frame, packet, side, to)?;
    let at = l3.wrapping_add(side.address_offset(family));
    let old = if family == 4 { mapped(read(frame, at)?) } else { read(frame, at)? };
    let address = Change::of_address(family, &old, &to.address);
    write_address(frame, family, l3, side, &to.address, address)?;
    // Only ICMPv6 has a pseudo-header (RFC 4443 §2.3).
    if family != 4 {
        change = change.and(address);
    }
    let at = usize::from(packet.l4_offset).wrapping_add(ICMP_CHECKSUM);
    let old = read(frame, at)?;
    written(frame.write(at, change.in_checksum(old)))
}

/// Translates the quoted packet, which travelled in the opposite direction. Returns the change of the quote's sum.
#[inline(always)]
fn translate_quote<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    side: Side,
    to: &Endpoint,
) -> Result<Change, EncapError> {
    let (family, protocol, from) = (packet.key.family, packet.key.protocol, side.of(&packet.key));
    let start = usize::from(packet.payload_offset());
    let Some(l4) = quoted_ports_offset(frame, packet) else { return Err(EncapError::NoRoom) };
    let address = Change::of_address(family, &from.address, &to.address);
    let port = Change::of_word(from.port, to.port);
    write_address(frame, family, start, side.opposite(), &to.address, address)?;
    written(frame.write(l4.wrapping_add(side.opposite().port_offset()), to.port))?;
    // The checksum of a quoted IPv4 header makes up for its address.
    let change = if family == 4 { port } else { port.and(address) };
    let at = l4.wrapping_add(checksum_offset(protocol));
    // A quote may end eight bytes into the transport header (RFC 792), before a TCP checksum.
    if at.wrapping_add(2) > start.wrapping_add(usize::from(packet.payload_length)) {
        return Ok(change);
    }
    let old = read(frame, at)?;
    let new = address.and(port).in_transport_checksum(protocol, old);
    written(frame.write(at, new))?;
    Ok(change.and(Change::of_word(old, new)))
}

/// Writes an address into the IP header at `l3`. `change` is the difference from the present one.
#[inline(always)]
fn write_address<F: Frame>(
    frame: &mut F,
    family: u8,
    l3: usize,
    side: Side,
    address: &[u8; 16],
    change: Change,
) -> Result<(), EncapError> {
    let at = l3.wrapping_add(side.address_offset(family));
    if family != 4 {
        return written(frame.write(at, *address));
    }
    written(frame.write(at, unmapped(*address)))?;
    let at = l3.wrapping_add(IPV4_CHECKSUM);
    let old = read(frame, at)?;
    written(frame.write(at, change.in_checksum(old)))
}

#[inline(always)]
fn read<const N: usize, F: Frame>(frame: &F, at: usize) -> Result<[u8; N], EncapError> {
    frame.read(at).ok_or(EncapError::NoRoom)
}

#[inline(always)]
const fn checksum_offset(protocol: u8) -> usize {
    if protocol == TCP { TCP_CHECKSUM } else { UDP_CHECKSUM }
}

impl Side {
    /// This side of `key`.
    #[inline(always)]
    pub const fn of(self, key: &FlowKey) -> Endpoint {
        match self {
            Self::Source => Endpoint { address: key.source, port: key.source_port },
            Self::Destination => Endpoint { address: key.destination, port: key.destination_port },
        }
    }

    #[inline(always)]
    const fn opposite(self) -> Self {
        match self {
            Self::Source => Self::Destination,
            Self::Destination => Self::Source,
        }
    }

    /// The offset of this side's address in an IP header.
    #[inline(always)]
    const fn address_offset(self, family: u8) -> usize {
        match (self, family) {
            (Self::Source, 4) => 12,
            (Self::Destination, 4) => 16,
            (Self::Source, _) => 8,
            (Self::Destination, _) => 24,
        }
    }

    /// The offset of this side's port in a TCP or UDP header.
    #[inline(always)]
    const fn port_offset(self) -> usize {
        match self {
            Self::Source => 0,
            Self::Destination => 2,
        }
    }
}

/// The unfolded amount by which a rewrite changes a ones' complement sum. Words are added in host byte order, on which
/// the result does not depend (RFC 1071 §2).
#[derive(Clone, Copy, Debug)]
struct Change(u64);

impl Change {
    #[inline(always)]
    const fn of_word(old: [u8; 2], new: [u8; 2]) -> Self {
        Self((!u16::from_ne_bytes(old) as u64).wrapping_add(u16::from_ne_bytes(new) as u64))
    }

    #[inline(always)]
    const fn of_double_word(old: [u8; 4], new: [u8; 4]) -> Self {
        Self((!u32::from_ne_bytes(old) as u64).wrapping_add(u32::from_ne_bytes(new) as u64))
    }

    #[inline(always)]
    const fn of_address(family: u8, o: &[u8; 16], n: &[u8; 16]) -> Self {
        let last = Self::of_double_word(unmapped(*o), unmapped(*n));
        if family == 4 {
            return last;
        }
        last.and(Self::of_double_word([o[0], o[1], o[2], o[3]], [n[0], n[1], n[2], n[3]]))
            .and(Self::of_double_word([o[4], o[5], o[6], o[7]], [n[4], n[5], n[6], n[7]]))
            .and(Self::of_double_word([o[8], o[9], o[10], o[11]], [n[8], n[9], n[10], n[11]]))
    }

    #[inline(always)]
    const fn and(self, other: Self) -> Self {
        Self(self.0.wrapping_add(other.0))
    }

    /// Applies the change to a field that holds a sum.
    #[inline(always)]
    const fn in_sum(self, field: [u8; 2]) -> [u8; 2] {
        fold(self.0.wrapping_add(u16::from_ne_bytes(field) as u64)).to_ne_bytes()
    }

    /// Applies the change to a field that holds the complement of a sum (RFC 1624 §3, equation 3).
    #[inline(always)]
    const fn in_checksum(self, field: [u8; 2]) -> [u8; 2] {
        (!fold(self.0.wrapping_add(!u16::from_ne_bytes(field) as u64))).to_ne_bytes()
    }

    /// [`Self::in_checksum`] for TCP or UDP. In UDP, 0 means "no checksum": it is kept, and never produced (RFC 768).
    #[inline(always)]
    const fn in_transport_checksum(self, protocol: u8, field: [u8; 2]) -> [u8; 2] {
        let new = self.in_checksum(field);
        if protocol == TCP {
            new
        } else if u16::from_ne_bytes(field) == 0 {
            field
        } else if u16::from_ne_bytes(new) == 0 {
            [0xff; 2]
        } else {
            new
        }
    }
}
