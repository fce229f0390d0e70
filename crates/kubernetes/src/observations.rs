//! What the daemon knows of the members and the network, and Kubernetes does not.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The daemon's input to the controller. The default is that of a member that knows nothing yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observations {
    /// The addresses of nodes that `l2` does not reach, because they are behind a router.
    pub behind_router: BTreeSet<IpAddr>,
    /// The addresses of the members that have lost the API server while others have not. Their nodes' kube-proxies
    /// have probably lost it too.
    pub stale_members: BTreeSet<IpAddr>,
    /// The addresses of the active members, if a node receives packets only through its member.
    pub tunnel_ends: Option<BTreeSet<IpAddr>>,
    /// How each VIP is advertised. A VIP is absent until that is known.
    pub vips: BTreeMap<IpAddr, Advertisement>,
    /// The names of the services that the daemon has not put in force, each with the reason.
    pub left_out: BTreeMap<String, String>,
    /// This member's critical problems that are about a VIP or a service.
    pub problems: BTreeSet<VipProblem>,
    /// Why this member's node gets no traffic, if it is on another segment. It then reports on no Service.
    pub off_segment: Option<String>,
    /// Why the ConfigMap is not in force on this member.
    pub config_error: Option<String>,
    /// The settings of the ConfigMap that take effect only after a restart.
    pub needs_restart: Vec<String>,
}

/// A problem of the traffic to a VIP.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VipProblem {
    /// The address.
    pub vip: IpAddr,
    /// The port, unless all are affected.
    pub port: Option<u16>,
    /// What is wrong. It has no counts, because each new text is another Event.
    pub summary: String,
}

/// How a VIP is advertised. Members are given by their addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Advertisement {
    /// This member answers ARP or NDP.
    Answered(IpAddr),
    /// This member answers on all its interfaces, because no member has one in the address's subnet.
    AnsweredEverywhere(IpAddr),
    /// These members advertise a route.
    Routed(Vec<IpAddr>),
    /// No member advertises it. This is the local member's reason.
    Missing(String),
}
