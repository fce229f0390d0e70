//! Decides whether this member can advertise a VIP now, and if not, why (docs/contributing/design/advertising.md).
//!
//! [`VipState`] remembers whether a VIP is in use, because more is required to start advertising than to continue:
//!
//! ```text
//!            Agreed                      Backends: Up
//!   New ────────────────► Withheld ───────────────────────────► InUse
//!                             ▲                                   │
//!                             └───────────────────────────────────┘
//!                                    Backends: Down or Drained
//! ```
//! All other events leave the state as it is. [`can_advertise`] combines the state with the member's own condition.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use phalanx_bgp::Families;
use phalanx_decisions::member::fitness::routers::RouterPath;
use phalanx_flow::MemberId;
use phalanx_status::named;

use crate::backend_monitor::Backends;

/// The life cycle of one VIP on this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum VipState {
    /// Some active member may lack the VIP's services, and would drop its share of the connections.
    #[default]
    New,
    /// The cluster has the services, but their backends do not allow advertising.
    Withheld,
    /// Clients may be using the VIP.
    InUse,
}

/// An input to the state machine [`VipState`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum VipEvent<'a> {
    /// Every active member has the VIP's services, or another member has already established that.
    Agreed,
    /// An active member has other services on the VIP, or none.
    Disagreed,
    /// The current state of the VIP's backends.
    Backends(&'a Backends),
}

impl VipState {
    /// Returns the VIP's state after `event`.
    pub(crate) const fn next(self, event: VipEvent<'_>) -> Self {
        match (self, event) {
            (Self::New, VipEvent::Agreed)
            | (Self::InUse, VipEvent::Backends(Backends::Down(_) | Backends::Drained(_))) => Self::Withheld,
            (Self::Withheld, VipEvent::Backends(Backends::Up)) => Self::InUse,
            (state, _) => state,
        }
    }
}

/// This member's connection to the LAN of one VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LanLink {
    /// A running interface is on the VIP's subnet.
    Up {
        /// The peers that are known not to be heard on that LAN.
        unheard: BTreeSet<MemberId>,
    },
    /// The address is a Kubernetes Service's and in none of the host's subnets, so the member would answer on all
    /// interfaces.
    Guessed {
        /// The peers that are known not to be heard on the first of them.
        unheard: BTreeSet<MemberId>,
    },
    /// The interface on the VIP's subnet is down or has no carrier.
    Down {
        /// The name of the interface on the VIP's LAN.
        interface: String,
    },
    /// No interface is on the VIP's subnet.
    OffSubnet,
    /// The address is a gateway on a working LAN, but this member cannot deliver its replies to the clients.
    NoReplyPath {
        /// The reason, as a clause.
        why: String,
    },
}

/// The state of this member's BGP peerings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Peerings {
    /// The peers that apply to this member, each with the families that its established sessions carry.
    pub(crate) peers: BTreeMap<String, Families>,
    /// This member leaves a session to another daemon on its host.
    pub(crate) yields: bool,
}

impl Peerings {
    /// Returns whether a route to `address` reaches one of `allowed`, or any router if that is empty.
    pub(crate) fn carry(&self, address: IpAddr, allowed: &[String]) -> Result<(), Reason> {
        let peers = self.peers.iter().filter(|(name, _)| allowed.is_empty() || allowed.contains(name));
        let sessions = || peers.clone().map(|(_, families)| *families);
        Err(Reason::NoPeering(match address {
            _ if sessions().any(|families| families.includes(address)) => return Ok(()),
            _ if self.yields => return Err(Reason::OtherDaemon),
            _ if self.peers.is_empty() => "no bgp.peer applies to this member",
            _ if sessions().next().is_none() => "none of its pool's peers applies to this member",
            _ if sessions().all(|families| families == Families::default()) => {
                "no BGP peering is established"
            }
            IpAddr::V4(_) => {
                "no established BGP peering carries IPv4; add an IPv4 peer, or enable extended next hops on the router"
            }
            IpAddr::V6(_) => "no established BGP peering carries IPv6; add a peer with an IPv6 address",
        }))
    }
}

/// A way to advertise a VIP, with the facts that only it depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Method<'a> {
    /// The VIP is advertised by ARP or NDP.
    L2(&'a LanLink),
    /// A route, by BGP or in the kernel for a routing daemon.
    Route,
}

/// The facts about one VIP that apply to every [`Method`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts<'a> {
    pub(crate) leaving: bool,
    pub(crate) ready: bool,
    /// `member.advertise` is false.
    pub(crate) disabled: bool,
    /// Why this member's node must not advertise the address of a Kubernetes Service.
    pub(crate) barred: Option<&'a str>,
    pub(crate) state: VipState,
    /// The member that a [`VipState::New`] VIP waits for.
    pub(crate) awaited: Option<MemberId>,
    pub(crate) backends: &'a Backends,
}

/// The reason why this member cannot advertise a VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Leaving,
    NotReady,
    /// The member waits for `service.takeover_delay`.
    Delayed,
    Disabled,
    Barred(String),
    OffSubnet,
    /// Like [`Self::OffSubnet`], for a Kubernetes Service.
    OffPoolSubnet,
    /// The member has none of these interfaces of the VIP's service or pool.
    NoInterface(Vec<String>),
    LinkDown(String),
    NoReplyPath(String),
    /// This router does not answer this member, but a peer's does.
    RouterSilent(RouterPath),
    /// The peers keep losing packets to this member, and a stable one offers the VIP.
    Unstable,
    /// The host's firewall refuses the clients, and a peer that admits them offers the VIP.
    FirewallClosed,
    /// A peer that advertises the VIP serves it better, for this reason.
    ServedElsewhere(String),
    Awaits(MemberId),
    Backends(Backends),
    /// The kernel refused the VIP's route, with this error.
    RouteRefused(String),
    /// No router would get the route, for this reason.
    NoPeering(&'static str),
    /// Another daemon on this host has the BGP session, and presumably advertises the VIP.
    OtherDaemon,
    SiteDrained,
    NoEndpoints,
}

/// Returns whether this member can advertise a VIP by `method` now.
pub(crate) fn can_advertise(facts: &Facts<'_>, method: Method<'_>) -> Result<(), Reason> {
    if facts.leaving {
        return Err(Reason::Leaving);
    }
    if !facts.ready {
        return Err(Reason::NotReady);
    }
    if facts.disabled {
        return Err(Reason::Disabled);
    }
    if let Some(why) = facts.barred {
        return Err(Reason::Barred(why.to_owned()));
    }
    match method {
        Method::L2(LanLink::OffSubnet) => return Err(Reason::OffSubnet),
        Method::L2(LanLink::Down { interface }) => return Err(Reason::LinkDown(interface.clone())),
        Method::L2(LanLink::NoReplyPath { why }) => return Err(Reason::NoReplyPath(why.clone())),
        Method::L2(LanLink::Up { .. } | LanLink::Guessed { .. }) | Method::Route => {}
    }
    match facts.state {
        VipState::New => Err(facts.awaited.map_or(Reason::NotReady, Reason::Awaits)),
        VipState::Withheld => Err(Reason::Backends(facts.backends.clone())),
        VipState::InUse => Ok(()),
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leaving => f.write_str("this member is leaving"),
            Self::NotReady => f.write_str("this member is not ready"),
            Self::Disabled => f.write_str("member.advertise is false; set it to true and reload"),
            Self::Delayed => f.write_str("this member waits for takeover_delay"),
            Self::OffSubnet => f.write_str("the address is in no subnet of forwarder.interfaces, and its service has no interface"),
            Self::OffPoolSubnet => f.write_str(
                "the member receives on no interface in that subnet; restart the members if the interface is new, or add \
                 it to forwarder.interfaces if that is set",
            ),
            Self::Barred(why) => f.write_str(why),
            Self::NoInterface(names) => {
                write!(f, "forwarder.interfaces has none of the VIP's interfaces ({})", names.join(", "))
            }
            Self::LinkDown(interface) => write!(f, "interface {interface} is down or has no carrier"),
            Self::NoReplyPath(why) => write!(f, "replies would not reach the clients, because {why}"),
            Self::RouterSilent(RouterPath { router, interface, .. }) => {
                write!(f, "router {router} does not answer on {interface}, but answers another member")
            }
            Self::Unstable => f.write_str("this member is unstable, and a stable one can advertise it"),
            Self::FirewallClosed => f.write_str("the host's firewall refuses the clients of one of its services, but a peer's admits them"),
            Self::ServedElsewhere(why) => f.write_str(why),
            Self::Awaits(member) => write!(
                f,
                "the VIP is new, and member {member} does not have the same services yet; update its configuration \
                 file and reload it", member = named(member)),
            Self::Backends(backends) => backends.fmt(f),
            Self::RouteRefused(error) => f.write_str(error),
            Self::NoPeering(why) => f.write_str(why),
            Self::OtherDaemon => {
                f.write_str("another daemon on this host has the BGP peering; this member waits until it stops")
            }
            Self::NoEndpoints => f.write_str("none of its Services has a serving pod"),
            Self::SiteDrained => f.write_str("this member's site is drained"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::VipState::{InUse, New, Withheld};
    use super::*;

    #[test]
    fn each_state_handles_each_event() {
        let web = || "web".to_owned();
        let table = [
            (VipEvent::Agreed, [Withheld, Withheld, InUse]),
            (VipEvent::Disagreed, [New, Withheld, InUse]),
            (VipEvent::Backends(&Backends::Up), [New, InUse, InUse]),
            (VipEvent::Backends(&Backends::Unchecked(web())), [New, Withheld, InUse]),
            (VipEvent::Backends(&Backends::Uncounted(web())), [New, Withheld, InUse]),
            (VipEvent::Backends(&Backends::Drained(web())), [New, Withheld, Withheld]),
            (VipEvent::Backends(&Backends::Down(web())), [New, Withheld, Withheld]),
        ];
        for (event, expected) in table {
            assert_eq!([New, Withheld, InUse].map(|state| state.next(event)), expected, "{event:?}");
        }
    }

    #[test]
    fn each_obstacle_has_its_reason() {
        let good = Facts {
            leaving: false,
            ready: true,
            disabled: false,
            barred: None,
            state: InUse,
            awaited: None,
            backends: &Backends::Up,
        };
        let up = LanLink::Up { unheard: BTreeSet::new() };
        let down = Backends::Down("web".to_owned());
        for method in [Method::L2(&up), Method::Route] {
            let check = |facts| can_advertise(&facts, method);
            assert_eq!(check(good), Ok(()));
            assert_eq!(check(Facts { leaving: true, ready: false, ..good }), Err(Reason::Leaving));
            assert_eq!(check(Facts { ready: false, ..good }), Err(Reason::NotReady));
            assert_eq!(check(Facts { disabled: true, ..good }), Err(Reason::Disabled));
            assert_eq!(check(Facts { barred: Some("why"), ..good }), Err(Reason::Barred("why".to_owned())));
            let new = Facts { state: New, awaited: Some(MemberId(2)), ..good };
            assert_eq!(check(new), Err(Reason::Awaits(MemberId(2))));
            let withheld = Facts { state: Withheld, backends: &down, ..good };
            assert_eq!(check(withheld), Err(Reason::Backends(down.clone())));
        }
        let unplugged = LanLink::Down { interface: "eth0".to_owned() };
        assert_eq!(can_advertise(&good, Method::L2(&unplugged)), Err(Reason::LinkDown("eth0".to_owned())));
        assert_eq!(can_advertise(&good, Method::L2(&LanLink::OffSubnet)), Err(Reason::OffSubnet));
    }
}
