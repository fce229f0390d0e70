//! Connects the checks of the routers to their sockets (docs/contributing/design/advertising.md, "Routers").

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use phalanx_decisions::member::fitness::prober::{Pace, PingPath};
use phalanx_decisions::member::fitness::routers::{RouterState, VipPings};

use super::protocol::Speaker;
use super::routers::Routers;
use crate::router_evidence::RouterTests;
use crate::{Advertisements, PingRoute, Pinger};

/// What a ping through a router tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Probe {
    /// The router's entry for a VIP that this member holds.
    Entry { vip: IpAddr, router: IpAddr },
    /// Whether a router that answers only other members' pings forwards this member's packets. Any VIP will do.
    Forwarding { router: IpAddr },
}

pub(super) struct RouterCheck {
    pub(super) routers: Routers,
    pinger: Pinger<Probe>,
    /// The routers' states at the last poll.
    states: Vec<[RouterState; 2]>,
}

impl RouterCheck {
    pub(super) fn open() -> std::io::Result<Self> {
        Ok(Self { routers: Routers::default(), pinger: Pinger::open(Pace::OF_VIPS)?, states: Vec::new() })
    }

    /// Returns the frames to send, each with the index of its interface, and whether [`Self::tests`] has changed. Call it
    /// several times per second.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        speaker: &mut Speaker,
        advertisements: &Advertisements,
    ) -> (Vec<(u32, Vec<u8>)>, bool) {
        let received = self.pinger.receive();
        self.routers.handle_frames(now, &received.frames);
        if received.is_flood {
            self.routers.excuse_pings(now);
        }
        let frames = self.routers.poll_requests(now);
        let before = std::mem::replace(&mut self.states, self.routers.summary());
        let has_changed = before != self.states;
        let mut has_news = has_changed || received.has_news;
        // A router that has just missed pings needs its other test before it counts as silent.
        if has_changed || self.pinger.prober().is_due(now) {
            let probes = self.probes(speaker, advertisements);
            let ways = probes.iter().map(|(probe, (way, _))| (*probe, *way));
            let round = self.pinger.start_round(now, ways, |probe| Some(probes.get(probe)?.1));
            let stopped: BTreeSet<IpAddr> = round.stopped.iter().map(|probe| probes[probe].1.vip).collect();
            if !stopped.is_empty() {
                speaker.reannounce(now, |vip| stopped.contains(&vip));
            }
            has_news |= round.has_news;
        }
        (frames, has_news)
    }

    /// While a router's forwarding is tested, that result stands for all its addresses, because it is the more recent. A
    /// gateway whose VIPs are routed has no such test, so its lost pings to the router decide alone.
    pub(super) fn tests(&self, advertisements: &Advertisements) -> RouterTests {
        let prober = self.pinger.prober();
        let has_only_gateways = advertisements.l2_addresses().values().all(|is_gateway| *is_gateway);
        self.routers.tests(|vip, router| {
            if has_only_gateways {
                return VipPings::Lost;
            }
            let forwarding = prober.urgent_result(&Probe::Forwarding { router });
            forwarding.or_else(|| prober.result(&Probe::Entry { vip, router })).unwrap_or_default()
        })
    }

    fn probes(
        &self,
        speaker: &Speaker,
        advertisements: &Advertisements,
    ) -> BTreeMap<Probe, (PingPath, PingRoute)> {
        let held: Vec<IpAddr> =
            speaker.held().filter(|(_, segment)| !segment.is_gateway).map(|(vip, _)| vip).collect();
        let mut probes = BTreeMap::new();
        for (router, pings, route) in held.iter().flat_map(|vip| self.routers.ways(*vip)) {
            let way = PingPath { is_urgent: false, is_silent: pings == RouterState::Silent };
            probes.insert(Probe::Entry { vip: route.vip, router }, (way, route));
        }
        if self.states.iter().any(|[_, pings]| *pings != RouterState::Answering) {
            // A VIP of this member also tests the way back from the router.
            let vips = held.iter().copied().chain(advertisements.answered_vips());
            let vips = vips.filter(|vip| advertisements.has_answered_pings(*vip));
            for (router, pings, route) in vips.flat_map(|vip| self.routers.ways(vip)) {
                if pings != RouterState::Answering {
                    let way = PingPath { is_urgent: true, is_silent: false };
                    probes.entry(Probe::Forwarding { router }).or_insert((way, route));
                }
            }
        }
        probes
    }
}
