//! Replies that the load balancer itself sends to a client: ICMP errors, echo replies, and RSTs for connections to
//! failed backends.

use super::{ETHERNET, EncapError, LinkHeader, headers};
use crate::key::{ICMP, ICMPV6, TCP, unmapped};
use crate::packet::{Fragment, Frame, Packet, PacketKind, tcp_flags};
use crate::{FlowKey, checksum};

/// The TTL of generated packets.
const TTL: u8 = 64;
/// Type of service of an ICMPv4 error: precedence "internetwork control" (RFC 1812 §4.3.2.5).
const CONTROL_PRECEDENCE: u8 = 0xc0;
/// The most bytes that an ICMPv4 error quotes, so that it fits in 576 bytes (RFC 1812 §4.3.2.3).
const QUOTE_V4: u16 = 576 - 20 - 8;
/// The most bytes that an ICMPv6 error quotes, so that it fits in the minimum MTU of IPv6 (RFC 4443 §3.2).
const QUOTE_V6: u16 = 1280 - 40 - 8;

/// The ICMP errors that this crate generates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum IcmpError {
    /// "Fragmentation needed and DF set" (RFC 792, with the MTU by RFC 1191 §4), or "packet too big" (RFC 4443 §3.2).
    TooBig {
        /// The largest IP packet that fits, in bytes.
        mtu: u16,
    },
    /// "Time to live exceeded in transit" (RFC 792, RFC 4443 §3.3).
    TimeExceeded,
    /// "Port unreachable" (RFC 1122 §4.1.3.1, RFC 4443 §3.1).
    PortUnreachable,
}

/// The reason why no reply was generated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReplyError {
    /// Replying is forbidden (RFC 1812 §4.3.2.7, RFC 4443 §2.4 e), because the packet is an error or a later fragment,
    /// or its source is not a single host. The frame is unchanged.
    NotAllowed,
    /// There is not enough headroom, or the packet is not in the frame. The frame is now unusable.
    NoRoom,
}

impl From<EncapError> for ReplyError {
    #[inline(always)]
    fn from(_: EncapError) -> Self {
        Self::NoRoom
    }
}

/// Turns the frame into an ICMP error that reports the path MTU to the packet's sender. See [`icmp_error`].
#[inline(always)]
pub fn too_big<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    mtu: u16,
    source: [u8; 16],
    link: Option<&LinkHeader>,
) -> Result<(), ReplyError> {
    icmp_error(frame, packet, IcmpError::TooBig { mtu }, source, link)
}

/// Turns the frame into an ICMP error from `source` (IPv4-mapped for IPv4) to the packet's sender.
///
/// The reply gets the Ethernet header `link`. Without one it returns the way the packet came: the MAC addresses are
/// swapped and VLAN tags are kept, and a bare IP packet stays bare. The packet must be unmodified. The caller limits
/// the rate (RFC 1812 §4.3.2.8, RFC 4443 §2.4 f).
#[inline(always)]
pub fn icmp_error<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    error: IcmpError,
    source: [u8; 16],
    link: Option<&LinkHeader>,
) -> Result<(), ReplyError> {
    let family = packet.key.family;
    let client = packet.key.source;
    if !may_send_error(packet) {
        return Err(ReplyError::NotAllowed);
    }
    let (max_quote, added) = if family == 4 { (QUOTE_V4, 28usize) } else { (QUOTE_V6, 48) };
    let quote = if packet.l3_length < max_quote { packet.l3_length } else { max_quote };
    let l3 = usize::from(packet.l3_offset);
    if !frame.truncate(l3.wrapping_add(usize::from(quote))) {
        return Err(ReplyError::NoRoom);
    }
    let ip = write_link_header(frame, l3, added, family, link)?;
    let icmp = ip.wrapping_add(added).wrapping_sub(8);
    let icmp_length = quote.wrapping_add(8);

    let (kind, code, rest) = match (family, error) {
        (4, IcmpError::TooBig { mtu }) => (3u8, 4u8, u32::from(mtu)),
        (4, IcmpError::TimeExceeded) => (11, 0, 0),
        (4, IcmpError::PortUnreachable) => (3, 3, 0),
        (_, IcmpError::PortUnreachable) => (1, 4, 0),
        (_, IcmpError::TooBig { mtu }) => (2, 0, u32::from(mtu)),
        (_, IcmpError::TimeExceeded) => (3, 0, 0),
    };
    let [r0, r1, r2, r3] = rest.to_be_bytes();
    if !frame.write(icmp, [kind, code, 0, 0, r0, r1, r2, r3]) {
        return Err(ReplyError::NoRoom);
    }
    let mut sum = match checksum::of_frame(frame, icmp, usize::from(icmp_length)) {
        Some(sum) => sum,
        None => return Err(ReplyError::NoRoom),
    };
    if family == 6 {
        let pseudo = checksum::pseudo_header(6, &source, &client, ICMPV6, u32::from(icmp_length));
        sum = sum.wrapping_add(pseudo);
    }
    let wrote_checksum = frame.write(icmp.wrapping_add(2), checksum::finish(sum).to_be_bytes());

    let wrote_header = if family == 4 {
        let total = icmp_length.wrapping_add(20);
        frame.write(
            ip,
            headers::ipv4(unmapped(source), unmapped(client), CONTROL_PRECEDENCE, TTL, ICMP, total, None),
        )
    } else {
        frame.write(ip, headers::ipv6_start(0, 0, icmp_length, ICMPV6, TTL))
            && frame.write(ip.wrapping_add(8), source)
            && frame.write(ip.wrapping_add(24), client)
    };
    if wrote_checksum && wrote_header { Ok(()) } else { Err(ReplyError::NoRoom) }
}

/// Turns a [`PacketKind::EchoRequest`] into its reply in place (RFC 792, RFC 4443 §4.2). See [`icmp_error`] for `link`.
#[inline(always)]
pub fn echo_reply<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    link: Option<&LinkHeader>,
) -> Result<(), ReplyError> {
    if packet.kind != PacketKind::EchoRequest || !has_unicast_source(packet) {
        return Err(ReplyError::NotAllowed);
    }
    let l3 = usize::from(packet.l3_offset);
    if !frame.truncate(l3.wrapping_add(usize::from(packet.l3_length))) {
        return Err(ReplyError::NoRoom);
    }
    let ip = write_link_header(frame, l3, 0, packet.key.family, link)?;
    let icmp = ip.wrapping_add(usize::from(packet.l4_offset)).wrapping_sub(l3);
    match rewrite_as_echo_reply(frame, packet, ip, icmp) {
        Some(true) => Ok(()),
        _ => Err(ReplyError::NoRoom),
    }
}

/// Length of a TCP header without options.
const TCP_LENGTH: u16 = 20;

/// Turns a TCP segment into the RST that ends or refuses its connection (RFC 9293 §3.10.7.1). See [`icmp_error`] for `link`.
///
/// For a segment with an ACK, the RST's sequence number is the segment's acknowledgment number. That is exactly the left
/// edge of the client's window, so the client accepts it (RFC 5961 §3.2) although this member has seen none of the
/// backend's packets. For a SYN, the RST acknowledges the SYN.
#[inline(always)]
pub fn tcp_reset<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    link: Option<&LinkHeader>,
) -> Result<(), ReplyError> {
    let received = packet.tcp_flags();
    if received & tcp_flags::RST != 0
        || received & (tcp_flags::ACK | tcp_flags::SYN) == 0
        || !has_unicast_source(packet)
    {
        return Err(ReplyError::NotAllowed);
    }
    let (sequence, acknowledgment, flags) = if received & tcp_flags::ACK == 0 {
        (0, packet.tcp_sequence.wrapping_add(1), tcp_flags::RST | tcp_flags::ACK)
    } else {
        (packet.tcp_acknowledgment, 0, tcp_flags::RST)
    };
    let family = packet.key.family;
    let l3 = usize::from(packet.l3_offset);
    // The segment is at least this long, because it has an IP header and a TCP header.
    if !frame.truncate(l3.wrapping_add(bare_segment_length(family))) {
        return Err(ReplyError::NoRoom);
    }
    let ip = write_link_header(frame, l3, 0, family, link)?;
    write_bare_segment(
        frame,
        ip,
        &BareSegment { key: packet.key.reversed(), sequence, acknowledgment, flags },
    )
}

/// A TCP segment without options or payload, and with a window of zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BareSegment {
    /// Its source and destination.
    pub key: FlowKey,
    /// Its sequence number.
    pub sequence: u32,
    /// Its acknowledgment number.
    pub acknowledgment: u32,
    /// Bits of [`tcp_flags`].
    pub flags: u8,
}

/// The length of the IP packet of a [`BareSegment`].
#[inline(always)]
pub const fn bare_segment_length(family: u8) -> usize {
    (if family == 4 { 20usize } else { 40 }).wrapping_add(TCP_LENGTH as usize)
}

/// Writes a segment's IP packet at the offset `ip`. The frame must have [`bare_segment_length`] bytes from there.
#[inline(always)]
pub fn write_bare_segment<F: Frame>(
    frame: &mut F,
    ip: usize,
    segment: &BareSegment,
) -> Result<(), ReplyError> {
    let FlowKey { source, destination, family, .. } = segment.key;
    let tcp = ip.wrapping_add(bare_segment_length(family)).wrapping_sub(usize::from(TCP_LENGTH));
    let [s0, s1] = segment.key.source_port;
    let [d0, d1] = segment.key.destination_port;
    let [q0, q1, q2, q3] = segment.sequence.to_be_bytes();
    let [a0, a1, a2, a3] = segment.acknowledgment.to_be_bytes();
    let words = [s0, s1, d0, d1, q0, q1, q2, q3, a0, a1, a2, a3, 5 << 4, segment.flags, 0, 0, 0, 0, 0, 0];
    if !frame.write(tcp, words) {
        return Err(ReplyError::NoRoom);
    }
    let Some(sum) = checksum::of_frame(frame, tcp, usize::from(TCP_LENGTH)) else {
        return Err(ReplyError::NoRoom);
    };
    let pseudo = checksum::pseudo_header(family, &source, &destination, TCP, u32::from(TCP_LENGTH));
    let wrote_checksum =
        frame.write(tcp.wrapping_add(16), checksum::finish(sum.wrapping_add(pseudo)).to_be_bytes());
    let wrote_header = if family == 4 {
        let total = TCP_LENGTH.wrapping_add(20);
        frame.write(ip, headers::ipv4(unmapped(source), unmapped(destination), 0, TTL, TCP, total, None))
    } else {
        frame.write(ip, headers::ipv6_start(0, 0, TCP_LENGTH, TCP, TTL))
            && frame.write(ip.wrapping_add(8), source)
            && frame.write(ip.wrapping_add(24), destination)
    };
    if wrote_checksum && wrote_header { Ok(()) } else { Err(ReplyError::NoRoom) }
}

/// Swaps the addresses of the IP packet at `ip`, resets its TTL, and changes the request at `icmp` into a reply.
/// Swapping addresses does not change any checksum.
#[inline(always)]
fn rewrite_as_echo_reply<F: Frame>(frame: &mut F, packet: &Packet, ip: usize, icmp: usize) -> Option<bool> {
    let [kind, code, c0, c1] = frame.read::<4>(icmp)?;
    let reply = if packet.key.family == 4 { 0 } else { 129u8 };
    let [c0, c1] = checksum::update(
        u16::from_be_bytes([c0, c1]),
        u16::from_be_bytes([kind, code]),
        u16::from_be_bytes([reply, code]),
    )
    .to_be_bytes();
    let replied = frame.write(icmp, [reply, code, c0, c1]);
    let (source, destination) = (packet.key.source, packet.key.destination);
    let wrote_header = if packet.key.family == 4 {
        let [ttl, protocol, h0, h1] = frame.read::<4>(ip.wrapping_add(8))?;
        let [h0, h1] = checksum::update(
            u16::from_be_bytes([h0, h1]),
            u16::from_be_bytes([ttl, protocol]),
            u16::from_be_bytes([TTL, protocol]),
        )
        .to_be_bytes();
        frame.write(ip.wrapping_add(8), [TTL, protocol, h0, h1])
            && frame.write(ip.wrapping_add(12), unmapped(destination))
            && frame.write(ip.wrapping_add(16), unmapped(source))
    } else {
        frame.write(ip.wrapping_add(7), [TTL])
            && frame.write(ip.wrapping_add(8), destination)
            && frame.write(ip.wrapping_add(24), source)
    };
    Some(replied && wrote_header)
}

/// Whether an ICMP error may be sent about the packet.
#[inline(always)]
fn may_send_error(packet: &Packet) -> bool {
    let later = matches!(packet.fragment, Fragment::Later { .. });
    let icmp = matches!(packet.key.protocol, ICMP | ICMPV6) && packet.kind != PacketKind::EchoRequest;
    packet.kind != PacketKind::IcmpError && !icmp && !later && has_unicast_source(packet)
}

/// Whether the packet's source is the unicast address of another host.
#[inline(always)]
fn has_unicast_source(packet: &Packet) -> bool {
    let source = &packet.key.source;
    if source == &packet.key.destination {
        return false;
    }
    if packet.key.family == 4 {
        // Excludes "this network", loopback, multicast and the reserved range, which contains the broadcast address
        // (RFC 6890).
        !matches!(source[12], 0 | 127 | 224..=255)
    } else {
        // Excludes the unspecified and loopback addresses (::/127), and multicast.
        let [first, .., last] = *source;
        let mut rest = *source;
        rest[15] = 0;
        first != 0xff && !(rest == [0; 16] && last <= 1)
    }
}

/// Frees `added` bytes in front of the IP packet at `l3`, and writes the link header in front of them. Returns the
/// offset for the new IP header.
#[inline(always)]
fn write_link_header<F: Frame>(
    frame: &mut F,
    l3: usize,
    added: usize,
    family: u8,
    link: Option<&LinkHeader>,
) -> Result<usize, ReplyError> {
    if let Some(link) = link {
        let delta = (l3 as isize).wrapping_sub(ETHERNET as isize).wrapping_sub(added as isize);
        move_head(frame, delta)?;
        headers::ethernet(frame, link, family)?;
        return Ok(ETHERNET);
    }
    let delta = 0isize.wrapping_sub(added as isize);
    match l3 {
        0 => move_head(frame, delta)?,
        14 => swap_macs::<14, F>(frame, delta)?,
        18 => swap_macs::<18, F>(frame, delta)?,
        22 => swap_macs::<22, F>(frame, delta)?,
        _ => return Err(ReplyError::NoRoom),
    }
    Ok(l3)
}

/// Moves the frame's head, and rewrites the link header (`N` bytes with VLAN tags) there with its MAC addresses
/// swapped.
#[inline(always)]
fn swap_macs<const N: usize, F: Frame>(frame: &mut F, delta: isize) -> Result<(), ReplyError> {
    let Some(mut header) = frame.read::<N>(0) else { return Err(ReplyError::NoRoom) };
    if let Some((first, [s0, s1, s2, s3, s4, s5, ..])) = header.split_first_chunk_mut::<6>() {
        let destination = *first;
        *first = [*s0, *s1, *s2, *s3, *s4, *s5];
        [*s0, *s1, *s2, *s3, *s4, *s5] = destination;
    }
    move_head(frame, delta)?;
    if frame.write(0, header) { Ok(()) } else { Err(ReplyError::NoRoom) }
}

#[inline(always)]
fn move_head<F: Frame>(frame: &mut F, delta: isize) -> Result<(), ReplyError> {
    if delta == 0 || frame.move_head(delta) { Ok(()) } else { Err(ReplyError::NoRoom) }
}
