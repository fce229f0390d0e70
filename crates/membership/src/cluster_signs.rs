//! Collects the signs that a starting member's cluster is running without it.
//!
//! Silence does not prove that a member is the first: its key may be wrong, or a firewall may drop its gossip. A cluster
//! of its own would take the VIPs without their flow records, so it forms none while it sees a sign.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use phalanx_flow::MemberId;

use crate::MemberState;
use crate::incompatible_peers::IncompatiblePeer;

/// How long a sign counts. Each recurs at least twice per second, so this tolerates losses, and is also how long a member
/// that stayed out waits after the last running one has failed.
const LIFETIME: Duration = Duration::from_secs(3);

/// How long a [`Sign::Greeting`] counts. A member that is not alone greets an absent seed only every few seconds.
const GREETING_LIFETIME: Duration = Duration::from_secs(10);

/// How long a seed counts as starting after it has said so.
const STARTING_LIFETIME: Duration = Duration::from_millis(1500);

/// A sign that other members are running. It displays as the observation, with the likely cause and the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sign {
    /// A seed sends gossip that this member cannot decrypt.
    Gossip(IncompatiblePeer),
    /// The member at this address is active and has greeted this member, or it has refused this member.
    Greeting(SocketAddr),
    /// A seed sends hello frames on a LAN.
    Hello {
        /// The sender.
        member: MemberId,
        /// The interface that receives the frames.
        interface: String,
        /// The sender has not joined or formed a cluster either.
        is_starting: bool,
    },
    /// Another host's forwarder answers pings to a VIP.
    Answer {
        /// The VIP.
        vip: IpAddr,
        /// No router is between this member and the one that answers.
        is_on_link: bool,
    },
    /// No interface of the forwarder has a carrier, so this member cannot tell.
    NoCarrier,
    /// BGP has yet to install the default route, so this member cannot tell.
    NoRoute,
}

impl Sign {
    /// Identifies the source of the sign. Sources that say more about the cause sort first.
    const fn source(&self) -> (u8, Option<SocketAddr>) {
        match self {
            Self::Gossip(seed) => (0, Some(seed.address)),
            Self::Greeting(_) => (1, None),
            Self::Hello { .. } => (2, None),
            Self::Answer { is_on_link: true, .. } => (3, None),
            Self::Answer { is_on_link: false, .. } => (4, None),
            Self::NoCarrier | Self::NoRoute => (5, None),
        }
    }

    /// Returns true if the sign proves that another member is active, and thus serves the clients. An answer for a VIP
    /// does not prove it, because a forwarder keeps answering after its daemon has died.
    pub const fn shows_active_member(&self) -> bool {
        matches!(self, Self::Greeting(_) | Self::Hello { is_starting: false, .. })
    }

    /// Returns the sign and its remedy as a sentence. `name` gives the members' names.
    pub fn describe(&self, name: impl Fn(MemberId) -> String) -> String {
        const FIREWALL: &str = "check that firewalls allow UDP on cluster.gossip_port in both directions";
        match self {
            Self::Gossip(seed) => seed.to_string(),
            Self::Greeting(address) => format!(
                "the member at {address} is running but has not admitted this member; check that its cluster.key_file contains this member's first key and that the cluster-wide settings are equal, and {FIREWALL}"
            ),
            Self::Hello { member, interface, .. } => format!(
                "member {} is running on the LAN of {interface}, but its gossip does not arrive; {FIREWALL}",
                name(*member)
            ),
            Self::Answer { vip, .. } => format!(
                "another member serves the VIP {vip}, but its gossip does not arrive; {FIREWALL}, and that member.seeds lists a running member. If the VIP belongs to another cluster, start with member.advertise = false"
            ),
            Self::NoCarrier => "no interface of forwarder.interfaces has a carrier, so this member cannot look for its cluster; check the links".to_owned(),
            Self::NoRoute => "no BGP peer has advertised a default route yet, so this member cannot look for its cluster; check its peerings".to_owned(),
        }
    }
}

/// The recent signs.
#[derive(Debug, Default)]
pub(crate) struct ClusterSigns {
    /// The latest sign of each source, and when it expires.
    signs: BTreeMap<(u8, Option<SocketAddr>), (Sign, Instant)>,
    /// The seeds that are starting too and wait for this member, and until when that is known.
    waiting_seeds: BTreeMap<SocketAddr, Instant>,
}

impl ClusterSigns {
    /// Records a sign.
    pub(crate) fn record(&mut self, now: Instant, sign: Sign) {
        let lifetime = if matches!(sign, Sign::Greeting(_)) { GREETING_LIFETIME } else { LIFETIME };
        self.signs.insert(sign.source(), (sign, now + lifetime));
    }

    /// Records a greeting of an active member. That of a joining one ends the sign of its previous process.
    pub(crate) fn record_greeting(&mut self, now: Instant, from: SocketAddr, state: MemberState) {
        let sign = Sign::Greeting(from);
        let source = (sign.source().0, Some(from));
        match state {
            MemberState::Active => _ = self.signs.insert(source, (sign, now + GREETING_LIFETIME)),
            MemberState::Joining => _ = self.signs.remove(&source),
            MemberState::Leaving => {}
        }
    }

    /// Records that a seed waits for this member, so that its gossip is no sign.
    pub(crate) fn record_waiting_seed(&mut self, now: Instant, seed: SocketAddr) {
        self.waiting_seeds.insert(seed, now + STARTING_LIFETIME);
    }

    /// Returns the current signs, those that say most about the cause first.
    pub(crate) fn current(&self, now: Instant) -> impl Iterator<Item = &Sign> {
        let is_waiting = move |sign: &Sign| match sign {
            Sign::Gossip(seed) => self.waiting_seeds.get(&seed.address).is_some_and(|until| now < *until),
            _ => false,
        };
        self.signs
            .values()
            .filter(move |(sign, until)| now < *until && !is_waiting(sign))
            .map(|(sign, _)| sign)
    }

    /// Returns a [`Sign::Gossip`], however old it is.
    pub(crate) fn any_gossip(&self) -> Option<&Sign> {
        self.signs.values().map(|(sign, _)| sign).find(|sign| matches!(sign, Sign::Gossip(_)))
    }

    /// Returns true if a seed is known to be starting too.
    pub(crate) fn has_waiting_seed(&self, now: Instant) -> bool {
        self.waiting_seeds.values().any(|until| now < *until)
    }

    /// Extends the signs by the length of a pause, during which none could be renewed.
    pub(crate) fn postpone(&mut self, by: Duration) {
        let expiries = self.signs.values_mut().map(|(_, until)| until);
        expiries.chain(self.waiting_seeds.values_mut()).for_each(|until| *until += by);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
    fn greeting_is_no_sign_once_its_sender_has_restarted() {
        let now = Instant::now();
        let [first, second] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 7946)));
        let mut signs = ClusterSigns::default();
        signs.record_greeting(now, first, MemberState::Active);
        signs.record_greeting(now, second, MemberState::Active);
        signs.record_greeting(now, first, MemberState::Leaving);
        signs.record_greeting(now, second, MemberState::Joining);
        assert!(signs.current(now).eq([&Sign::Greeting(first)]));

        signs.record(now, Sign::Greeting(second));
        signs.record_greeting(now, first, MemberState::Joining);
        signs.record_greeting(now, second, MemberState::Joining);
        assert!(signs.current(now).eq([&Sign::Greeting(second)]), "a refusal stays");
    }
}
