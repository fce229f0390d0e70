//! Builds IP packets, for sockets that do not add the IP header.

use std::net::IpAddr;

const TTL: u8 = 64;

const ICMP: u8 = libc::IPPROTO_ICMP as u8;
const ICMPV6: u8 = libc::IPPROTO_ICMPV6 as u8;
const UDP: u8 = libc::IPPROTO_UDP as u8;

/// The length of an IP header without options.
pub const fn header_bytes(is_ipv6: bool) -> usize {
    if is_ipv6 { 40 } else { 20 }
}

/// Returns the ethertype of an IPv4 or IPv6 packet.
pub fn ethertype(packet: &[u8]) -> u16 {
    let is_ipv6 = packet.first().is_some_and(|first| first >> 4 == 6);
    (if is_ipv6 { libc::ETH_P_IPV6 } else { libc::ETH_P_IP }) as u16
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
            let sum = checksum(&[&header[..], &addresses].concat());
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
        // In UDP, 0 means "no checksum", so the equivalent 0xffff is sent (RFC 768).
        let sum = match checksum(&covered) {
            0 => 0xffff,
            sum => sum,
        };
        payload[at..at + 2].copy_from_slice(&sum.to_be_bytes());
    }
    Some([header, addresses, payload].concat())
}

/// Computes the Internet checksum (RFC 1071).
pub(crate) fn checksum(bytes: &[u8]) -> u16 {
    let word = |pair: &[u8]| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]);
    let add = |sum: u16, word: u16| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    };
    !bytes.chunks(2).map(word).fold(0, add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_matches_rfc_1071_and_pads_an_odd_length() {
        assert_eq!(checksum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]), !0xddf2);
        assert_eq!(checksum(&[0x00, 0x01, 0xf2]), !0xf201);
    }
}
