//! Parses HAProxy's times and addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::time::Duration;

use phalanx_config::HostName;

use super::Obstacle;
use super::sections::Line;
use crate::ipvs;
use crate::notes::{Location, Notes};

/// Parses a time, which is in milliseconds unless it has a unit (configuration.txt §2.5).
pub(super) fn time(text: &str, line: &Line) -> Result<Duration, Obstacle> {
    let (number, unit) = text.split_at(text.find(|next: char| !next.is_ascii_digit()).unwrap_or(text.len()));
    let microseconds: Option<u64> = match unit {
        "us" => Some(1),
        "" | "ms" => Some(1000),
        "s" => Some(1_000_000),
        "m" => Some(60_000_000),
        "h" => Some(3_600_000_000),
        "d" => Some(86_400_000_000),
        _ => None,
    };
    let total = microseconds.and_then(|unit| unit.checked_mul(number.parse().ok()?));
    let total = total.ok_or_else(|| line.obstacle("expected a time such as 500ms or 2s"))?;
    Ok(Duration::from_millis(total.div_ceil(1000)))
}

pub(super) fn number(text: &str, line: &Line) -> Result<u32, Obstacle> {
    text.parse().map_err(|_| line.obstacle("expected a number"))
}

pub(super) fn port(text: &str, line: &Line) -> Result<u16, Obstacle> {
    text.parse()
        .ok()
        .filter(|port| *port != 0)
        .ok_or_else(|| line.obstacle("expected a port from 1 to 65535"))
}

/// Returns the nearest value that the field `name` can have, with a note if that is another.
pub(super) fn limited<T: Ord + Copy>(
    value: T,
    range: RangeInclusive<T>,
    name: &str,
    location: &Location,
    notes: &mut Notes,
) -> T {
    if !range.contains(&value) {
        notes.changed(location, format!("{name} gets the nearest value that Phalanx allows"));
    }
    value.clamp(*range.start(), *range.end())
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Host {
    /// The unspecified address stands for all of its family.
    Address(IpAddr),
    Name(HostName),
}

/// Splits the address of a `bind` or a `server` into its host and the text of its port, which may be empty.
pub(super) fn endpoint(text: &str) -> Result<(Host, &str), &'static str> {
    let (family, text) = text.split_once('@').unwrap_or(("", text));
    if text.starts_with('/') || !matches!(family, "" | "ipv4" | "ipv6" | "tcp" | "tcp4" | "tcp6") {
        return Err("the address is not one of TCP");
    }
    // The last colon precedes the port, even in an IPv6 address without brackets.
    let (host, port) = text.rsplit_once(':').filter(|_| !text.ends_with(']')).unwrap_or((text, ""));
    let host = match host {
        "" | "*" if family.ends_with('6') => Host::Address(Ipv6Addr::UNSPECIFIED.into()),
        "" | "*" | "0" => Host::Address(Ipv4Addr::UNSPECIFIED.into()),
        _ if host.eq_ignore_ascii_case("localhost") => Host::Address(Ipv4Addr::LOCALHOST.into()),
        _ => ipvs::parse_address(host)
            .map(Host::Address)
            .or_else(|| HostName::parse(&host.to_ascii_lowercase()).map(Host::Name))
            .ok_or("expected an IP address or a host name")?,
    };
    Ok((host, port))
}
