//! Sends the packets that the daemon builds from punted ones.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use phalanx_flow::packet::FrameBuf;
use phalanx_forwarder::Drop as Reason;
use phalanx_forwarder::engine::Engine;
use phalanx_forwarder::rewrite::{Offload, Sink};
use phalanx_netlink::FrameSender;
use socket2::{Domain, Protocol, Socket, Type};

/// Sends frames through a packet socket, and packets for clients through the kernel's routing.
pub(crate) struct Sender {
    frames: Arc<FrameSender>,
    engine: Arc<Engine>,
    v4: Option<Socket>,
    v6: Option<Socket>,
}

impl Sender {
    pub(crate) fn open(frames: Arc<FrameSender>, engine: Arc<Engine>) -> Self {
        // With IPPROTO_RAW the packet includes its IP header (raw(7)). A host may lack one of the families.
        let open = |domain| Socket::new(domain, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW))).ok();
        Self { frames, engine, v4: open(Domain::IPV4), v6: open(Domain::IPV6) }
    }
}

impl Sink for Sender {
    fn frame(&mut self, interface: u32, frame: &mut FrameBuf<'_>, _offload: Offload) {
        self.copy(interface, frame.bytes());
    }

    fn copy(&mut self, interface: u32, frame: &[u8]) {
        if let Err(error) = self.frames.send(interface, frame) {
            tracing::debug!(%error, interface, "cannot send frame");
            self.engine.counters.count_drop(Reason::Transmit);
        }
    }

    fn to_client(&mut self, packet: &[u8]) {
        let (socket, destination) = match packet.first().map(|first| first >> 4) {
            Some(4) => {
                (&self.v4, packet.get(16..20).and_then(|a| <[u8; 4]>::try_from(a).ok()).map(IpAddr::from))
            }
            Some(6) => {
                (&self.v6, packet.get(24..40).and_then(|a| <[u8; 16]>::try_from(a).ok()).map(IpAddr::from))
            }
            _ => return,
        };
        if let (Some(socket), Some(destination)) = (socket, destination) {
            // This is best effort. If it fails, the client's next packet causes another attempt.
            let _ = socket.send_to(packet, &SocketAddr::new(destination, 0).into());
        }
    }

    fn pass(&mut self) {}
}
