//! Builds the probes, and parses the replies to pings.

use std::net::IpAddr;

use phalanx_flow::checksum;
use phalanx_flow::key::{ICMP, ICMPV6, UDP};

const TTL: u8 = 64;

/// The ICMP types (RFC 792) and the ICMPv6 types (RFC 4443 §4), for IPv4 and for IPv6.
const ECHO_REQUEST: [u8; 2] = [8, 128];
const ECHO_REPLY: [u8; 2] = [0, 129];

/// The length of an echo message with its [`Label`].
const ECHO_BYTES: usize = 16;

/// The data of a ping, which its reply repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Label {
    /// A random number, the same for all pings of one check.
    pub(crate) token: u32,
    pub(crate) target: u16,
    /// The size of the IP packet. A ping is never smaller than its headers and its label.
    pub(crate) size: u16,
}

impl Label {
    /// The offset of the token in an ICMP message.
    pub(crate) const TOKEN_OFFSET: u32 = 8;

    /// Builds the ICMP message of a request to `to`. The ICMPv6 checksum lacks the pseudo-header, which a raw socket adds.
    pub(crate) fn request(self, to: IpAddr) -> Vec<u8> {
        let ([a, b, c, d], [t, u], [s, z]) =
            (self.token.to_be_bytes(), self.target.to_be_bytes(), self.size.to_be_bytes());
        let mut message =
            vec![ECHO_REQUEST[usize::from(to.is_ipv6())], 0, 0, 0, a, b, t, u, a, b, c, d, t, u, s, z];
        let sum = checksum::finish(checksum::of_slice(&message));
        message[2..4].copy_from_slice(&sum.to_be_bytes());
        message.resize(usize::from(self.size).saturating_sub(header_bytes(to.is_ipv6())).max(ECHO_BYTES), 0);
        message
    }

    /// Builds the IP packet of a request.
    pub(crate) fn packet(self, from: IpAddr, to: IpAddr) -> Option<Vec<u8>> {
        ip_packet(from, to, if to.is_ipv6() { ICMPV6 } else { ICMP }, self.request(to))
    }

    /// Returns the label of an echo reply, given as an IP packet without options.
    pub(crate) fn of_reply(packet: &[u8]) -> Option<Self> {
        let is_ipv6 = packet.first()? >> 4 == 6;
        let &[kind, .., a, b, c, d, t, u, s, z] =
            packet.get(header_bytes(is_ipv6)..)?.first_chunk::<ECHO_BYTES>()?;
        (kind == ECHO_REPLY[usize::from(is_ipv6)]).then_some(Self {
            token: u32::from_be_bytes([a, b, c, d]),
            target: u16::from_be_bytes([t, u]),
            size: u16::from_be_bytes([s, z]),
        })
    }
}

pub(crate) const fn header_bytes(is_ipv6: bool) -> usize {
    if is_ipv6 { 40 } else { 20 }
}

/// Builds an IP packet with a UDP datagram from and to `port`, whose payload is `token`.
pub(crate) fn udp_packet(from: IpAddr, to: IpAddr, port: u16, token: u32) -> Option<Vec<u8>> {
    let port = port.to_be_bytes();
    ip_packet(from, to, UDP, [&port[..], &port, &[0, 12, 0, 0], &token.to_be_bytes()].concat())
}

/// Adds an IP header and the checksum of UDP or ICMPv6. Returns `None` if the addresses are of different families.
fn ip_packet(from: IpAddr, to: IpAddr, protocol: u8, mut payload: Vec<u8>) -> Option<Vec<u8>> {
    let length = u16::try_from(payload.len()).ok()?;
    let (header, addresses) = match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let ([high, low], addresses) =
                ((length + 20).to_be_bytes(), [from.octets(), to.octets()].concat());
            let mut header = vec![0x45, 0, high, low, 0, 0, 0x40, 0, TTL, protocol, 0, 0];
            let sum = checksum::finish(checksum::of_slice(&header) + checksum::of_slice(&addresses));
            header[10..].copy_from_slice(&sum.to_be_bytes());
            (header, addresses)
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let [high, low] = length.to_be_bytes();
            (vec![0x60, 0, 0, 0, high, low, protocol, TTL], [from.octets(), to.octets()].concat())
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

#[cfg(test)]
mod tests {
    use phalanx_flow::packet::{Link, parse};

    use super::*;

    #[test]
    fn ping_has_its_size_and_only_a_whole_reply_has_a_label() {
        for (from, to) in [("192.0.2.1", "192.0.2.2"), ("2001:db8::1", "2001:db8::2")] {
            let (label, to) = (Label { token: 7, target: 300, size: 1500 }, to.parse::<IpAddr>().unwrap());
            let mut packet = label.packet(from.parse().unwrap(), to).unwrap();
            assert!(packet.len() == 1500 && parse(&packet[..], Link::Ip).is_ok());
            assert_eq!(Label::of_reply(&packet), None, "a request");
            let start = header_bytes(to.is_ipv6());
            packet[start] = ECHO_REPLY[usize::from(to.is_ipv6())];
            assert_eq!(Label::of_reply(&packet), Some(label));
            assert!((0..start + ECHO_BYTES).all(|length| Label::of_reply(&packet[..length]).is_none()));
        }
    }
}
