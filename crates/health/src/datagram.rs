//! A UDP request and its reply. Those of the VIP bypass the kernel's routing, like a [`super::connection::Connection`].

use std::io;
use std::net::SocketAddr;

use phalanx_flow::packet::{Link, PacketKind, parse};
use rustix::net::RecvFlags;
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{IpProtocol, IpRepr, UDP_HEADER_LEN, UdpPacket, UdpRepr};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use super::check_failure::{CheckFailure, IcmpError};
use super::network::any_address;
use super::ports::{Port, source_of};
use super::tcp_stack::Transmit;

/// The TTL of a request, which is Linux's default.
const HOP_LIMIT: u8 = 64;

/// Sends `request` once to the VIP, and returns the first payload for which `is_reply` is true.
pub(super) async fn exchange(
    port: &Port,
    service: SocketAddr,
    transmit: &Transmit,
    request: &[u8],
    is_reply: impl Fn(&[u8]) -> bool,
) -> Result<Vec<u8>, CheckFailure> {
    transmit(&packet(port.local(), service, request));
    loop {
        let packet = std::future::poll_fn(|context| port.poll_reply(context)).await;
        let Ok(parsed) = parse(&packet[..], Link::Ip) else { continue };
        let transport = packet.get(usize::from(parsed.l4_offset)..).unwrap_or_default();
        if parsed.kind == PacketKind::IcmpError {
            return Err(CheckFailure::Icmp(match (service, transport) {
                // RFC 792, and RFC 4443 §3.1.
                (SocketAddr::V4(_), [3, 3, ..]) | (SocketAddr::V6(_), [1, 4, ..]) => IcmpError::Port,
                _ => IcmpError::Other,
            }));
        }
        let reply = UdpPacket::new_checked(transport).ok().map(|datagram| datagram.payload());
        if let Some(reply) = reply.filter(|reply| is_reply(reply)) {
            let source = source_of(&parsed.key).ip();
            return if source == service.ip() {
                Ok(reply.to_vec())
            } else {
                Err(CheckFailure::WrongSource(source))
            };
        }
    }
}

/// Like [`exchange`], with an ordinary socket.
pub(super) async fn exchange_by_socket(
    server: SocketAddr,
    request: &[u8],
    is_reply: impl Fn(&[u8]) -> bool,
) -> Result<Vec<u8>, CheckFailure> {
    let send = async {
        let socket = UdpSocket::bind(any_address(server)).await?;
        report_all_icmp_errors(&socket, server)?;
        socket.connect(server).await?;
        socket.send(request).await?;
        Ok(socket)
    };
    let socket = send.await.map_err(CheckFailure::of_connect)?;
    // The buffer is on the stack, so that waiting checks need none.
    let receive = || {
        let mut buffer = [0; 1 << 16];
        let (length, _) = rustix::net::recv(&socket, &mut buffer[..], RecvFlags::empty())?;
        Ok(buffer[..length].to_vec())
    };
    loop {
        match socket.async_io(Interest::READABLE | Interest::ERROR, receive).await {
            Ok(reply) if is_reply(&reply) => return Ok(reply),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                return Err(CheckFailure::Icmp(IcmpError::Port));
            }
            Err(_) => return Err(CheckFailure::Icmp(IcmpError::Other)),
        }
    }
}

/// By default a socket ignores "host unreachable" (`__udp4_lib_err` in net/ipv4/udp.c), which is all that a dead host causes.
fn report_all_icmp_errors(socket: &UdpSocket, server: SocketAddr) -> io::Result<()> {
    let (level, name) = match server {
        SocketAddr::V4(_) => (libc::SOL_IP, libc::IP_RECVERR),
        SocketAddr::V6(_) => (libc::SOL_IPV6, libc::IPV6_RECVERR),
    };
    phalanx_linux::set_option(socket, level, name, &1_i32)
}

/// Builds an IP packet. Both addresses must be of one family.
pub(super) fn packet(from: SocketAddr, to: SocketAddr, payload: &[u8]) -> Vec<u8> {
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
