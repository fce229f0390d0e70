//! Reads the little that an announce-only speaker needs from a router's messages.
//!
//! The codec's own parsers do not fit. They build every route, and refuse messages that a speaker must accept: an OPEN
//! with extended parameters (RFC 9072), and an UPDATE with a malformed attribute (RFC 7606).

use std::net::Ipv4Addr;

use netgauze_bgp_pkt::notification::{
    BgpNotificationMessage as Notification, MessageHeaderError, OpenMessageError, UpdateMessageError,
};
use netgauze_parse_utils::error::ParseError;
use netgauze_parse_utils::reader::SliceReader;

use crate::{Families, notification_text};

// RFC 4271 §4.1.
const MARKER: [u8; 16] = [0xff; 16];
const HEADER_BYTES: usize = 19;
pub(crate) const MAX_MESSAGE_BYTES: usize = 4096;

/// A message from a router.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Message {
    Open(Open),
    Update,
    /// The reason, for people.
    Notification(String),
    Keepalive,
    RouteRefresh,
}

/// The contents of an OPEN.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Open {
    pub(crate) asn: u32,
    pub(crate) hold_seconds: u16,
    pub(crate) router_id: Ipv4Addr,
    pub(crate) has_as4: bool,
    pub(crate) families: Families,
    /// The router accepts IPv4 routes with an IPv6 next hop (RFC 8950).
    pub(crate) has_extended_next_hop: bool,
}

/// Returns the first message in `bytes` with its length, or `None` if it is incomplete. An error is the NOTIFICATION with
/// which to end the session.
pub(crate) fn message(bytes: &[u8]) -> Result<Option<(Message, usize)>, Notification> {
    let Some(&[ref marker @ .., high, low, kind]) = bytes.first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    let header_error = |error| Err(Notification::MessageHeaderError(error));
    if *marker != MARKER {
        return header_error(MessageHeaderError::ConnectionNotSynchronized { value: Box::default() });
    }
    // RFC 4271 §6.1, and RFC 2918 §3.
    let lengths = match kind {
        1 => 29..=MAX_MESSAGE_BYTES,
        2 | 5 => 23..=MAX_MESSAGE_BYTES,
        3 => 21..=MAX_MESSAGE_BYTES,
        4 => HEADER_BYTES..=HEADER_BYTES,
        _ => return header_error(MessageHeaderError::BadMessageType { value: [kind].into() }),
    };
    let length = usize::from(u16::from_be_bytes([high, low]));
    if !lengths.contains(&length) {
        return header_error(MessageHeaderError::BadMessageLength { value: [high, low].into() });
    }
    let Some(body) = bytes.get(HEADER_BYTES..length) else { return Ok(None) };
    let message = match (kind, body) {
        (1, [4, rest @ ..]) => {
            let malformed = OpenMessageError::Unspecific { value: Box::default() };
            Message::Open(
                open(SliceReader::new(rest))
                    .unwrap_or(Err(malformed))
                    .map_err(Notification::OpenMessageError)?,
            )
        }
        (1, _) => {
            let error = OpenMessageError::UnsupportedVersionNumber { value: [0, 4].into() };
            return Err(Notification::OpenMessageError(error));
        }
        (2, _) => check_update(SliceReader::new(body))
            .map(|()| Message::Update)
            .map_err(Notification::UpdateMessageError)?,
        (3, [code, subcode, data @ ..]) => {
            Message::Notification(notification_text::describe(*code, *subcode, data))
        }
        (5, _) => Message::RouteRefresh,
        _ => Message::Keepalive,
    };
    Ok(Some((message, length)))
}

/// Reads an OPEN after its version. Unknown capabilities are ignored (RFC 5492 §3).
fn open(mut body: SliceReader<'_>) -> Result<Result<Open, OpenMessageError>, ParseError> {
    let mut open = Open {
        asn: body.read_u16_be()?.into(),
        hold_seconds: body.read_u16_be()?,
        router_id: body.read_u32_be()?.into(),
        has_as4: false,
        families: Families::default(),
        has_extended_next_hop: false,
    };
    let mut length = usize::from(body.read_u8()?);
    // RFC 9072 §2.
    let is_extended = length > 0 && body.peek_u8()? == u8::MAX;
    if is_extended {
        body.read_u8()?;
        length = body.read_u16_be()?.into();
    }
    let (mut parameters, mut is_multiprotocol) = (body.take_slice(length)?, false);
    while !parameters.is_empty() {
        let (2, mut capabilities) = (parameters.read_u8()?, value(&mut parameters, is_extended)?) else {
            return Ok(Err(OpenMessageError::UnsupportedOptionalParameter { value: Box::default() }));
        };
        while !capabilities.is_empty() {
            match (capabilities.read_u8()?, value(&mut capabilities, false)?.as_slice()) {
                // RFC 4760 §8.
                (1, family) => {
                    is_multiprotocol = true;
                    open.families.ipv4 |= matches!(family, [0, 1, _, 1]);
                    open.families.ipv6 |= matches!(family, [0, 2, _, 1]);
                }
                // RFC 8950 §4.
                (5, list) => {
                    open.has_extended_next_hop |= list.chunks(6).any(|entry| entry == [0, 1, 0, 1, 0, 2])
                }
                // RFC 6793 §3.
                (65, &[a, b, c, d]) => (open.asn, open.has_as4) = (u32::from_be_bytes([a, b, c, d]), true),
                _ => {}
            }
        }
    }
    // A router without multiprotocol extensions speaks plain BGP-4.
    open.families.ipv4 |= !is_multiprotocol;
    Ok(Ok(open))
}

/// Finds the errors in an UPDATE for which RFC 7606 still resets the session. Its other remedies discard routes or
/// attributes, and this speaker discards all.
fn check_update(mut body: SliceReader<'_>) -> Result<(), UpdateMessageError> {
    let malformed = || UpdateMessageError::MalformedAttributeList { value: Box::default() };
    // §3 (b).
    let withdrawn = value(&mut body, true).map_err(|_| malformed())?;
    let mut attributes = value(&mut body, true).map_err(|_| malformed())?;
    // §5.3.
    if !is_prefix_list(withdrawn) || !is_prefix_list(body) {
        return Err(UpdateMessageError::InvalidNetworkField { value: Box::default() });
    }
    // §3 (g): MP_REACH_NLRI and MP_UNREACH_NLRI must not repeat.
    let mut seen = [false; 2];
    while let Ok([flags, kind]) = attributes.read_array()
        && value(&mut attributes, flags & 0x10 != 0).is_ok()
    {
        if matches!(kind, 14 | 15) && std::mem::replace(&mut seen[usize::from(kind - 14)], true) {
            return Err(malformed());
        }
    }
    Ok(())
}

fn is_prefix_list(mut list: SliceReader<'_>) -> bool {
    while let Ok(bits) = list.read_u8() {
        if bits > 32 || list.read_bytes(bits.div_ceil(8).into()).is_err() {
            return false;
        }
    }
    true
}

/// Reads a value that follows its length.
fn value<'a>(reader: &mut SliceReader<'a>, has_two_bytes: bool) -> Result<SliceReader<'a>, ParseError> {
    let length = if has_two_bytes { reader.read_u16_be()? } else { reader.read_u8()?.into() };
    reader.take_slice(length.into())
}
