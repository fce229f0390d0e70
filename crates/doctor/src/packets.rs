//! Builds the probes, and parses the replies to pings.

use std::net::IpAddr;

use phalanx_flow::key::UDP;
use phalanx_linux::Family;
pub(crate) use phalanx_linux::ip_packet::header_bytes;
use phalanx_linux::ip_packet::{self, icmp_of};
use phalanx_linux::ping::{echo_reply_body, echo_request};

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
        let length = usize::from(self.size).saturating_sub(header_bytes(to.is_ipv6()));
        echo_request(Family::of(to), &[a, b, t, u, a, b, c, d, t, u, s, z], length)
    }

    /// Builds the IP packet of a request.
    pub(crate) fn packet(self, from: IpAddr, to: IpAddr) -> Option<Vec<u8>> {
        ip_packet::packet(from, to, icmp_of(to), [0; 2], self.request(to))
    }

    /// Returns the label of an echo reply, given as an IP packet without options.
    pub(crate) fn of_reply(packet: &[u8]) -> Option<Self> {
        let is_ipv6 = packet.first()? >> 4 == 6;
        let family = if is_ipv6 { Family::V6 } else { Family::V4 };
        let body = echo_reply_body(family, packet.get(header_bytes(is_ipv6)..)?)?;
        let &[a, b, c, d, t, u, s, z] = body.get(4..)?.first_chunk()?;
        Some(Self {
            token: u32::from_be_bytes([a, b, c, d]),
            target: u16::from_be_bytes([t, u]),
            size: u16::from_be_bytes([s, z]),
        })
    }
}

/// Builds an IP packet with a UDP datagram from and to `port`, whose payload is `token`.
pub(crate) fn udp_packet(from: IpAddr, to: IpAddr, port: u16, token: u32) -> Option<Vec<u8>> {
    let port = port.to_be_bytes();
    ip_packet::packet(
        from,
        to,
        UDP,
        [0; 2],
        [&port[..], &port, &[0, 12, 0, 0], &token.to_be_bytes()].concat(),
    )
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
            packet[start] = if to.is_ipv6() { 129 } else { 0 };
            assert_eq!(Label::of_reply(&packet), Some(label));
            assert!((0..start + 16).all(|length| Label::of_reply(&packet[..length]).is_none()));
        }
    }
}
