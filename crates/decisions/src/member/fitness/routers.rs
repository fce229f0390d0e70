//! What the tests of a router mean.
//!
//! ARP and NDP show whether frames pass. Pings add whether IP packets do, but a router may ignore any of them. So a member's
//! lost pings count only if it has seen the router answer one, a peer's are answered at present, and the router does not
//! forward the member's pings to a VIP either.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::member::fitness::prober::Streak;

/// A gateway is dead after this many rounds in a row in which only a peer's has forwarded the ping.
const DEAD_AFTER: u8 = 4;

/// Whether a router's frames reach a member, the best state first. This is a wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RouterState {
    /// Its replies arrive steadily.
    Answering,
    /// They have just stopped or begun.
    Unsure,
    /// They have stopped.
    Silent,
}

/// Whether a router passes a member's pings on to a VIP. This is a wire format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum VipPings {
    /// The member does not ping the VIP, or has too few results.
    #[default]
    Undecided,
    /// They are answered.
    Passing,
    /// They are not.
    Lost,
}

/// One member's results for one router of a VIP or a gateway. This is a wire format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouterTest {
    /// The router's address.
    pub router: IpAddr,
    /// The member's interface towards it.
    pub interface: String,
    /// The member's own default route names the router. Otherwise a peer's does.
    pub is_own: bool,
    /// The replies to ARP or NDP.
    pub discovery: RouterState,
    /// The replies to pings for the router itself.
    pub pings: RouterState,
    /// The replies to pings through the router.
    pub vip_pings: VipPings,
}

/// What a member knows of the pings of all members at its site.
#[derive(Clone, Copy, Debug)]
pub struct SitePings {
    /// This router has answered some member's, at any time.
    pub were_answered: bool,
    /// A peer's are answered at present.
    pub peer_is_answered: bool,
}

/// The router through which clients reach a VIP, or get a gateway's replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouterPath {
    /// The router's address.
    pub router: IpAddr,
    /// The member's interface towards it.
    pub interface: String,
    /// The combined result of the tests. A member whose router is silent steps aside for a peer whose router is
    /// answering.
    pub state: RouterState,
    /// The router answers ARP or NDP, so any silence is that of its IP packets.
    pub answers_discovery: bool,
    /// The state of the pings, unless the router has never answered one.
    pings: Option<RouterState>,
    /// It answers a peer's pings, but not this member's.
    is_singled_out: bool,
    passes_vip: bool,
}

impl RouterPath {
    /// Derives the state of a router from one member's test, and from the pings of all members at its site.
    pub fn of(test: &RouterTest, site: SitePings) -> Self {
        // A router may ignore pings, so lost ones count only while it answers a peer's, and does not forward this
        // member's pings to a VIP either.
        let is_singled_out =
            site.were_answered && site.peer_is_answered && test.pings != RouterState::Answering;
        // The states are ordered from best to worst, so `max` takes the worse.
        let state = match test.vip_pings {
            VipPings::Undecided if is_singled_out => test.discovery.max(RouterState::Unsure),
            VipPings::Lost if is_singled_out => test.discovery.max(test.pings),
            _ => test.discovery,
        };
        Self {
            router: test.router,
            interface: test.interface.clone(),
            state,
            answers_discovery: test.discovery != RouterState::Silent,
            pings: site.were_answered.then_some(test.pings),
            is_singled_out,
            passes_vip: test.vip_pings == VipPings::Passing,
        }
    }

    /// Whether the member leaves ARP and NDP to a peer whose router is answering.
    ///
    /// A member that `has_yielded` the address waits until the router answers its own pings. Its pings of a VIP no
    /// longer test the path from the router to itself.
    pub fn gives_up_address(&self, has_yielded: bool) -> bool {
        let is_in_doubt = self.state == RouterState::Unsure || self.is_singled_out;
        self.state == RouterState::Silent || (has_yielded && is_in_doubt)
    }

    /// Whether the router answers ARP or NDP, and also pings if it has ever answered one.
    pub fn answers_all(&self) -> bool {
        self.state == RouterState::Answering && self.pings.is_none_or(|pings| pings == RouterState::Answering)
    }

    /// Whether this router seems to keep clients from the member that holds the address.
    ///
    /// A router that has only stopped answering pings still passes them on to a VIP. A gateway address has no such
    /// test, so only ARP or NDP counts for it.
    pub fn stops_clients(&self, is_vip: bool) -> bool {
        let drops_ip_packets = self.pings == Some(RouterState::Silent) && !self.passes_vip;
        !self.answers_discovery || (is_vip && drops_ip_packets)
    }
}

/// Returns a peer's gateway that forwards pings to a VIP, if this member's `own` gateway has shown that it does not.
///
/// A gateway may filter pings, so its losses alone prove nothing. The `last` result stays until the member's own
/// gateway passes a ping, because no ping returns through any gateway while a VIP moves.
pub fn working_gateway(own: Streak, of_peers: &[(IpAddr, Streak)], last: Option<IpAddr>) -> Option<IpAddr> {
    let is_proof = |other: Streak| own.losses >= DEAD_AFTER && other.passes >= DEAD_AFTER;
    let found = of_peers.iter().find(|(gateway, streak)| Some(*gateway) == last || is_proof(*streak));
    found.filter(|_| own.passes == 0).map(|(gateway, _)| *gateway)
}

#[cfg(test)]
mod tests {
    use super::RouterState::{Answering, Silent, Unsure};
    use super::VipPings::{Lost, Passing, Undecided};
    use super::*;

    const ROUTER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 1, 1));

    #[test]
    fn lost_pings_count_only_beside_a_peers_answered_ones_and_lost_ones_to_the_vip() {
        // The expected state, whether the member keeps an address away, and whether it reports the router.
        for (name, (discovery, pings, vip_pings), (were_answered, peer_is_answered), expected) in [
            ("plain", (Answering, Answering, Passing), (true, true), (Answering, false, false)),
            ("never answers", (Answering, Silent, Undecided), (false, true), (Answering, false, false)),
            ("ignores all", (Answering, Silent, Passing), (true, false), (Answering, false, false)),
            ("drops all IP", (Answering, Silent, Undecided), (true, false), (Answering, false, true)),
            ("ignores this member", (Answering, Silent, Passing), (true, true), (Answering, true, false)),
            ("has just lost its IP", (Answering, Unsure, Undecided), (true, true), (Unsure, true, false)),
            ("is being tested", (Answering, Silent, Undecided), (true, true), (Unsure, true, true)),
            ("drops its IP", (Answering, Silent, Lost), (true, true), (Silent, true, true)),
            ("drops its frames", (Silent, Silent, Passing), (false, false), (Silent, true, true)),
        ] {
            let test = RouterTest {
                router: ROUTER,
                interface: String::new(),
                is_own: true,
                discovery,
                pings,
                vip_pings,
            };
            let path = RouterPath::of(&test, SitePings { were_answered, peer_is_answered });
            assert_eq!(
                (path.state, path.gives_up_address(true), path.stops_clients(true)),
                expected,
                "{name}"
            );
            assert_eq!(path.gives_up_address(false), path.state == Silent, "{name}");
        }
    }

    #[test]
    fn gateway_is_dead_from_four_losses_beside_a_working_one_until_it_passes() {
        // `o` is a round in which both pings pass, `p` one in which only the peer's does, and `-` neither.
        for (rounds, is_dead) in [
            ("oooppp", false),
            ("pppp", true),
            ("-----", false),
            ("ppopp", false),
            ("pp-pp", false),
            ("pppp--", true),
            ("ppppo", false),
        ] {
            let [mut own, mut other] = [Streak::default(); 2];
            let mut working = None;
            for round in rounds.chars() {
                own = own.after(round == 'o');
                other = other.after(round != '-');
                working = working_gateway(own, &[(ROUTER, other)], working);
            }
            assert_eq!(working.is_some(), is_dead, "{rounds}");
            assert_eq!(working_gateway(own, &[], working), None, "no peer has that gateway any more");
        }
    }
}
