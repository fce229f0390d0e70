//! Finds the VIPs whose clients this member's replies do not reach.
//!
//! All clients may be on the LAN, so a missing default route counts as a fault only once a client has needed it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use phalanx_advertise::{Advertisements, ClientLink};
use phalanx_config::ServiceSpec;
use phalanx_config::source_address::outside;
use phalanx_decisions::member::fitness::Outage;
use phalanx_flow::encap::BareSegment;
use phalanx_flow::key::TCP;
use phalanx_flow::{FlowKey, Method};
use phalanx_forwarder::ServiceKey;
use phalanx_forwarder::rewrite::bare_packet;
use phalanx_linux::{Family, RoutedSender};

use super::gateways::{Gateways, WrongGateway};

/// A client without a route counts for this long after it was last seen.
const REMEMBERED_FOR: Duration = Duration::from_secs(10);

/// Why the replies from a VIP are lost. It is displayed as a clause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The VIP's link or its router has failed, for this reason.
    Link(String),
    /// The host has no route to this client.
    NoRoute(IpAddr),
    Gateway(WrongGateway),
}

impl Obstacle {
    /// Whether the host's routes are at fault, and not the VIP's link or router.
    pub(super) const fn is_of_route(&self) -> bool {
        !matches!(self, Self::Link(_))
    }

    /// An address to which a peer must have a route in order to take over. [`outside`] stands for the default route.
    fn client(&self) -> Option<IpAddr> {
        match self {
            Self::Link(_) => None,
            Self::NoRoute(client) => Some(*client),
            Self::Gateway(wrong) => Some(outside(wrong.own)),
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Link(why) => f.write_str(why),
            Self::NoRoute(client) => {
                write!(f, "this host has no route to client {client}, such as a default route")
            }
            Self::Gateway(WrongGateway { own, working }) => write!(
                f,
                "its default route leads to {own}, which forwards no pings to the VIP, unlike another member's gateway {working}"
            ),
        }
    }
}

/// What this member knows of its paths to the clients.
pub(in crate::daemon::control) struct ClientPaths {
    routes: RoutedSender,
    unrouted: UnroutedClients,
    pub(in crate::daemon::control) gateways: Gateways,
    lost: BTreeMap<IpAddr, Obstacle>,
}

impl ClientPaths {
    pub(super) fn open() -> anyhow::Result<Self> {
        Ok(Self {
            routes: RoutedSender::open().context("cannot open raw sockets")?,
            unrouted: UnroutedClients::default(),
            gateways: Gateways::open().context("cannot open a netlink socket")?,
            lost: BTreeMap::new(),
        })
    }

    /// The VIPs whose clients this member does not reach.
    pub(super) const fn lost(&self) -> &BTreeMap<IpAddr, Obstacle> {
        &self.lost
    }

    /// Tests the host's routes to clients, and its default gateways. `suspected` has the VIP and the client of each
    /// reply that may have had no route.
    pub(in crate::daemon::control) fn test_routes(
        &mut self,
        now: Instant,
        services: &[ServiceSpec],
        suspected: impl Iterator<Item = (IpAddr, IpAddr)>,
        has_yielded: bool,
    ) {
        let vips: BTreeSet<IpAddr> = services
            .iter()
            .filter(|service| service.replies_through_members())
            .map(|service| service.address)
            .collect();
        self.routes.forget_routes();
        // A default route counts as a route to the client. A host that has one and still cannot reach the client
        // rejects it on purpose, as fail2ban can make it do.
        let is_routed = |vip, client| {
            let default = self.gateways.netlink.default_destination(Family::of(client));
            [default, client].iter().any(|to| has_route(&mut self.routes, vip, *to))
        };
        self.unrouted.update(now, suspected.filter(|(vip, _)| vips.contains(vip)), has_yielded, is_routed);
        self.gateways.handle_tick(now, &vips, &mut self.routes);
    }

    /// Adds the services whose replies do not reach the clients to `outage`.
    pub(in crate::daemon::control) fn add_lost(
        &mut self,
        now: Instant,
        outage: &mut Outage,
        services: &[ServiceSpec],
        advertisements: &Advertisements,
    ) {
        self.lost.clear();
        for service in services.iter().filter(|service| service.replies_through_members()) {
            if let Some(obstacle) = self.obstacle(service, advertisements) {
                outage.services.entry(service.key()).or_insert(now);
                outage.clients.insert(service.key(), obstacle.client());
                self.lost.insert(service.address, obstacle);
            }
        }
        outage.all |= !outage.clients.is_empty() && outage.services.len() == services.len();
    }

    /// Returns the services of which this member cannot affirm that it reaches the `clients` in a peer's outage.
    pub(in crate::daemon::control) fn services_with_unreached_clients(
        &mut self,
        clients: &[(ServiceKey, Option<IpAddr>)],
        advertisements: &Advertisements,
    ) -> HashSet<ServiceKey> {
        let mut reaches = |vip, mut client: Option<IpAddr>| {
            if client == Some(outside(vip)) {
                client = Some(self.gateways.netlink.default_destination(Family::of(vip)));
            }
            *advertisements.client_link(vip) == ClientLink::Works
                && client.is_none_or(|client| has_route(&mut self.routes, vip, client))
        };
        clients.iter().filter(|(key, client)| !reaches(key.address, *client)).map(|(key, _)| *key).collect()
    }

    /// Returns why the service's replies do not reach its clients, if they do not.
    fn obstacle(&self, service: &ServiceSpec, advertisements: &Advertisements) -> Option<Obstacle> {
        let vip = service.address;
        if let Some(wrong) = self.gateways.wrong_gateway(vip) {
            return Some(Obstacle::Gateway(wrong));
        }
        // A link that is down takes its routes along, so a missing route is no separate fault. The link counts only
        // with source NAT, because the elections of gateways and of members' servers already consider it.
        if let ClientLink::Fails(why) = advertisements.client_link(vip) {
            return (service.method == Method::Snat).then(|| Obstacle::Link(why.clone()));
        }
        self.unrouted.0.get(&vip).map(|(client, _)| Obstacle::NoRoute(*client))
    }
}

/// The latest client of each VIP that had no route, and when.
#[derive(Debug, Default)]
struct UnroutedClients(BTreeMap<IpAddr, (IpAddr, Instant)>);

impl UnroutedClients {
    /// Notes the `suspected` clients that have no route, and forgets those that have one again.
    ///
    /// A demoted member (`has_yielded`) sends no replies, so its entries do not expire.
    fn update(
        &mut self,
        now: Instant,
        suspected: impl IntoIterator<Item = (IpAddr, IpAddr)>,
        has_yielded: bool,
        mut is_routed: impl FnMut(IpAddr, IpAddr) -> bool,
    ) {
        for (vip, client) in suspected {
            if !is_routed(vip, client) {
                self.0.insert(vip, (client, now));
            }
        }
        self.0.retain(|vip, (client, at)| {
            (has_yielded || now - *at < REMEMBERED_FOR) && !is_routed(*vip, *client)
        });
    }
}

/// Returns true if the host has a route for the packets from `vip` to `client`.
fn has_route(routes: &mut RoutedSender, vip: IpAddr, client: IpAddr) -> bool {
    FlowKey::new(TCP, (vip, 1), (client, 1)).is_some_and(|key| {
        routes.path_mtu(&bare_packet(&BareSegment { key, sequence: 0, acknowledgment: 0, flags: 0 })).is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_counts_while_it_has_no_route_and_is_recent_or_the_member_has_yielded() {
        let (vip, client) = (IpAddr::from([10, 0, 1, 100]), IpAddr::from([198, 51, 100, 7]));
        let start = Instant::now();
        for (later, has_yielded, is_routed, counts) in [
            (Duration::ZERO, false, false, true),
            (Duration::ZERO, false, true, false),
            (REMEMBERED_FOR, false, false, false),
            (REMEMBERED_FOR, true, false, true),
            (REMEMBERED_FOR, true, true, false),
        ] {
            let mut clients = UnroutedClients::default();
            clients.update(start, [(vip, client)], false, |_, _| false);
            clients.update(start + later, [], has_yielded, |_, _| is_routed);
            let found = clients.0.get(&vip).map(|(client, _)| *client);
            assert_eq!(found, counts.then_some(client), "{later:?} {has_yielded} {is_routed}");
        }
    }
}
