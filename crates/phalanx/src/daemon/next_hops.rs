//! Keeps the forwarder's next hops: egress interface and MACs per member and backend, from the kernel's routes and neighbours.
//!
//! A thread of its own, because netlink is asked synchronously. It sleeps until the plan or the kernel's tables change.

mod obstacle;
pub mod own_backend;
mod resolver;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use phalanx_control::Destinations;
use phalanx_forwarder::Forwarder;
use phalanx_netlink::{Changes, Monitor, Netlink, Reachability, Waker};

use self::obstacle::tell;
pub use self::obstacle::{Obstacle, Role, Unreachable};
use self::resolver::Resolver;
use super::notices::{Notices, Weight};
use crate::path_mtu::learned::PathMtus;

/// Neighbours that do not answer are looked after this often.
const TICK: Duration = Duration::from_secs(1);

/// All routes are read anew this often though nothing was heard: the kernel learns path MTUs without a word, and news may be lost.
const REFRESH: Duration = Duration::from_secs(5);

/// After the routes were read they are left alone for so many times as long as that took: on a host whose routes change all the time this
/// costs a tenth of a processor at the most. A first change is served at once.
const PAUSE: u32 = 10;
/// The same where nothing was heard.
const IDLE_PAUSE: u32 = 500;

/// The driver: owns the thread.
pub struct NextHopDriver {
    wanted: Arc<Mutex<Destinations>>,
    resolved: Arc<Mutex<Destinations>>,
    lost: Arc<Mutex<Lost>>,
    stop: Arc<AtomicBool>,
    waker: Waker,
    thread: Option<JoinHandle<()>>,
}

/// Whom we do not reach; and who reaches us as a backend.
#[derive(Debug, Default)]
struct Lost {
    unresolved: BTreeSet<IpAddr>,
    unreachable: BTreeSet<Unreachable>,
    fellows: Vec<[u8; 6]>,
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn with_sources(destinations: &Destinations, sources: &[Option<IpAddr>]) -> Destinations {
    let mut destinations = destinations.clone();
    for (backend, source) in destinations.backends.iter_mut().zip(sources) {
        backend.source = source.or(backend.source);
    }
    destinations
}

impl NextHopDriver {
    /// Starts resolving for `forwarder`; paths are no wider than `path_mtus` says.
    pub fn start(
        forwarder: Arc<dyn Forwarder>,
        path_mtus: Arc<PathMtus>,
        notices: Notices,
    ) -> anyhow::Result<Self> {
        let wanted = Arc::<Mutex<Destinations>>::default();
        let resolved = Arc::<Mutex<Destinations>>::default();
        let lost = Arc::<Mutex<Lost>>::default();
        let stop = Arc::<AtomicBool>::default();
        let netlink = Netlink::open().context("open a netlink socket for routes and neighbours")?;
        let monitor = Monitor::open().context("watch the kernel's routes and neighbours")?;
        let waker = monitor.waker();
        let task = Task {
            monitor,
            resolver: Resolver::new(netlink, Arc::clone(&path_mtus)),
            path_mtus,
            forwarder,
            notices,
            wanted: Arc::clone(&wanted),
            resolved: Arc::clone(&resolved),
            lost: Arc::clone(&lost),
            stop: Arc::clone(&stop),
        };
        let thread = std::thread::Builder::new().name("next-hops".to_owned()).spawn(move || task.run())?;
        Ok(Self { wanted, resolved, lost, stop, waker, thread: Some(thread) })
    }

    /// Says whom to resolve from now on.
    pub fn set_destinations(&self, destinations: Destinations) {
        *lock(&self.wanted) = destinations;
        self.waker.wake();
    }

    /// The current destinations, each with the source address that the forwarder uses for it.
    pub fn resolved(&self) -> Arc<Mutex<Destinations>> {
        Arc::clone(&self.resolved)
    }

    /// Has it look at once, for who has learned something of a path.
    pub fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// Who is needed and has no next hop at the moment.
    pub fn unresolved(&self) -> Vec<IpAddr> {
        lock(&self.lost).unresolved.iter().copied().collect()
    }

    /// Who is needed and cannot be reached at the moment, and why: also those whose last known next hop is still tried.
    pub fn unreachable(&self) -> BTreeSet<Unreachable> {
        lock(&self.lost).unreachable.clone()
    }

    /// The members that this host is a backend of by their hardware addresses.
    pub fn fellows(&self) -> Vec<[u8; 6]> {
        lock(&self.lost).fellows.clone()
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

/// What the thread has.
struct Task {
    monitor: Monitor,
    resolver: Resolver,
    path_mtus: Arc<PathMtus>,
    forwarder: Arc<dyn Forwarder>,
    notices: Notices,
    wanted: Arc<Mutex<Destinations>>,
    resolved: Arc<Mutex<Destinations>>,
    lost: Arc<Mutex<Lost>>,
    stop: Arc<AtomicBool>,
}

impl Task {
    fn run(mut self) {
        let mut destinations = Destinations::default();
        let mut told = BTreeSet::new();
        let mut is_stale = false;
        // When the routes are read anew: at the earliest if something changed, and at the latest.
        let (mut earliest, mut latest) = (Instant::now(), Instant::now() + REFRESH);
        let mut tick = Instant::now() + TICK;
        let mut learned = 0;
        while !self.stop.load(Ordering::Relaxed) {
            let until = if is_stale { earliest } else { latest.min(tick) };
            let changes = self.wait(until.saturating_duration_since(Instant::now()));
            let now = Instant::now();
            is_stale |= changes.links || changes.addresses || changes.routes || now >= latest;
            let paths = self.path_mtus.changes();
            let mut is_new = changes.overrun || paths != learned;
            learned = paths;
            if changes.overrun {
                self.resolver.look_again();
            }
            for neighbour in changes.neighbours.values() {
                let matters = self.resolver.hear(neighbour);
                is_new |= matters;
                // The route may have another router.
                is_stale |= matters && neighbour.state == Reachability::Failed;
            }
            if let Some(wanted) = self.new_destinations(&destinations) {
                self.resolver.read_new(&wanted, now);
                destinations = wanted;
                is_new = true;
            }
            if now >= tick {
                tick = now + TICK;
                self.resolver.ask(now);
            }
            if is_stale && now >= earliest {
                self.resolver.read(&destinations, now);
                let took = now.elapsed();
                (earliest, latest) = (now + took * PAUSE, now + REFRESH.max(took * IDLE_PAUSE));
                (is_stale, is_new) = (false, true);
            }
            if is_new {
                let answer = self.resolver.answer(&destinations, now);
                *lock(&self.resolved) = with_sources(&destinations, &answer.next_hops.sources);
                self.forwarder.set_next_hops(answer.next_hops);
                tell(&self.notices, &mut told, &answer.unreachable, answer.reachable);
                self.tell_fellows(&answer.fellows);
                *lock(&self.lost) = Lost {
                    unresolved: answer.unresolved,
                    unreachable: answer.unreachable,
                    fellows: answer.fellows,
                };
            }
        }
    }

    fn tell_fellows(&self, fellows: &[[u8; 6]]) {
        const TOPIC: &str = "backend of other members";
        if self.forwarder.set_fellows(fellows) {
            self.notices.clear(TOPIC);
        } else {
            self.notices.set(
                TOPIC,
                Weight::Warning,
                "this host is a backend of other members by method l2, and this forwarder takes what they send it for clients' packets: \
                 use method ipip or gue, or forwarder.kind = \"rawsock\"",
            );
        }
    }

    fn new_destinations(&self, known: &Destinations) -> Option<Destinations> {
        let wanted = lock(&self.wanted);
        (*wanted != *known).then(|| wanted.clone())
    }

    fn wait(&mut self, timeout: Duration) -> Changes {
        self.monitor.wait(timeout).unwrap_or_else(|error| {
            tracing::warn!("watching routes and neighbours: {error}");
            std::thread::sleep(TICK);
            Changes { routes: true, ..Changes::default() }
        })
    }
}
