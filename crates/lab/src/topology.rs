//! The lab's topologies, and the addresses, ports and limits that they share.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use phalanx_admin::{ClusterProblem, Code};

/// The name of the network interface of every lab host.
pub const INTERFACE: &str = "eth0";
/// The service's port.
pub const SERVICE_PORT: u16 = 80;
/// MTU of the client's link, and the smallest MTU that `--mtu` accepts.
pub const CLIENT_MTU: u32 = 1500;
/// The default MTU between members and backends. It leaves room for any encapsulation.
pub const INNER_MTU: u32 = 1700;
/// The maximum number of members, and of backends. On a LAN both are numbered within one byte of the address.
pub const MAX_HOSTS: u32 = 99;
/// The maximum number of sites.
pub const MAX_SITES: u32 = 8;
/// UDP port of method "gue" (the configuration's default).
pub(crate) const GUE_PORT: u16 = 6080;

/// The network topology.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Topology {
    /// Members and backends on one segment.
    #[default]
    Lan,
    /// Every member and backend on its own subnet behind the router.
    Routed,
    /// Like lan (or routed, with several sites), but members advertise the VIP over BGP to a router that runs BIRD.
    Bgp,
    /// Like lan, but members have a second link to a client-side LAN, on which they answer ARP and NDP for the VIP.
    Arp,
    /// Like routed, but each member has an uplink to each of two routers, which run FRR with BGP and BFD. Needs root.
    Fabric,
}

impl Topology {
    /// Returns true if the problem can arise. Only members that answer ARP or NDP on one LAN can contend for a VIP.
    pub(crate) fn permits(self, problem: &ClusterProblem) -> bool {
        self == Self::Arp || problem.code != Code::SplitBrain.name()
    }

    /// The topology's name on the command line.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Lan => "lan",
            Self::Routed => "routed",
            Self::Bgp => "bgp",
            Self::Arp => "arp",
            Self::Fabric => "fabric",
        }
    }
}

/// Where a connection's owner and backup are, with several sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum OwnerSite {
    /// Both at any site.
    Any,
    /// The owner where the connection enters, and the backup at another site.
    Entry,
    /// Both where the connection enters. It needs no WAN, but may break if it is rerouted.
    Local,
}

/// Returns the VIP that carries the traffic.
pub(crate) const fn service_address(v6: bool) -> IpAddr {
    vip_subnet(v6, 1)
}

/// Returns the VIP that a reload may add.
pub(crate) const fn added_vip(v6: bool) -> IpAddr {
    vip_subnet(v6, 2)
}

/// Returns the backends' floating gateway with method `nat`. It is on the segment of members and backends.
pub(crate) const fn nat_gateway(v6: bool) -> IpAddr {
    if v6 {
        IpAddr::V6(Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, 254))
    } else {
        IpAddr::V4(Ipv4Addr::new(10, 0, 1, 254))
    }
}

/// Returns the first of the 16 source addresses of method `snat`. They are routed like the VIP, or else on the segment of
/// members and backends.
pub(crate) const fn first_source(v6: bool, is_routed: bool) -> IpAddr {
    match (is_routed, v6) {
        (true, _) => first_source_of_site(v6, 0),
        (false, true) => IpAddr::V6(Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, 0xe0)),
        (false, false) => IpAddr::V4(Ipv4Addr::new(10, 0, 1, 224)),
    }
}

/// Returns the first of the 16 routed source addresses of the site with this index.
pub(crate) const fn first_source_of_site(v6: bool, site: usize) -> IpAddr {
    vip_subnet(v6, 224 - 16 * site as u8)
}

/// Returns one of the source addresses of clients that have many. They are in a benchmarking range (RFC 2544, RFC 5180).
///
/// The high byte of `number` selects a /24 or /64, and the low byte a host in it.
pub const fn client_address(v6: bool, number: u16) -> IpAddr {
    let [high, low] = number.to_be_bytes();
    if v6 {
        IpAddr::V6(Ipv6Addr::new(0x2001, 2, 0, high as u16, 0, 0, 0, low as u16))
    } else {
        IpAddr::V4(Ipv4Addr::new(198, 19, high, low))
    }
}

/// Returns an address in the VIPs' subnet, which is a documentation range (RFC 5737, RFC 3849).
pub(crate) const fn vip_subnet(v6: bool, host: u8) -> IpAddr {
    if v6 {
        IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, host as u16))
    } else {
        IpAddr::V4(Ipv4Addr::new(192, 0, 2, host))
    }
}
