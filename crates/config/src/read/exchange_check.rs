//! Reads the request and the expected reply of a TCP or UDP health check.

use std::ops::RangeInclusive;
use std::path::Path;

use toml::de::DeValue;

use crate::error::ConfigErrorKind as Kind;
use crate::host::checks::HostChecks;
use crate::syntax::file;
use crate::syntax::toml_reader::{At, Section};
use crate::syntax::values::{self, Read};
use crate::{BytePattern, Exchange, NOT_SHOWN, Payload, SecretBytes, printable};

/// The longest request or pattern, in bytes.
const MAX_BYTES: usize = Exchange::MAX_REQUEST;

/// Reads `health.send_hex`.
pub(crate) fn bytes(value: &DeValue<'_>) -> Read<Vec<u8>> {
    parse(values::string(value)?).and_then(|pattern| pattern.bytes()).ok_or_else(|| {
        let expected =
            format!("1 to {MAX_BYTES} pairs of hexadecimal digits without 0x, such as \"00 01 ff\"");
        values::wrong(expected, value)
    })
}

/// Reads the file that `health.send_file` names. No message has any of its content.
pub(crate) fn request_file(
    section: &Section<'_, '_>,
    At { value: path, line }: At<&str>,
    service: &str,
    host: &HostChecks<'_>,
) -> Option<Payload> {
    const FIELD: &str = "send_file";
    // Whoever can write to the catalog, through the API or as a peer, must not be able to have a member's files sent to it.
    let Some(host) = host.host_of_file() else {
        let message = format!(
            "a member reads this file with the daemon's privileges, so only the configuration file may name one: keep \
             service {service} in the file and leave it out here"
        );
        section.fail(line, FIELD, Kind::Conflict, message);
        return None;
    };
    let path = file::beside(section.file(), Path::new(path));
    let name = printable(&path.to_string_lossy());
    let found = match host.read_request(&path) {
        Ok(found) => found,
        Err(error) => {
            // The request itself may have been written in place of a path.
            let name = name
                .split_once(' ')
                .map_or_else(|| name.clone(), |(start, _)| format!("{start} {NOT_SHOWN}"));
            let message = format!("cannot read {name} ({error}): every member needs this file");
            section.fail(line, FIELD, Kind::Environment, message);
            return None;
        }
    };
    if !(1..=MAX_BYTES).contains(&found.bytes.len()) {
        let message = format!("{name} must have 1 to {MAX_BYTES} bytes: it is sent as it is");
        section.fail(line, FIELD, Kind::Environment, message);
    } else if found.is_public {
        section.warn(line, FIELD, format!("every local user can read {name}: run chmod 600 on it"));
    }
    Some(Payload::File { path, content: SecretBytes(found.bytes) })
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
