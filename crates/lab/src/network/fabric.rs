//! The links and addresses of the fabric topology, in which each site has two rack routers.
//!
//! ```text
//!   client ─────┐                   ┌─ rack router 1 ─── up1 ─┐
//!   backends ───┼─ upstream router ─┤        │                ├─ each member, with its address on lo
//!   other sites ┘                   └─ rack router 2 ─── up2 ─┘
//! ```
//! The links to the right of the upstream router are IPv4 /31s. All routes over them come from BGP.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Result;
use phalanx_linux::{Address, Route, RouteKind};

use super::{Builder, COMMON, FORWARDING, Host, World, add_to_loopback, v4, v6};
use crate::netns::Netns;
use crate::topology::vip_subnet;

/// A member's interfaces to the first and the second rack router of its site.
pub(crate) const UPLINKS: [&str; 2] = ["up1", "up2"];
/// A rack router's interface to the upstream router.
pub(crate) const UPSTREAM: &str = "upstream";
/// A rack router's interface to the other one of its site.
const PEER: &str = "peer";

/// Sysctls for hosts with several next hops.
const MULTIPATH: &[(&str, &str)] =
    &[("net/ipv4/fib_multipath_hash_policy", "1"), ("net/ipv4/conf/all/ignore_routes_with_linkdown", "1")];

/// One of the two routers to which a site's members are connected.
#[derive(Debug)]
pub(crate) struct RackRouter {
    /// The index of the router's site.
    pub(crate) site: usize,
    /// 0 for the site's first rack router, and 1 for its second.
    pub(crate) side: usize,
    pub(crate) netns: Netns,
}

impl RackRouter {
    pub(crate) fn upstream_link(&self) -> Link {
        Link::at(v4(10, 3, self.site as u8, 0), self.side)
    }
}

/// The addresses of a /31.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    /// The end that is closer to the clients.
    pub(crate) upper: IpAddr,
    /// The end that is closer to the members.
    pub(crate) lower: IpAddr,
}

impl Link {
    fn at(subnet: impl Fn(u8) -> IpAddr, side: usize) -> Self {
        let first = 10 * (side as u8 + 1);
        Self { upper: subnet(first), lower: subnet(first + 1) }
    }
}

/// Returns the addresses of a member's link to a rack router.
pub(crate) fn uplink(member: u32, side: usize) -> Link {
    Link::at(v4(10, 1, member as u8, 0), side)
}

/// Returns a rack router's address on the link to the other one of its site.
pub(crate) fn peer_link(site: usize, side: usize) -> IpAddr {
    v4(10, 3, site as u8, 0)(side as u8)
}

/// Returns the address of the upstream router of site `from` on its link to site `to`.
pub(crate) fn inter_site_link(from: usize, to: usize) -> IpAddr {
    v4(10, 4, from.min(to) as u8, 0)(2 * from.max(to) as u8 + u8::from(from > to))
}

impl World {
    /// Returns the rack routers of the site with this index. Only the fabric topology has any.
    pub(crate) fn rack_routers_of(&self, site: usize) -> impl Iterator<Item = &RackRouter> {
        self.rack_routers.iter().filter(move |router| router.site == site)
    }
}

impl Builder<'_> {
    /// Creates the site's rack routers below its router, and the members with these numbers below them.
    pub(super) fn rack(
        &mut self,
        numbers: impl Iterator<Item = u32>,
        members: &mut Vec<Host>,
    ) -> Result<[RackRouter; 2]> {
        drop_unadvertised_vips(self.router)?;
        let routers = [self.rack_router(0)?, self.rack_router(1)?];
        let [first, second] = &routers;
        let ends = Link { upper: peer_link(self.site, 0), lower: peer_link(self.site, 1) };
        self.cable((&first.netns, PEER), (&second.netns, PEER), ends)?;
        for number in numbers {
            members.push(self.rack_member(number, &routers)?);
        }
        Ok(routers)
    }

    fn rack_router(&mut self, side: usize) -> Result<RackRouter> {
        let netns = Netns::new(&format!("rack{}", 2 * self.site + side + 1))?;
        netns.sysctl(&[COMMON, FORWARDING, MULTIPATH].concat())?;
        drop_unadvertised_vips(&netns)?;
        let router = RackRouter { site: self.site, side, netns };
        self.cable((self.router, router.netns.name()), (&router.netns, UPSTREAM), router.upstream_link())?;
        Ok(router)
    }

    fn rack_member(&mut self, number: u32, routers: &[RackRouter]) -> Result<Host> {
        let netns = Netns::new(&format!("member{number}"))?;
        netns.sysctl(&[COMMON, MULTIPATH].concat())?;
        // The subnets are those of the routed topology, to which the other sites have static routes.
        let plan_v4 = v4(10, 1, number as u8, 0);
        let plan_v6 = v6(1, number as u16);
        add_to_loopback(&netns, &[plan_v4(2)])?;
        let mut uplink_ports = Vec::new();
        for RackRouter { side, netns: router, .. } in routers {
            let ends = uplink(number, *side);
            uplink_ports.push(self.cable((router, netns.name()), (&netns, UPLINKS[*side]), ends)?);
        }
        Ok(Host {
            number,
            site: self.site,
            netns: Arc::new(netns),
            v4: plan_v4(2),
            v6: plan_v6(2),
            gateway_v4: uplink(number, 0).upper,
            gateway_v6: plan_v6(1),
            prefix_v4: 32,
            server_mss: None,
            router_link: uplink_ports[0],
            port: uplink_ports[0],
            client_port: None,
            uplink_ports,
        })
    }

    /// Connects two named interfaces with a /31, and returns the index of the upper one.
    fn cable(&mut self, upper: (&Netns, &str), lower: (&Netns, &str), ends: Link) -> Result<u32> {
        let (router, name) = upper;
        let mut builder = Builder {
            options: self.options,
            site: self.site,
            netlink: router.netlink()?,
            router,
            bridge: None,
            passes: Vec::new(),
        };
        let port = builder.link(lower.0, name, lower.1, self.options.mtu)?;
        self.passes.append(&mut builder.passes);
        for ((netns, name), address) in [(upper, ends.upper), (lower, ends.lower)] {
            let mut netlink = netns.netlink()?;
            let index = netlink.link(name)?.index;
            netlink.add_address(&Address { index, address, prefix: 31 })?;
            netlink.set_up(index)?;
        }
        Ok(port)
    }
}

/// Makes a router silently drop packets for a VIP that is not advertised, so that clients retransmit.
fn drop_unadvertised_vips(router: &Netns) -> Result<()> {
    let route = Route { kind: RouteKind::Blackhole, ..Route::new(vip_subnet(false, 0), 24, Vec::new()) };
    Ok(router.netlink()?.add_route(&route)?)
}
