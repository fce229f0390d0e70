//! A UDP request to the VIP and its reply. Like a [`super::connection::Connection`], they bypass the kernel's routing.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use phalanx_config::Protocol;
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{IPV6_HEADER_LEN, IpProtocol, IpRepr, UDP_HEADER_LEN, UdpPacket, UdpRepr};

use super::ports::Ports;
use super::tcp_stack::Transmit;

/// The TTL of a request, which is Linux's default.
const HOP_LIMIT: u8 = 64;

/// Sends `request` once, and returns the first payload from `service` for which `is_reply` is true.
pub(super) async fn exchange(
    ports: &Arc<Ports>,
    (source, service): (IpAddr, SocketAddr),
    transmit: &Transmit,
    request: &[u8],
    is_reply: impl Fn(&[u8]) -> bool,
) -> io::Result<Vec<u8>> {
    let port = ports.open(Protocol::Udp, source, service, Arc::clone(transmit))?;
    transmit(&packet(port.local(), service, request));
    loop {
        let packet = std::future::poll_fn(|context| port.poll_reply(context)).await;
        if let Some(reply) = payload(&packet).filter(|payload| is_reply(payload)) {
            return Ok(reply.to_vec());
        }
    }
}

/// Builds an IP packet. Both addresses must be of one family.
fn packet(from: SocketAddr, to: SocketAddr, payload: &[u8]) -> Vec<u8> {
    let (source, destination, checksums) =
        (from.ip().into(), to.ip().into(), ChecksumCapabilities::default());
    let ip = IpRepr::new(source, destination, IpProtocol::Udp, UDP_HEADER_LEN + payload.len(), HOP_LIMIT);
    let mut packet = vec![0; ip.buffer_len()];
    ip.emit(&mut packet[..], &checksums);
    UdpRepr { src_port: from.port(), dst_port: to.port() }.emit(
        &mut UdpPacket::new_unchecked(&mut packet[ip.header_len()..]),
        &source,
        &destination,
        payload.len(),
        |space| space.copy_from_slice(payload),
        &checksums,
    );
    packet
}

/// Returns the UDP payload of a captured packet. The tap accepts no IPv6 extension headers.
fn payload(packet: &[u8]) -> Option<&[u8]> {
    let first = packet.first()?;
    let header = if first >> 4 == 4 { usize::from(first & 0xf) * 4 } else { IPV6_HEADER_LEN };
    Some(UdpPacket::new_checked(packet.get(header..)?).ok()?.payload())
}
