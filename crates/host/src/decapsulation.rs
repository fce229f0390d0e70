//! Passes the inner packets of tunnels to the kernel, for `phalanx decap` and for Kubernetes nodes.

mod coalescing;

use std::os::fd::AsFd as _;

use phalanx_flow::encap;
use phalanx_flow::packet::{FrameBuf, Link, Packet, parse};
use phalanx_forwarder::rewrite::{Offload, finish_partial_checksum};
use phalanx_linux::{Decapsulated, Tun};

use self::coalescing::Coalescer;
use crate::DeliveryDevice;

/// Returns the inner packet with a complete checksum and the outer header's congestion mark (RFC 6040 §4.2), or `None`
/// if it must be dropped.
pub fn inner_packet(Decapsulated { outer_tos, packet, .. }: Decapsulated<'_>) -> Option<&[u8]> {
    let header_bytes = match packet.first()? >> 4 {
        4 => 20,
        6 => 40,
        _ => return None,
    };
    if packet.len() < header_bytes {
        return None;
    }
    // Only ECT(1) and CE change the inner packet, and both have the low bit set.
    if outer_tos & 1 != 0
        && let Ok(inner) = parse(&*packet, Link::Ip)
    {
        let length = packet.len();
        encap::open(&mut FrameBuf::new(packet, 0, length)?, &Packet { tos: outer_tos, ..inner }, 0).ok()?;
    }
    finish_partial_checksum(packet, Link::Ip);
    Some(packet)
}

/// Injects packets through a TUN device. A connection's consecutive segments enter the kernel as one packet.
#[derive(Debug)]
pub struct TunInjector {
    tun: Tun,
    coalescer: Coalescer,
}

impl TunInjector {
    /// Creates the device, which is down.
    pub fn open(name: &str) -> phalanx_linux::Result<Self> {
        Ok(Self { tun: Tun::open_with_vnet_headers(name)?, coalescer: Coalescer::default() })
    }

    /// Configures the device, and sets it up.
    pub fn start_device(&self) -> anyhow::Result<DeliveryDevice> {
        let output = self.tun.as_fd().try_clone_to_owned()?;
        DeliveryDevice::start_with(self.tun.name(), output, Offload::VNET_HEADER)
    }

    /// Queues a packet until the next one or [`Self::flush`]. A packet that the kernel refuses is lost, as on any link.
    pub fn push(&mut self, packet: &[u8]) {
        self.coalescer.push(packet, |bytes| _ = self.tun.send(bytes));
    }

    /// Injects the queued packets.
    pub fn flush(&mut self) {
        self.coalescer.flush(|bytes| _ = self.tun.send(bytes));
    }
}

#[cfg(test)]
mod tests {
    use etherparse::{IpHeaders, Ipv4Header, Ipv4HeaderSlice, PacketBuilder};

    use super::*;

    fn decapsulate(outer_tos: u8, packet: &mut [u8]) -> Option<&[u8]> {
        inner_packet(Decapsulated { sender: [10, 0, 0, 1].into(), outer_tos, packet })
    }

    #[test]
    fn congestion_marks_follow_rfc_6040() {
        // Rows are the inner codepoint, and columns the outer one: Not-ECT, ECT(1), ECT(0) and CE.
        let table = [
            [Some(0), Some(0), Some(0), None],
            [Some(1), Some(1), Some(1), Some(3)],
            [Some(2), Some(1), Some(2), Some(3)],
            [Some(3); 4],
        ];
        for (inner, row) in (0..).zip(table) {
            for (outer, expected) in (0..).zip(row) {
                let ecn = etherparse::IpEcn::try_new(inner).unwrap();
                let header = IpHeaders::Ipv4(Ipv4Header { ecn, ..Default::default() }, Default::default());
                let mut packet = Vec::new();
                PacketBuilder::ip(header).udp(1, 2).write(&mut packet, b"data").unwrap();
                let header = decapsulate(0xb8 | outer, &mut packet)
                    .map(|packet| Ipv4HeaderSlice::from_slice(packet).unwrap().to_header());
                assert_eq!(header.as_ref().map(|header| header.ecn.value()), expected, "{inner} in {outer}");
                assert!(header.is_none_or(|header| header.header_checksum == header.calc_header_checksum()));
            }
        }
    }

    #[test]
    fn malformed_packets_are_dropped() {
        assert!(decapsulate(0, &mut [0x60; 40]).is_some() && decapsulate(0, &mut [0x45; 20]).is_some());
        for packet in [&mut [0x60; 39][..], &mut [0x45; 19], &mut [0x50; 40], &mut []] {
            assert_eq!(decapsulate(0, packet), None);
        }
    }
}
