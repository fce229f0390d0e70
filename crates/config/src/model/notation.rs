//! How ports, prefixes and durations are written.

use std::ops::RangeInclusive;
use std::time::Duration;

use ipnet::IpNet;

/// Formats a service's ports as they are written, without quotes.
pub(crate) fn ports_text(ports: &RangeInclusive<u16>) -> String {
    match (*ports.start(), *ports.end()) {
        (0, _) => "all".to_owned(),
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    }
}

/// Formats a duration as it is written in the configuration file.
pub fn duration_text(time: Duration) -> String {
    humantime::format_duration(time).to_string().replace(' ', "")
}

/// Formats a prefix of clients as it is written: a single address has no prefix length.
pub(crate) fn source_text(source: &IpNet) -> String {
    if source.prefix_len() == source.max_prefix_len() {
        source.addr().to_string()
    } else {
        source.to_string()
    }
}
