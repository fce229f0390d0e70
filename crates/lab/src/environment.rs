//! Faults of the cluster's environment, during which every member keeps running, and the check that the members name them.

mod causes;
mod checker;
mod hung_disk;
mod injection;
mod observer;

use std::fmt;
use std::time::Duration;

use crate::chaos::SplitMix64;

pub(crate) use causes::Cause;
pub(crate) use checker::{CLEARED_WITHIN, Injected, Timeline};
pub use checker::{FaultReport, ProblemCheck};
pub(crate) use hung_disk::set_disk_hung;
pub(crate) use observer::Observer;

/// The default length of a fault. It exceeds the time that the members have to name it.
pub const FAULT_LENGTH: Duration = Duration::from_secs(40);

/// A fault of the network or of a host. Each has the number of the member or backend that it affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The switch drops packets from a member, or from all if `None`, whose source address is not the member's.
    FilterSources(Option<u32>),
    /// A backend has no route to the clients. It still reaches the members.
    DropReplyRoute(u32),
    /// A backend's switch port drops the SYNs of half of the clients, as a bad link of a bond does. It passes health checks.
    DropSomeClients(u32),
    /// A member has no route to the other members or to the backends. Its link and its address stay.
    DropMemberRoutes(u32),
    /// A firewall drops a member's packets to one UDP port.
    Block(Channel, Direction, u32),
    /// A member's switch port silently drops hand-offs of full-size packets.
    SmallMemberMtu(u32),
    /// A backend's switch port silently drops full-size packets.
    SmallBackendMtu(u32),
    /// A backend answers ARP for the VIP on the client-side LAN.
    BackendArp(u32),
    /// The client-side LAN's switch drops the router's frames to a member.
    IsolateFromRouter(u32),
    /// A member's link loses some frames in both directions.
    LossyLink(u32),
    /// A member's write to its state directory does not return.
    HangDisk(u32),
}

/// A UDP port between the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    /// `cluster.gossip_port`.
    Gossip,
    /// `cluster.transfer_port`.
    Quic,
    /// `cluster.handoff_port`.
    HandOffs,
}

/// The direction of packets, as a member sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Towards the member.
    In,
    /// From the member.
    Out,
}

impl Fault {
    /// Returns one fault of each kind, for the given member and backend.
    pub const fn all(member: u32, backend: u32) -> [Self; 17] {
        [
            Self::FilterSources(Some(member)),
            Self::FilterSources(None),
            Self::DropReplyRoute(backend),
            Self::DropSomeClients(backend),
            Self::DropMemberRoutes(member),
            Self::Block(Channel::Gossip, Direction::In, member),
            Self::Block(Channel::Gossip, Direction::Out, member),
            Self::Block(Channel::Quic, Direction::In, member),
            Self::Block(Channel::Quic, Direction::Out, member),
            Self::Block(Channel::HandOffs, Direction::In, member),
            Self::Block(Channel::HandOffs, Direction::Out, member),
            Self::SmallMemberMtu(member),
            Self::SmallBackendMtu(backend),
            Self::BackendArp(backend),
            Self::IsolateFromRouter(member),
            Self::LossyLink(member),
            Self::HangDisk(member),
        ]
    }

    /// The name of the fault's flag and scenario event.
    pub const fn name(self) -> &'static str {
        match self {
            Self::FilterSources(_) => "filter-sources",
            Self::DropReplyRoute(_) => "drop-reply-route",
            Self::DropSomeClients(_) => "drop-some-clients",
            Self::DropMemberRoutes(_) => "drop-member-routes",
            Self::Block(Channel::Gossip, Direction::In, _) => "block-gossip-in",
            Self::Block(Channel::Gossip, Direction::Out, _) => "block-gossip-out",
            Self::Block(Channel::Quic, Direction::In, _) => "block-quic-in",
            Self::Block(Channel::Quic, Direction::Out, _) => "block-quic-out",
            Self::Block(Channel::HandOffs, Direction::In, _) => "block-handoffs-in",
            Self::Block(Channel::HandOffs, Direction::Out, _) => "block-handoffs-out",
            Self::SmallMemberMtu(_) => "small-member-mtu",
            Self::SmallBackendMtu(_) => "small-backend-mtu",
            Self::BackendArp(_) => "backend-arp",
            Self::IsolateFromRouter(_) => "isolate-from-router",
            Self::LossyLink(_) => "lossy-link",
            Self::HangDisk(_) => "hang-disk",
        }
    }

    /// The number of the member or backend that the fault affects, or `None` if it affects all members.
    pub const fn target(self) -> Option<u32> {
        match self {
            Self::FilterSources(member) => member,
            Self::DropReplyRoute(number)
            | Self::DropSomeClients(number)
            | Self::DropMemberRoutes(number)
            | Self::Block(_, _, number)
            | Self::SmallMemberMtu(number)
            | Self::SmallBackendMtu(number)
            | Self::BackendArp(number)
            | Self::IsolateFromRouter(number)
            | Self::LossyLink(number)
            | Self::HangDisk(number) => Some(number),
        }
    }

    /// Returns true if the [target](Self::target) is a backend.
    pub const fn is_at_backend(self) -> bool {
        matches!(
            self,
            Self::DropReplyRoute(_)
                | Self::DropSomeClients(_)
                | Self::SmallBackendMtu(_)
                | Self::BackendArp(_)
        )
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.target() {
            Some(number) => write!(f, "{} {number}", self.name()),
            None => write!(f, "{} all", self.name()),
        }
    }
}

/// Returns an endless random sequence of faults, in rounds that have each kind once.
pub(crate) fn schedule(seed: u64, members: u32, backends: u32) -> impl Iterator<Item = Fault> {
    let (mut rng, mut left) = (SplitMix64(seed), Vec::new());
    std::iter::repeat_with(move || {
        let [member, backend] = [members, backends].map(|count| rng.between(1, count.into()) as u32);
        let faults = Fault::all(member, backend);
        if left.is_empty() {
            left.extend(0..faults.len());
        }
        let position = rng.between(0, left.len() as u64 - 1) as usize;
        faults[left.swap_remove(position)]
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_round_has_every_kind_in_an_order_that_depends_on_the_seed() {
        let round = Fault::all(1, 1).len();
        let faults = |seed| schedule(seed, 3, 2).take(2 * round).collect::<Vec<_>>();
        assert_eq!(faults(1), faults(1));
        assert_ne!(faults(1), faults(2));
        for faults in faults(1).chunks(round) {
            let kinds: BTreeSet<_> =
                faults.iter().map(|fault| (fault.name(), fault.target().is_some())).collect();
            assert_eq!(kinds.len(), round);
        }
    }
}
