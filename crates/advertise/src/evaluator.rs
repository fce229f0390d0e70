//! Runs the state machines of all VIPs, and combines their results with the peers' offers (sans-io).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use phalanx_config::{Placement, PoolAdvertising, ServiceSpec};
use phalanx_decisions::member::fitness::routers::RouterPath;
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;
use phalanx_membership::Digest;

use crate::advertisements::{Advertisement, Advertisements};
use crate::announcer_election::elect;
use crate::backend_monitor::Backends;
use crate::client_link::ClientLink;
use crate::first_election::FirstElections;
use crate::gateway_groups::Groups;
use crate::handicap::{ClosedVips, Handicaps};
use crate::hook_state::HookOffer;
use crate::member_servers::{OwnServer, ServerOffer, Situation};
use crate::router_evidence::{RouterEvidence, RouterTests};
use crate::takeover_delay::{self, Delayed, Takeovers};
use crate::trackers::PriorityChange;
use crate::vip_offer::{Gateways, Member, Offer, VipOffer};
use crate::vip_state::{Facts, LanLink, Method, Peerings, Reason, VipEvent, VipState, can_advertise};
use crate::{BetterServed, Fitness, Placements, ServerState, StepDownCause};

/// Everything that determines which VIPs this member advertises.
#[derive(Debug, Default)]
pub(crate) struct Inputs {
    pub(crate) ready: bool,
    /// See [`phalanx_status::Readiness::can_hand_off`].
    pub(crate) can_hand_off: bool,
    pub(crate) leaving: bool,
    /// The stage of a planned withdrawal, and [`Offer::residual_traffic`].
    pub(crate) shutdown: Option<(crate::Shutdown, u64)>,
    pub(crate) better_served: BTreeMap<IpAddr, BetterServed>,
    /// See [`Offer::with_healthy_backends`].
    pub(crate) with_healthy_backends: BTreeSet<IpAddr>,
    /// The member has yet to test its services against its host's firewall, and counts as not ready.
    pub(crate) awaits_firewall_test: bool,
    pub(crate) closed_vips: ClosedVips,
    pub(crate) drained: bool,
    /// An override has drained this member's site, so it advertises no routes.
    pub(crate) site_drained: bool,
    /// `member.advertise` is false.
    pub(crate) disabled: bool,
    /// `member.answer_arp`. Gateways are advertised without it.
    pub(crate) answer_arp: bool,
    /// The VIPs, each with the [digest of its services](service_digests).
    pub(crate) services: BTreeMap<IpAddr, Digest>,
    pub(crate) gateways: Gateways,
    /// Those of the VIPs that are [source addresses](sources).
    pub(crate) sources: BTreeMap<IpAddr, IpNet>,
    pub(crate) lacks_default_route: bool,
    pub(crate) placements: Arc<Placements>,
    pub(crate) restrictions: BTreeMap<IpAddr, crate::Restriction>,
    pub(crate) fitness: Option<Fitness>,
    /// The gossiped digest of the services in `services` and their backends.
    pub(crate) backends_digest: Digest,
    /// The VIPs whose backends are not [`Backends::Up`].
    pub(crate) backends: BTreeMap<IpAddr, Backends>,
    /// See [`Advertisements::lacks_backends`] and [`Advertisements::ceded`].
    pub(crate) lacks_backends: bool,
    pub(crate) ceded: BTreeMap<IpAddr, MemberId>,
    /// The services whose connections this member has counted, and whether any is open.
    pub(crate) open: BTreeMap<ServiceKey, bool>,
    /// This member's link to the LAN of each VIP and gateway.
    pub(crate) links: BTreeMap<IpAddr, LanLink>,
    pub(crate) routers: RouterTests,
    /// The peers to which this member keeps losing packets.
    pub(crate) lossy: BTreeSet<MemberId>,
    /// The routes that the kernel refused, with its errors. `None` without `member.route_table`.
    pub(crate) refused_routes: Option<BTreeMap<IpAddr, String>>,
    /// `None` without `[bgp]`.
    pub(crate) peerings: Option<Peerings>,
    /// The members of the membership view, including this member.
    pub(crate) members: Vec<Member>,
    /// See [`Advertisements::remote`].
    pub(crate) remote: Vec<Member>,
    /// This member's servers, for the services on the members.
    pub(crate) servers: Vec<OwnServer>,
    /// An offer has been missing for so long that the member decides without it.
    pub(crate) has_given_up_waiting: bool,
    /// The VIPs that a hook advertises, instead of ARP or NDP.
    pub(crate) hook_vips: BTreeSet<IpAddr>,
    pub(crate) hook_offers: BTreeMap<IpAddr, HookOffer>,
    pub(crate) priority_changes: Vec<PriorityChange>,
    /// The time of the evaluation, since a fixed instant.
    pub(crate) now: Duration,
}

impl Inputs {
    /// Returns true if this member has servers, and no offer from one of its active peers.
    pub(crate) fn lacks_offers(&self, local: MemberId) -> bool {
        let is_missing = |peer: &Member| peer.eligible && peer.offer.is_none();
        !self.servers.is_empty() && self.members.iter().any(|member| member.id != local && is_missing(member))
    }

    /// Returns the VIPs with the digests of their services, followed by the gateways that are not VIPs too.
    fn addresses(&self) -> impl Iterator<Item = (IpAddr, Option<Digest>)> {
        let gateways = self.gateways.keys().filter(|gateway| !self.services.contains_key(gateway));
        let vips = self.services.iter().map(|(vip, services)| (*vip, Some(*services)));
        vips.chain(gateways.map(|gateway| (*gateway, None)))
    }

    /// Returns true if this member has yet to look for the LAN of `address`, or to check its backends.
    fn is_undecided(&self, address: IpAddr) -> bool {
        if matches!(self.placements.get(&address), Some(Placement::OtherSites(_))) {
            return false;
        }
        let needs_link =
            self.answer_arp && !self.hook_vips.contains(&address) || self.gateways.contains_key(&address);
        needs_link && !self.links.contains_key(&address)
            || matches!(self.backends.get(&address), Some(Backends::Unchecked(_)))
    }

    /// Returns why this member's node must not advertise `address`.
    fn bar(&self, address: IpAddr) -> Option<&str> {
        let cause = self.fitness.and_then(|fitness| Some(fitness.step_down?.cause));
        match self.placements.get(&address)? {
            Placement::Barred(why) | Placement::OtherSites(why) => Some(why),
            _ if cause == Some(StepDownCause::OffSegment) => {
                Some("the node is not on the segment of the other nodes; set kubernetes.method = \"gue\"")
            }
            _ => None,
        }
    }

    /// Returns whether this member or a peer has an open connection of a service, or `None` before the first count.
    pub(crate) fn has_open_connections(&self, service: ServiceKey) -> Option<bool> {
        let mut offers = self.members.iter().filter_map(|member| member.offer.as_ref());
        self.open.get(&service).map(|open| *open || offers.any(|offer| offer.open.contains(&service)))
    }
}

/// The state of VIP advertising that is kept from one evaluation to the next.
#[derive(Debug)]
pub(crate) struct Evaluator {
    local: MemberId,
    states: BTreeMap<IpAddr, VipState>,
    offer: Arc<Offer>,
    /// The addresses that this member has left to a peer because of their router.
    yielded: BTreeSet<IpAddr>,
    takeovers: Takeovers,
    routers: RouterEvidence,
    first_elections: FirstElections,
}

/// The results of [`can_advertise`] for ARP or NDP, for a kernel route, and for BGP.
type Verdicts = [Option<Result<(), Reason>>; 3];

impl Evaluator {
    pub(crate) fn new(local: MemberId) -> Self {
        Self {
            local,
            states: BTreeMap::new(),
            offer: Arc::default(),
            yielded: BTreeSet::new(),
            takeovers: Takeovers::default(),
            routers: RouterEvidence::default(),
            first_elections: FirstElections::default(),
        }
    }

    pub(crate) fn evaluate(&mut self, inputs: &Inputs) -> Advertisements {
        self.states.retain(|address, _| {
            inputs.services.contains_key(address) || inputs.gateways.contains_key(address)
        });
        let open = inputs.open.iter().filter_map(|(service, open)| open.then_some(*service)).collect();
        // The subnet may also be on an interface that the forwarder lacks.
        let is_on_link = |address: &&IpAddr| {
            inputs
                .links
                .get(address)
                .map_or(inputs.answer_arp, |link| !matches!(link, LanLink::Guessed { .. }))
        };
        self.routers.handle_tests(self.local, &inputs.routers, &inputs.members);
        let addresses = || inputs.addresses().map(|(address, _)| address);
        let mut offer = Offer {
            serial: self.offer.serial,
            drained: inputs.drained,
            vips: BTreeMap::new(),
            open,
            gateways: inputs.gateways.clone(),
            lacks_default_route: inputs.lacks_default_route,
            on_link: inputs.placements.keys().filter(is_on_link).copied().collect(),
            fitness: inputs.fitness,
            servers: ServerOffer::default(),
            hooks: inputs.hook_offers.clone(),
            residual_traffic: inputs.shutdown.map(|(_, packets_per_second)| packets_per_second),
            routers: self.routers.states(),
            lossy: inputs.lossy.iter().map(|peer| peer.0).collect(),
            router_tests: inputs.routers.clone(),
            undecided: addresses().filter(|address| inputs.is_undecided(*address)).collect(),
            wavering: inputs.servers.iter().filter(|own| own.is_wavering).map(|own| own.service).collect(),
            with_healthy_backends: inputs.with_healthy_backends.clone(),
        };
        let handicaps = Handicaps::new(self.local, &inputs.members);
        let yielded = std::mem::take(&mut self.yielded);
        let awaits_offers = inputs.lacks_offers(self.local) && !inputs.has_given_up_waiting;
        // A peer whose offer is missing may have the VIP, and keep it.
        let mut unclaimed: BTreeSet<IpAddr> = BTreeSet::new();
        if awaits_offers {
            let vips = inputs.servers.iter().map(|server| server.service.address);
            unclaimed.extend(vips.filter(|vip| !self.offer.servers.holds(*vip)));
        }
        let delayed = self.delayed(inputs, awaits_offers);
        let mut verdicts = Vec::with_capacity(inputs.services.len());
        for (address, services) in inputs.addresses() {
            let mut facts = self.advance(inputs, address, services);
            facts.ready &= !unclaimed.contains(&address);
            let mut of_vip = judge(inputs, address, self.link(inputs, address), &facts);
            defer(
                &mut of_vip,
                inputs,
                address,
                &handicaps,
                self.routers.path(address),
                yielded.contains(&address),
            );
            if let [Some(Err(Reason::RouterSilent(_))), ..] = of_vip {
                self.yielded.insert(address);
            }
            // Routes stay, because all members have them.
            if of_vip[0] == Some(Ok(())) && delayed.contains_key(&address) {
                of_vip[0] = Some(Err(Reason::Delayed));
            }
            let [l2, route, bgp] = of_vip.each_ref().map(|verdict| matches!(verdict, Some(Ok(()))));
            let route = route || bgp;
            let services = services.unwrap_or(Digest(0));
            offer
                .vips
                .insert(address, VipOffer { services, agreed: facts.state != VipState::New, l2, route });
            verdicts.push((address, of_vip));
        }
        let situation = Situation {
            local: self.local,
            servers: &inputs.servers,
            links: &inputs.links,
            members: &inputs.members,
            is_ready: inputs.ready,
            is_leaving: inputs.leaving,
            is_drained: inputs.drained,
            awaits_offers,
            delayed: &delayed,
            resumable: &self.takeovers.resumable,
            priority_changes: &inputs.priority_changes,
        };
        offer.servers = self.offer.servers.next(&situation, &offer.vips);
        if offer != *self.offer {
            self.offer = Arc::new(Offer { serial: offer.serial.saturating_add(1), ..offer });
        }
        let members: Vec<Member> = inputs.members.iter().map(|member| self.with_own_offer(member)).collect();
        let is_active = inputs.ready && members.iter().any(|member| member.id == self.local && member.active);
        // A gateway waits for no peer to have the services.
        let is_expected = |peer: &Member, address| {
            inputs.services.contains_key(&address) || peer.backends == inputs.backends_digest
        };
        self.first_elections.update(
            inputs.now,
            is_active.then_some(self.local),
            addresses().collect(),
            &members,
            is_expected,
        );
        let groups = Groups::new(&members);
        let combine =
            |(address, verdicts)| (address, self.combine(inputs, &members, &groups, address, verdicts));
        let vips = verdicts.into_iter().map(combine).collect();
        Advertisements {
            disabled: inputs.disabled,
            shutdown: inputs.shutdown.map(|(stage, _)| stage),
            awaits_offers,
            delayed,
            offer: Arc::clone(&self.offer),
            placements: Arc::clone(&inputs.placements),
            unstable: Handicaps::new(self.local, &members).unstable,
            misdirected: self.routers.misdirected(&members, &vips),
            ceded: inputs.ceded.clone(),
            lacks_backends: inputs.lacks_backends,
            remote: inputs.remote.clone(),
            members,
            vips,
        }
    }

    fn delayed(&mut self, inputs: &Inputs, awaits_offers: bool) -> Delayed {
        let members: Vec<Member> = inputs.members.iter().map(|member| self.with_own_offer(member)).collect();
        let holds_any = inputs.servers.iter().any(|server| self.offer.servers.holds(server.service.address));
        self.takeovers.evaluate(&takeover_delay::Facts {
            now: inputs.now,
            local: self.local,
            servers: &inputs.servers,
            own: &self.offer.servers,
            members: &members,
            links: &inputs.links,
            can_judge: inputs.ready && (holds_any || !awaits_offers),
        })
    }

    /// Returns true if an added VIP has no holder yet because a member has not decided on it.
    pub(crate) fn awaits_decisions(&self) -> bool {
        self.first_elections.has_timer()
    }

    /// Returns true if a VIP is [`VipState::New`]. Only then does the result depend on the members' backend digests.
    pub(crate) fn has_new_vips(&self) -> bool {
        self.states.values().any(|state| *state == VipState::New)
    }

    /// Passes the current events to a VIP's state machine. A gateway has no `services`, and waits for no peer, because
    /// its holder translates the replies itself.
    fn advance<'a>(&mut self, inputs: &'a Inputs, address: IpAddr, services: Option<Digest>) -> Facts<'a> {
        let backends = inputs.backends.get(&address).unwrap_or(&Backends::Up);
        let is_new = self.states.get(&address).is_none_or(|state| *state == VipState::New);
        let awaited = services
            .filter(|_| is_new)
            .and_then(|services| Self::awaited(self.local, inputs, address, services));
        // A member that has not joined does not know the other members yet.
        let has_joined = inputs.members.iter().any(|member| member.id == self.local && member.active);
        let agreement = if has_joined && awaited.is_none() { VipEvent::Agreed } else { VipEvent::Disagreed };
        let state = self.states.entry(address).or_default();
        *state = state.next(agreement).next(VipEvent::Backends(backends));
        Facts {
            leaving: inputs.leaving,
            ready: inputs.ready,
            disabled: inputs.disabled,
            barred: inputs.bar(address),
            state: *state,
            awaited,
            backends,
        }
    }

    /// Returns this member's link to the LAN of `address`. It guesses that LAN only if no active peer knows it, and begins
    /// to only when all that own flows have looked.
    fn link<'a>(&self, inputs: &'a Inputs, address: IpAddr) -> &'a LanLink {
        let is_guessing = || self.offer.vips.get(&address).is_some_and(|vip| vip.l2);
        let may_know = |peer: &Member| {
            let is_undecided = peer.vip(address).is_none() && !peer.defers();
            peer.id != self.local
                && peer.active
                && (peer.knows_lan_of(address) || is_undecided && !is_guessing())
        };
        match inputs.links.get(&address) {
            Some(LanLink::Guessed { .. }) if inputs.members.iter().any(may_know) => &LanLink::OffSubnet,
            link => link.unwrap_or(&LanLink::OffSubnet),
        }
    }

    /// Returns an active member that lacks the services of a VIP, unless a peer already uses the VIP.
    fn awaited(local: MemberId, inputs: &Inputs, address: IpAddr, services: Digest) -> Option<MemberId> {
        let mut peers = inputs.members.iter().filter(|member| member.id != local && member.active);
        if peers.clone().any(|peer| peer.vip(address).is_some_and(|vip| vip.agreed)) {
            return None;
        }
        let has_services = |peer: &Member| {
            peer.backends == inputs.backends_digest
                || peer.vip(address).is_some_and(|vip| vip.services == services)
        };
        peers.find(|peer| !has_services(peer)).map(|peer| peer.id)
    }

    /// Replaces this member's gossiped offer, which lags behind, by the current one.
    fn with_own_offer(&self, member: &Member) -> Member {
        if member.id != self.local {
            return member.clone();
        }
        let (exceptions, summary) = (self.offer.exceptions(), Some(self.offer.summary()));
        Member { exceptions, summary, offer: Some(Arc::clone(&self.offer)), ..member.clone() }
    }

    fn combine(
        &self,
        inputs: &Inputs,
        members: &[Member],
        groups: &Groups,
        address: IpAddr,
        verdicts: Verdicts,
    ) -> Advertisement {
        let [l2, route, bgp] = verdicts;
        let unheard = match self.link(inputs, address) {
            LanLink::Up { unheard } | LanLink::Guessed { unheard } => unheard,
            _ => &BTreeSet::new(),
        };
        // Members that do not hear each other serve different neighbours, so each elects among those that it hears.
        let heard = members.iter().filter(|member| !unheard.contains(&member.id));
        let is_new = self.states.get(&address) == Some(&VipState::New);
        let waits = self.first_elections.waits(address);
        let elected = elect(address, groups.of(address), heard.clone()).filter(|_| !waits);
        let is_successor = |member: &&Member| member.id != self.local && member.eligible;
        let (answers, routes) = (elected == Some(self.local), route == Some(Ok(())) || bgp == Some(Ok(())));
        let is_last_to_answer = answers && !heard.filter(is_successor).any(|peer| peer.can_answer(address));
        let is_last_to_route =
            routes && members.iter().filter(is_successor).all(|peer| !peer.routes(address));
        let routed_by = members.iter().filter(|member| member.eligible && member.routes(address));
        // All members may have a route to a VIP that only one of them serves.
        let is_standby = !self.offer.servers.holds(address)
            && inputs.servers.iter().any(|server| server.is_exclusive && server.service.address == address);
        let is_by_hook = inputs.hook_vips.contains(&address);
        // Otherwise a restart of the primary's daemon would run the replica's hook, and promote it.
        let only_forwards = !is_by_hook
            && inputs.servers.iter().any(|server| {
                server.must_pass
                    && server.service.address == address
                    && matches!(server.state, ServerState::Unhealthy(_))
            });
        let is_waiting = [&l2, &route, &bgp]
            .into_iter()
            .any(|verdict| matches!(verdict, Some(Err(Reason::NotReady | Reason::Delayed))));
        let own_servers = || inputs.servers.iter().filter(|server| server.service.address == address);
        Advertisement {
            serves_nobody: own_servers().any(|server| server.is_exclusive)
                && own_servers().all(|server| server.is_drained),
            is_floating: own_servers().next().is_some(),
            is_by_hook,
            is_taken: !only_forwards && !waits && (answers || routes && elected.is_none() && !is_standby),
            is_settled: inputs.ready && !inputs.disabled && !is_new && !is_waiting && !waits,
            is_gateway: inputs.gateways.contains_key(&address),
            source_prefix: inputs.sources.get(&address).copied(),
            silent_router: self
                .routers
                .path(address)
                .filter(|path| answers && path.stops_clients(inputs.services.contains_key(&address)))
                .cloned(),
            client_link: ClientLink::of(inputs.links.get(&address), self.routers.path(address)),
            l2,
            route,
            bgp,
            elected,
            routed_by: routed_by.map(|member| member.id).collect(),
            advertised: answers || routes,
            irreplaceable: is_last_to_answer || is_last_to_route,
        }
    }
}

/// Applies [`can_advertise`] to each advertising method (ARP and NDP, kernel routes, BGP) that this member is configured
/// for. A gateway always uses the first, and never the others.
fn judge(inputs: &Inputs, address: IpAddr, link: &LanLink, facts: &Facts<'_>) -> Verdicts {
    let l2 = || match (can_advertise(facts, Method::L2(link)), inputs.placements.get(&address)) {
        (Err(Reason::OffSubnet), Some(Placement::Interfaces(names))) => {
            Err(Reason::NoInterface(names.clone()))
        }
        (Err(Reason::OffSubnet), Some(_)) => Err(Reason::OffPoolSubnet),
        (verdict, _) => verdict,
    };
    let unrestricted = crate::Restriction::default();
    let restriction = inputs.restrictions.get(&address).unwrap_or(&unrestricted);
    let has_routes = inputs.services.contains_key(&address) && restriction.methods != PoolAdvertising::Arp;
    let can_route = || {
        can_advertise(
            &Facts { ready: facts.ready || inputs.can_hand_off && !inputs.ready, ..*facts },
            Method::Route,
        )?;
        if restriction.lacks_endpoints {
            return Err(Reason::NoEndpoints);
        }
        if inputs.site_drained { Err(Reason::SiteDrained) } else { Ok(()) }
    };
    let bgp = |peerings: &Peerings| can_route().and_then(|()| peerings.carry(address, &restriction.peers));
    let route = |refused: &BTreeMap<IpAddr, String>| {
        can_route()?;
        refused.get(&address).map_or(Ok(()), |error| Err(Reason::RouteRefused(error.clone())))
    };
    [
        // A hook needs no link, and one member is elected to run it as for ARP.
        if inputs.hook_vips.contains(&address) {
            Some(can_advertise(facts, Method::Route))
        } else {
            (inputs.answer_arp && restriction.methods != PoolAdvertising::Bgp
                || inputs.gateways.contains_key(&address))
            .then(l2)
        },
        inputs.refused_routes.as_ref().filter(|_| has_routes).map(route),
        inputs.peerings.as_ref().filter(|_| has_routes).map(bgp),
    ]
}

/// Withdraws the methods by which a peer serves the clients of `address` better.
fn defer(
    verdicts: &mut Verdicts,
    inputs: &Inputs,
    address: IpAddr,
    handicaps: &Handicaps<'_>,
    path: Option<&RouterPath>,
    has_yielded: bool,
) {
    let closed = inputs.closed_vips.get(&address);
    let of_l2 = handicaps
        .of_firewall(closed, |peer| peer.can_answer(address))
        .or_else(|| handicaps.of_l2(address, path, has_yielded));
    let better_served = inputs.better_served.get(&address).filter(|better| {
        better.is_routed(address, &inputs.members) || better.is_routed(address, &inputs.remote)
    });
    let of_route = better_served
        .map(|better| Reason::ServedElsewhere(better.why.clone()))
        .or_else(|| handicaps.of_firewall(closed, |peer| peer.routes(address)))
        .or_else(|| handicaps.of_route(address));
    for (verdict, reason) in verdicts.iter_mut().zip([of_l2, of_route.clone(), of_route]) {
        if let (Some(Ok(())), Some(reason)) = (&verdict, reason) {
            *verdict = Some(Err(reason));
        }
    }
}

/// Returns the floating gateways of the services' backends.
pub(crate) fn gateways(services: &[ServiceSpec]) -> Gateways {
    let mut gateways = Gateways::new();
    for service in services {
        if let Some(gateway) = service.gateway {
            gateways.entry(gateway).or_default().insert(service.address);
        }
    }
    gateways
}

/// Returns the source addresses, each with its prefix.
pub(crate) fn sources(services: &[ServiceSpec]) -> BTreeMap<IpAddr, IpNet> {
    let of_service =
        |service: &ServiceSpec| service.source_addresses().zip(service.source.into_iter().cycle());
    services.iter().flat_map(of_service).collect()
}

/// Returns each VIP with a digest of its services' protocols and ports. Names and order do not affect it.
/// A source address is a VIP without ports.
pub(crate) fn service_digests(services: &[ServiceSpec]) -> BTreeMap<IpAddr, Digest> {
    let mut vips: BTreeMap<IpAddr, BTreeSet<Vec<u8>>> = BTreeMap::new();
    for service in services {
        let mut ports = [&[service.protocol.number()][..], &service.port.to_be_bytes()].concat();
        // Peers compare the digest, so that of single ports must not change. No protocol has
        // the number 0, which marks the end of a range.
        if service.last_port != service.port {
            ports.push(0);
            ports.extend(service.last_port.to_be_bytes());
        }
        vips.entry(service.address).or_default().insert(ports);
        for address in service.source_addresses() {
            vips.entry(address).or_default();
        }
    }
    let digest = |ports: BTreeSet<Vec<u8>>| Digest::of(&ports.into_iter().flatten().collect::<Vec<u8>>());
    vips.into_iter().map(|(address, ports)| (address, digest(ports))).collect()
}

#[cfg(test)]
mod tests;
