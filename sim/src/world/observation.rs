//! What a daemon observes of its router, its backends and its clients. The world's true state reaches
//! [`phalanx_decisions::member::fitness::judge`] only as replies that arrive or do not.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use phalanx_decisions::backends::CheckResult;
use phalanx_decisions::member::fitness::prober::{Pace, PingPath, Prober};
use phalanx_decisions::member::fitness::router_watch::RouterWatch;
use phalanx_decisions::member::fitness::routers::{
    RouterPath, RouterState, RouterTest, SitePings, working_gateway,
};
use phalanx_decisions::member::fitness::{Contact, Silences};

use super::World;
use super::backend_verdicts::CHECK_INTERVAL;
use crate::faults::Fault;
use crate::surroundings::{Checks, GatewayFault, Pings, SurroundingChange};

const ROUTER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 254));
const ROUTER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 254];

/// A router with a rate limit answers one ping in this time.
const LIMITED_PING_EVERY: Duration = Duration::from_millis(500);

/// The true state of the router and of the checks.
#[derive(Debug, Default)]
pub(super) struct Surroundings {
    pings: Pings,
    next_limited_ping: Duration,
}

/// One daemon's tests.
pub(super) struct Observer {
    discovery: RouterWatch,
    pings: RouterWatch,
    were_pings_answered: bool,
    /// The pings of a VIP through the member's router.
    forwarding: Prober<()>,
    /// Those through its own gateway (`true`) and through a peer's, while the two differ.
    gateways: Prober<bool>,
    working_gateway: Option<IpAddr>,
    checked_at: Instant,
    /// The backends whose running check has got no reply.
    awaited_checks: BTreeSet<usize>,
    /// Whether its replies reach the clients, or `None` while it is unsure.
    pub(super) reaches_clients: Option<bool>,
}

impl Observer {
    pub(super) const fn new(clock: Instant) -> Self {
        Self {
            discovery: RouterWatch::new(clock),
            pings: RouterWatch::new(clock),
            were_pings_answered: false,
            forwarding: Prober::new(Pace::OF_VIPS),
            gateways: Prober::new(Pace::OF_GATEWAYS),
            working_gateway: None,
            checked_at: clock,
            awaited_checks: BTreeSet::new(),
            reaches_clients: None,
        }
    }

    fn ping_vip(&mut self, clock: Instant, is_needed: bool, passes: bool) {
        if self.forwarding.is_due(clock) {
            let way = is_needed.then_some(((), PingPath { is_urgent: true, is_silent: false }));
            self.forwarding.start_round(clock, way);
            if passes {
                self.forwarding.handle_reply(&());
            }
        }
    }

    fn compare_gateways(&mut self, clock: Instant, has_other_gateway: bool) {
        let way = PingPath { is_urgent: true, is_silent: false };
        self.gateways
            .start_round(clock, [(true, way), (false, way)].into_iter().filter(|_| has_other_gateway));
        self.gateways.handle_reply(&false);
        let of_peers = [(ROUTER, self.gateways.streak(&false))];
        let of_peers = if has_other_gateway { &of_peers[..] } else { &[] };
        self.working_gateway = working_gateway(self.gateways.streak(&true), of_peers, self.working_gateway);
    }
}

impl World {
    pub(super) fn change_surroundings(&mut self, change: SurroundingChange) {
        match change {
            SurroundingChange::Pings(pings) => self.surroundings.pings = pings,
            SurroundingChange::Checks(checks) => self.nodes.iter_mut().for_each(|node| node.checks = checks),
            SurroundingChange::Gateway(node, fault) => self.nodes[node].gateway_fault = fault,
        }
    }

    /// Checks a member's backends, if that is due.
    pub(super) fn check_backends(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let clock = node.clock(self.epoch, self.now);
        let checked = (0..self.backends.len()).filter(|backend| !self.backends[*backend].fails_checks);
        let outcomes: Vec<(usize, CheckResult)> =
            checked.map(|backend| (backend, node.check_outcome(backend))).collect();
        let Some(process) = node.process.as_mut() else { return };
        if clock < process.observer.checked_at + CHECK_INTERVAL {
            return;
        }
        process.observer.checked_at = clock;
        let timed_out = std::mem::take(&mut process.observer.awaited_checks);
        for (backend, outcome) in outcomes {
            // A check without a reply counts only once it has timed out.
            if outcome == CheckResult::Silent {
                process.observer.awaited_checks.insert(backend);
            }
            if outcome != CheckResult::Silent || timed_out.contains(&backend) {
                process.checks.record(&mut process.decisions, clock, backend, outcome, false);
            }
        }
    }

    /// Runs a member's tests of its router that are due, and returns what it hears from outside the cluster.
    pub(super) fn observe(&mut self, at: usize) -> Option<Contact> {
        let is_answered = |peer: &usize| {
            self.nodes[*peer]
                .process
                .as_ref()
                .is_some_and(|peer| peer.observer.pings.state() == RouterState::Answering)
        };
        let peer_is_answered = self
            .running()
            .filter(|peer| *peer != at && self.linked(at, *peer))
            .any(|peer| is_answered(&peer));
        let fault = self.settings.fault;
        let node = &mut self.nodes[at];
        let clock = node.clock(self.epoch, self.now);
        let is_plugged = !node.is_unplugged;
        let gateway_fault = node.gateway_fault;
        let process = node.process.as_mut()?;
        let own = &mut process.observer;

        if own.discovery.poll_request(clock).is_some() && is_plugged {
            own.discovery.handle_reply(clock, ROUTER_MAC);
        }
        if own.pings.poll_request(clock).is_some()
            && is_plugged
            && gateway_fault != Some(GatewayFault::DropsIp)
            && self.surroundings.answers_ping(self.now, at)
        {
            own.pings.handle_reply(clock, ROUTER_MAC);
        }
        let pings = own.pings.state();
        own.were_pings_answered |= peer_is_answered || pings == RouterState::Answering;
        let is_doubted = peer_is_answered && pings != RouterState::Answering;
        let is_forwarded = is_plugged && gateway_fault.is_none() && fault != Some(Fault::PingsBelieved);
        own.ping_vip(clock, is_doubted, is_forwarded);
        own.compare_gateways(
            clock,
            gateway_fault == Some(GatewayFault::Dead) && fault != Some(Fault::GatewayUntested),
        );

        let test = RouterTest {
            router: ROUTER,
            interface: String::new(),
            is_own: true,
            discovery: own.discovery.state(),
            pings,
            vip_pings: own.forwarding.urgent_result(&()).unwrap_or_default(),
        };
        let path =
            RouterPath::of(&test, SitePings { were_answered: own.were_pings_answered, peer_is_answered });
        own.reaches_clients = match path.state {
            _ if own.working_gateway.is_some() => Some(false),
            RouterState::Answering => Some(true),
            RouterState::Unsure => None,
            RouterState::Silent => Some(false),
        };

        let core = process.control.observed();
        if fault == Some(Fault::FailingChecksIsolate) && node.checks != Checks::Pass {
            let silences = Silences { checks: core.misses_members, ..Silences::default() };
            return Some(Contact { misses_members: core.misses_members, silences, ..Contact::default() });
        }
        // In half of the seeds an unplugged link keeps its carrier, and in half the backends are behind the router.
        let loses_carrier = self.settings.seed.is_multiple_of(2);
        let has_backends_on_lan = (self.settings.seed / 2).is_multiple_of(2);
        let mut contact = Contact {
            misses_members: core.misses_members,
            has_ceded: false,
            silences: Silences {
                links: loses_carrier && !is_plugged,
                routers: test.discovery == RouterState::Silent,
                ..Silences::default()
            },
            last_backend_reply: None,
            last_client_packet: core.last_client_packet,
            hears_backends_lan: has_backends_on_lan
                && test.discovery == RouterState::Answering
                && (is_plugged || !loses_carrier),
        };
        process.decisions.verdicts.add_backend_contact(&mut contact, BTreeSet::new);
        Some(contact)
    }
}

impl Surroundings {
    fn answers_ping(&mut self, now: Duration, node: usize) -> bool {
        match self.pings {
            Pings::All => true,
            Pings::None => false,
            Pings::AllBut(ignored) => node != ignored,
            Pings::Limited if now < self.next_limited_ping => false,
            Pings::Limited => {
                self.next_limited_ping = now + LIMITED_PING_EVERY;
                true
            }
        }
    }
}
