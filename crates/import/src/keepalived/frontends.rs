//! Reads the addresses of virtual servers and of their groups.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};

use super::Reader;
use super::statement::Statement;
use crate::ipvs::{self, Frontend};
use crate::notes::At;

/// The most addresses in one range: the number of VIPs in a /20.
const MAX_RANGE: usize = 4096;

/// The most addresses in one group.
const MAX_GROUP: usize = 16 * MAX_RANGE;

/// Reads `ADDRESS [PORT]` or `fwmark MARK`, starting at the word at `index`.
pub(super) fn single(statement: &Statement, index: usize) -> Option<Frontend> {
    if statement.word(index)? == "fwmark" {
        return ipvs::parse_number(statement.word(index + 1)?).map(Frontend::Mark);
    }
    socket(statement, index).map(|(address, port)| Frontend::Socket(address, port))
}

/// Reads `ADDRESS [PORT]`, starting at the word at `index`. The port is 0 if there is none.
pub(super) fn socket(statement: &Statement, index: usize) -> Option<(IpAddr, u16)> {
    let (address, port) = ipvs::split_socket(statement.word(index)?);
    Some((ipvs::parse_address(address)?, parse_port(port.or_else(|| statement.word(index + 1)))?))
}

/// Reads the entries of a `virtual_server_group`.
pub(super) fn group(group: &Statement, reader: &mut Reader<'_>) -> Vec<At<Frontend>> {
    let mut frontends = Vec::new();
    for entry in group.children() {
        let room = MAX_RANGE.min(MAX_GROUP - frontends.len());
        let several = || Some((range(entry.word(0)?)?, parse_port(entry.word(1))?));
        // The inner value is `None` if the entry does not fit. Such a range is not enumerated.
        let found: Option<Option<Vec<Frontend>>> = match single(entry, 0) {
            Some(one) => Some((room > 0).then(|| vec![one])),
            None => several().map(|(addresses, port)| {
                let fits = { addresses }.nth(room).is_none();
                fits.then(|| addresses.map(|address| Frontend::Socket(address, port)).collect())
            }),
        };
        match found {
            Some(None) => {
                let why = format!("a range may have {MAX_RANGE} addresses, and a group {MAX_GROUP}");
                reader.leave_out_entry(entry, &why);
            }
            Some(Some(found)) if !found.is_empty() => {
                frontends.extend(found.into_iter().map(|one| entry.location.with(one)))
            }
            _ => reader.leave_out_entry(
                entry,
                "expected an address or a range with a port, or fwmark with a number",
            ),
        }
    }
    frontends
}

fn parse_port(word: Option<&str>) -> Option<u16> {
    match word {
        None | Some("*") => Some(0),
        Some(port) => port.parse().ok(),
    }
}

/// Parses `192.0.2.1-10`, `192.0.2.1-192.0.2.10`, `192.0.2.8/29`, and their IPv6 forms.
fn range(text: &str) -> Option<IpAddrRange> {
    let (first, last) = match text.split_once('-') {
        Some((first, last)) => {
            let first = ipvs::parse_address(first)?;
            (first, ipvs::parse_address(last).or_else(|| with_last_part(first, last))?)
        }
        None => text.parse().ok().map(|subnet: IpNet| (subnet.network(), subnet.broadcast()))?,
    };
    match (first, last) {
        (IpAddr::V4(first), IpAddr::V4(last)) => Some(Ipv4AddrRange::new(first, last).into()),
        (IpAddr::V6(first), IpAddr::V6(last)) => Some(Ipv6AddrRange::new(first, last).into()),
        _ => None,
    }
}

fn with_last_part(address: IpAddr, part: &str) -> Option<IpAddr> {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, _] = address.octets();
            Some([a, b, c, part.parse().ok()?].into())
        }
        IpAddr::V6(address) => {
            let last = u16::from_str_radix(part, 16).ok()?;
            Some(Ipv6Addr::from_bits(address.to_bits() & !0xffff | u128::from(last)).into())
        }
    }
}
