//! Why there is no way to a destination, in words for the operator.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use super::super::notices::{Notices, Weight};
use crate::source_address::NoSource;

/// Addresses named in one sentence; of the others it says how many.
const NAMED: usize = 5;

/// The topic of all backends together.
const NO_BACKEND: &str = "the way to backends";

/// What stands in the way to a destination.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Obstacle {
    /// Nothing yet: the kernel asks for its hardware address.
    Asked,
    /// No route, or one that refuses.
    NoRoute,
    /// A tunnel in another address family than `member.address` has no source address.
    NoSource(NoSource),
    /// The interface that the route names has no carrier.
    NoCarrier(String),
    /// Method `l2`, and the route leads by a router: it would route the packet to the service, which is where it came from.
    BehindRouter(IpAddr),
    /// Method `l2`, and the interface's packets have no Ethernet header.
    NotEthernet(String),
    /// The router on the way answers neither ARP nor neighbour discovery on this interface.
    SilentRouter(IpAddr, String),
    /// It is this host itself, and its packets cannot be given back to the kernel.
    Own(String),
    /// The destination itself does not answer on this interface.
    Silent(String),
}

impl Obstacle {
    /// Whether it lies with this member or its network, and not with the destination, which another member would not reach either.
    pub const fn is_ours(&self) -> bool {
        !matches!(self, Self::Asked | Self::Silent(_))
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Asked => write!(f, "the kernel is asking for the hardware address"),
            Self::NoRoute => write!(f, "this host has no route there"),
            Self::NoSource(why) => f.write_str(&why.explain()),
            Self::NoCarrier(interface) => {
                write!(f, "the way there is interface {interface}, which has no carrier")
            }
            Self::BehindRouter(router) => write!(
                f,
                "method l2 needs a network that this host is on itself, and the way there leads by the router {router}: use method \
                 ipip or gue, or look whether this host's own interface there is up"
            ),
            Self::NotEthernet(interface) => {
                write!(
                    f,
                    "method l2 needs Ethernet, and the way there is interface {interface}: use method ipip or gue"
                )
            }
            Self::SilentRouter(router, interface) => {
                write!(f, "the router {router} on the way does not answer on {interface}")
            }
            Self::Own(why) => write!(f, "it is this host, and packets cannot be given to it: {why}"),
            Self::Silent(interface) => {
                write!(
                    f,
                    "no answer on {interface} to the question for the hardware address (ARP, neighbour discovery)"
                )
            }
        }
    }
}

/// What a destination is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// Another member.
    Member,
    /// A backend of a service.
    Backend,
}

/// A destination that cannot be reached now, though it is needed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unreachable {
    /// What it is.
    pub role: Role,
    /// What stands in the way.
    pub why: Obstacle,
    /// Where it is.
    pub address: IpAddr,
}

/// Says who cannot be reached and why, one sentence an obstacle, and takes back what is over. The topics are kept in `told`.
///
/// If of the services' backends none is `reachable`, and that is this member's fault, it is not ready.
pub(super) fn tell(
    notices: &Notices,
    told: &mut BTreeSet<String>,
    unreachable: &BTreeSet<Unreachable>,
    reachable: usize,
) {
    let mut by_obstacle: BTreeMap<(Role, &Obstacle), Vec<IpAddr>> = BTreeMap::new();
    for one in unreachable.iter().filter(|one| one.why != Obstacle::Asked) {
        by_obstacle.entry((one.role, &one.why)).or_default().push(one.address);
    }
    let mut now = BTreeSet::new();
    for ((role, why), addresses) in &by_obstacle {
        let topic = format!("{role:?}s: {why}");
        notices.set(
            &topic,
            Weight::Warning,
            &format!("{} cannot be reached: {why}", names(*role, addresses)),
        );
        now.insert(topic);
    }
    let ours = unreachable.iter().find(|one| one.role == Role::Backend && one.why.is_ours());
    if let Some(first) = ours
        && reachable == 0
    {
        let sentence = format!("no backend of any service can be reached: {}: {}", first.address, first.why);
        notices.set(NO_BACKEND, Weight::NotReady, &sentence);
        now.insert(NO_BACKEND.to_owned());
    }
    for over in told.difference(&now) {
        notices.clear(over);
    }
    *told = now;
}

fn names(role: Role, addresses: &[IpAddr]) -> String {
    let noun = match (role, addresses.len()) {
        (Role::Member, 1) => "member",
        (Role::Member, _) => "members",
        (Role::Backend, 1) => "backend",
        (Role::Backend, _) => "backends",
    };
    let named: Vec<String> = addresses.iter().take(NAMED).map(IpAddr::to_string).collect();
    let more = match addresses.len() - named.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("{noun} {}{more}", named.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backend(last: u8, why: Obstacle) -> Unreachable {
        Unreachable { role: Role::Backend, why, address: IpAddr::from([10, 0, 0, last]) }
    }

    fn said(unreachable: &[Unreachable], reachable: usize) -> (Vec<String>, Vec<String>) {
        let notices = Notices::default();
        tell(&notices, &mut BTreeSet::new(), &unreachable.iter().cloned().collect(), reachable);
        (notices.of(Weight::NotReady), notices.of(Weight::Warning))
    }

    #[test]
    fn a_member_that_has_no_way_to_any_backend_is_not_ready() {
        let both = [backend(1, Obstacle::NoRoute), backend(2, Obstacle::Silent("eth1".to_owned()))];
        let (not_ready, warnings) = said(&both, 0);
        assert_eq!(
            not_ready,
            ["no backend of any service can be reached: 10.0.0.1: this host has no route there"]
        );
        assert_eq!(warnings.len(), 2);
        // Twins: one more that can be reached; and none that another member would reach.
        assert_eq!(said(&both, 1).0, [""; 0]);
        assert_eq!(said(&both[1..], 0).0, [""; 0]);
        assert_eq!(said(&[], 0), (vec![], vec![]));
    }

    #[test]
    fn those_with_one_obstacle_share_a_sentence_of_bounded_length() {
        let router = IpAddr::from([10, 0, 9, 1]);
        let many: Vec<Unreachable> = (1..=200).map(|n| backend(n, Obstacle::BehindRouter(router))).collect();
        let (_, warnings) = said(&many, 100);
        let [sentence] = &warnings[..] else { panic!("{warnings:?}") };
        for part in ["backends 10.0.0.1, 10.0.0.2,", "and 195 more cannot be reached", "router 10.0.9.1"] {
            assert!(sentence.contains(part), "{sentence}");
        }
    }

    #[test]
    fn what_is_over_is_taken_back_and_a_question_is_no_obstacle_yet() {
        let (notices, mut told) = (Notices::default(), BTreeSet::new());
        tell(&notices, &mut told, &BTreeSet::from([backend(1, Obstacle::NoRoute)]), 0);
        assert_eq!((notices.of(Weight::NotReady).len(), notices.of(Weight::Warning).len()), (1, 1));
        tell(&notices, &mut told, &BTreeSet::from([backend(1, Obstacle::Asked)]), 0);
        assert_eq!((notices.of(Weight::NotReady).len(), notices.of(Weight::Warning).len()), (0, 0));
    }
}
