//! Advertises the VIPs to routers by BGP (docs/contributing/design/bgp.md).
//!
//! ```text
//!              ── verdicts ──► ┌────────────┐ ── routes ──► ┌──────────────────────┐ ══ BGP ══►
//!   Advertiser                 │ BgpSpeaker │               │ a task for each peer │            router
//!              ◄── families ── └────────────┘ ◄── status ── └──────────────────────┘ ◄─ BFD ──►
//! ```
//! The peers' tasks run on a thread of their own, and never wait for an evaluation, so that BFD keeps its timing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use phalanx_admin::BgpPeering;
use phalanx_bgp::Families;
use phalanx_config::{BgpPeer, Config, EffectiveServices, Labels, RouteAttributes};
use phalanx_flow::MemberId;
use phalanx_host::Routers;
use phalanx_status::{Code, Problems, Readiness, Reporter, Severity, condition, lock};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::address_events::AddressEvents;
use crate::advertisements::Advertisements;
use crate::advertiser::{Advertiser, UNUSED_VIP};
use crate::vip_state::{Peerings, Reason};

mod bfd_link;
mod default_routes;
mod link_peer;
mod other_daemon;
mod peer_problems;
mod peering;
mod sessions;
mod sockets;
mod vip_routes;
mod way_out;

pub(crate) use default_routes::has_installed_default_route;
use default_routes::{DefaultRouteDriver, Wanted};
use peer_problems::PeerProblems;
use peering::{Peering, Published, Spec, Target};
use vip_routes::VipRoutes;
use way_out::Router;

/// The longest delay between a change of the evaluation or of a peering and its effect.
const UPDATE_EVERY: Duration = Duration::from_millis(100);

/// How long an exiting member waits for its last messages to be sent.
const EXIT_TIMEOUT: Duration = Duration::from_millis(200);

/// This member's BGP speaker, which is idle without `[bgp]`. Clones share it.
#[derive(Clone)]
pub struct BgpSpeaker(Arc<Mutex<Speaker>>);

struct Speaker {
    member: MemberId,
    advertiser: Arc<Advertiser>,
    readiness: Arc<Readiness>,
    problems: Problems,
    peer_reporter: Reporter,
    thread_reporter: Reporter,
    /// The runtime of the peers' tasks, once the file has had `[bgp]`.
    runtime: Option<Handle>,
    /// `None` without `[bgp]`.
    settings: Option<Settings>,
    peers: Vec<Peer>,
    routers: Routers,
    /// Runs while a peer is a `gateway`, or the default route is to be installed.
    default_routes: Option<DefaultRouteDriver>,
    last_hops: [way_out::LastHops; 2],
    routes: VipRoutes,
    /// The evaluation from which `routes` was computed.
    advertisements: Arc<Advertisements>,
    /// The VIPs that were last logged as advertised.
    logged: BTreeSet<IpAddr>,
    events: AddressEvents,
}

/// What `[bgp]` says for this member.
struct Settings {
    /// The configured peers, each with the attributes of `[bgp]` and its own.
    peers: Vec<(Spec, RouteAttributes)>,
    member_address: IpAddr,
    advertises_address: bool,
    installs_default_route: bool,
}

/// One session's task.
struct Peer {
    /// The configured peer that the session is for.
    configured: Spec,
    slot: sessions::Slot,
    attributes: RouteAttributes,
    /// Dropping it ends the task.
    routes: watch::Sender<Arc<phalanx_bgp::Routes>>,
    /// Whether `routes` has the VIPs. `None` while it is outdated.
    has_vips: Option<bool>,
    published: watch::Receiver<Published>,
    task: JoinHandle<()>,
    problems: PeerProblems,
}

impl BgpSpeaker {
    /// Creates a speaker without peers.
    pub fn new(
        member: MemberId,
        advertiser: Arc<Advertiser>,
        readiness: Arc<Readiness>,
        routers: Routers,
        problems: Problems,
    ) -> Self {
        Self(Arc::new(Mutex::new(Speaker {
            member,
            advertiser,
            readiness,
            peer_reporter: problems.reporter(),
            thread_reporter: problems.reporter(),
            events: AddressEvents::new(problems.history().clone()),
            problems,
            runtime: None,
            settings: None,
            peers: Vec::new(),
            routers,
            default_routes: None,
            last_hops: Default::default(),
            routes: VipRoutes::default(),
            advertisements: Arc::default(),
            logged: BTreeSet::new(),
        })))
    }

    /// Applies the file, the labels of the member's Node and the services' attributes. Only peers whose session settings
    /// have changed are reset.
    pub fn configure(&self, config: &Config, labels: &Labels, services: &EffectiveServices) {
        let mut speaker = lock(&self.0);
        let was_running = speaker.runtime.is_some();
        speaker.settings = config.bgp.as_ref().map(|bgp| {
            let peer =
                |peer: &BgpPeer| (Spec::new(config, bgp, peer), bgp.attributes.refined_by(&peer.attributes));
            Settings {
                peers: config.bgp_peers(labels).into_iter().map(peer).collect(),
                member_address: config.member.address,
                advertises_address: bgp.advertise_address,
                installs_default_route: bgp.install_default_route,
            }
        });
        speaker.start_threads();
        if !was_running && speaker.runtime.is_some() {
            tokio::spawn(self.clone().follow());
        }
        speaker.routes.set_attributes(config, services);
        speaker.peers.iter_mut().for_each(|peer| peer.has_vips = None);
        speaker.update();
    }

    /// Passes the latest evaluation to the peers now, without waiting for the task that does so.
    pub fn update(&self) {
        lock(&self.0).update();
    }

    /// Describes the peerings for the admin API. It is `None` without `[bgp]`.
    pub fn peerings(&self) -> Option<Vec<BgpPeering>> {
        let speaker = lock(&self.0);
        speaker.settings.as_ref()?;
        let routers = speaker.adjacent_routers();
        let describe = |peer: &Peer| {
            let Published { status, router } = peer.published.borrow().clone();
            let avoided = router.and_then(|router| router.why_avoided(&routers)).map(str::to_owned);
            BgpPeering { avoided, ..status }
        };
        Some(speaker.peers.iter().map(describe).collect())
    }

    /// Ends all sessions with a NOTIFICATION, so that routers log a shutdown instead of a failure.
    pub async fn shut_down(&self) {
        let tasks: Vec<_> = {
            let mut speaker = lock(&self.0);
            speaker.settings = None;
            speaker.default_routes = None;
            speaker.peers.drain(..).map(|peer| peer.task).collect()
        };
        let deadline = tokio::time::Instant::now() + EXIT_TIMEOUT;
        for task in tasks {
            let _ = tokio::time::timeout_at(deadline, task).await;
        }
    }

    async fn follow(self) {
        loop {
            self.update();
            tokio::time::sleep(UPDATE_EVERY).await;
        }
    }
}

impl Speaker {
    /// Starts the threads that the settings need.
    fn start_threads(&mut self) {
        let has_gateway =
            |peers: &[(Spec, _)]| peers.iter().any(|(spec, _)| matches!(spec.target, Target::Gateway { .. }));
        let needs_routes =
            self.settings.as_ref().is_some_and(|own| own.installs_default_route || has_gateway(&own.peers));
        let mut start = || {
            if self.settings.is_some() && self.runtime.is_none() {
                self.runtime = Some(start_runtime()?);
            }
            if !needs_routes {
                self.default_routes = None;
            } else if self.default_routes.is_none() {
                self.default_routes = Some(DefaultRouteDriver::start(self.problems.reporter())?);
            }
            anyhow::Ok(())
        };
        let failure = start().err().map(|error| {
            let detail = format!("this member cannot start its BGP thread ({error}); reload it to try again");
            condition!(Code::AdvertisingFails, Severity::Warning, "cannot speak BGP", detail)
        });
        self.thread_reporter.report(Instant::now(), failure);
    }

    /// Starts and ends sessions, so that they are those of the configured peers.
    fn update_sessions(&mut self) {
        let mut old = std::mem::take(&mut self.peers);
        let Some(Settings { peers: configured, .. }) = &self.settings else { return };
        let gateways = self.default_routes.as_ref().and_then(DefaultRouteDriver::gateways);
        let address = |(spec, _): &(Spec, _)| {
            if let Target::Address(router) = spec.target { Some(router) } else { None }
        };
        let named: Vec<_> = configured.iter().filter_map(address).collect();
        let mut peers = Vec::new();
        for (spec, attributes) in configured {
            let running = old.iter().filter(|peer| peer.configured == *spec);
            let running: Vec<_> =
                running.map(|peer| (peer.slot.clone(), peer.published.borrow().status.established)).collect();
            for slot in sessions::slots(&spec.slot(), spec.port, &running, gateways.as_ref(), &named) {
                let kept = old
                    .iter()
                    .position(|peer| peer.configured == *spec && peer.slot == slot)
                    .map(|at| old.remove(at));
                let peer = kept.or_else(|| self.start_peer(spec, slot));
                peers.extend(peer.map(|peer| Peer { attributes: attributes.clone(), ..peer }));
            }
        }
        self.peers = peers;
    }

    fn start_peer(&self, configured: &Spec, slot: sessions::Slot) -> Option<Peer> {
        let (routes, wanted) = watch::channel(Arc::default());
        let mut spec = configured.clone();
        spec.target = slot.target.clone();
        spec.name.clone_from(&slot.name);
        let (peering, published) =
            Peering::new(spec, wanted, Arc::clone(&self.readiness), self.problems.clone());
        Some(Peer {
            configured: configured.clone(),
            slot,
            attributes: RouteAttributes::default(),
            routes,
            has_vips: None,
            published,
            task: self.runtime.as_ref()?.spawn(peering.run()),
            problems: PeerProblems::default(),
        })
    }

    fn adjacent_routers(&self) -> Vec<Router> {
        self.peers.iter().filter_map(|peer| peer.published.borrow().router).collect()
    }

    fn update(&mut self) {
        let now = Instant::now();
        self.update_sessions();
        self.steer(now);
        let configured = self.settings.iter().flat_map(|own| &own.peers);
        let mut peers: BTreeMap<_, _> =
            configured.map(|(spec, _)| (spec.router.clone(), Families::default())).collect();
        let mut conditions = Vec::new();
        for peer in &mut self.peers {
            let status = &peer.published.borrow().status;
            if let Some(families) =
                peers.get_mut(&peer.configured.router).filter(|_| status.unserved_interface.is_none())
            {
                families.ipv4 |= status.ipv4;
                families.ipv6 |= status.ipv6;
            }
            conditions.extend(peer.problems.update(now, status));
        }
        self.peer_reporter.report(now, conditions);
        let yields = self.peers.iter().any(|peer| peer.published.borrow().status.yields);
        self.advertiser.set_peerings(self.settings.as_ref().map(|_| Peerings { peers, yields }));
        let advertisements = self.advertiser.poll(now);
        let is_new = !Arc::ptr_eq(&self.advertisements, &advertisements);
        let verdicts =
            || advertisements.vips.iter().filter_map(|(address, vip)| Some((*address, vip.bgp.as_ref()?)));
        let has_changed = is_new && self.routes.update(verdicts(), advertisements.shutdown);
        let own_address =
            self.settings.as_ref().filter(|own| own.advertises_address).map(|own| own.member_address);
        for peer in &mut self.peers {
            let gets_vips = peer.published.borrow().status.unserved_interface.is_none();
            if peer.has_vips.replace(gets_vips) != Some(gets_vips) || has_changed {
                let mut routes = if gets_vips {
                    self.routes.for_peer(&peer.configured.router, &peer.attributes)
                } else {
                    BTreeMap::new()
                };
                routes.extend(own_address.map(|address| (address, Arc::default())));
                peer.routes.send_replace(Arc::new(routes));
            }
        }
        if is_new {
            self.log_changes(&verdicts().collect(), &advertisements);
            self.advertisements = advertisements;
        }
    }

    /// Passes the state of the routers to the forwarder's next hops, and to the kernel's default routes.
    fn steer(&mut self, now: Instant) {
        let routers = self.adjacent_routers();
        let state =
            |router: &Router| ((router.interface, router.address), router.why_avoided(&routers).is_none());
        self.routers.set(routers.iter().map(state).collect());
        if let Some(default_routes) = &self.default_routes {
            let shown = |family: usize| way_out::next_hops(&routers, way_out::DEFAULTS[family]);
            let next_hops = [0, 1].map(|family| self.last_hops[family].bridge(now, shown(family)));
            let wanted = self.settings.as_ref().filter(|own| own.installs_default_route).map(|own| Wanted {
                next_hops: Some(next_hops),
                source: Some(own.member_address),
                has_session: self.peers.iter().any(|peer| peer.published.borrow().status.established),
            });
            default_routes.set(wanted.unwrap_or_default());
        }
    }

    fn log_changes(&mut self, verdicts: &BTreeMap<IpAddr, &Result<(), Reason>>, all: &Advertisements) {
        let member = self.member;
        let routes = &self.routes;
        let is_withdrawn =
            |vip: &IpAddr| !matches!(verdicts.get(vip), Some(Ok(()))) && !routes.is_shutting_down(*vip);
        for vip in self.logged.extract_if(.., is_withdrawn) {
            let reason = match verdicts.get(&vip) {
                Some(Err(reason)) => reason.to_string(),
                _ if self.settings.is_none() => "the file has no [bgp] any more".to_owned(),
                _ => UNUSED_VIP.to_owned(),
            };
            tracing::info!(%vip, %member, reason, "VIP withdrawn from BGP");
            self.events.end(vip, &format!("is withdrawn from BGP: {reason}"));
        }
        for (vip, verdict) in verdicts {
            if verdict.is_ok() && self.logged.insert(*vip) {
                tracing::info!(%vip, %member, "VIP advertised by BGP");
                self.events.begin(*vip, all.role(*vip), "is advertised via BGP");
            }
        }
        self.events.flush();
    }
}

/// Starts the thread of the peers' tasks, which runs until the process exits.
fn start_runtime() -> std::io::Result<Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name("bgp".to_owned())
        .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}
