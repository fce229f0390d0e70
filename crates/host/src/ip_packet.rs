//! Builds the pings and other IP packets that the daemon sends by itself.

use std::net::IpAddr;

use phalanx_flow::checksum;
use phalanx_flow::key::{ICMP, ICMPV6, UDP};

const TTL: u8 = 64;

/// The ICMP types (RFC 792) and the ICMPv6 types (RFC 4443 §4), for IPv4 and for IPv6.
const ECHO_REQUEST: [u8; 2] = [8, 128];
const ECHO_REPLY: [u8; 2] = [0, 129];

/// The length of an IP header without options.
pub const fn header_bytes(is_ipv6: bool) -> usize {
    if is_ipv6 { 40 } else { 20 }
}

/// Builds an echo request of at least `length` bytes. `body` has the identifier, the sequence number and any data. The
/// ICMPv6 checksum lacks the pseudo-header, which a raw socket (RFC 3542 §3.1) or [`packet`] adds.
pub fn echo_request(is_ipv6: bool, body: &[u8], length: usize) -> Vec<u8> {
    let mut message = [&[ECHO_REQUEST[usize::from(is_ipv6)], 0, 0, 0], body].concat();
    let sum = checksum::finish(checksum::of_slice(&message));
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    message.resize(length.max(message.len()), 0);
    message
}

/// Returns the body of an ICMP or ICMPv6 message, if it is an echo reply.
pub fn echo_reply_body(is_ipv6: bool, message: &[u8]) -> Option<&[u8]> {
    message.get(4..).filter(|_| message[0] == ECHO_REPLY[usize::from(is_ipv6)])
}

/// Returns the protocol number of pings to `address`.
pub const fn icmp_of(address: IpAddr) -> u8 {
    if address.is_ipv6() { ICMPV6 } else { ICMP }
}

/// Adds an IP header, and the checksum of UDP or ICMPv6. `mark` is the IPv4 identification or the IPv6 flow label.
/// Returns `None` if the addresses are of different families.
pub fn packet(
    from: IpAddr,
    to: IpAddr,
    protocol: u8,
    [m, n]: [u8; 2],
    mut payload: Vec<u8>,
) -> Option<Vec<u8>> {
    let length = u16::try_from(payload.len()).ok()?;
    let (header, addresses) = match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let ([high, low], addresses) =
                ((length + 20).to_be_bytes(), [from.octets(), to.octets()].concat());
            let mut header = vec![0x45, 0, high, low, m, n, 0x40, 0, TTL, protocol, 0, 0];
            let sum = checksum::finish(checksum::of_slice(&header) + checksum::of_slice(&addresses));
            header[10..].copy_from_slice(&sum.to_be_bytes());
            (header, addresses)
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let [high, low] = length.to_be_bytes();
            (vec![0x60, 0, m, n, high, low, protocol, TTL], [from.octets(), to.octets()].concat())
        }
        _ => return None,
    };
    if protocol != ICMP {
        let at = if protocol == UDP { 6 } else { 2 };
        payload[at..at + 2].fill(0);
        let covered = [&addresses[..], &[0, protocol], &length.to_be_bytes(), &payload].concat();
        payload[at..at + 2]
            .copy_from_slice(&checksum::finish_udp(checksum::of_slice(&covered)).to_be_bytes());
    }
    Some([header, addresses, payload].concat())
}
