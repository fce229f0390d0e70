//! Connects the checks of the routers to their sockets (docs/contributing/design/advertising.md, "Routers").

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use phalanx_netlink::{EthernetSocket, Family};
use phalanx_status::{Code, Condition, Severity, Subject, condition};

use super::protocol::Speaker;
use super::routers::Routers;
use super::vip_pings::VipPings;
use crate::advertisements::and_more;

/// The most frames read from a socket in a poll, so that a flood cannot hold the thread.
const FRAMES_AT_ONCE: usize = 256;
/// The headers of a ping fit into this many bytes.
const FRAME_BYTES: usize = 128;

pub(super) struct RouterCheck {
    pub(super) routers: Routers,
    pings: VipPings,
    /// The sockets for ICMP and ICMPv6.
    icmp: [EthernetSocket; 2],
}

impl RouterCheck {
    pub(super) fn open() -> std::io::Result<Self> {
        let icmp = [EthernetSocket::open_icmp(Family::V4)?, EthernetSocket::open_icmp(Family::V6)?];
        Ok(Self { routers: Routers::default(), pings: VipPings::default(), icmp })
    }

    /// Returns the frames to send, each with the index of its interface. Call it several times per second.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        vips: &BTreeMap<IpAddr, bool>,
        speaker: &mut Speaker,
    ) -> Vec<(u32, Vec<u8>)> {
        let mut frames = self.routers.poll_requests(now);
        for socket in &self.icmp {
            let receive = || Some(socket.receive(&mut [0; FRAME_BYTES]).ok()?.1.to_vec());
            self.pings.handle_frames(&std::iter::from_fn(receive).take(FRAMES_AT_ONCE).collect::<Vec<_>>());
        }
        if self.pings.is_due(now) {
            self.pings.retain(|address| vips.contains_key(&address));
            let held = speaker.held().filter(|(_, segment)| !segment.is_gateway);
            let held: Vec<_> =
                held.flat_map(|(vip, _)| self.routers.ways(vip).map(move |way| (vip, way))).collect();
            let round = self.pings.start_round(now, &held);
            if !round.to_announce.is_empty() {
                speaker.reannounce(now, |vip| round.to_announce.contains(&vip));
            }
            frames.extend(round.frames);
        }
        frames
    }

    /// Returns a condition for each router that sends VIPs' packets elsewhere.
    pub(super) fn conditions(&self) -> impl Iterator<Item = Condition> {
        let mut by_router: BTreeMap<IpAddr, Vec<IpAddr>> = BTreeMap::new();
        for (vip, router) in self.pings.misdirected() {
            by_router.entry(router).or_default().push(vip);
        }
        by_router.into_iter().map(|(router, vips)| {
            let vip = vips[0];
            let detail = format!(
                "router {router} answers this member's pings, but no longer passes them on to VIP {vip}{}, and announcing \
                 the VIP again has not helped; clear the router's ARP or neighbour entry for it, and check for a static \
                 entry, a route or a filter there",
                and_more(vips.len() - 1)
            );
            let about = (Code::RouterMissesVip, Subject::vip(vip));
            condition!(about, Severity::Warning, "router does not reach a VIP", detail, %router, %vip)
        })
    }
}
