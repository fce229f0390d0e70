//! Reads `service.port`: one port, a range of ports, or all ports.

use std::ops::RangeInclusive;

use toml::de::DeValue;

use crate::error::ConfigErrorKind as Kind;
use crate::model::notation::ports_text;
use crate::syntax::values::{self, Read};

/// The ports of a service with `port = "all"`. No other range contains port 0.
pub(crate) const ALL: RangeInclusive<u16> = 0..=u16::MAX;

/// Reads a number, `"FIRST-LAST"` or `"all"`.
pub(crate) fn read(value: &DeValue<'_>) -> Read<RangeInclusive<u16>> {
    const EXPECTED: &str = "a port from 1 to 65535 without quotes, a range like \"20000-20100\", or \"all\"";
    if let Some(ports) = value.as_str().and_then(parse) {
        return Ok(ports);
    }
    if values::is_several(value) {
        let message = format!(
            "expected one port or range, not {}: write a [[service]] for each, or a range like \"20000-20100\"",
            values::show(value)
        );
        return Err((Kind::Value, message));
    }
    if let Some(written) = value.as_str() {
        return Err(values::wrong_with_suggestion(EXPECTED.to_owned(), value, suggest(written)));
    }
    values::port(value).map(|port| port..=port).map_err(|(kind, message)| {
        // IPVS uses port 0 for all ports.
        let is_zero = value.as_integer().is_some_and(|number| number.as_str() == "0");
        (kind, if is_zero { format!("{message}; for all ports, write \"all\"") } else { message })
    })
}

/// Returns the intended value in TOML syntax, for forms such as `80`, `*`, `20000:20100` and `90-80`.
pub(crate) fn suggest(written: &str) -> Option<String> {
    let written = written.trim().to_ascii_lowercase();
    let numbers: Option<Vec<u16>> = written
        .replace("..", "-")
        .split(['-', ':', '\u{2013}'])
        .map(|number| number.trim().parse().ok())
        .collect();
    let ports = match numbers.as_deref() {
        _ if ["all", "any", "*"].contains(&&*written) => ALL,
        Some([0] | [0, u16::MAX]) => ALL,
        Some([port]) => return Some(port.to_string()),
        Some(&[one, other]) if one.max(other) > 0 => one.min(other).max(1)..=one.max(other),
        _ => return None,
    };
    Some(if ports.start() == ports.end() {
        ports_text(&ports)
    } else {
        format!("\"{}\"", ports_text(&ports))
    })
}

fn parse(written: &str) -> Option<RangeInclusive<u16>> {
    if written == "all" {
        return Some(ALL);
    }
    let (first, last) = written.split_once('-')?;
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (0 < first && first <= last).then_some(first..=last)
}
