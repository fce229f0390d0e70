//! The reasons why a destination is unreachable, and the conditions that report them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use phalanx_config::source_address::NoSource;
use phalanx_status::{Code, Condition, Severity, condition};

/// The most addresses listed in one message. The rest are only counted.
const MAX_LISTED: usize = 5;

/// A member that hears its peers but has no route to them drops them from its view, and adds them again within this time.
const VIEW_CYCLE: std::time::Duration = std::time::Duration::from_secs(3);

/// The reason why a member or backend is unreachable.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Obstacle {
    /// The kernel is still resolving the MAC address. This is not a failure yet.
    Resolving,
    /// There is no route, or the route rejects packets.
    NoRoute,
    /// A tunnel in another address family than `member.address` has no source address.
    NoSource(NoSource),
    /// The route's interface has no carrier.
    NoCarrier(String),
    /// The method is `l2`, but the route has a gateway. That router would route the packet by its VIP, back to the
    /// members.
    BehindRouter(IpAddr),
    /// The method is `l2`, but the route's interface is not Ethernet.
    NotEthernet(String),
    /// The gateway does not answer ARP or NDP on this interface.
    GatewayNoReply(IpAddr, String),
    /// The destination is this host, and the veth pair that returns packets to the kernel could not be set up.
    Own(String),
    /// The method is `nat`, but the backend is this host, whose own packets no forwarder sees.
    OwnNat,
    /// The destination itself does not answer ARP or NDP on this interface.
    NoReply(String),
}

impl Obstacle {
    /// Returns true if the fault is in this member or its network. Other members could not reach a faulty destination
    /// either.
    pub const fn is_ours(&self) -> bool {
        !matches!(self, Self::Resolving | Self::NoReply(_))
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Resolving => write!(f, "the kernel is still resolving the MAC address"),
            Self::NoRoute => write!(f, "no route from this host"),
            Self::NoSource(why) => f.write_str(&why.explain()),
            Self::NoCarrier(interface) => {
                write!(f, "the egress interface {interface} has no carrier")
            }
            Self::BehindRouter(router) => write!(
                f,
                "method l2 needs a directly connected backend, but the route goes through gateway {router}; use method \
                 ipip or gue, or check that this host's interface on the backend's network is up"
            ),
            Self::NotEthernet(interface) => {
                write!(
                    f,
                    "method l2 needs Ethernet, but the route uses the non-Ethernet interface {interface}; use method ipip or gue"
                )
            }
            Self::GatewayNoReply(router, interface) => {
                write!(f, "gateway {router} does not answer ARP or NDP on {interface}")
            }
            Self::Own(why) => {
                write!(f, "the address belongs to this host, and local delivery cannot be set up: {why}")
            }
            Self::OwnNat => f.write_str(
                "method nat cannot translate the replies of a server on a member's own host; remove this backend, or use \
                 method snat, l2, ipip or gue",
            ),
            Self::NoReply(interface) => {
                write!(f, "no ARP or NDP reply on {interface}")
            }
        }
    }
}

/// Whether a destination of forwarded packets is a member or a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DestinationKind {
    /// The destination is another member.
    Member,
    /// The destination is a backend of a service.
    Backend,
    /// The destination is the previous load balancer of a service. It does not affect the member's readiness.
    Previous,
}

/// A needed destination that is currently unreachable.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unreachable {
    /// Whether the destination is a member or a backend.
    pub role: DestinationKind,
    /// The reason why the member or backend is unreachable.
    pub why: Obstacle,
    /// The address of the unreachable member or backend.
    pub address: IpAddr,
}

/// Returns one condition per role and reason.
///
/// The member is not ready if `reachable`, the number of reachable backends, is zero because of a local fault.
pub(super) fn conditions(unreachable: &BTreeSet<Unreachable>, reachable: usize) -> Vec<Condition> {
    let mut by_obstacle: BTreeMap<(DestinationKind, &Obstacle), Vec<IpAddr>> = BTreeMap::new();
    for one in unreachable.iter().filter(|one| one.why != Obstacle::Resolving) {
        by_obstacle.entry((one.role, &one.why)).or_default().push(one.address);
    }
    let mut conditions = Vec::new();
    for ((role, why), addresses) in &by_obstacle {
        let summary = match role {
            DestinationKind::Member => "no working next hop to member",
            DestinationKind::Backend => "no working next hop to backend",
            DestinationKind::Previous => "no working next hop to previous load balancer",
        };
        let advice = if *role == DestinationKind::Previous {
            "; if it is retired, remove `previous` from its services"
        } else {
            ""
        };
        let detail = format!("{} cannot be reached: {why}{advice}", names(*role, addresses));
        let lack = condition!(Code::NoNextHop, Severity::Warning, summary, detail, count = addresses.len(), reason = %why);
        let is_unsteady = *role == DestinationKind::Member && **why == Obstacle::NoRoute;
        conditions.push(if is_unsteady {
            lack.with_changing_figures().clear_after(VIEW_CYCLE)
        } else {
            lack
        });
    }
    let ours = unreachable.iter().find(|one| one.role == DestinationKind::Backend && one.why.is_ours());
    if let Some(first) = ours
        && reachable == 0
    {
        let detail = format!("no backend of any service can be reached: {}: {}", first.address, first.why);
        conditions.push(condition!(Code::BackendsUnreachable, Severity::NotReady, "all backends unreachable", detail, reason = %first.why));
    }
    conditions
}

fn names(role: DestinationKind, addresses: &[IpAddr]) -> String {
    let noun = match (role, addresses.len()) {
        (DestinationKind::Member, 1) => "member",
        (DestinationKind::Member, _) => "members",
        (DestinationKind::Backend, 1) => "backend",
        (DestinationKind::Backend, _) => "backends",
        (DestinationKind::Previous, 1) => "previous load balancer",
        (DestinationKind::Previous, _) => "previous load balancers",
    };
    let named: Vec<String> = addresses.iter().take(MAX_LISTED).map(IpAddr::to_string).collect();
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
        Unreachable { role: DestinationKind::Backend, why, address: IpAddr::from([10, 0, 0, last]) }
    }

    fn reported(unreachable: &[Unreachable], reachable: usize) -> (Vec<String>, Vec<String>) {
        let found = conditions(&unreachable.iter().cloned().collect(), reachable);
        let of = |severity| {
            found.iter().filter(|one| one.severity == severity).map(|one| one.detail.clone()).collect()
        };
        (of(Severity::NotReady), of(Severity::Warning))
    }

    #[test]
    fn member_without_a_route_to_any_backend_is_not_ready() {
        let both = [backend(1, Obstacle::NoRoute), backend(2, Obstacle::NoReply("eth1".to_owned()))];
        let (not_ready, warnings) = reported(&both, 0);
        assert_eq!(
            not_ready,
            ["no backend of any service can be reached: 10.0.0.1: no route from this host"]
        );
        assert_eq!(warnings.len(), 2);
        // Negative controls: one backend is reachable, or the only fault is the backend's own.
        assert_eq!(reported(&both, 1).0, [""; 0]);
        assert_eq!(reported(&both[1..], 0).0, [""; 0]);
        assert_eq!(reported(&[], 0), (vec![], vec![]));
    }

    #[test]
    fn unreachable_previous_load_balancer_is_only_a_warning() {
        let (not_ready, warnings) =
            reported(&[Unreachable { role: DestinationKind::Previous, ..backend(1, Obstacle::NoRoute) }], 0);
        assert_eq!(not_ready, [""; 0]);
        assert!(warnings[0].starts_with("previous load balancer 10.0.0.1 cannot be reached"), "{warnings:?}");
    }

    #[test]
    fn destinations_with_one_reason_share_a_bounded_message() {
        let router = IpAddr::from([10, 0, 9, 1]);
        let many: Vec<Unreachable> = (1..=200).map(|n| backend(n, Obstacle::BehindRouter(router))).collect();
        let (_, warnings) = reported(&many, 100);
        let [message] = &warnings[..] else { panic!("{warnings:?}") };
        for part in ["backends 10.0.0.1, 10.0.0.2,", "and 195 more cannot be reached", "gateway 10.0.9.1"] {
            assert!(message.contains(part), "{message}");
        }
    }

    #[test]
    fn destination_that_is_resolving_is_no_problem() {
        assert_eq!(reported(&[backend(1, Obstacle::Resolving)], 0), (vec![], vec![]));
    }
}
