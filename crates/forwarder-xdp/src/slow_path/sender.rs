//! Sends the packets that the daemon builds from punted ones.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use phalanx_flow::packet::FrameBuf;
use phalanx_flow::segmentation_offload::segment;
use phalanx_forwarder::Drop as Reason;
use phalanx_forwarder::engine::Engine;
use phalanx_forwarder::rewrite::{Offload, Sink};
use phalanx_linux::{FrameSender, RoutedSender};

/// The length of an Ethernet header.
const ETHERNET: usize = 14;

/// Sends frames through a packet socket, and packets for clients by the host's routes.
pub(crate) struct Sender {
    frames: Arc<FrameSender>,
    engine: Arc<Engine>,
    routed: RoutedSender,
}

impl Sender {
    pub(crate) fn open(frames: Arc<FrameSender>, engine: Arc<Engine>) -> io::Result<Self> {
        Ok(Self { frames, engine, routed: RoutedSender::open()? })
    }
}

impl Sink for Sender {
    fn frame(&mut self, interface: u32, frame: &mut FrameBuf<'_>, offload: Offload) {
        let Some((merged, (ethernet, ip))) =
            offload.merged.zip(frame.bytes().split_first_chunk::<ETHERNET>())
        else {
            return self.copy(interface, frame.bytes());
        };
        let segmented = segment(ip, merged.size, ETHERNET, &mut Vec::new(), |segment| {
            segment[..ETHERNET].copy_from_slice(ethernet);
            self.copy(interface, segment);
        });
        match segmented {
            Ok(_) => _ = self.engine.counters.segmented.fetch_add(1, Ordering::Relaxed),
            Err(_) => self.engine.counters.count_drop(Reason::Malformed),
        }
    }

    fn copy(&mut self, interface: u32, frame: &[u8]) {
        if let Err(error) = self.frames.send(interface, frame) {
            tracing::debug!(%error, interface, "cannot send frame");
            self.engine.counters.count_drop(Reason::Transmit);
        }
    }

    fn to_client(&mut self, packet: &[u8]) -> io::Result<()> {
        self.routed.send(packet)
    }

    fn path_mtu(&mut self, packet: &[u8]) -> io::Result<u16> {
        self.routed.path_mtu(packet)
    }

    fn pass(&mut self) {}
}
