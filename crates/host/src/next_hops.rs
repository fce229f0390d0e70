//! Maintains the forwarder's next hops: the egress interface and MAC addresses for each member and backend. They come
//! from the kernel's routing and neighbour tables.
//!
//! This runs on a dedicated thread because netlink requests are synchronous. It sleeps until the plan or the kernel's
//! tables change.

mod client_subnets;
mod ecmp;
mod local_backend;
mod nat_host_check;
mod obstacle;
mod own_servers;
mod peer_bonds;
mod probe_schedule;
mod resolver;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use phalanx_config::Config;
use phalanx_control::Destinations;
use phalanx_forwarder::{BackendKey, Forwarder};
use phalanx_linux::{AddressPorts, Monitor, Netlink, NetworkChanges, Waker};

use self::client_subnets::ClientSubnets;
pub use self::ecmp::{RouterStates, Routers};
use self::local_backend::LocalBackend;
pub use self::nat_host_check::nat_obstacles;
pub use self::obstacle::{DestinationKind, Obstacle, Unreachable};
pub use self::own_servers::OwnServers;
pub use self::peer_bonds::PeerBonds;
use self::resolver::Resolver;
use crate::firewall::Firewall;
use crate::path_mtu::cache::PathMtus;
use crate::shared_vips::SharedVips;
use phalanx_status::{Code, Impediment, Problems, Reporter, lock};

/// The interval at which neighbours are checked for due probes.
const TICK: Duration = Duration::from_secs(1);

/// The interval at which all routes are reread without any event. The kernel learns path MTUs without a notification,
/// and notifications can be lost.
const REFRESH: Duration = Duration::from_secs(5);

/// After reading the routes, the thread waits this multiple of the time that the read took. This limits it to a tenth
/// of a CPU on a host with constant route churn. The first change is still handled at once.
const PAUSE: u32 = 10;
/// The corresponding multiple for the periodic refresh, when no event has arrived.
const IDLE_PAUSE: u32 = 500;

/// Takes one packet from the ARP limit of the interface with this index. Returns false if there is no room.
type ArpLimit = Box<dyn Fn(Instant, u32) -> bool + Send + Sync>;

/// Owns the thread that resolves the next hops to members and backends.
pub struct NextHopDriver {
    arp_limit: Arc<OnceLock<ArpLimit>>,
    wanted: Arc<Mutex<Destinations>>,
    resolved: Arc<Mutex<Destinations>>,
    published: Arc<Mutex<Published>>,
    lost_members: Arc<Mutex<Vec<IpAddr>>>,
    served_ports: Arc<Mutex<Vec<AddressPorts>>>,
    stop: Arc<AtomicBool>,
    routers: Routers,
    own_servers: OwnServers,
    peer_bonds: PeerBonds,
    waker: Waker,
    thread: Option<JoinHandle<()>>,
}

/// The results that the thread publishes: unreachable destinations, and the members that send to this host as an L2
/// backend.
#[derive(Debug, Default)]
struct Published {
    unresolved: BTreeSet<IpAddr>,
    unreachable: BTreeSet<Unreachable>,
    l2_peers: Option<BTreeSet<[u8; 6]>>,
}

/// The members and backends on this host's links that do not answer ARP or NDP.
#[derive(Debug)]
pub struct SilentHosts(Arc<Mutex<Published>>);

impl SilentHosts {
    /// Returns true if the host with this address is silent. One behind a silent router is not.
    pub fn contains(&self, address: IpAddr) -> bool {
        let is_silent = |one: &Unreachable| one.address == address && matches!(one.why, Obstacle::NoReply(_));
        lock(&self.0).unreachable.iter().any(is_silent)
    }
}

/// Returns the value of [`phalanx_forwarder::NextHops::local_addresses`].
pub(crate) fn local_addresses(netlink: &mut Netlink) -> phalanx_linux::Result<Vec<IpAddr>> {
    let addresses: BTreeSet<IpAddr> = netlink.addresses()?.iter().map(|own| own.address).collect();
    Ok(addresses.into_iter().filter(|own| !own.is_loopback()).collect())
}

fn with_sources(destinations: &Destinations, sources: &[Option<IpAddr>]) -> Destinations {
    let mut destinations = destinations.clone();
    for (backend, source) in destinations.backends.iter_mut().zip(sources) {
        backend.source = source.or(backend.source);
    }
    destinations
}

impl NextHopDriver {
    /// Starts resolving next hops for `forwarder`, as configured in `config`. Their MTUs are capped by `path_mtus`.
    pub fn start(
        forwarder: Arc<dyn Forwarder>,
        config: &Config,
        path_mtus: Arc<PathMtus>,
        firewall: &Firewall,
        problems: &Problems,
    ) -> anyhow::Result<Self> {
        let wanted = Arc::<Mutex<Destinations>>::default();
        let resolved = Arc::<Mutex<Destinations>>::default();
        let published = Arc::<Mutex<Published>>::default();
        let lost_members = Arc::<Mutex<Vec<IpAddr>>>::default();
        let served_ports = Arc::<Mutex<Vec<AddressPorts>>>::default();
        let stop = Arc::<AtomicBool>::default();
        let monitor = Monitor::open().context("cannot subscribe to route and neighbour events")?;
        let waker = monitor.waker();
        let routers = Routers::new(waker.clone());
        let open_netlink =
            || Netlink::open().context("cannot open a netlink socket for routes and neighbours");
        let arp_limit = Arc::default();
        let own_servers = OwnServers::default();
        let peer_bonds = PeerBonds::new(waker.clone());
        let task = Task {
            own_servers: own_servers.clone(),
            peer_bonds: peer_bonds.clone(),
            arp_limit: Arc::clone(&arp_limit),
            monitor,
            routers: routers.clone(),
            local_backend: LocalBackend::start(config, firewall.clone(), waker.clone())?,
            firewall: firewall.clone(),
            interfaces: config.forwarder.interfaces.clone(),
            resolver: Resolver::new(open_netlink()?, Arc::clone(&path_mtus)).with_config(config),
            client_subnets: ClientSubnets::new(open_netlink()?),
            shared_vips: SharedVips::new(
                open_netlink()?,
                config.forwarder.interfaces.clone(),
                problems.reporter(),
            ),
            path_mtus,
            forwarder,
            problems: problems.clone(),
            reporter: problems.impeding_reporter(Impediment::Backends),
            wanted: Arc::clone(&wanted),
            resolved: Arc::clone(&resolved),
            published: Arc::clone(&published),
            lost_members: Arc::clone(&lost_members),
            served_ports: Arc::clone(&served_ports),
            stop: Arc::clone(&stop),
        };
        let thread = std::thread::Builder::new().name("next-hops".to_owned()).spawn(move || task.run())?;
        Ok(Self {
            arp_limit,
            wanted,
            resolved,
            published,
            lost_members,
            served_ports,
            stop,
            routers,
            own_servers,
            peer_bonds,
            waker,
            thread: Some(thread),
        })
    }

    /// Makes the probes of backends count against the member's ARP limit. Only the first call has an effect.
    pub fn share_arp_limit(&self, may_send: impl Fn(Instant, u32) -> bool + Send + Sync + 'static) {
        self.arp_limit.get_or_init(|| Box::new(may_send));
    }

    /// Replaces the set of destinations to resolve.
    pub fn set_destinations(&self, destinations: Destinations) {
        *lock(&self.wanted) = destinations;
        self.waker.wake();
    }

    /// Replaces the addresses of the failed members. Their silence is no further problem, also if they are backends.
    pub fn set_lost_members(&self, addresses: Vec<IpAddr>) {
        *lock(&self.lost_members) = addresses;
        self.waker.wake();
    }

    /// Replaces the ports of the services that have a server on this host, which only members may reach.
    pub fn set_served_ports(&self, ports: Vec<AddressPorts>) {
        let mut known = lock(&self.served_ports);
        if *known != ports {
            *known = ports;
            self.waker.wake();
        }
    }

    /// The current destinations, each with the source address that the forwarder uses for it.
    pub fn resolved(&self) -> Arc<Mutex<Destinations>> {
        Arc::clone(&self.resolved)
    }

    /// Returns the handle by which BGP steers the choice among a route's routers.
    pub fn routers(&self) -> Routers {
        self.routers.clone()
    }

    /// Returns the handle that lists the backends on this host.
    pub fn own_servers(&self) -> OwnServers {
        self.own_servers.clone()
    }

    /// Returns the handle by which the ARP and NDP thread reports the peers' bonds.
    pub fn peer_bonds(&self) -> PeerBonds {
        self.peer_bonds.clone()
    }

    /// Returns a handle that wakes the thread, for example after a new path MTU was learned.
    pub fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// The needed destinations that currently have no next hop.
    pub fn unresolved(&self) -> Vec<IpAddr> {
        lock(&self.published).unresolved.iter().copied().collect()
    }

    /// The needed destinations that are currently unreachable, with the reasons. This includes those whose last known
    /// next hop is still in use.
    pub fn unreachable(&self) -> BTreeSet<Unreachable> {
        lock(&self.published).unreachable.clone()
    }

    /// Returns the handle that tells which hosts have stopped answering ARP or NDP.
    pub fn silent_hosts(&self) -> SilentHosts {
        SilentHosts(Arc::clone(&self.published))
    }

    /// The MAC addresses of the present and former members, if this host is an L2 backend.
    pub fn l2_peers(&self) -> Option<BTreeSet<[u8; 6]>> {
        lock(&self.published).l2_peers.clone()
    }
}

impl Drop for NextHopDriver {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.waker.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The state of the next-hop thread.
struct Task {
    arp_limit: Arc<OnceLock<ArpLimit>>,
    monitor: Monitor,
    routers: Routers,
    resolver: Resolver,
    local_backend: LocalBackend,
    firewall: Firewall,
    own_servers: OwnServers,
    peer_bonds: PeerBonds,
    /// `forwarder.interfaces`.
    interfaces: Vec<String>,
    client_subnets: ClientSubnets,
    shared_vips: SharedVips,
    path_mtus: Arc<PathMtus>,
    forwarder: Arc<dyn Forwarder>,
    problems: Problems,
    reporter: Reporter,
    wanted: Arc<Mutex<Destinations>>,
    resolved: Arc<Mutex<Destinations>>,
    published: Arc<Mutex<Published>>,
    lost_members: Arc<Mutex<Vec<IpAddr>>>,
    served_ports: Arc<Mutex<Vec<AddressPorts>>>,
    stop: Arc<AtomicBool>,
}

impl Task {
    fn run(mut self) {
        let mut destinations = Destinations::default();
        let mut is_stale = false;
        // Routes are reread no sooner than `earliest` after a change, and at `latest` without one.
        let (mut earliest, mut latest) = (Instant::now(), Instant::now() + REFRESH);
        let mut tick = Instant::now() + TICK;
        let mut learned = 0;
        let mut lost_members = Vec::new();
        let mut served_ports = Vec::new();
        let mut bonds = peer_bonds::Bonds::new();
        while !self.stop.load(Ordering::Relaxed) {
            let until = if is_stale { earliest } else { latest.min(tick) };
            let changes = self.wait(until.saturating_duration_since(Instant::now()));
            let now = Instant::now();
            is_stale |= changes.links || changes.addresses || changes.routes || now >= latest;
            let paths = self.path_mtus.changes();
            let mut is_new = changes.overrun || paths != learned;
            is_new |= self.local_backend.take_change();
            is_new |= self.resolver.set_routers(self.routers.get());
            learned = paths;
            let lost_now = lock(&self.lost_members).clone();
            is_new |= lost_now != lost_members;
            lost_members = lost_now;
            let mut served_now = lock(&self.served_ports).clone();
            // The guard would drop the packets that the forwarder asks about. Those that bypass it return in the same way.
            served_now.retain(|ports| !self.firewall.is_asked_about(ports));
            is_new |= served_now != served_ports;
            served_ports = served_now;
            let bonds_now = self.peer_bonds.get();
            is_new |= bonds_now != bonds;
            bonds = bonds_now;
            if changes.overrun {
                self.resolver.reread_neighbours();
            }
            for neighbour in changes.neighbours.values() {
                is_new |= self.resolver.handle_neighbour(neighbour);
            }
            if let Some(wanted) = self.new_destinations(&destinations) {
                self.resolver.read_new(&wanted, now);
                self.resolver.probe_former_members(&destinations, &wanted);
                self.update_nat(&wanted);
                destinations = wanted;
                is_new = true;
            }
            if now >= tick {
                tick = now + TICK;
                let may_send = |interface| self.arp_limit.get().is_some_and(|limit| limit(now, interface));
                self.resolver.probe_neighbours(&destinations, now, may_send);
            }
            if is_stale && now >= earliest {
                self.resolver.read(&destinations, now);
                self.update_nat(&destinations);
                let took = now.elapsed();
                (earliest, latest) = (now + took * PAUSE, now + REFRESH.max(took * IDLE_PAUSE));
                (is_stale, is_new) = (false, true);
            }
            if is_new {
                let mut hops = self.resolver.resolve(&destinations, now);
                peer_bonds::add_ports(&mut hops.local.member_macs, &bonds);
                self.local_backend.use_second_macs(&destinations, &mut hops.next_hops);
                hops.next_hops.client_subnets = self.client_subnets.current().to_vec();
                hops.next_hops.shared_vips = self.shared_vips.current().clone();
                hops.next_hops.own_server_mac = self.local_backend.own_server_mac(&hops.local);
                *lock(&self.resolved) = with_sources(&destinations, &hops.next_hops.sources);
                // No packet may reach this host's server before it takes the path through the firewall.
                let mut conditions =
                    self.local_backend.update(&*self.forwarder, &destinations, &hops.local, &served_ports);
                self.forwarder.set_next_hops(hops.next_hops);
                self.own_servers.set(hops.local.backends);
                let unexplained = self.unexplained(&hops.unreachable, &lost_members);
                conditions.extend(obstacle::conditions(&unexplained, hops.reachable));
                conditions.extend(nat_host_check::conditions(&hops.nat_interfaces, &self.interfaces));
                self.reporter.report(now, conditions);
                *lock(&self.published) = Published {
                    unresolved: hops.unresolved,
                    unreachable: hops.unreachable,
                    l2_peers: self.local_backend.l2_peers(),
                };
            }
        }
    }

    /// Leaves out the silent hosts that fail their health checks or are lost members, so that a dead host is one problem.
    fn unexplained(
        &self,
        unreachable: &BTreeSet<Unreachable>,
        lost_members: &[IpAddr],
    ) -> BTreeSet<Unreachable> {
        let subjects = self.problems.subjects(Code::BackendUnhealthy);
        let unhealthy =
            subjects.iter().filter_map(|subject| subject.backend.as_ref()?.parse::<BackendKey>().ok());
        let dead: BTreeSet<IpAddr> =
            unhealthy.map(|backend| backend.address).chain(lost_members.iter().copied()).collect();
        let is_dead =
            |one: &Unreachable| matches!(one.why, Obstacle::NoReply(_)) && dead.contains(&one.address);
        unreachable.iter().filter(|one| !is_dead(one)).cloned().collect()
    }

    fn update_nat(&mut self, destinations: &Destinations) {
        self.forwarder.follow_routes();
        self.client_subnets.update(destinations);
        self.shared_vips.update(&destinations.nat_vips);
    }

    fn new_destinations(&self, known: &Destinations) -> Option<Destinations> {
        let wanted = lock(&self.wanted);
        (*wanted != *known).then(|| wanted.clone())
    }

    fn wait(&mut self, timeout: Duration) -> NetworkChanges {
        self.monitor.wait(timeout).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read route and neighbour events");
            std::thread::sleep(TICK);
            NetworkChanges { routes: true, ..NetworkChanges::default() }
        })
    }
}
