//! Lets the cluster see the resets of terminating pods that leave through this node.
//!
//! With DSR, a connection that its server resets stays established in the members' tables. The node's conntrack keeps
//! its pod for 10 s too: only a FIN or the client's RST lets a SYN replace the entry (`nf_conntrack_tcp_packet`). A SYN
//! that reuses the tuple would follow both to a pod that has exited, and be refused. The relay turns each such reset
//! around, and hands it to this member's forwarder as the client's. That ends the record, and then reaches conntrack.
//!
//! ```text
//!   pod ─► eth0 ─► client
//!           └─► copy, with addresses and ports swapped ─► hand-off over loopback ─► forwarder ─► owner
//! ```

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;

use phalanx_config::Config;
use phalanx_flow::encap::{GENEVE_LENGTH, HandOffHeader, hand_off_bytes};
use phalanx_flow::segmentation_offload::fill_checksum;
use phalanx_linux::{Netlink, capture_sent_resets};

use crate::poller::Poller;

/// A reset is little more than its headers.
const PACKET_BYTES: usize = 256;
/// The most packets that are read between two looks at the stop signal.
const BURST: usize = 256;

/// Relays resets until it is dropped.
#[derive(Debug)]
pub struct ResetRelay {
    _threads: Vec<Poller>,
}

impl ResetRelay {
    /// Relays the resets from the VIPs and ports `services`. `cookie` authenticates hand-offs.
    pub fn start(config: &Config, cookie: u64, services: &BTreeSet<SocketAddr>) -> anyhow::Result<Self> {
        let hand_off = SocketAddr::new(config.member.address, config.cluster.handoff_port);
        let shared = Arc::new((UdpSocket::bind((config.member.address, 0))?, services.clone()));
        let mut threads = Vec::new();
        for link in
            Netlink::open()?.links()?.iter().filter(|link| config.forwarder.interfaces.contains(&link.name))
        {
            let (capture, shared) = (File::from(capture_sent_resets(link.index)?), Arc::clone(&shared));
            threads.push(Poller::spawn("reset-relay", capture, move |mut capture, _| {
                let ((socket, services), mut datagram) = (&*shared, [0; GENEVE_LENGTH + PACKET_BYTES]);
                for _ in 0..BURST {
                    let (header, packet) = datagram.split_at_mut(GENEVE_LENGTH);
                    let Ok(length) = capture.read(packet) else { break };
                    if let Some(service) =
                        turn_around(&mut packet[..length]).filter(|from| services.contains(from))
                    {
                        let family = if service.is_ipv4() { 4 } else { 6 };
                        header.copy_from_slice(&hand_off_bytes(&HandOffHeader::new(1, 0, cookie), family));
                        socket.send_to(&datagram[..GENEVE_LENGTH + length], hand_off)?;
                    }
                }
                Ok(())
            })?);
        }
        Ok(Self { _threads: threads })
    }
}

/// Swaps the addresses and the ports of a TCP segment. Returns its former source.
///
/// The capture precedes the NIC's checksum offload, and conntrack ignores a segment with a wrong checksum.
/// The sequence number stays the server's, so a socket that is still open ignores the result (RFC 9293 §3.5.3).
fn turn_around(packet: &mut [u8]) -> Option<SocketAddr> {
    let first = *packet.first()?;
    let (addresses, size, tcp) =
        if first >> 4 == 4 { (12, 4, usize::from(first & 0x0f) * 4) } else { (8, 16, 40) };
    let addresses = packet.get_mut(addresses..addresses + 2 * size)?;
    let source = match size {
        4 => IpAddr::from(*addresses.first_chunk::<4>()?),
        _ => IpAddr::from(*addresses.first_chunk::<16>()?),
    };
    addresses.rotate_left(size);
    let ports = packet.get_mut(tcp..tcp + 4)?;
    let port = u16::from_be_bytes(*ports.first_chunk()?);
    ports.rotate_left(2);
    fill_checksum(packet).ok()?;
    Some(SocketAddr::new(source, port))
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;

    use super::*;

    fn reset(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
        let ip = match (from.ip(), to.ip()) {
            (IpAddr::V4(from), IpAddr::V4(to)) => PacketBuilder::ipv4(from.octets(), to.octets(), 64),
            (IpAddr::V6(from), IpAddr::V6(to)) => PacketBuilder::ipv6(from.octets(), to.octets(), 64),
            _ => unreachable!(),
        };
        let mut packet = Vec::new();
        ip.tcp(from.port(), to.port(), 7, 0).rst().write(&mut packet, &[]).unwrap();
        packet
    }

    #[test]
    fn reset_of_the_server_becomes_a_valid_one_of_the_client() {
        for pair in [["192.0.2.1:80", "198.51.100.2:40000"], ["[2001:db8::1]:80", "[2001:db8:1::2]:40000"]] {
            let [vip, client] = pair.map(|text| text.parse().unwrap());
            let mut packet = reset(vip, client);
            let checksum = packet.len() - 4;
            packet[checksum] ^= 1;
            assert_eq!(turn_around(&mut packet), Some(vip));
            assert_eq!(packet, reset(client, vip));
            assert_eq!(turn_around(&mut packet[..21]), None);
        }
    }
}
