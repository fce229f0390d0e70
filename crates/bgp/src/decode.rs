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

use crate::encode::GRACEFUL_SHUTDOWN;
use crate::{DefaultRoute, DefaultRoutes, Families, Role, notification_text};

// RFC 4271 §4.1.
const MARKER: [u8; 16] = [0xff; 16];
const HEADER_BYTES: usize = 19;
pub(crate) const MAX_MESSAGE_BYTES: usize = 4096;

// The types of path attributes (RFC 1997, RFC 4760).
const COMMUNITIES: u8 = 8;
const MP_REACH_NLRI: u8 = 14;
const MP_UNREACH_NLRI: u8 = 15;

/// A message from a router.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Message {
    Open(Open),
    /// The default routes that it advertises or withdraws.
    Update(DefaultRoutes),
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
    /// The router's role, as RFC 9234 numbers it.
    pub(crate) role: Option<u8>,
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
        (2, _) => {
            update(SliceReader::new(body)).map(Message::Update).map_err(Notification::UpdateMessageError)?
        }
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
        role: None,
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
                (Role::CAPABILITY, &[role]) => open.role = Some(role),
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

/// Finds the default routes in an UPDATE, and the errors for which RFC 7606 still resets the session. Its other remedies
/// discard routes or attributes.
fn update(mut body: SliceReader<'_>) -> Result<DefaultRoutes, UpdateMessageError> {
    let malformed = || UpdateMessageError::MalformedAttributeList { value: Box::default() };
    // §3 (b).
    let withdrawn = value(&mut body, true).map_err(|_| malformed())?;
    let mut attributes = value(&mut body, true).map_err(|_| malformed())?;
    // §5.3.
    let invalid = || UpdateMessageError::InvalidNetworkField { value: Box::default() };
    let is_withdrawn = has_default(withdrawn, 32).ok_or_else(invalid)?;
    let is_advertised = has_default(body, 32).ok_or_else(invalid)?;
    let mut multiprotocol = [None; 2];
    let mut advertised = DefaultRoute::Present;
    while let Ok([flags, kind]) = attributes.read_array()
        && let Ok(value) = value(&mut attributes, flags & 0x10 != 0)
    {
        let is_graceful = |community: &[u8]| community == GRACEFUL_SHUTDOWN.to_be_bytes();
        match kind {
            COMMUNITIES if value.as_slice().chunks(4).any(is_graceful) => {
                advertised = DefaultRoute::ShuttingDown
            }
            MP_REACH_NLRI | MP_UNREACH_NLRI => {
                let families = default_families(value, kind == MP_REACH_NLRI).unwrap_or_default();
                // §3 (g).
                if multiprotocol[usize::from(kind - MP_REACH_NLRI)].replace(families).is_some() {
                    return Err(malformed());
                }
            }
            _ => {}
        }
    }
    let [reach, unreach] = multiprotocol.map(Option::unwrap_or_default);
    let change = |is_advertised, is_withdrawn| match (is_advertised, is_withdrawn) {
        (true, _) => Some(advertised),
        (false, true) => Some(DefaultRoute::Absent),
        (false, false) => None,
    };
    Ok(DefaultRoutes {
        ipv4: change(is_advertised || reach.ipv4, is_withdrawn || unreach.ipv4),
        ipv6: change(reach.ipv6, unreach.ipv6),
    })
}

/// Returns the family whose default route a multiprotocol attribute has (RFC 4760 §3 and §4), or `None` if it is unreadable.
fn default_families(mut attribute: SliceReader<'_>, has_next_hop: bool) -> Option<Families> {
    let family: [u8; 3] = attribute.read_array().ok()?;
    if has_next_hop {
        value(&mut attribute, false).ok()?;
        attribute.read_u8().ok()?;
    }
    let is_present = has_default(attribute, 128)?;
    Some(Families { ipv4: is_present && family == [0, 1, 1], ipv6: is_present && family == [0, 2, 1] })
}

/// Returns whether a list of prefixes has the default route, or `None` if it is unreadable.
fn has_default(mut list: SliceReader<'_>, max_bits: u8) -> Option<bool> {
    let mut is_present = false;
    while let Ok(bits) = list.read_u8() {
        if bits > max_bits || list.read_bytes(bits.div_ceil(8).into()).is_err() {
            return None;
        }
        is_present |= bits == 0;
    }
    Some(is_present)
}

/// Reads a value that follows its length.
fn value<'a>(reader: &mut SliceReader<'a>, has_two_bytes: bool) -> Result<SliceReader<'a>, ParseError> {
    let length = if has_two_bytes { reader.read_u16_be()? } else { reader.read_u8()?.into() };
    reader.take_slice(length.into())
}
