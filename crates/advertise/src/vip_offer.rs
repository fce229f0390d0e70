//! A member's *offer*, which lists the VIPs that it can advertise, and what this member knows of its peers' offers.
//!
//! An offer can have thousands of entries, so gossip carries only an [`OfferSummary`], and peers fetch the offer over
//! QUIC. Gossip also carries a short list of exceptions, which counts until the offer is fetched.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use phalanx_decisions::member::fitness::routers::{RouterState, RouterTest};
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::ServiceKey;
use phalanx_membership::{Digest, MAX_EXCEPTIONS, MemberState, MemberView, OfferSummary};
use serde::{Deserialize, Serialize};

use crate::hook_state::HookOffer;
use crate::member_servers::{Claim, ServerOffer};
use crate::router_evidence::RouterTests;
use crate::{Fitness, ServerState};

/// The VIPs that one member can advertise. This is a wire format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// A serial number that increases with each change of the VIP list, within one daemon process.
    pub(crate) serial: u32,
    /// An operator has drained the member, so it answers ARP and NDP only if no other member can.
    pub(crate) drained: bool,
    pub(crate) vips: BTreeMap<IpAddr, VipOffer>,
    /// The services that take no new connections, but have open ones in the member's flow table.
    pub(crate) open: BTreeSet<ServiceKey>,
    #[serde(with = "always_some")]
    pub(crate) gateways: Gateways,
    /// The member can deliver NAT replies only to nearby clients, so it has a gateway only if no other member can.
    pub(crate) lacks_default_route: bool,
    /// The addresses of Kubernetes Services whose LAN the member knows or has yet to look for. It need not offer them.
    pub(crate) on_link: BTreeSet<IpAddr>,
    /// `None` without a Kubernetes controller.
    pub(crate) fitness: Option<Fitness>,
    /// The member's own servers.
    pub(crate) servers: ServerOffer,
    /// The VIPs for which the member has hooks.
    pub(crate) hooks: BTreeMap<IpAddr, HookOffer>,
    /// Whether the router of each VIP and gateway that has one reaches the member.
    #[serde(with = "always_some")]
    pub(crate) routers: BTreeMap<IpAddr, RouterState>,
    /// The IDs of the peers to which the member keeps losing packets.
    #[serde(with = "always_some")]
    pub(crate) lossy: BTreeSet<u32>,
    /// The packets per second that still arrive from clients, while the member waits for the routers to stop sending.
    pub(crate) residual_traffic: Option<u64>,
    /// The results from which the member has derived `routers`.
    pub(crate) router_tests: RouterTests,
    /// The addresses for which the member has yet to read its interfaces, or to check the backends.
    pub(crate) undecided: BTreeSet<IpAddr>,
    /// The services whose server on this member [is wavering](crate::OwnServer::is_wavering).
    pub(crate) wavering: BTreeSet<ServiceKey>,
    /// With `owner_site = "local"`, the VIPs of several sites for which the member has a healthy backend.
    pub(crate) with_healthy_backends: BTreeSet<IpAddr>,
}

/// The floating gateways of NAT backends, each with the VIPs of its services.
pub(crate) type Gateways = BTreeMap<IpAddr, BTreeSet<IpAddr>>;

/// Encodes a field as an `Option` that is always `Some`, as version 0.9 expects.
mod always_some {
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    pub(super) fn serialize<T: Serialize, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_some(value)
    }

    pub(super) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        Option::deserialize(deserializer)?.ok_or_else(|| D::Error::custom("a field of the offer is absent"))
    }
}

/// One VIP in an [`Offer`], the list of VIPs that a member can advertise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VipOffer {
    /// The digest of the protocols and ports of the VIP's services.
    pub(crate) services: Digest,
    /// The VIP is no longer new on this member.
    pub(crate) agreed: bool,
    /// The member can answer ARP or NDP for the VIP.
    pub(crate) l2: bool,
    /// The member advertises the VIP by a route.
    pub(crate) route: bool,
}

impl Offer {
    /// A serial number that increases with each change of the list of VIPs that the member can advertise.
    pub const fn serial(&self) -> u32 {
        self.serial
    }

    /// Returns the value of [`phalanx_membership::Metadata::offer`].
    pub fn summary(&self) -> OfferSummary {
        OfferSummary { serial: self.serial, answers_any: self.vips.values().any(|vip| vip.l2) }
    }

    /// Returns the value of [`phalanx_membership::Metadata::answers`]. It is `None` if that format cannot express the
    /// offer, so that no peer relies on this member for a VIP that it will not answer for.
    pub fn exceptions(&self) -> Option<Vec<u32>> {
        let exceptions = || self.vips.iter().filter(|(_, vip)| !vip.l2);
        let count = exceptions().count();
        let fits = !self.drained && count < self.vips.len() && count <= MAX_EXCEPTIONS;
        fits.then(|| exceptions().map(|(address, _)| vip_hash(*address)).collect())
    }
}

/// The facts about one member that VIP advertising depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) id: MemberId,
    /// Identifies the member's process, and so the sequence that the serial numbers of its VIP lists belong to.
    pub(crate) fingerprint: [u8; 32],
    pub(crate) site: String,
    pub(crate) active: bool,
    /// The member is active, admitted to the cluster and not suspected of having failed.
    pub(crate) eligible: bool,
    /// The digest of the member's services and their backends.
    pub(crate) backends: Digest,
    pub(crate) exceptions: Option<Vec<u32>>,
    /// The gossiped summary of the VIPs that the member can advertise. `None` until its metadata is known.
    pub(crate) summary: Option<OfferSummary>,
    /// The list of VIPs that the member can advertise, as last fetched from it.
    pub(crate) offer: Option<Arc<Offer>>,
}

impl Member {
    pub(crate) fn new(member: &MemberView, offer: Option<Arc<Offer>>) -> Self {
        Self {
            id: member.id,
            fingerprint: member.metadata.fingerprint,
            site: member.metadata.site.clone(),
            active: member.state == MemberState::Active,
            eligible: member.is_in_force() && member.liveness == Liveness::Alive,
            backends: member.metadata.backends,
            exceptions: member.metadata.answers.clone(),
            summary: member.metadata.offer,
            offer,
        }
    }

    /// Returns true if the member has gossiped a later offer than the one that was fetched.
    pub(crate) fn is_outdated(&self) -> bool {
        self.summary
            .is_some_and(|latest| self.offer.as_ref().is_none_or(|offer| offer.serial < latest.serial))
    }

    /// Returns true if the member can be elected for any VIP.
    pub(crate) fn is_candidate(&self) -> bool {
        self.eligible && self.summary.is_some_and(|offer| offer.answers_any)
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.offer.as_ref().is_some_and(|offer| offer.drained)
    }

    /// Returns true if the member leaves its flows to a peer with a better view of Kubernetes.
    pub(crate) fn defers(&self) -> bool {
        self.offer.as_ref().and_then(|offer| offer.fitness?.step_down).is_some()
    }

    pub(crate) fn vip(&self, address: IpAddr) -> Option<&VipOffer> {
        self.offer.as_ref()?.vips.get(&address)
    }

    /// Returns whether the router of a VIP or gateway reaches the member, if the member knows of one.
    pub(crate) fn router(&self, address: IpAddr) -> Option<RouterState> {
        self.offer.as_ref()?.routers.get(&address).copied()
    }

    pub(crate) fn router_tests(&self, address: IpAddr) -> &[RouterTest] {
        self.offer.as_ref().and_then(|offer| offer.router_tests.get(&address)).map_or(&[], Vec::as_slice)
    }

    /// Returns true if it is known to which peers the member keeps losing packets.
    pub(crate) fn judges_peers(&self) -> bool {
        self.offer.is_some()
    }

    /// Returns true if the member keeps losing packets to `peer`.
    pub(crate) fn accuses(&self, peer: MemberId) -> bool {
        self.offer.as_ref().is_some_and(|offer| offer.lossy.contains(&peer.0))
    }

    /// Returns the member's claim to the VIP of a service on the members.
    pub(crate) fn claim(&self, address: IpAddr) -> Option<Claim> {
        self.offer.as_ref()?.servers.claims.get(&address).copied()
    }

    /// Returns true if the member does not have the VIP by its own decision, and not for lack of readiness, information
    /// or a link.
    pub(crate) fn has_released(&self, address: IpAddr) -> bool {
        self.offer.as_ref().is_some_and(|offer| {
            self.claim(address).is_none_or(|claim| {
                !claim.holds
                    && (offer.drained
                        || offer.servers.is_leaving
                        || (claim.has_failures() || claim.is_available()) && !self.lacks_link(address))
            })
        })
    }

    /// Returns true if the member's offer says that its link to the LAN of its server's VIP is down.
    pub(crate) fn lacks_link(&self, address: IpAddr) -> bool {
        let mut states = self.offer.iter().flat_map(|offer| &offer.servers.states);
        !self.vip(address).is_some_and(|vip| vip.l2)
            && states.any(|(service, state)| {
                service.address == address && matches!(state, ServerState::Unreachable(_))
            })
    }

    /// Returns true if gossip says that the member has withdrawn the VIP since its offer was fetched.
    pub(crate) fn has_just_withdrawn(&self, address: IpAddr) -> bool {
        self.vip(address).is_some_and(|vip| vip.l2) && !self.can_answer(address)
    }

    /// Returns true if the member knows the VIP's LAN.
    pub(crate) fn knows_lan_of(&self, address: IpAddr) -> bool {
        self.offer.as_ref().is_some_and(|offer| offer.on_link.contains(&address))
    }

    /// Returns true if the gossiped exceptions say that the member can answer for the VIP.
    fn answers_by_exceptions(&self, address: IpAddr) -> bool {
        self.exceptions.as_ref().is_some_and(|list| list.is_empty() || !list.contains(&vip_hash(address)))
    }

    /// Returns true if the member can answer ARP or NDP for the VIP. Until its latest offer is fetched, gossip counts
    /// as far as it goes, so that a failover does not wait for QUIC.
    pub(crate) fn can_answer(&self, address: IpAddr) -> bool {
        let Some(summary) = self.summary else { return false };
        let offered = self.vip(address).is_some_and(|vip| vip.l2);
        match (self.is_outdated(), &self.exceptions) {
            (false, _) => offered,
            (true, None) => offered && summary.answers_any,
            (true, Some(_)) => {
                self.answers_by_exceptions(address) && (self.offer.is_none() || self.vip(address).is_some())
            }
        }
    }

    /// Returns true if the member's offer has a route for the VIP.
    pub(crate) fn routes(&self, address: IpAddr) -> bool {
        self.vip(address).is_some_and(|vip| vip.route)
    }
}

/// Hashes a VIP to 32 bits, because the gossiped exception list ([`phalanx_membership::Metadata::answers`]) has little
/// space.
fn vip_hash(address: IpAddr) -> u32 {
    Digest::of(&octets(address)).0 as u32
}

pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The bytes of an offer are in the daemon's fixture, as the reply to its request `Offer`.
    pub(crate) const RELEASED: &str = include_str!("../tests/fixtures/release-0.9.txt");

    pub(crate) fn address(number: u16) -> IpAddr {
        let [high, low] = number.to_be_bytes();
        IpAddr::from([198, 18, high, low])
    }

    /// Returns an offer of `count` VIPs, which can answer for those that `l2` selects.
    pub(crate) fn offer(count: u16, l2: impl Fn(u16) -> bool) -> Offer {
        let vip = |number| VipOffer { services: Digest(0), agreed: true, l2: l2(number), route: false };
        Offer {
            serial: 1,
            vips: (0..count).map(|number| (address(number), vip(number))).collect(),
            ..Offer::default()
        }
    }

    /// Returns an eligible member whose offer has been fetched.
    pub(crate) fn member(id: u32, offer: Offer) -> Member {
        Member {
            id: MemberId(id),
            fingerprint: [0; 32],
            site: String::new(),
            active: true,
            eligible: true,
            backends: Digest(0),
            exceptions: offer.exceptions(),
            summary: Some(offer.summary()),
            offer: Some(Arc::new(offer)),
        }
    }

    #[test]
    fn exceptions_keep_their_released_hash() {
        let exceptions = offer(3, |number| number != 1).exceptions().unwrap();
        phalanx_testkit::released::assert_same(RELEASED, "exception", &exceptions[0].to_be_bytes());
    }

    #[test]
    fn exceptions_are_exact_or_absent() {
        assert_eq!(offer(3, |_| true).exceptions(), Some(vec![]));
        assert_eq!(offer(3, |number| number != 1).exceptions(), Some(vec![vip_hash(address(1))]));
        assert_eq!(offer(3, |_| false).exceptions(), None);
        let except = |count| offer(99, |number| usize::from(number) >= count).exceptions();
        assert_eq!(except(MAX_EXCEPTIONS).map(|list| list.len()), Some(MAX_EXCEPTIONS));
        assert_eq!(except(MAX_EXCEPTIONS + 1), None);
        assert_eq!(Offer { drained: true, ..offer(3, |_| true) }.exceptions(), None);
    }

    #[test]
    fn gossip_corrects_an_outdated_offer() {
        let answers = |latest: Offer| {
            let fetched = Some(Arc::new(offer(99, |_| true)));
            let member = Member { offer: fetched, ..member(1, Offer { serial: 2, ..latest }) };
            assert!(member.is_outdated());
            [0, 50, 99].map(|number| member.can_answer(address(number)))
        };
        assert_eq!(answers(offer(99, |number| number != 0)), [false, true, false]);
        assert_eq!(answers(offer(99, |_| false)), [false, false, false]);
        assert_eq!(answers(offer(99, |number| number > 20)), [true, true, false], "only the fetch can tell");
    }
}
