//! The host's default routes: finds the gateways of its own, and installs those that the peers advertise.
//!
//! This runs on a thread of its own, because listing the routes of a busy host takes long.

use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use phalanx_linux::{Family, MAIN_TABLE, Monitor, Netlink, NextHop, Route, Waker};
use phalanx_status::{Code, Reporter, Severity, condition, lock};

use super::way_out::DEFAULTS;
use crate::routes::PROTOCOL;

/// Above the 0 of a static route, and below the 100 and more of DHCP clients and router advertisements.
const METRIC: u32 = 80;

/// The interval at which the routes are read without any event, and at which a refused route is tried again.
const REFRESH: Duration = Duration::from_secs(10);

/// After reading the routes, the thread ignores the kernel's events for this multiple of the time that it took.
const PAUSE: u32 = 50;

/// What the speaker asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Wanted {
    /// The next hops of the IPv4 and the IPv6 default route. `None` without `bgp.install_default_route`.
    pub(super) next_hops: Option<[Vec<NextHop>; 2]>,
    /// `member.address`, because the addresses of the uplinks may be routed nowhere.
    pub(super) source: Option<IpAddr>,
    /// A session is established, so a missing route is not explained by another problem.
    pub(super) has_session: bool,
}

/// The routers of the host's IPv4 and IPv6 default route, with port 0.
pub(super) type Gateways = [Vec<SocketAddr>; 2];

/// Owns the thread. Dropping it removes the installed routes.
pub(super) struct DefaultRouteDriver {
    shared: Arc<Mutex<Shared>>,
    waker: Waker,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    wanted: Wanted,
    gateways: Option<Gateways>,
    is_stopped: bool,
}

impl DefaultRouteDriver {
    pub(super) fn start(reporter: Reporter) -> anyhow::Result<Self> {
        let monitor = Monitor::open()?;
        let waker = monitor.waker();
        let shared = Arc::default();
        let worker = Worker { monitor, netlink: Netlink::open()?, reporter, shared: Arc::clone(&shared) };
        let thread =
            std::thread::Builder::new().name("default-routes".to_owned()).spawn(move || worker.run())?;
        Ok(Self { shared, waker, thread: Some(thread) })
    }

    /// Returns the gateways, or `None` until the routes have been read.
    pub(super) fn gateways(&self) -> Option<Gateways> {
        lock(&self.shared).gateways.clone()
    }

    pub(super) fn set(&self, wanted: Wanted) {
        let mut shared = lock(&self.shared);
        if shared.wanted != wanted {
            shared.wanted = wanted;
            self.waker.wake();
        }
    }
}

impl Drop for DefaultRouteDriver {
    fn drop(&mut self) {
        *lock(&self.shared) = Shared { is_stopped: true, ..Shared::default() };
        self.waker.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Returns true if the host has a default route that a speaker has installed.
pub(crate) fn has_installed_default_route(netlink: &mut Netlink) -> bool {
    DEFAULTS.into_iter().any(|to| default_routes(netlink, to).is_ok_and(|routes| routes.iter().any(is_ours)))
}

struct Worker {
    monitor: Monitor,
    netlink: Netlink,
    reporter: Reporter,
    shared: Arc<Mutex<Shared>>,
}

impl Worker {
    fn run(mut self) {
        let mut applied = None;
        let mut earliest = Instant::now();
        let mut due = earliest;
        loop {
            let (wanted, is_stopped) = {
                let shared = lock(&self.shared);
                (shared.wanted.clone(), shared.is_stopped)
            };
            let now = Instant::now();
            if now >= due || applied.as_ref() != Some(&wanted) {
                self.apply(&wanted);
                applied = Some(wanted);
                earliest = now + now.elapsed() * PAUSE;
                due = earliest.max(now + REFRESH);
            }
            if is_stopped {
                return;
            }
            match self.monitor.wait(due.saturating_duration_since(Instant::now())) {
                Ok(changes) if changes.links || changes.addresses || changes.routes || changes.overrun => {
                    due = earliest
                }
                Ok(_) => {}
                Err(_) => std::thread::sleep(Duration::from_millis(100)),
            }
        }
    }

    fn apply(&mut self, wanted: &Wanted) {
        let mut found = Gateways::default();
        let mut failure = None;
        for (family, destination) in DEFAULTS.into_iter().enumerate() {
            // A failed request says nothing about the routes.
            let Ok(routes) = default_routes(&mut self.netlink, destination) else { return };
            found[family] = gateways(&routes);
            let hops = wanted.next_hops.as_ref().map_or(&[][..], |hops| &hops[family]);
            let source = wanted.source.filter(|source| source.is_ipv4() == destination.is_ipv4());
            failure = self.install(destination, hops, source, &routes).err().or(failure);
        }
        lock(&self.shared).gateways = Some(found);
        if wanted.has_session && wanted.next_hops.as_ref().is_some_and(|hops| hops.iter().all(Vec::is_empty))
        {
            failure = Some("no router on this member's links advertises a default route".to_owned());
        }
        let condition = failure.map(|detail| {
            condition!(
                Code::BgpDefaultRouteUnused,
                Severity::Warning,
                "default route from BGP is not in use",
                detail
            )
        });
        self.reporter.report(Instant::now(), condition);
    }

    /// Makes the installed route to `destination` have these next hops. `routes` are the current ones.
    fn install(
        &mut self,
        destination: IpAddr,
        hops: &[NextHop],
        source: Option<IpAddr>,
        routes: &[Route],
    ) -> Result<(), String> {
        // The kernel refuses the whole route for one link that is down, and a session without BFD outlasts its link.
        let is_running =
            |hop: &&NextHop| self.netlink.link_by_index(hop.index).is_ok_and(|link| link.up && link.running);
        let hops = hops.iter().filter(is_running).copied().collect();
        let route =
            Route { protocol: PROTOCOL, metric: Some(METRIC), source, ..Route::new(destination, 0, hops) };
        let installed = routes.iter().find(|route| is_ours(route));
        let refused = |error| format!("this member cannot change its default route: {error}");
        if route.hops.is_empty() {
            return installed.map_or(Ok(()), |_| {
                self.netlink.delete_route(&Route { source: None, ..route }).map_err(refused)
            });
        }
        let rival = routes
            .iter()
            .filter(|route| !is_ours(route))
            .map(Route::priority)
            .filter(|metric| *metric <= METRIC);
        if installed != Some(&route) && !rival.clone().any(|metric| metric == METRIC) {
            self.netlink.replace_route(&route).map_err(refused)?;
        }
        rival.min().map_or(Ok(()), |metric| {
            Err(format!(
                "this host has another default route with metric {metric}, which is preferred to the one from BGP; remove \
                 it, or give it a metric above {METRIC}"
            ))
        })
    }
}

fn default_routes(netlink: &mut Netlink, destination: IpAddr) -> phalanx_linux::Result<Vec<Route>> {
    let mut routes = netlink.routes(Family::of(destination))?;
    routes.retain(|route| route.prefix == 0 && route.table == MAIN_TABLE);
    Ok(routes)
}

fn is_ours(route: &Route) -> bool {
    route.protocol == PROTOCOL && route.metric == Some(METRIC)
}

/// Returns the routers of the routes with the best metric. A route with a worse one is often a management network's.
fn gateways(routes: &[Route]) -> Vec<SocketAddr> {
    let own = || {
        routes.iter().filter(|route| !is_ours(route) && route.hops.iter().any(|hop| hop.gateway.is_some()))
    };
    let best = own().map(Route::priority).min();
    let hops = own().filter(|route| Some(route.priority()) == best).flat_map(|route| &route.hops);
    let address = |hop: &NextHop| match hop.gateway? {
        IpAddr::V6(v6) if v6.is_unicast_link_local() => Some(SocketAddrV6::new(v6, 0, 0, hop.index).into()),
        other => Some(SocketAddr::new(other, 0)),
    };
    hops.filter_map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateways_are_those_of_the_hosts_own_routes_with_the_best_metric() {
        let via = |metric, routers: &[u8]| {
            let hops = routers.iter().map(|last| NextHop::via(2, [10, 0, 0, *last].into())).collect();
            Route { metric: Some(metric), ..Route::new(DEFAULTS[0], 0, hops) }
        };
        let routes = [
            Route { protocol: PROTOCOL, ..via(METRIC, &[9]) },
            via(100, &[1, 2]),
            via(100, &[3]),
            via(200, &[4]),
        ];
        assert_eq!(gateways(&routes), [1, 2, 3].map(|last| SocketAddr::from(([10, 0, 0, last], 0))));
    }
}
