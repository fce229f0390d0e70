//! The result of one evaluation: for each VIP, what this member can advertise and which members do.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use phalanx_admin::{Announcement, PlannedWithdrawal, VipStatus};
use phalanx_config::{AddressRole, Placement};
use phalanx_decisions::member::fitness::routers::{RouterPath, RouterState};
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;
use phalanx_status::named;

use crate::client_link::ClientLink;
use crate::member_servers::{self, ServerOffer};
use crate::takeover_delay::Delayed;
use crate::vip_offer::{Member, Offer};
use crate::vip_state::Reason;
use crate::{Fitness, Placements};

/// The state of all VIPs at one time. ARP and NDP, routes, the admin API and `leave` all read this value.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Advertisements {
    /// `member.advertise` is false.
    pub(crate) disabled: bool,
    pub(crate) awaits_offers: bool,
    pub(crate) shutdown: Option<crate::Shutdown>,
    pub(crate) delayed: Delayed,
    pub(crate) offer: Arc<Offer>,
    pub(crate) placements: Arc<Placements>,
    /// The members of the membership view, sorted by ID.
    pub(crate) members: Vec<Member>,
    /// The members of the other sites, with `owner_site = "local"`. They take part in no election, and nothing waits for them.
    pub(crate) remote: Vec<Member>,
    /// The members to which most others keep losing packets.
    pub(crate) unstable: BTreeSet<MemberId>,
    /// The VIPs that a router no longer sends to their holder, each with that router.
    pub(crate) misdirected: BTreeSet<(IpAddr, IpAddr)>,
    /// The addresses that this member is elected for, and leaves to a peer on the other side of a partition.
    pub(crate) ceded: BTreeMap<IpAddr, MemberId>,
    /// No service has a healthy backend.
    pub(crate) lacks_backends: bool,
    pub(crate) vips: BTreeMap<IpAddr, Advertisement>,
}

/// What a member hears on the LANs of its addresses.
#[derive(Debug)]
pub struct LanContact<'a> {
    /// It has left addresses to the other side of a partition.
    pub has_ceded: bool,
    /// It has such LANs, and all its links to them are down.
    pub are_links_down: bool,
    /// It has routers there, and none answers ARP or NDP.
    pub are_routers_silent: bool,
    /// The interfaces on which a router answers.
    pub answering_interfaces: BTreeSet<&'a str>,
}

/// The advertising state of one VIP.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Advertisement {
    /// The address is the floating gateway of NAT backends.
    pub(crate) is_gateway: bool,
    /// The prefix of which this is a source address.
    pub(crate) source_prefix: Option<ipnet::IpNet>,
    /// The address is the VIP of a service on the members.
    pub(crate) is_floating: bool,
    /// A hook advertises the VIP. `l2` and `elected` then refer to that.
    pub(crate) is_by_hook: bool,
    /// This member has the VIP, as far as hooks are concerned.
    pub(crate) is_taken: bool,
    /// The VIP has one active member, and this member's servers for it are drained.
    pub(crate) serves_nobody: bool,
    /// This member knows enough to tell that it does not have the VIP.
    pub(crate) is_settled: bool,
    /// Whether this member can answer ARP or NDP for the VIP. `None` without `member.answer_arp`, except for a gateway.
    pub(crate) l2: Option<Result<(), Reason>>,
    /// Whether this member can advertise a route to the VIP. `None` without `member.route_table`, and for a gateway.
    pub(crate) route: Option<Result<(), Reason>>,
    /// Whether this member advertises the VIP over an established peering. `None` without `[bgp]`, and for a gateway.
    pub(crate) bgp: Option<Result<(), Reason>>,
    /// This member answers for the VIP, although this router does not answer it.
    pub(crate) silent_router: Option<RouterPath>,
    pub(crate) client_link: ClientLink,
    pub(crate) elected: Option<MemberId>,
    pub(crate) routed_by: Vec<MemberId>,
    /// This member advertises the VIP.
    pub(crate) advertised: bool,
    /// This member advertises the VIP by a method that no other member can use for it.
    pub(crate) irreplaceable: bool,
}

impl Advertisements {
    /// This member's offer: the list of VIPs that it can advertise.
    pub const fn offer(&self) -> &Arc<Offer> {
        &self.offer
    }

    /// This member's fitness, if it has a Kubernetes controller.
    pub fn own_fitness(&self) -> Option<Fitness> {
        self.offer.fitness
    }

    /// The fitness of a member that is active and not suspected.
    pub fn fitness(&self, member: MemberId) -> Option<Fitness> {
        self.member(member).filter(|member| member.eligible)?.offer.as_ref()?.fitness
    }

    /// Returns true if the peers of member `local` have a VIP that none of them advertises, and that `local` would if
    /// it were ready.
    pub fn is_needed(&self, local: MemberId) -> bool {
        let peers = || self.members.iter().filter(|member| member.id != local && member.eligible);
        self.vips.iter().any(|(&address, vip)| {
            let is_placed = self.placements.get(&address).and_then(Placement::bar).is_none();
            let has_link = vip.routed().is_some() || self.offer.on_link.contains(&address) || vip.advertised;
            is_placed
                && has_link
                && peers().any(|peer| peer.vip(address).is_some_and(|vip| vip.agreed))
                && !peers().any(|peer| peer.can_answer(address) || peer.routes(address))
        })
    }

    /// Returns true if only other sites serve `address`.
    pub fn is_of_other_sites(&self, address: IpAddr) -> bool {
        matches!(self.placements.get(&address), Some(Placement::OtherSites(_)))
    }

    /// Iterates over the addresses that this member's site serves.
    fn own_vips(&self) -> impl Iterator<Item = (&IpAddr, &Advertisement)> {
        self.vips.iter().filter(|(address, _)| !self.is_of_other_sites(**address))
    }

    /// Returns false while `member.advertise` is false.
    pub const fn is_enabled(&self) -> bool {
        !self.disabled
    }

    /// The VIPs and gateways of all services, in order, without the source addresses.
    pub fn vips(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.vips.iter().filter(|(_, vip)| vip.source_prefix.is_none()).map(|(address, _)| *address)
    }

    /// The addresses for which this member is configured to answer ARP or NDP, each with whether it is a gateway.
    pub(crate) fn l2_addresses(&self) -> BTreeMap<IpAddr, bool> {
        let answered = self.own_vips().filter(|(_, vip)| vip.l2.is_some() && !vip.is_by_hook);
        answered.map(|(address, vip)| (*address, vip.is_gateway)).collect()
    }

    /// Returns true if this member or a peer has `address` in force.
    pub(crate) fn is_known(&self, address: IpAddr) -> bool {
        self.vips.contains_key(&address) || self.members.iter().any(|member| member.vip(address).is_some())
    }

    /// Returns true if a member other than `local` can answer ARP or NDP for an address that is no gateway.
    pub(crate) fn peer_answers_for_vips(&self, local: MemberId) -> bool {
        let mut offers =
            self.members.iter().filter(|peer| peer.id != local).filter_map(|peer| peer.offer.as_ref());
        offers.any(|offer| {
            let is_gateway = |address| offer.gateways.contains_key(address);
            offer.vips.iter().any(|(address, vip)| vip.l2 && !is_gateway(address))
        })
    }

    /// Returns the routers that the members test.
    pub(crate) fn routers(&self) -> impl Iterator<Item = IpAddr> {
        let offers = self.members.iter().filter_map(|member| member.offer.as_ref());
        offers.flat_map(|offer| offer.router_tests.values().flatten()).map(|test| test.router)
    }

    /// Returns the member that answers ARP or NDP for `address`. In a partition, that may be one of the other side.
    pub fn answered_by(&self, address: IpAddr) -> Option<MemberId> {
        self.ceded.get(&address).copied().or_else(|| self.elected(address))
    }

    /// Returns what this member hears on the LANs of its addresses.
    pub fn lan_contact(&self) -> LanContact<'_> {
        let mut links = self.own_vips().filter_map(|(_, vip)| vip.l2.as_ref()).peekable();
        let tests = || self.offer.router_tests.values().flatten();
        let answering = tests().filter(|test| test.discovery == RouterState::Answering);
        LanContact {
            has_ceded: !self.ceded.is_empty(),
            are_links_down: links.peek().is_some() && links.all(|l2| matches!(l2, Err(Reason::LinkDown(_)))),
            are_routers_silent: tests().next().is_some()
                && tests().all(|test| test.discovery == RouterState::Silent),
            answering_interfaces: answering.map(|test| test.interface.as_str()).collect(),
        }
    }

    /// Iterates over the VIPs for which some member answers ARP or NDP.
    pub(crate) fn answered_vips(&self) -> impl Iterator<Item = IpAddr> {
        self.own_vips()
            .filter(|(_, vip)| vip.elected.is_some() && !vip.is_gateway)
            .map(|(address, _)| *address)
    }

    /// Returns true if a router of `vip` answers some member's pings.
    pub(crate) fn has_answered_pings(&self, vip: IpAddr) -> bool {
        self.members.iter().any(|member| crate::router_evidence::has_answered_pings(member.router_tests(vip)))
    }

    /// Returns the state of this member's link to the clients of `vip`.
    pub fn client_link(&self, vip: IpAddr) -> &ClientLink {
        self.vips.get(&vip).map_or(&ClientLink::Unsure, |vip| &vip.client_link)
    }

    /// Returns the member that is elected to answer ARP or NDP for `address`.
    pub fn elected(&self, address: IpAddr) -> Option<MemberId> {
        self.vips.get(&address)?.elected
    }

    /// Returns true if the member that answers for the address of a Kubernetes Service has had to guess its LAN.
    pub fn is_lan_guessed(&self, address: IpAddr) -> bool {
        let elected = self.elected(address).and_then(|id| self.member(id));
        elected.is_some_and(|member| member.offer.is_some() && !member.knows_lan_of(address))
    }

    /// Returns what `member` has published about its own servers, or `None` if its offer is unknown.
    pub fn servers(&self, member: MemberId) -> Option<&ServerOffer> {
        self.member(member)?.offer.as_ref().map(|offer| &offer.servers)
    }

    /// Returns this member's own servers, also before it has joined.
    pub fn own_servers(&self) -> &ServerOffer {
        &self.offer.servers
    }

    /// Returns the active members that have servers for `vip`, the preferred one first.
    pub fn preference(&self, vip: IpAddr) -> Vec<MemberId> {
        member_servers::preference(vip, &self.members)
    }

    /// Returns the member whose server stays active for `vip`, while this member waits for `takeover_delay`.
    pub fn presumed_holder(&self, vip: IpAddr) -> Option<MemberId> {
        *self.delayed.get(&vip)?
    }

    /// Returns true if a router of `vip` answers this member's ARP or NDP requests.
    pub fn hears_router(&self, vip: IpAddr) -> bool {
        let mut tests = self.offer.router_tests.get(&vip).into_iter().flatten();
        tests.any(|test| test.discovery == RouterState::Answering)
    }

    /// Returns the routers of `vip` that the peers have default routes through.
    pub(crate) fn routers_of_peers(&self, local: MemberId, vip: IpAddr) -> impl Iterator<Item = IpAddr> {
        let site = self.member(local).map(|own| &own.site);
        let peers = self.members.iter().filter(move |peer| peer.id != local && Some(&peer.site) == site);
        peers.flat_map(move |peer| peer.router_tests(vip)).filter(|test| test.is_own).map(|test| test.router)
    }

    /// Returns true if the server of `member` [is wavering](crate::OwnServer::is_wavering).
    pub fn is_wavering(&self, member: MemberId, service: ServiceKey) -> bool {
        let offer = self.member(member).and_then(|member| member.offer.as_ref());
        offer.is_some_and(|offer| offer.wavering.contains(&service))
    }

    /// Returns the priority that `member` has for `vip`.
    pub fn priority(&self, member: MemberId, vip: IpAddr) -> Option<u32> {
        self.member(member)?.claim(vip).map(|claim| claim.priority)
    }

    /// Returns true while this member has servers, and has yet to learn about those of an active peer.
    pub const fn awaits_offers(&self) -> bool {
        self.awaits_offers
    }

    /// Returns true if a member can answer ARP or NDP that could not in `before`.
    pub fn has_newcomers(&self, before: &Self) -> bool {
        let mut candidates = self.members.iter().filter(|member| member.is_candidate());
        candidates.any(|member| !before.member(member.id).is_some_and(Member::is_candidate))
    }

    /// Returns true if `member` can answer ARP or NDP for `address`, whether or not it is heard on that LAN.
    pub fn offers(&self, member: MemberId, address: IpAddr) -> bool {
        self.member(member).is_some_and(|member| member.eligible && member.can_answer(address))
    }

    /// Returns true if this member advertises any VIP.
    pub fn advertises_any(&self) -> bool {
        self.vips.values().any(|vip| vip.advertised)
    }

    /// Returns true if this member advertises `address` by BGP.
    pub fn is_on_bgp(&self, address: IpAddr) -> bool {
        self.vips.get(&address).is_some_and(|vip| vip.bgp == Some(Ok(())))
    }

    /// Returns true if this member advertises any VIP by BGP.
    pub fn uses_bgp(&self) -> bool {
        self.vips.values().any(|vip| vip.bgp == Some(Ok(())))
    }

    /// Returns a VIP that other members advertise by routes, and that this member lacks only a BGP session for.
    pub fn lacks_peering_for(&self) -> Option<IpAddr> {
        // A member that has just joined is not ready for a moment, which hides the other reasons.
        let lacks = |vip: &Advertisement| {
            matches!(vip.bgp, Some(Err(Reason::NoPeering(_) | Reason::OtherDaemon | Reason::NotReady)))
        };
        self.vips.iter().find(|(_, vip)| lacks(vip) && !vip.routed_by.is_empty()).map(|(address, _)| *address)
    }

    /// Returns a VIP that other members advertise by routes, and that this member is configured to advertise neither
    /// by a route nor on the VIP's own subnet.
    pub fn lacks_method_for(&self) -> Option<IpAddr> {
        let lacks = |address: &IpAddr, vip: &Advertisement| {
            let is_barred = self.placements.get(address).and_then(Placement::bar).is_some();
            let is_guessed = self.placements.contains_key(address) && !self.offer.on_link.contains(address);
            !is_barred && !vip.is_by_hook && vip.routed().is_none() && (vip.l2.is_none() || is_guessed)
        };
        let mut routed = self.vips.iter().filter(|(_, vip)| !vip.routed_by.is_empty());
        routed.find(|(address, vip)| lacks(address, vip)).map(|(address, _)| *address)
    }

    /// Returns true if a member other than `local` advertises a route to a VIP.
    pub fn has_other_routes(&self, local: MemberId) -> bool {
        self.vips.values().flat_map(|vip| &vip.routed_by).any(|member| *member != local)
            || self.vips.keys().any(|address| self.remote_routes(*address).next().is_some())
    }

    /// Lists the members that wait for the routers before they withdraw their routes.
    pub fn withdrawals(&self) -> Vec<PlannedWithdrawal> {
        let of = |member: &Member| {
            let packets_per_second = member.offer.as_ref()?.residual_traffic?;
            Some(PlannedWithdrawal { member: member.id.0, packets_per_second })
        };
        self.members.iter().chain(&self.remote).filter_map(of).collect()
    }

    /// Reports whether this member advertises a VIP to routers. It is `None` unless the member is configured to.
    pub fn announcement(&self, address: IpAddr) -> Option<Announcement> {
        let verdict = self.vips.get(&address)?.routed()?;
        Some(Announcement {
            announced: verdict.is_ok(),
            reason: verdict.as_ref().err().map(Reason::to_string),
        })
    }

    /// The VIPs and gateways that would become unreachable without this member.
    pub fn irreplaceable(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.vips.iter().filter(|(_, vip)| vip.irreplaceable).map(|(address, _)| *address)
    }

    /// Describes [`Self::irreplaceable`], as a reason why this member is not safe to lose.
    pub fn loss_risk(&self) -> Option<String> {
        if let Some(vip) = self.delayed.keys().next() {
            return Some(format!("no member has VIP {vip} yet, because of its takeover_delay"));
        }
        self.irreplaceable().next()?;
        Some(format!("no other member can advertise {}", self.name_some(self.irreplaceable())))
    }

    /// Describes the VIPs that this member cannot advertise although it is ready, for `/healthz`.
    pub fn note(&self) -> Option<String> {
        let blocked = || self.own_vips().filter_map(|(address, vip)| Some((*address, vip.obstacle()?)));
        let (first, reason) =
            blocked().next().filter(|(_, why)| !matches!(why, Reason::NotReady | Reason::Leaving))?;
        let names: BTreeSet<String> = blocked().map(|(address, _)| self.name(address)).collect();
        Some(format!(
            "this member cannot advertise {}{}: {reason}",
            self.name(first),
            and_more(names.len() - 1)
        ))
    }

    /// Describes the VIPs that this member is configured to advertise, and that no member advertises.
    pub fn unadvertised(&self) -> Vec<(IpAddr, String)> {
        // A member whose offer has not been fetched may advertise them.
        if self.disabled || self.members.iter().any(|member| member.offer.is_none()) {
            return Vec::new();
        }
        let orphans = self.own_vips().filter(|(address, vip)| {
            vip.elected.is_none() && vip.routed_by.is_empty() && !self.is_left_to_other_sites(**address, vip)
        });
        let describe = |(address, vip): (&IpAddr, &Advertisement)| {
            // A member that is not ready knows too little of the others, and has its own problem.
            let reason = vip.obstacle().filter(|why| {
                !matches!(
                    why,
                    Reason::NotReady
                        | Reason::Leaving
                        | Reason::Delayed
                        | Reason::NoEndpoints
                        | Reason::OtherDaemon
                )
            })?;
            let subject = vip.source_prefix.map_or(*address, |prefix| prefix.addr());
            Some((subject, format!("no member advertises {}: {reason}", self.name(*address))))
        };
        let mut unadvertised: Vec<_> = orphans.filter_map(describe).collect();
        unadvertised.dedup_by_key(|(subject, _)| *subject);
        unadvertised
    }

    /// Returns a VIP on which `member` has other services than this member, or none. It is `None` until that
    /// member's offer is fetched.
    pub fn vip_with_other_services(&self, member: MemberId) -> Option<IpAddr> {
        let (ours, theirs) = (&self.offer, self.member(member)?.offer.as_ref()?);
        let services = |offer: &Offer, address: &IpAddr| offer.vips.get(address).map(|vip| vip.services);
        let mut vips = ours.vips.keys().chain(theirs.vips.keys());
        vips.find(|address| services(ours, address) != services(theirs, address)).copied()
    }

    /// Describes all VIPs for the admin API.
    pub fn statuses(&self) -> Vec<VipStatus> {
        let status = |(address, vip): (&IpAddr, &Advertisement)| {
            let ceded_to = self.ceded.get(address).copied();
            let is_routed = vip.routed().is_some_and(Result::is_ok);
            let advertised = if ceded_to.is_some() { is_routed } else { vip.advertised };
            let reason = || match ceded_to {
                Some(peer) => {
                    format!("the members are partitioned, and member {} answers for it", named(peer))
                }
                None => self.explain(vip),
            };
            VipStatus {
                address: *address,
                gateway: vip.is_gateway,
                source_prefix: vip.source_prefix,
                by_hook: vip.is_by_hook,
                awaits_hook: self.awaits_hook(*address),
                hooks_pending_on: self.hooks_pending_on(*address).map(|id| id.0).collect(),
                answered_by: self.answered_by(*address).map(|id| id.0),
                routed_by: vip.routed_by.iter().map(|id| id.0).collect(),
                advertised,
                reason: (!advertised).then(reason),
            }
        };
        self.vips.iter().map(status).collect()
    }

    /// Returns what messages call an address. All addresses of a source prefix have the same name.
    pub fn name(&self, address: IpAddr) -> String {
        self.role(address).name(address)
    }

    /// See [`name_some`].
    pub(crate) fn name_some(&self, addresses: impl IntoIterator<Item = IpAddr>) -> String {
        name_some(addresses.into_iter().map(|address| (address, self.role(address))))
    }

    pub(crate) fn role(&self, address: IpAddr) -> AddressRole {
        self.vips
            .get(&address)
            .map_or(AddressRole::Vip, |vip| AddressRole::new(vip.is_gateway, vip.source_prefix))
    }

    pub(crate) fn member(&self, id: MemberId) -> Option<&Member> {
        self.members.get(self.members.binary_search_by_key(&id, |member| member.id).ok()?)
    }

    fn explain(&self, vip: &Advertisement) -> String {
        let noun = if vip.source_prefix.is_some() { "source address" } else { noun(vip.is_gateway) };
        match (vip.obstacle(), &vip.l2, vip.elected) {
            (Some(reason), ..) => reason.to_string(),
            (None, None, _) => {
                "this member has none of member.answer_arp, member.route_table and [bgp]".to_owned()
            }
            (None, Some(_), Some(other)) if self.offer.drained => {
                format!(
                    "this member is drained, and member {other} answers for the {noun}",
                    other = named(other)
                )
            }
            (None, Some(_), Some(other)) => {
                format!("member {other} is elected to answer for the {noun}", other = named(other))
            }
            (None, Some(_), None) => Reason::NotReady.to_string(),
        }
    }
}

impl Advertisement {
    /// Returns the better of the verdicts for BGP and for a kernel route.
    fn routed(&self) -> Option<&Result<(), Reason>> {
        [&self.bgp, &self.route].into_iter().flatten().min_by_key(|verdict| verdict.is_err())
    }

    /// Returns the reason why none of the configured methods can be used.
    pub(crate) fn obstacle(&self) -> Option<&Reason> {
        match (&self.l2, self.routed()) {
            (Some(Err(_)) | None, Some(Err(reason))) | (Some(Err(reason)), None) => Some(reason),
            _ => None,
        }
    }
}

/// Returns what messages call an advertised address.
pub(crate) const fn noun(is_gateway: bool) -> &'static str {
    if is_gateway { "gateway" } else { "VIP" }
}

/// Names the first of the addresses, and counts the others. A source prefix counts once.
pub(crate) fn name_some(addresses: impl IntoIterator<Item = (IpAddr, AddressRole)>) -> String {
    let mut names: Vec<String> = addresses.into_iter().map(|(address, role)| role.name(address)).collect();
    names.dedup();
    names.first().map(|first| format!("{first}{}", and_more(names.len() - 1))).unwrap_or_default()
}

pub(crate) fn and_more(count: usize) -> String {
    if count == 0 { String::new() } else { format!(" (and {count} more)") }
}
