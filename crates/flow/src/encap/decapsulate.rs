//! Decapsulation of tunnel packets.

use crate::checksum;
use crate::packet::{Frame, Link, Packet, ParseError, parse};

/// The reason why a tunnel packet could not be decapsulated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecapError {
    /// The frame is shorter than the packet's headers claim.
    NoRoom,
    /// The outer header is marked Congestion Experienced, but the inner packet is not ECN-capable. RFC 6040 §4.2
    /// requires a drop.
    Congestion,
    /// The inner packet cannot be parsed.
    Parse(ParseError),
}

/// Decapsulates `outer`: strips its headers, so that the frame starts with the IP packet at `inner_offset`, and parses
/// that packet.
///
/// The inner offset comes from [`parse_hand_off`](super::parse_hand_off) for a hand-off. It is `outer.l4_offset` for IP
/// in IP, and [`Packet::payload_offset`] for GUE. A congestion mark on the outer header is copied to the inner one (RFC
/// 6040 §4.2).
#[inline(always)]
pub fn open<F: Frame>(frame: &mut F, outer: &Packet, inner_offset: usize) -> Result<Packet, DecapError> {
    let end = usize::from(outer.l3_offset).wrapping_add(usize::from(outer.l3_length));
    if inner_offset > end || !frame.truncate(end) || !frame.move_head(inner_offset as isize) {
        return Err(DecapError::NoRoom);
    }
    parse_inner(frame, outer)
}

/// The second half of [`open`], for a frame from which the headers of `outer` have been stripped.
#[inline(always)]
pub fn parse_inner<F: Frame>(frame: &mut F, outer: &Packet) -> Result<Packet, DecapError> {
    let mut packet = match parse(frame, Link::Ip) {
        Ok(packet) => packet,
        Err(error) => return Err(DecapError::Parse(error)),
    };
    // 0: not ECN-capable, 1 and 2: capable, 3: congestion experienced.
    let ecn = match (outer.tos & 3, packet.tos & 3) {
        (3, 0) => return Err(DecapError::Congestion),
        (3, _) => 3,
        (1, 2) => 1,
        (_, inner) => inner,
    };
    let tos = packet.tos & !3 | ecn;
    if tos == packet.tos {
        return Ok(packet);
    }
    let changed = if packet.key.family == 4 { set_ipv4_tos(frame, tos) } else { set_ipv6_class(frame, tos) };
    match changed {
        Some(true) => {
            packet.tos = tos;
            Ok(packet)
        }
        _ => Err(DecapError::NoRoom),
    }
}

#[inline(always)]
fn set_ipv4_tos<F: Frame>(frame: &mut F, tos: u8) -> Option<bool> {
    let [first, old] = frame.read::<2>(0)?;
    let sum = u16::from_be_bytes(frame.read::<2>(10)?);
    let sum = checksum::update(sum, u16::from_be_bytes([first, old]), u16::from_be_bytes([first, tos]));
    Some(frame.write(0, [first, tos]) && frame.write(10, sum.to_be_bytes()))
}

#[inline(always)]
fn set_ipv6_class<F: Frame>(frame: &mut F, class: u8) -> Option<bool> {
    let [first, second] = frame.read::<2>(0)?;
    Some(frame.write(0, [first & 0xf0 | class >> 4, second & 0x0f | class << 4]))
}
