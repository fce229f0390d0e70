//! A ping whose reply shows whether a forwarder or a kernel has answered it.
//!
//! The forwarders of all releases turn a request into its reply in place, so the reply keeps the IPv4 identification or
//! the IPv6 flow label. A kernel builds a new header. A host that has the VIP under keepalived is therefore not taken for
//! a member.

use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;

use phalanx_host::ip_packet::{self, echo_reply_body, echo_request, header_bytes, icmp_of};
use phalanx_linux::Mac;

const ETHERNET_BYTES: usize = 14;

/// An echo request to a VIP.
#[derive(Clone, Copy, Debug)]
pub struct Ping {
    source: IpAddr,
    pub(super) vip: IpAddr,
    /// The identification or the flow label. It is random, and never 0, which kernels use.
    mark: [u8; 2],
}

impl Ping {
    /// Creates a ping with a new mark.
    pub fn new(source: IpAddr, vip: IpAddr) -> Self {
        let [high, low, ..] = RandomState::new().hash_one(vip).to_be_bytes();
        Self { source, vip, mark: [high | 0x80, low] }
    }

    /// Builds the frame, unless the addresses are of different families.
    pub fn frame(&self, from: Mac, to: Mac) -> Option<Vec<u8>> {
        let [high, low] = self.mark;
        // The identifier repeats the mark, and the sequence number is 0.
        let message = echo_request(self.vip.is_ipv6(), &[high, low, 0, 0], 0);
        let packet = ip_packet::packet(self.source, self.vip, icmp_of(self.vip), self.mark, message)?;
        let ether_type = if self.vip.is_ipv6() { [0x86, 0xdd] } else { [0x08, 0x00] };
        Some([&to.0[..], &from.0, &ether_type, &packet].concat())
    }

    /// Returns the IP source address of a frame.
    pub fn sender(frame: &[u8]) -> Option<IpAddr> {
        let packet = frame.get(ETHERNET_BYTES..)?;
        Some(match packet.first()? >> 4 {
            4 => IpAddr::from(*packet.get(12..)?.first_chunk::<4>()?),
            _ => IpAddr::from(*packet.get(8..)?.first_chunk::<16>()?),
        })
    }

    /// Returns true if `frame`, which carries ICMP or ICMPv6, is any host's reply to this ping.
    pub fn is_answered_in(&self, frame: &[u8]) -> bool {
        let is_ipv6 = self.vip.is_ipv6();
        let body = frame
            .get(ETHERNET_BYTES + header_bytes(is_ipv6)..)
            .and_then(|message| echo_reply_body(is_ipv6, message));
        Self::sender(frame) == Some(self.vip) && body.is_some_and(|body| body.starts_with(&self.mark))
    }

    /// Returns true if `frame`, which carries ICMP or ICMPv6, is a forwarder's reply to this ping.
    pub fn is_reflected_in(&self, frame: &[u8]) -> bool {
        self.is_answered_in(frame) && has(frame, if self.vip.is_ipv4() { 4 } else { 2 }, &self.mark)
    }
}

/// Returns true if the frame has `bytes` at this offset from its IP header.
fn has(frame: &[u8], offset: usize, bytes: &[u8]) -> bool {
    frame.get(ETHERNET_BYTES + offset..).is_some_and(|rest| rest.starts_with(bytes))
}

#[cfg(test)]
mod tests {
    use phalanx_flow::encap::echo_reply;
    use phalanx_flow::packet::{FrameBuf, Link, parse};

    use super::*;

    #[test]
    fn only_a_forwarders_reply_is_recognized() {
        for (source, vip, mark_at) in [("192.0.2.11", "192.0.2.100", 4), ("2001:db8::b", "2001:db8::64", 2)] {
            let ping = Ping::new(source.parse().unwrap(), vip.parse().unwrap());
            let request = ping.frame(Mac([2; 6]), Mac([4; 6])).unwrap();
            assert!(!ping.is_reflected_in(&request), "a request that a router returns");

            let mut reply = request.clone();
            let packet = parse(&request[..], Link::Ethernet).unwrap();
            echo_reply(&mut FrameBuf::new(&mut reply, 0, request.len()).unwrap(), &packet, None).unwrap();
            assert!(ping.is_reflected_in(&reply), "{vip}");
            assert!(!ping.is_reflected_in(&reply[..reply.len() - 4]));

            reply[ETHERNET_BYTES + mark_at..][..2].fill(0);
            assert!(!ping.is_reflected_in(&reply), "a kernel's reply");
        }
    }
}
