//! The hand-off's header: Geneve (RFC 8926) with one option.
//!
//! ```text
//!  0                   1                   2                   3
//!  0 1 2 3 4 5 6 7 8 9 0 1 2 3 4 5 6 7 8 9 0 1 2 3 4 5 6 7 8 9 0 1
//! +-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+
//! |Ver|  8 words  |O|1|    0      |   ethertype of the packet     |
//! |        names of the sender's rows (VNI)       |       0       |
//! |     class 0xff50              |   type 0x81   | 0 0 0|7 words |
//! |     hops      |     flags     |    token of the sender        |
//! |         source port           |       destination port        |
//! |                                                               |
//! |                        metadata, or 0                         |
//! |                  sender, or bypassed member                   |
//! |                                                               |
//! |                            cookie                             |
//! +-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+
//! ```

use crate::WireVersion;
use crate::cache_fill::Requester;
use crate::member::MemberId;
use crate::packet::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, Reader};

/// Geneve's UDP port (IANA).
pub const GENEVE_PORT: u16 = 6081;
/// The bytes between the UDP header and the inner packet: 8 of Geneve header, 4 of option header and 28 of option data.
pub const GENEVE_LENGTH: usize = 40;

/// The option class, from the experimental range 0xff00 to 0xffff (RFC 8926 §7).
const CLASS: u16 = 0xff50;
/// The option type. The high bit marks it as critical: a receiver that does not know it must drop the packet (RFC 8926
/// §3.5).
const TYPE: u8 = 0x81;
/// The length of the option's data, in 4-byte words.
const OPTION_WORDS: u8 = 7;
/// Bits of Geneve's second byte: control packet, and critical options present.
const CONTROL: u8 = 0x80;
const CRITICAL: u8 = 0x40;
/// The most options that the parser examines. Members send one, and other devices may add a few.
const MAX_OPTIONS: usize = 4;

/// Bits of [`HandOffHeader::flags`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(transparent)]
pub struct HandOffFlags(pub u8);

impl HandOffFlags {
    /// The inner packet is a fragment, and the port fields hold the ports of its datagram.
    pub const PORTS: u8 = 1;
    /// [`HandOffHeader::bypassed`] names a bypassed member.
    pub const BYPASSED: u8 = 2;
    /// A probe of the path through the receiver's forwarder. There is no inner packet.
    pub const ECHO_REQUEST: u8 = 4;
    /// The reply to a probe. There is no inner packet.
    pub const ECHO_REPLY: u8 = 8;
    /// The bypassed member handed the packet off first. It has a record of the flow, which may be stale.
    pub const KNOWN: u8 = 16;
    /// [`HandOffHeader::meta`] is valid. Every hand-off of a packet has this flag.
    pub const META: u8 = 32;

    /// Whether every bit of `bits` is set.
    #[inline(always)]
    pub const fn has(self, bits: u8) -> bool {
        self.0 & bits == bits
    }

    /// Whether the header belongs to a probe or its reply, and not to a packet.
    #[inline(always)]
    pub const fn is_echo(self) -> bool {
        self.0 & (Self::ECHO_REQUEST | Self::ECHO_REPLY) != 0
    }
}

/// The contents of a hand-off's Geneve header (\[440\] and \[488\] in the patent).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct HandOffHeader {
    /// A value derived from the cluster key, which shows that the sender is a member.
    pub cookie: u64,
    /// With [`HandOffFlags::META`]: the members that the packet has visited and the newest record that it has met (see
    /// [`crate::rules`]). Otherwise 0.
    pub meta: u64,
    /// The sender, or with [`HandOffFlags::BYPASSED`] the last member on the packet's path that has the flow's record.
    pub bypassed: MemberId,
    /// With [`HandOffFlags::PORTS`]: the source port of a fragment's datagram, in network byte order. Without that flag
    /// the two port fields together hold a [`WireVersion`], that of the record in `meta`.
    pub source_port: [u8; 2],
    /// The destination port of a fragment's datagram, or the second half of a [`WireVersion`]. See `source_port`.
    pub destination_port: [u8; 2],
    /// The number of hand-offs including this one, so at least 1.
    pub hops: u8,
    /// Bits of [`HandOffFlags`].
    pub flags: HandOffFlags,
    /// The token of a cache fill request, or 0. See [`Self::requester`].
    pub token: u16,
    /// [`Arrival::rows`](crate::Arrival::rows), in 24 bits.
    pub rows: u32,
}

const _: () = assert!(size_of::<HandOffHeader>() == 32);

impl HandOffHeader {
    /// A header without a bypassed member and without ports.
    #[inline(always)]
    pub const fn new(hops: u8, meta: u64, cookie: u64) -> Self {
        Self {
            cookie,
            meta,
            bypassed: MemberId(0),
            source_port: [0; 2],
            destination_port: [0; 2],
            hops,
            flags: HandOffFlags(if meta == 0 { 0 } else { HandOffFlags::META }),
            token: 0,
            rows: 0,
        }
    }

    /// Sets the sender's id, and its token if it requests a cache fill.
    #[inline(always)]
    #[must_use]
    pub const fn with_sender(self, sender: Requester) -> Self {
        Self { bypassed: sender.member, token: sender.token, ..self }
    }

    /// Sets the names of the rows that the metadata refers to.
    #[inline(always)]
    #[must_use]
    pub const fn with_rows(self, rows: u32) -> Self {
        Self { rows, ..self }
    }

    /// The sender, with a token if it requests a cache fill.
    #[inline(always)]
    pub const fn requester(&self) -> Requester {
        Requester { member: self.bypassed, token: self.token }
    }

    /// Sets `member` as the bypassed member.
    #[inline(always)]
    #[must_use]
    pub const fn bypassing(self, member: MemberId) -> Self {
        Self { bypassed: member, flags: HandOffFlags(self.flags.0 | HandOffFlags::BYPASSED), ..self }
    }

    /// Marks the bypassed member as having a record of the flow, if `known` is true.
    #[inline(always)]
    #[must_use]
    pub const fn with_known(self, known: bool) -> Self {
        if known { Self { flags: HandOffFlags(self.flags.0 | HandOffFlags::KNOWN), ..self } } else { self }
    }

    /// Sets the record's version. It shares its fields with the ports, so [`Self::with_ports`] overwrites it.
    #[inline(always)]
    #[must_use]
    pub const fn with_wire_version(self, wire_version: WireVersion) -> Self {
        let [a, b, c, d] = wire_version.0.to_be_bytes();
        Self { source_port: [a, b], destination_port: [c, d], ..self }
    }

    /// The version of the record in `meta`, or with [`Self::known`] of the bypassed member's record. Not valid if the
    /// header has ports.
    #[inline(always)]
    pub const fn wire_version(&self) -> WireVersion {
        let ([a, b], [c, d]) = (self.source_port, self.destination_port);
        WireVersion(u32::from_be_bytes([a, b, c, d]))
    }

    /// Sets the ports of the fragment's datagram, in network byte order.
    #[inline(always)]
    #[must_use]
    pub const fn with_ports(self, source: [u8; 2], destination: [u8; 2]) -> Self {
        Self {
            source_port: source,
            destination_port: destination,
            flags: HandOffFlags(self.flags.0 | HandOffFlags::PORTS),
            ..self
        }
    }

    /// The bypassed member, if there is one.
    #[inline(always)]
    pub const fn bypassed(&self) -> Option<MemberId> {
        if self.flags.has(HandOffFlags::BYPASSED) { Some(self.bypassed) } else { None }
    }

    /// Whether the bypassed member has a record of the flow.
    #[inline(always)]
    pub const fn known(&self) -> bool {
        self.flags.has(HandOffFlags::BYPASSED | HandOffFlags::KNOWN)
    }

    /// Source and destination port of the fragment's datagram, network byte order, if the sender knew them.
    #[inline(always)]
    pub const fn ports(&self) -> Option<([u8; 2], [u8; 2])> {
        if self.flags.has(HandOffFlags::PORTS) {
            Some((self.source_port, self.destination_port))
        } else {
            None
        }
    }
}

/// The reason why a datagram on the hand-off port is not a valid hand-off. Each reason has its own counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum HandOffError {
    /// The datagram ends within the header.
    Truncated,
    /// Not Geneve version 0.
    Version,
    /// The options do not match the length in the Geneve header.
    OptionLength,
    /// There is an unknown critical option, or more options than the parser examines.
    UnknownOption,
    /// The hand-off option is missing, duplicated or of the wrong length.
    NoOption,
    /// The hand-off's cookie is not the cluster's.
    Cookie,
    /// A hop count of 0.
    Hops,
    /// The payload is neither IPv4, IPv6 nor a probe.
    Protocol,
}

impl HandOffError {
    /// All errors, in numerical order.
    pub const ALL: &[Self] = &[
        Self::Truncated,
        Self::Version,
        Self::OptionLength,
        Self::UnknownOption,
        Self::NoOption,
        Self::Cookie,
        Self::Hops,
        Self::Protocol,
    ];

    /// The error's label in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Truncated => "hand_off_truncated",
            Self::Version => "hand_off_version",
            Self::OptionLength => "hand_off_option_length",
            Self::UnknownOption => "hand_off_unknown_option",
            Self::NoOption => "hand_off_no_option",
            Self::Cookie => "hand_off_cookie",
            Self::Hops => "hand_off_hops",
            Self::Protocol => "hand_off_protocol",
        }
    }
}

impl core::fmt::Display for HandOffError {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(self.name())
    }
}

impl core::error::Error for HandOffError {}

/// Encodes `header` as the Geneve header and option that follow the UDP header. `family` is that of the inner packet,
/// or 0 for a probe.
#[inline(always)]
pub const fn hand_off_bytes(header: &HandOffHeader, family: u8) -> [u8; GENEVE_LENGTH] {
    let [protocol0, protocol1] = match family {
        4 => ETHERTYPE_IPV4,
        6 => ETHERTYPE_IPV6,
        _ => 0,
    }
    .to_be_bytes();
    let control = if header.flags.is_echo() { CONTROL } else { 0 };
    let [class0, class1] = CLASS.to_be_bytes();
    let d = header.meta.to_be_bytes();
    let b = header.bypassed.0.to_be_bytes();
    let c = header.cookie.to_be_bytes();
    let t = header.token.to_be_bytes();
    let [_, rows @ ..] = header.rows.to_be_bytes();
    [
        OPTION_WORDS + 1,
        control | CRITICAL,
        protocol0,
        protocol1,
        rows[0],
        rows[1],
        rows[2],
        0,
        class0,
        class1,
        TYPE,
        OPTION_WORDS,
        header.hops,
        header.flags.0,
        t[0],
        t[1],
        header.source_port[0],
        header.source_port[1],
        header.destination_port[0],
        header.destination_port[1],
        d[0],
        d[1],
        d[2],
        d[3],
        d[4],
        d[5],
        d[6],
        d[7],
        b[0],
        b[1],
        b[2],
        b[3],
        c[0],
        c[1],
        c[2],
        c[3],
        c[4],
        c[5],
        c[6],
        c[7],
    ]
}

/// Parses the hand-off at `offset`, the first byte after the UDP header
/// ([`Packet::payload_offset`](crate::packet::Packet)). Returns the header and the offset of the inner packet.
///
/// Both `cookies` are accepted. During a key rotation they belong to the current key and the previous or next one.
/// Otherwise they are equal.
#[inline(always)]
pub fn parse_hand_off<R: Reader + ?Sized>(
    frame: &R,
    offset: usize,
    cookies: [u64; 2],
) -> Result<(HandOffHeader, usize), HandOffError> {
    let Some(g) = frame.read::<8>(offset) else { return Err(HandOffError::Truncated) };
    if g[0] >> 6 != 0 {
        return Err(HandOffError::Version);
    }
    let mut at = offset.wrapping_add(8);
    let inner = at.wrapping_add(usize::from(g[0] & 0x3f) << 2);
    if inner > frame.len() {
        return Err(HandOffError::Truncated);
    }
    let mut ours = None;
    for _ in 0..MAX_OPTIONS {
        if at == inner {
            break;
        }
        let Some(o) = frame.read::<4>(at) else { return Err(HandOffError::OptionLength) };
        let data = at.wrapping_add(4);
        let words = o[3] & 0x1f;
        at = data.wrapping_add(usize::from(words) << 2);
        if at > inner {
            return Err(HandOffError::OptionLength);
        }
        if u16::from_be_bytes([o[0], o[1]]) == CLASS && o[2] == TYPE {
            if words != OPTION_WORDS || ours.is_some() {
                return Err(HandOffError::NoOption);
            }
            ours = Some(data);
        } else if o[2] & 0x80 != 0 {
            return Err(HandOffError::UnknownOption);
        }
    }
    if at != inner {
        return Err(HandOffError::UnknownOption);
    }
    let Some(data) = ours else { return Err(HandOffError::NoOption) };
    let Some(o) = frame.read::<28>(data) else { return Err(HandOffError::Truncated) };
    let cookie = u64::from_be_bytes([o[20], o[21], o[22], o[23], o[24], o[25], o[26], o[27]]);
    if cookie != cookies[0] && cookie != cookies[1] {
        return Err(HandOffError::Cookie);
    }
    let flags = HandOffFlags(o[1]);
    let meta = u64::from_be_bytes([o[8], o[9], o[10], o[11], o[12], o[13], o[14], o[15]]);
    let header = HandOffHeader {
        cookie,
        meta: if flags.has(HandOffFlags::META) { meta } else { 0 },
        bypassed: MemberId(u32::from_be_bytes([o[16], o[17], o[18], o[19]])),
        source_port: [o[4], o[5]],
        destination_port: [o[6], o[7]],
        hops: o[0],
        flags,
        token: u16::from_be_bytes([o[2], o[3]]),
        rows: u32::from_be_bytes([0, g[4], g[5], g[6]]),
    };
    if header.hops == 0 {
        return Err(HandOffError::Hops);
    }
    match u16::from_be_bytes([g[2], g[3]]) {
        ETHERTYPE_IPV4 | ETHERTYPE_IPV6 if !header.flags.is_echo() => Ok((header, inner)),
        0 if header.flags.is_echo() => Ok((header, inner)),
        _ => Err(HandOffError::Protocol),
    }
}
