//! Software versions of NIC offloads: checksum completion, segmentation and fragmentation. For user space only.
//!
//! A raw socket delivers packets as the kernel handles them: TCP and UDP packets of up to 64 kB that GRO has merged or
//! that TSO or USO has not split yet, with incomplete checksums. [`segment`] turns such a packet into the packets that
//! would be on the wire.
//!
//! [`segment`] and [`fragment`] build each packet in the caller's buffer, after `headroom` bytes of unspecified
//! content, so that [`FrameBuf`](crate::packet::FrameBuf) can wrap it in place.

use alloc::vec::Vec;

use crate::checksum;
use crate::key::{TCP, UDP};
use crate::packet::{Fragment, Link, Packet, ParseError, parse, tcp_flags};

#[cfg(test)]
mod tests;

/// The reason why a packet could not be processed. Nothing was emitted or changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffloadError {
    /// The packet cannot be parsed.
    Parse(ParseError),
    /// The packet is not unfragmented TCP or UDP, or it is to be fragmented and has IPv6 extension headers.
    Unsupported,
    /// A segment size of 0, or an MTU that leaves no room for eight bytes of payload.
    Size,
    /// The checksum, or what it covers, is not within the packet.
    Range,
    /// The packet's Don't Fragment bit is set.
    DontFragment,
}

impl core::fmt::Display for OffloadError {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            Self::Parse(error) => error.fmt(f),
            Self::Unsupported => {
                f.write_str("the packet is not unfragmented TCP or UDP, or has unsupported extension headers")
            }
            Self::Size => f.write_str("the segment size or MTU leaves no room for payload"),
            Self::Range => f.write_str("the checksum range extends beyond the packet"),
            Self::DontFragment => f.write_str("the packet has DF set and cannot be fragmented"),
        }
    }
}

impl core::error::Error for OffloadError {}

/// Completes a partial checksum, as `VIRTIO_NET_HDR_F_NEEDS_CSUM` requires. The field at `start + offset` holds the
/// pseudo-header's sum, and becomes the checksum of all bytes from `start` on. `bytes` must end with the packet.
pub fn finish_checksum(bytes: &mut [u8], start: usize, offset: usize) -> Result<(), OffloadError> {
    let covered = bytes.get_mut(start..).ok_or(OffloadError::Range)?;
    let sum = checksum::of_slice(covered);
    let field = covered.get_mut(offset..).and_then(|rest| rest.first_chunk_mut::<2>());
    // Zero means "no checksum" in UDP and is equivalent to 0xffff in TCP, so the UDP rule is correct for both.
    *field.ok_or(OffloadError::Range)? = checksum::finish_udp(sum).to_be_bytes();
    Ok(())
}

/// Recomputes the TCP or UDP checksum of an unfragmented IP packet, ignoring the field's current value.
pub fn fill_checksum(ip_packet: &mut [u8]) -> Result<(), OffloadError> {
    let packet = parse(&*ip_packet, Link::Ip).map_err(OffloadError::Parse)?;
    if packet.fragment != Fragment::Whole {
        return Err(OffloadError::Unsupported);
    }
    let end = usize::from(packet.l3_length);
    let bytes = ip_packet.get_mut(..end).ok_or(OffloadError::Range)?;
    transport_checksum(bytes, &packet)
}

/// Splits a merged TCP or UDP packet into segments of at most `segment_size` bytes of payload, as a NIC would. Returns
/// the number of segments.
///
/// Sequence numbers, IPv4 identifications, lengths and all checksums are updated. Only the last segment keeps PSH and
/// FIN, and only the first keeps CWR (RFC 3168 §6.1.2). A packet that needs no splitting is emitted once, with its
/// checksum computed.
///
/// `ip_packet` starts with the IP header. Its transport checksum is ignored, except that a UDP checksum of 0 over IPv4
/// stays 0. `emit` receives `buffer` with each segment after `headroom` bytes.
pub fn segment(
    ip_packet: &[u8],
    segment_size: u16,
    headroom: usize,
    buffer: &mut Vec<u8>,
    mut emit: impl FnMut(&mut [u8]),
) -> Result<usize, OffloadError> {
    if segment_size == 0 {
        return Err(OffloadError::Size);
    }
    let packet = parse(ip_packet, Link::Ip).map_err(OffloadError::Parse)?;
    let is_tcp = packet.key.protocol == TCP;
    if packet.fragment != Fragment::Whole || !is_tcp && packet.key.protocol != UDP {
        return Err(OffloadError::Unsupported);
    }
    let payload_offset = usize::from(packet.payload_offset());
    let (headers, payload) = ip_packet
        .get(..usize::from(packet.l3_length))
        .and_then(|bytes| bytes.split_at_checked(payload_offset))
        .ok_or(OffloadError::Range)?;
    let l4 = usize::from(packet.l4_offset);
    let has_no_checksum = !is_tcp && packet.key.family == 4 && word(headers, l4.wrapping_add(6)) == Some(0);

    let count = payload.len().div_ceil(usize::from(segment_size)).max(1);
    let mut chunks = payload.chunks(usize::from(segment_size));
    for index in 0..count {
        let chunk = chunks.next().unwrap_or_default();
        let Some(bytes) = lay_out(buffer, headroom, &[headers, chunk]) else { continue };
        set_length(bytes, packet.key.family);
        if packet.key.family == 4 {
            let id = word(headers, 4).unwrap_or_default().wrapping_add(index as u16);
            set(bytes, 4, id.to_be_bytes());
            sum_ipv4_header(bytes);
        }
        if is_tcp {
            let sequence =
                packet.tcp_sequence.wrapping_add((index as u32).wrapping_mul(u32::from(segment_size)));
            set(bytes, l4.wrapping_add(4), sequence.to_be_bytes());
            let mut flags = packet.tcp_flags();
            if index != 0 {
                flags &= !tcp_flags::CWR;
            }
            if index.wrapping_add(1) != count {
                flags &= !(tcp_flags::PSH | tcp_flags::FIN);
            }
            set(bytes, l4.wrapping_add(13), [flags]);
        } else {
            let length = bytes.len().wrapping_sub(l4) as u16;
            set(bytes, l4.wrapping_add(4), length.to_be_bytes());
        }
        if !has_no_checksum {
            transport_checksum(bytes, &packet)?;
        }
        emit(buffer);
    }
    Ok(count)
}

/// Splits an IP packet into fragments of at most `mtu` bytes, and returns their number. A packet that fits is emitted
/// unchanged.
///
/// An IPv4 packet keeps its identification, which must be unique, and may itself be a fragment (RFC 791 §3.2). Only its
/// sender may fragment an IPv6 packet (RFC 8200 §4.5), so this is for outer packets that this host built. They get a
/// fragment header with `identification`. `emit` receives `buffer` with each fragment after `headroom` bytes.
pub fn fragment(
    ip_packet: &[u8],
    mtu: u16,
    identification: u32,
    headroom: usize,
    buffer: &mut Vec<u8>,
    mut emit: impl FnMut(&mut [u8]),
) -> Result<usize, OffloadError> {
    let packet = parse(ip_packet, Link::Ip).map_err(OffloadError::Parse)?;
    let whole = ip_packet.get(..usize::from(packet.l3_length)).ok_or(OffloadError::Range)?;
    if packet.l3_length <= mtu {
        if lay_out(buffer, headroom, &[whole]).is_some() {
            emit(buffer);
        }
        return Ok(1);
    }
    let is_v4 = packet.key.family == 4;
    if is_v4 && packet.dont_fragment {
        return Err(OffloadError::DontFragment);
    }
    // Outer packets built by this host have no extension headers, and it must not fragment any others.
    if !is_v4 && (packet.fragment != Fragment::Whole || packet.l4_offset != 40) {
        return Err(OffloadError::Unsupported);
    }
    let (header, payload) =
        whole.split_at_checked(usize::from(packet.l4_offset)).ok_or(OffloadError::Range)?;
    let added = if is_v4 { 0usize } else { 8 };
    let room = usize::from(mtu).saturating_sub(header.len()).saturating_sub(added) & !7;
    if room == 0 {
        return Err(OffloadError::Size);
    }
    let field = word(header, 6).unwrap_or_default();
    let (start, more_after) = if is_v4 { (field & 0x1fff, field & 0x2000) } else { (0, 0) };

    let count = payload.len().div_ceil(room);
    for (index, chunk) in payload.chunks(room).enumerate() {
        let last = index.wrapping_add(1) == count;
        let units = (index.wrapping_mul(room) >> 3) as u16;
        if is_v4 {
            let Some(bytes) = lay_out(buffer, headroom, &[header, chunk]) else { continue };
            let more = if last { more_after } else { 0x2000 };
            set(bytes, 6, (start.wrapping_add(units) | more).to_be_bytes());
            if index != 0 {
                blank_options(bytes);
            }
            set_length(bytes, 4);
            sum_ipv4_header(bytes);
        } else {
            let [i0, i1, i2, i3] = identification.to_be_bytes();
            let [f0, f1] = (units << 3 | u16::from(!last)).to_be_bytes();
            let extension = [packet.key.protocol, 0, f0, f1, i0, i1, i2, i3];
            let Some(bytes) = lay_out(buffer, headroom, &[header, &extension, chunk]) else { continue };
            set(bytes, 6, [44]);
            set_length(bytes, 6);
        }
        emit(buffer);
    }
    Ok(count)
}

/// Copies `parts` into `buffer` after `headroom` bytes, and returns their concatenation.
fn lay_out<'a>(buffer: &'a mut Vec<u8>, headroom: usize, parts: &[&[u8]]) -> Option<&'a mut [u8]> {
    buffer.resize(headroom, 0);
    for part in parts {
        buffer.extend_from_slice(part);
    }
    buffer.get_mut(headroom..)
}

/// The big-endian 16-bit word at `at`.
fn word(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk::<2>().map(|two| u16::from_be_bytes(*two))
}

/// Writes `value` at `at`, which must lie within the headers.
fn set<const N: usize>(bytes: &mut [u8], at: usize, value: [u8; N]) {
    if let Some(place) = bytes.get_mut(at..).and_then(|rest| rest.first_chunk_mut::<N>()) {
        *place = value;
    }
}

/// Sets the IP header's length field to match `bytes`, which is the whole packet.
fn set_length(bytes: &mut [u8], family: u8) {
    let length = bytes.len() as u16;
    if family == 4 {
        set(bytes, 2, length.to_be_bytes());
    } else {
        set(bytes, 4, length.wrapping_sub(40).to_be_bytes());
    }
}

/// Length of the IPv4 header that `bytes` start with.
fn ipv4_header_length(bytes: &[u8]) -> usize {
    usize::from(bytes.first().copied().unwrap_or_default() & 0x0f) << 2
}

fn sum_ipv4_header(bytes: &mut [u8]) {
    set(bytes, 10, [0, 0]);
    let sum = checksum::of_slice(bytes.get(..ipv4_header_length(bytes)).unwrap_or_default());
    set(bytes, 10, checksum::finish(sum).to_be_bytes());
}

/// Overwrites the options that only the first fragment may carry with no-operations, so that the header keeps its
/// length. These are the options without the copied flag (RFC 791 §3.1).
fn blank_options(bytes: &mut [u8]) {
    let end = ipv4_header_length(bytes);
    let Some(mut options) = bytes.get_mut(20..end) else { return };
    loop {
        match options {
            // A no-operation is one byte long, and "end of options" ends the list.
            [1, rest @ ..] => options = rest,
            [kind, length, ..] if *kind != 0 => {
                let copied = *kind & 0x80 != 0;
                let length = usize::from(*length);
                let Some((option, rest)) = options.split_at_mut_checked(length) else { return };
                if length < 2 {
                    return;
                }
                if !copied {
                    option.fill(1);
                }
                options = rest;
            }
            _ => return,
        }
    }
}

/// Computes the TCP or UDP checksum of `bytes`, a whole IP packet whose addresses, protocol and offsets are those of `packet`.
fn transport_checksum(bytes: &mut [u8], packet: &Packet) -> Result<(), OffloadError> {
    let key = &packet.key;
    let at = match key.protocol {
        TCP => 16usize,
        UDP => 6,
        _ => return Err(OffloadError::Unsupported),
    };
    let l4 = bytes.get_mut(usize::from(packet.l4_offset)..).ok_or(OffloadError::Range)?;
    set(l4, at, [0, 0]);
    // UDP's pseudo-header uses the UDP length, which excludes any surplus area (RFC 9868).
    let length = match key.protocol {
        UDP => usize::from(word(l4, 4).unwrap_or_default()),
        _ => l4.len(),
    };
    let covered = l4.get(..length).ok_or(OffloadError::Range)?;
    let pseudo =
        checksum::pseudo_header(key.family, &key.source, &key.destination, key.protocol, length as u32);
    let sum = pseudo.wrapping_add(checksum::of_slice(covered));
    let checksum = if key.protocol == UDP { checksum::finish_udp(sum) } else { checksum::finish(sum) };
    set(l4, at, checksum.to_be_bytes());
    Ok(())
}
