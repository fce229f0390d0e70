//! Routes and route lookups.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteNextHop,
    RouteNextHopFlags, RouteProtocol, RouteScope, RouteType, RouteVia,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::{Error, Netlink, Result};

/// The default routing table (`RT_TABLE_MAIN`).
pub const MAIN_TABLE: u32 = 254;
/// The table of the host's own addresses (`RT_TABLE_LOCAL`).
pub const LOCAL_TABLE: u32 = 255;
/// The protocol of the routes that the kernel adds with an address (`RTPROT_KERNEL`).
pub const KERNEL: u8 = 2;
/// The default protocol of a route (`RTPROT_STATIC`).
pub const STATIC: u8 = 4;
/// The metric of an IPv6 route that was given none (`IP6_RT_PRIO_USER`). That of an IPv4 route is 0.
const IPV6_METRIC: u32 = 1024;

/// IPv4 or IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// The family of an address.
    pub const fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    pub(crate) const fn to_kernel(self) -> AddressFamily {
        match self {
            Self::V4 => AddressFamily::Inet,
            Self::V6 => AddressFamily::Inet6,
        }
    }
}

/// The action that a route takes on a packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum RouteKind {
    /// The route sends a packet to a next hop.
    #[default]
    Unicast,
    /// The route delivers a packet to this host.
    Local,
    /// The route drops a packet silently.
    Blackhole,
    /// Drops it and sends an ICMP error to the sender.
    Unreachable,
    /// Any other type of route.
    Other,
}

/// One next hop of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct NextHop {
    /// The egress interface. With 0 the kernel derives it from the gateway.
    pub index: u32,
    /// The router, or `None` if the destination is directly connected.
    pub gateway: Option<IpAddr>,
    /// The weight among the route's next hops, 1 to 256.
    pub weight: u16,
    /// Treat the gateway as directly connected, even if no prefix on the interface covers it.
    pub onlink: bool,
}

impl NextHop {
    /// A next hop through `gateway`, which is directly connected to interface `index`.
    pub const fn via(index: u32, gateway: IpAddr) -> Self {
        Self { index, gateway: Some(gateway), weight: 1, onlink: false }
    }

    /// A next hop on interface `index`, without a gateway.
    pub const fn direct(index: u32) -> Self {
        Self { index, gateway: None, weight: 1, onlink: false }
    }
}

/// A route to add, replace or delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The destination network's address.
    pub destination: IpAddr,
    /// The prefix length in bits. 0 makes it the default route.
    pub prefix: u8,
    /// The route's type.
    pub kind: RouteKind,
    /// The next hops: one, or several for ECMP.
    pub hops: Vec<NextHop>,
    /// The routing table that contains the route.
    pub table: u32,
    /// The number that identifies the route's creator (`ip route show proto`). It must match to delete the route.
    pub protocol: u8,
    /// The metric, or `None` for the default. Of two routes to one network, the lower applies.
    pub metric: Option<u32>,
    /// The preferred source address for locally generated packets.
    pub source: Option<IpAddr>,
    /// Path MTU, in bytes.
    pub mtu: Option<u32>,
    /// The maximum segment size that TCP announces over this route, in bytes.
    pub advmss: Option<u32>,
}

impl Route {
    /// A plain route in the main table.
    pub fn new(destination: IpAddr, prefix: u8, hops: Vec<NextHop>) -> Self {
        Self {
            destination,
            prefix,
            kind: RouteKind::Unicast,
            hops,
            table: MAIN_TABLE,
            protocol: STATIC,
            metric: None,
            source: None,
            mtu: None,
            advmss: None,
        }
    }

    /// The metric that the kernel compares.
    pub fn priority(&self) -> u32 {
        self.metric.unwrap_or(if self.destination.is_ipv6() { IPV6_METRIC } else { 0 })
    }

    /// A default route through one router.
    pub fn default_via(index: u32, gateway: IpAddr) -> Self {
        let destination = match gateway {
            IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        Self::new(destination, 0, vec![NextHop::via(index, gateway)])
    }
}

/// The packet for which to look up a route.
#[derive(Clone, Copy, Debug)]
pub struct Lookup {
    /// The destination address.
    pub destination: IpAddr,
    /// The source address, if it matters.
    pub source: Option<IpAddr>,
    /// The firewall mark, or 0 for none.
    pub mark: u32,
    /// The interface that the packet is bound to, or 0 for any.
    pub index: u32,
}

impl Lookup {
    /// A lookup by destination alone.
    pub const fn to(destination: IpAddr) -> Self {
        Self { destination, source: None, mark: 0, index: 0 }
    }
}

/// The result of a route lookup: how the kernel would send the packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResolvedRoute {
    /// The egress interface, which is loopback if the packet is for this host.
    pub index: u32,
    /// The router to send the packet to, or `None` if the destination is directly connected.
    pub gateway: Option<IpAddr>,
    /// The source address that a locally generated packet would have.
    pub source: Option<IpAddr>,
    /// The route or path MTU in bytes, if it differs from the interface's.
    pub mtu: Option<u32>,
    /// The type of the matching route.
    pub kind: RouteKind,
}

impl Netlink {
    /// Adds a route. Fails if the routing table has one to the same network.
    pub fn add_route(&mut self, route: &Route) -> Result<()> {
        self.change_route(route, NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Adds a route, atomically replacing any route to the same network.
    pub fn replace_route(&mut self, route: &Route) -> Result<()> {
        self.change_route(route, NLM_F_CREATE | NLM_F_REPLACE)
    }

    fn change_route(&mut self, route: &Route, flags: u16) -> Result<()> {
        self.request(
            &|| format!("set the route to {}/{}", route.destination, route.prefix),
            RouteNetlinkMessage::NewRoute(route_message(route)),
            flags,
        )
        .map(drop)
    }

    /// Deletes a route. If `route` has no next hops, it matches a route with any.
    pub fn delete_route(&mut self, route: &Route) -> Result<()> {
        self.request(
            &|| format!("delete the route to {}/{}", route.destination, route.prefix),
            RouteNetlinkMessage::DelRoute(route_message(route)),
            0,
        )
        .map(drop)
    }

    /// All routes of a family in all tables, including those that the kernel created.
    pub fn routes(&mut self, family: Family) -> Result<Vec<Route>> {
        let mut message = RouteMessage::default();
        message.header.address_family = family.to_kernel();
        let replies = self.dump(&|| "list the routes".to_owned(), RouteNetlinkMessage::GetRoute(message))?;
        Ok(replies.into_iter().filter_map(|reply| route_of(reply, family)).collect())
    }

    /// Looks up how the kernel would send a packet now (`ip route get`).
    pub fn lookup(&mut self, lookup: &Lookup) -> Result<ResolvedRoute> {
        let operation = || format!("find the next hop to {}", lookup.destination);
        let replies = self.request(&operation, RouteNetlinkMessage::GetRoute(lookup_message(lookup)), 0)?;
        replies.into_iter().find_map(hop_of).ok_or_else(|| Error::Answer {
            operation: operation(),
            reason: "it contains no next hop".to_owned(),
        })
    }

    /// Looks up the matching route with all its next hops (`ip route get fibmatch`). [`Self::lookup`] returns only the
    /// next hop that the kernel chooses for one flow.
    pub fn lookup_route(&mut self, lookup: &Lookup) -> Result<Route> {
        let mut message = lookup_message(lookup);
        message.header.flags |= RouteFlags::FibMatch;
        let operation = || format!("find the route to {}", lookup.destination);
        let replies = self.request(&operation, RouteNetlinkMessage::GetRoute(message), 0)?;
        replies.into_iter().find_map(|reply| route_of(reply, Family::of(lookup.destination))).ok_or_else(
            || Error::Answer { operation: operation(), reason: "it contains no route".to_owned() },
        )
    }
}

fn lookup_message(lookup: &Lookup) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = Family::of(lookup.destination).to_kernel();
    message.header.destination_prefix_length = host_prefix(lookup.destination);
    message.header.flags = RouteFlags::LookupTable;
    message.attributes.push(RouteAttribute::Destination(lookup.destination.into()));
    if let Some(source) = lookup.source {
        message.header.source_prefix_length = host_prefix(source);
        message.attributes.push(RouteAttribute::Source(source.into()));
    }
    if lookup.mark != 0 {
        message.attributes.push(RouteAttribute::Mark(lookup.mark));
    }
    if lookup.index != 0 {
        message.attributes.push(RouteAttribute::Oif(lookup.index));
    }
    message
}

const fn host_prefix(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(_) => 32,
        IpAddr::V6(_) => 128,
    }
}

fn route_message(route: &Route) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = Family::of(route.destination).to_kernel();
    message.header.destination_prefix_length = route.prefix;
    message.header.protocol = RouteProtocol::from(route.protocol);
    message.header.kind = match route.kind {
        RouteKind::Unicast | RouteKind::Other => RouteType::Unicast,
        RouteKind::Local => RouteType::Local,
        RouteKind::Blackhole => RouteType::BlackHole,
        RouteKind::Unreachable => RouteType::Unreachable,
    };
    // An IPv4 route without a gateway has link scope. IPv6 routes have no scopes, and the field must be 0.
    let scope_link = route.destination.is_ipv4()
        && route.kind == RouteKind::Unicast
        && !route.hops.is_empty()
        && route.hops.iter().all(|hop| hop.gateway.is_none());
    message.header.scope = match route.kind {
        RouteKind::Local if route.destination.is_ipv4() => RouteScope::Host,
        _ if scope_link => RouteScope::Link,
        _ => RouteScope::Universe,
    };
    // The header holds only table numbers below 256. The attribute holds any.
    message.header.table = u8::try_from(route.table).unwrap_or(RouteHeader::RT_TABLE_UNSPEC);
    message.attributes.push(RouteAttribute::Table(route.table));
    if route.prefix != 0 {
        message.attributes.push(RouteAttribute::Destination(route.destination.into()));
    }
    message.attributes.extend(route.metric.map(RouteAttribute::Priority));
    if let Some(source) = route.source {
        message.attributes.push(RouteAttribute::PrefSource(source.into()));
    }
    let metrics: Vec<RouteMetric> =
        route.mtu.map(RouteMetric::Mtu).into_iter().chain(route.advmss.map(RouteMetric::Advmss)).collect();
    if !metrics.is_empty() {
        message.attributes.push(RouteAttribute::Metrics(metrics));
    }
    match route.hops.as_slice() {
        [] => {}
        [hop] => {
            if let Some(gateway) = hop.gateway {
                message.attributes.push(gateway_attribute(route.destination, gateway));
            }
            if hop.index != 0 {
                message.attributes.push(RouteAttribute::Oif(hop.index));
            }
            if hop.onlink {
                message.header.flags |= RouteFlags::Onlink;
            }
        }
        hops => message.attributes.push(RouteAttribute::MultiPath(
            hops.iter().map(|hop| next_hop(route.destination, hop)).collect(),
        )),
    }
    message
}

/// An IPv4 route may have an IPv6 router (RFC 8950).
fn gateway_attribute(destination: IpAddr, gateway: IpAddr) -> RouteAttribute {
    match (destination, gateway) {
        (IpAddr::V4(_), IpAddr::V6(v6)) => RouteAttribute::Via(RouteVia::Inet6(v6)),
        _ => RouteAttribute::Gateway(gateway.into()),
    }
}

fn next_hop(destination: IpAddr, hop: &NextHop) -> RouteNextHop {
    let mut next = RouteNextHop::default();
    next.interface_index = hop.index;
    // `rtnh_hops` is the weight minus 1.
    next.hops = u8::try_from(hop.weight.clamp(1, 256) - 1).unwrap_or(u8::MAX);
    if hop.onlink {
        next.flags = RouteNextHopFlags::Onlink;
    }
    next.attributes.extend(hop.gateway.map(|gateway| gateway_attribute(destination, gateway)));
    next
}

fn ip_of(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some(IpAddr::V4(*v4)),
        RouteAddress::Inet6(v6) => Some(IpAddr::V6(*v6)),
        _ => None,
    }
}

const fn kind_of(kind: RouteType) -> RouteKind {
    match kind {
        RouteType::Unicast => RouteKind::Unicast,
        RouteType::Local => RouteKind::Local,
        RouteType::BlackHole => RouteKind::Blackhole,
        RouteType::Unreachable => RouteKind::Unreachable,
        _ => RouteKind::Other,
    }
}

fn route_of(message: RouteNetlinkMessage, family: Family) -> Option<Route> {
    let RouteNetlinkMessage::NewRoute(message) = message else { return None };
    let unspecified = match family {
        Family::V4 => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        Family::V6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    let mut route = Route::new(unspecified, message.header.destination_prefix_length, Vec::new());
    route.kind = kind_of(message.header.kind);
    route.table = u32::from(message.header.table);
    route.protocol = message.header.protocol.into();
    let (mut index, mut gateway) = (0, None);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => route.destination = ip_of(address)?,
            RouteAttribute::Table(table) => route.table = *table,
            RouteAttribute::Priority(metric) if *metric != route.priority() => route.metric = Some(*metric),
            RouteAttribute::PrefSource(address) => route.source = ip_of(address),
            RouteAttribute::Oif(oif) => index = *oif,
            RouteAttribute::Gateway(address) => gateway = ip_of(address),
            RouteAttribute::Via(via) => gateway = gateway.or_else(|| via_address(via)),
            RouteAttribute::Metrics(metrics) => {
                for metric in metrics {
                    match metric {
                        RouteMetric::Mtu(mtu) => route.mtu = Some(*mtu),
                        RouteMetric::Advmss(advmss) => route.advmss = Some(*advmss),
                        _ => {}
                    }
                }
            }
            RouteAttribute::MultiPath(hops) => route.hops = hops.iter().map(hop_from_kernel).collect(),
            _ => {}
        }
    }
    if route.hops.is_empty() && (index != 0 || gateway.is_some()) {
        let onlink = message.header.flags.contains(RouteFlags::Onlink);
        route.hops.push(NextHop { index, gateway, weight: 1, onlink });
    }
    Some(route)
}

fn hop_from_kernel(hop: &RouteNextHop) -> NextHop {
    let gateway = hop.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(address) => ip_of(address),
        RouteAttribute::Via(via) => via_address(via),
        _ => None,
    });
    NextHop {
        index: hop.interface_index,
        gateway,
        weight: u16::from(hop.hops) + 1,
        onlink: hop.flags.contains(RouteNextHopFlags::Onlink),
    }
}

fn hop_of(message: RouteNetlinkMessage) -> Option<ResolvedRoute> {
    let RouteNetlinkMessage::NewRoute(message) = message else { return None };
    let mut hop = ResolvedRoute {
        index: 0,
        gateway: None,
        source: None,
        mtu: None,
        kind: kind_of(message.header.kind),
    };
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(index) => hop.index = *index,
            RouteAttribute::Gateway(address) => hop.gateway = ip_of(address),
            // An IPv6 router for an IPv4 destination (RFC 8950).
            RouteAttribute::Via(via) => hop.gateway = hop.gateway.or_else(|| via_address(via)),
            RouteAttribute::PrefSource(address) => hop.source = ip_of(address),
            RouteAttribute::Metrics(metrics) => {
                hop.mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) => Some(*mtu),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    Some(hop)
}

fn via_address(via: &RouteVia) -> Option<IpAddr> {
    match via {
        RouteVia::Inet(v4) => Some(IpAddr::V4(*v4)),
        RouteVia::Inet6(v6) => Some(IpAddr::V6(*v6)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_round_trips_through_a_message() {
        let mut ecmp = Route::new(
            "192.0.2.1".parse().unwrap(),
            32,
            vec![
                NextHop::via(3, "10.0.1.11".parse().unwrap()),
                NextHop::via(4, "10.0.1.12".parse().unwrap()),
            ],
        );
        (ecmp.table, ecmp.protocol) = (1000, 80);
        ecmp.mtu = Some(1400);
        ecmp.advmss = Some(1360);
        ecmp.hops[1].weight = 7;
        let single = Route::default_via(2, "fd00::1".parse().unwrap());
        let unnumbered =
            Route { metric: Some(80), ..Route::new(Ipv4Addr::UNSPECIFIED.into(), 0, single.hops.clone()) };
        for route in [ecmp, single, unnumbered] {
            let family = Family::of(route.destination);
            assert_eq!(route_of(RouteNetlinkMessage::NewRoute(route_message(&route)), family), Some(route));
        }
    }

    #[test]
    fn only_a_route_without_a_gateway_has_link_scope() {
        let direct = Route::new("10.0.0.0".parse().unwrap(), 8, vec![NextHop::direct(2)]);
        assert_eq!(route_message(&direct).header.scope, RouteScope::Link);
        let via = Route::default_via(2, "10.0.0.1".parse().unwrap());
        assert_eq!(route_message(&via).header.scope, RouteScope::Universe);
    }

    #[test]
    fn a_weight_out_of_range_is_clamped() {
        let mut hop = NextHop::direct(1);
        for (weight, kernel) in [(0, 0), (1, 0), (256, 255), (u16::MAX, 255)] {
            hop.weight = weight;
            assert_eq!(next_hop(Ipv4Addr::UNSPECIFIED.into(), &hop).hops, kernel);
        }
    }
}
