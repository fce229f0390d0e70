//! What the daemon knows, and passes to the checks.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use phalanx_admin::{BgpPeering, ClusterProblem, Code, VipStatus};
use phalanx_advertise::ArpBudget;
use phalanx_config::{BackendSpec, Config, ServiceSpec};
use phalanx_decisions::backends::BackendCheck;
use phalanx_flow::MemberId;
use phalanx_forwarder::engine::wall_ms;
use phalanx_linux::Netlink;
use phalanx_membership::{GossipPath, MemberView};
use serde::{Deserialize, Serialize};

/// The state of one member.
#[derive(Debug)]
pub struct Facts {
    /// The member's settings, with the services that are in force.
    pub config: Config,
    /// The addresses of Kubernetes Services.
    pub kubernetes_vips: BTreeSet<IpAddr>,
    /// The other members of the view, sorted by ID.
    pub peers: Vec<Peer>,
    /// The members that have failed and not returned.
    pub lost: Vec<(MemberId, Option<IpAddr>)>,
    /// The members and backends that have no next hop.
    pub unresolved: BTreeSet<IpAddr>,
    /// The state of the health checks.
    pub checks: Vec<BackendCheck>,
    /// The VIPs and gateways.
    pub vips: Vec<VipStatus>,
    /// The BGP peerings, or `None` without `[bgp]`.
    pub peerings: Option<Vec<BgpPeering>>,
    /// The limit that the check of the VIPs shares with the member's other ARP packets.
    pub arp_budget: Arc<ArpBudget>,
    /// `member.advertise`.
    pub advertises: bool,
    /// False if the member is active with weight 0: it is demoted, drained or a director.
    pub owns_flows: bool,
    /// The member's own problems.
    pub problems: Vec<ClusterProblem>,
    /// The services to which this host's firewall refuses a client that a peer admits.
    pub firewall_disagreements: Vec<FirewallDisagreement>,
}

/// A client that this member's firewall refuses.
#[derive(Debug)]
pub struct FirewallDisagreement {
    /// The service's name.
    pub service: String,
    /// A made-up client.
    pub client: IpAddr,
    /// A peer that admits it.
    pub admitted_by: MemberId,
}

/// Another member, and the results of probing it on the daemon's own sockets.
#[derive(Debug)]
pub struct Peer {
    /// Its entry in the view.
    pub member: MemberView,
    /// `None` if the membership thread did not test it.
    pub channels: Option<Channels>,
    /// The result of a request over QUIC.
    pub quic: Quic,
    /// The path MTU that QUIC has discovered.
    pub quic_mtu: Option<u16>,
}

/// The results of the membership thread's probes.
#[derive(Clone, Copy, Debug)]
pub struct Channels {
    /// The result of the hellos.
    pub gossip: GossipPath,
    /// The result of the echoes.
    pub hand_offs: HandOffPath,
}

/// Whether a peer has answered each kind of hand-off echo. `None` means that none could be sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct HandOffPath {
    /// The forwarder's own echo.
    pub small: Option<bool>,
    /// An echo from a kernel socket, with the size of a handed-off full-size packet.
    pub full_size: Option<bool>,
}

/// The result of asking a peer for its [`HostInfo`].
#[derive(Debug)]
pub enum Quic {
    /// It replied.
    Replied {
        /// The reply.
        host: HostInfo,
        /// The Unix time at which the request was sent.
        sent_ms: u64,
        /// The time until the reply arrived.
        round_trip: Duration,
    },
    /// It refused the request because it is shutting down, which shows that QUIC works.
    Refused,
    /// It is not connected, or did not reply.
    Silent,
}

/// What a member tells its peers about its host.
#[derive(Debug, Serialize, Deserialize)]
pub struct HostInfo {
    pub(crate) wall_ms: u64,
    /// The MAC addresses of all its interfaces.
    pub macs: BTreeSet<[u8; 6]>,
    /// The IP versions for which it has a default route.
    pub(crate) default_routes: BTreeSet<u8>,
}

impl HostInfo {
    /// Reads this host's values. Blocks.
    pub fn read() -> Self {
        let links = Netlink::open().and_then(|mut netlink| netlink.links()).unwrap_or_default();
        Self {
            wall_ms: wall_ms(),
            macs: links.iter().filter_map(|link| Some(link.mac?.0)).collect(),
            default_routes: crate::checks::clients::default_routes().unwrap_or_default(),
        }
    }
}

impl Peer {
    pub(crate) const fn address(&self) -> IpAddr {
        self.member.address.ip()
    }
}

impl Facts {
    /// The backends that may get connections. An operator may have stopped a drained one.
    pub(crate) fn backends(&self) -> impl Iterator<Item = (&ServiceSpec, &BackendSpec)> {
        self.config.services.iter().flat_map(|service| {
            let used = service.backends.iter().filter(|backend| backend.effective_weight() > 0);
            used.map(move |backend| (service, backend))
        })
    }

    /// The member's problems that have one of these codes.
    pub(crate) fn problems<'a>(&'a self, codes: &'a [Code]) -> impl Iterator<Item = &'a ClusterProblem> {
        self.problems.iter().filter(|problem| codes.iter().any(|code| code.name() == problem.code))
    }
}
