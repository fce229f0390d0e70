//! Connects the checks of the routers to their sockets (docs/contributing/design/advertising.md, "Routers").

use std::time::Instant;

use phalanx_netlink::{EthernetSocket, Family};

use super::protocol::Speaker;
use super::routers::Routers;
use super::vip_pings::VipPinger;
use crate::handicap::RouterState;
use crate::router_evidence::RouterTests;

/// The most frames read from a socket in a poll, so that a flood cannot hold the thread.
const FRAMES_AT_ONCE: usize = 256;
/// With this many frames in a poll, the socket may have overflowed, so that a missing reply proves nothing.
const FLOOD_FRAMES: usize = 64;
/// The headers of a ping fit into this many bytes.
const FRAME_BYTES: usize = 128;

pub(super) struct RouterCheck {
    pub(super) routers: Routers,
    pings: VipPinger,
    /// The routers' states at the last poll.
    states: Vec<[RouterState; 2]>,
    /// The sockets for ICMP and ICMPv6.
    icmp: [EthernetSocket; 2],
}

impl RouterCheck {
    pub(super) fn open() -> std::io::Result<Self> {
        let icmp = [EthernetSocket::open_icmp(Family::V4)?, EthernetSocket::open_icmp(Family::V6)?];
        Ok(Self { routers: Routers::default(), pings: VipPinger::default(), states: Vec::new(), icmp })
    }

    /// Returns the frames to send, each with the index of its interface, and whether [`Self::tests`] has changed. Call it
    /// several times per second.
    pub(super) fn poll(&mut self, now: Instant, speaker: &mut Speaker) -> (Vec<(u32, Vec<u8>)>, bool) {
        for socket in &self.icmp {
            let receive = || Some(socket.receive(&mut [0; FRAME_BYTES]).ok()?.1.to_vec());
            let received: Vec<_> = std::iter::from_fn(receive).take(FRAMES_AT_ONCE).collect();
            self.routers.handle_frames(now, &received);
            self.pings.handle_frames(&received);
            if received.len() >= FLOOD_FRAMES {
                self.routers.excuse_pings(now);
                self.pings.excuse();
            }
        }
        let mut frames = self.routers.poll_requests(now);
        let before = std::mem::replace(&mut self.states, self.routers.summary());
        let mut has_news = before != self.states;
        if self.pings.is_due(now) {
            let held = speaker.held().filter(|(_, segment)| !segment.is_gateway);
            let held: Vec<_> =
                held.flat_map(|(vip, _)| self.routers.ways(vip).map(move |way| (vip, way))).collect();
            let round = self.pings.start_round(now, &held);
            if !round.to_announce.is_empty() {
                speaker.reannounce(now, |vip| round.to_announce.contains(&vip));
            }
            frames.extend(round.frames);
            has_news |= round.has_news;
        }
        (frames, has_news)
    }

    pub(super) fn tests(&self) -> RouterTests {
        self.routers.tests(|vip, router| self.pings.result(vip, router))
    }
}
