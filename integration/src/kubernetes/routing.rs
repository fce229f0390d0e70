//! A stand-in for BGP: a thread that keeps the router's ECMP routes equal to what the hosts advertise.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use phalanx_linux::{Family, Netlink, NextHop, Route};

use super::Network;
use super::network::LAN;
use super::worker::Worker;

/// The members' `route_table`.
pub(super) const TABLE: u32 = 100;
/// The router follows a change within this time.
const PERIOD: Duration = Duration::from_millis(100);

/// The next hops of each VIP.
pub type Routes = BTreeMap<IpAddr, BTreeSet<IpAddr>>;

/// Updates the router until it is dropped.
#[derive(Debug)]
pub struct Routing {
    _worker: Worker,
}

impl Routing {
    /// Makes the router follow the routes that `advertised` returns.
    pub fn new(network: &Network, mut advertised: impl FnMut() -> Routes + Send + 'static) -> Self {
        let mut router = network.router.netns.netlink().unwrap();
        let lan = router.link(LAN).unwrap().index;
        let route = move |vip: IpAddr, hops: &BTreeSet<IpAddr>| {
            let hops = hops.iter().map(|hop| NextHop::via(lan, *hop)).collect();
            Route::new(vip, if vip.is_ipv4() { 32 } else { 128 }, hops)
        };
        let _worker = Worker::spawn(move |stop| {
            let mut installed = Routes::new();
            while stop.pause(PERIOD) {
                let mut wanted = advertised();
                wanted.retain(|_, hops| !hops.is_empty());
                for vip in installed.keys().filter(|vip| !wanted.contains_key(vip)) {
                    router.delete_route(&route(*vip, &BTreeSet::new())).unwrap();
                }
                for (vip, hops) in wanted.iter().filter(|(vip, hops)| installed.get(vip) != Some(hops)) {
                    router.replace_route(&route(*vip, hops)).unwrap();
                }
                installed = wanted;
            }
        });
        Self { _worker }
    }

    /// Makes the router follow the routing tables of the nodes' members, as BIRD on each node would.
    pub(super) fn of_members(network: &Arc<Network>) -> Self {
        let mut nodes: Vec<(_, Netlink)> =
            network.nodes.iter().map(|node| (node.clone(), node.netns.netlink().unwrap())).collect();
        Self::new(network, move || {
            let mut routes = Routes::new();
            for (node, netlink) in &mut nodes {
                let all = [Family::V4, Family::V6].map(|family| netlink.routes(family).unwrap());
                for route in all.iter().flatten().filter(|route| route.table == TABLE) {
                    routes.entry(route.destination).or_default().insert(node.address_like(route.destination));
                }
            }
            routes
        })
    }
}
