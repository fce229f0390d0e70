//! The response that an HTTP or HTTPS health check expects: its status, a text in its body, and the body's digest.

use std::fmt;
use std::ops::RangeInclusive;

use data_encoding::HEXLOWER_PERMISSIVE;
use toml::de::DeValue;

use crate::error::ConfigErrorKind as Kind;
use crate::values::{self, Read};

/// The valid HTTP statuses (RFC 9110 §15).
const STATUSES: RangeInclusive<u32> = 100..=599;

/// The status that is accepted by default.
const OK: RangeInclusive<u16> = 200..=200;

/// The longest `expect_body`, in bytes. Every backend's check has a copy.
const MAX_TEXT_BYTES: usize = 1024;

/// The conditions that a response must all meet. The default is status 200 with any body.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ExpectedResponse {
    /// The accepted statuses.
    pub statuses: Statuses,
    /// A text that the body must contain: 1 to 1,024 bytes.
    pub text: Option<String>,
    /// The MD5 digest of the whole body.
    pub md5: Option<[u8; 16]>,
}

/// A set of HTTP statuses, as at least one sorted range. The default is 200 alone.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Statuses(Vec<RangeInclusive<u16>>);

impl Statuses {
    /// Returns true if `status` is in the set.
    pub fn contains(&self, status: u16) -> bool {
        self.0.iter().any(|range| range.contains(&status))
    }

    pub(crate) fn ranges(&self) -> &[RangeInclusive<u16>] {
        &self.0
    }
}

impl Default for Statuses {
    fn default() -> Self {
        Self(vec![OK])
    }
}

impl fmt::Display for Statuses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(range_text).collect::<Vec<_>>().join(" or "))
    }
}

/// Formats a range of statuses as `204` or `200-299`.
pub(crate) fn range_text(range: &RangeInclusive<u16>) -> String {
    let (low, high) = (range.start(), range.end());
    if low == high { low.to_string() } else { format!("{low}-{high}") }
}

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

/// Reads `health.expect_body`.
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
