//! Reads the response that an HTTP or HTTPS health check expects.

use std::ops::RangeInclusive;

use data_encoding::HEXLOWER_PERMISSIVE;
use toml::de::DeValue;

use crate::Statuses;
use crate::error::ConfigErrorKind as Kind;
use crate::syntax::values::{self, Read};

/// The valid HTTP statuses (RFC 9110 §15).
const STATUSES: RangeInclusive<u32> = 100..=599;

/// The longest text, in bytes. Every backend's check has a copy.
const MAX_TEXT_BYTES: usize = 1024;

/// Reads `health.expect_status`: a status, a range, or a list of these.
pub(crate) fn statuses(value: &DeValue<'_>) -> Read<Statuses> {
    let mut ranges = match value.as_array() {
        Some(items) => items.iter().map(|item| range(item.get_ref())).collect::<Read<Vec<_>>>()?,
        None => vec![range(value)?],
    };
    if ranges.is_empty() {
        return Err((Kind::Value, "the list is empty, so no check could pass: add a status".to_owned()));
    }
    ranges.sort_by_key(|range| (*range.start(), *range.end()));
    ranges.dedup();
    Ok(Statuses(ranges))
}

/// Reads `health.expect_body`, `send` or `expect`.
pub(crate) fn text(value: &DeValue<'_>) -> Read<String> {
    let text = values::string(value)?;
    if !(1..=MAX_TEXT_BYTES).contains(&text.len()) {
        return Err(values::wrong(format!("a text of 1 to {MAX_TEXT_BYTES} bytes"), value));
    }
    Ok(text.to_owned())
}

/// Reads `health.expect_md5`.
pub(crate) fn md5(value: &DeValue<'_>) -> Read<[u8; 16]> {
    let bytes = HEXLOWER_PERMISSIVE.decode(values::string(value)?.as_bytes()).ok();
    bytes
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or_else(|| values::wrong("32 hexadecimal digits, as md5sum prints them".to_owned(), value))
}

fn range(value: &DeValue<'_>) -> Read<RangeInclusive<u16>> {
    let Some(text) = value.as_str().filter(|text| values::whole_number(text).is_none() || text.contains(' '))
    else {
        return values::integer(value, STATUSES).map(|status| status as u16..=status as u16);
    };
    let status = |text: &str| text.parse().ok().filter(|status| STATUSES.contains(&u32::from(*status)));
    let range = text.split_once('-').and_then(|(low, high)| Some(status(low)?..=status(high)?));
    range.filter(|range| !range.is_empty()).ok_or_else(|| {
        let expected =
            "a status from 100 to 599, a range such as \"200-299\", or a list such as [200, \"301-302\"]";
        values::wrong(expected.to_owned(), value)
    })
}
