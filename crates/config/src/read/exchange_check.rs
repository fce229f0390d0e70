//! Reads the request and the expected reply of a TCP or UDP health check.

use std::ops::RangeInclusive;

use toml::de::DeValue;

use crate::BytePattern;
use crate::syntax::values::{self, Read};

/// The longest request or pattern, in bytes. A request then fits into one packet through every tunnel.
const MAX_BYTES: usize = 1024;

/// Reads `health.send_hex`.
pub(crate) fn bytes(value: &DeValue<'_>) -> Read<Vec<u8>> {
    parse(values::string(value)?).and_then(|pattern| pattern.bytes()).ok_or_else(|| {
        let expected =
            format!("1 to {MAX_BYTES} pairs of hexadecimal digits without 0x, such as \"00 01 ff\"");
        values::wrong(expected, value)
    })
}

/// Reads `health.expect_hex`.
pub(crate) fn pattern(value: &DeValue<'_>) -> Read<BytePattern> {
    parse(values::string(value)?).ok_or_else(|| {
        let expected = format!(
            "1 to {MAX_BYTES} pairs of hexadecimal digits without 0x, such as \"00 xx ff\", where x is any digit"
        );
        values::wrong(expected, value)
    })
}

/// Reads `health.expect_length`.
pub(crate) fn lengths(value: &DeValue<'_>) -> Read<RangeInclusive<u16>> {
    let range = match value.as_str() {
        Some(text) => {
            text.split_once('-').and_then(|(low, high)| Some(low.parse().ok()?..=high.parse().ok()?))
        }
        None => values::integer(value, 0..=u16::MAX.into()).ok().map(|length| length as u16..=length as u16),
    };
    range.filter(|range| !range.is_empty()).ok_or_else(|| {
        values::wrong("a number of bytes up to 65535, or a range such as \"20-512\"".to_owned(), value)
    })
}

/// Returns a warning if a text has an escape that TOML did not interpret, as between single quotes.
pub(crate) fn literal_escape(text: &str) -> Option<&'static str> {
    (text.ends_with("\\n") || text.ends_with("\\r"))
        .then_some("this ends with a backslash and a letter, not with a line break: use double quotes, as in \"PING\\r\\n\"")
}

fn parse(text: &str) -> Option<BytePattern> {
    // Each byte needs two digits, and is allowed some white space.
    Some(text)
        .filter(|text| text.len() <= 8 * MAX_BYTES)
        .and_then(BytePattern::parse)
        .filter(|pattern| pattern.length() <= MAX_BYTES)
}
