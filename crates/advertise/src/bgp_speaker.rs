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

use phalanx_admin::{BgpPeering, ChangeLevel};
use phalanx_bgp::Families;
use phalanx_config::{Config, Labels, RouteAttributes, ServiceSpec};
use phalanx_flow::MemberId;
use phalanx_status::{Code, EventKind, Problems, Readiness, Reporter, Severity, Subject, condition, lock};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::advertisements::Advertisements;
use crate::advertiser::{Advertiser, UNUSED_VIP};
use crate::vip_state::{Peerings, Reason};

mod bfd_link;
mod peer_problems;
mod peering;
mod sockets;
mod vip_routes;

use peer_problems::PeerProblems;
use peering::{Peering, Spec};
pub use vip_routes::GRACEFUL_FOR;
use vip_routes::VipRoutes;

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
    peers: Option<Vec<Peer>>,
    routes: VipRoutes,
    /// The evaluation from which `routes` was computed.
    advertisements: Arc<Advertisements>,
    /// The VIPs that were last logged as advertised.
    logged: BTreeSet<IpAddr>,
}

struct Peer {
    spec: Spec,
    /// The attributes of `[bgp]` and of the peer.
    attributes: RouteAttributes,
    /// Dropping it ends the task.
    routes: watch::Sender<Arc<phalanx_bgp::Routes>>,
    status: watch::Receiver<BgpPeering>,
    task: JoinHandle<()>,
    problems: PeerProblems,
}

impl BgpSpeaker {
    /// Creates a speaker without peers.
    pub fn new(
        member: MemberId,
        advertiser: Arc<Advertiser>,
        readiness: Arc<Readiness>,
        problems: Problems,
    ) -> Self {
        Self(Arc::new(Mutex::new(Speaker {
            member,
            advertiser,
            readiness,
            peer_reporter: problems.reporter(),
            thread_reporter: problems.reporter(),
            problems,
            runtime: None,
            peers: None,
            routes: VipRoutes::default(),
            advertisements: Arc::default(),
            logged: BTreeSet::new(),
        })))
    }

    /// Applies the file, the labels of the member's Node and the services' attributes. Only peers whose session settings
    /// have changed are reset.
    pub fn configure(&self, config: &Config, labels: &Labels, services: &[ServiceSpec]) {
        let mut speaker = lock(&self.0);
        if config.bgp.is_some() && speaker.runtime.is_none() {
            speaker.runtime = start_thread(&speaker.thread_reporter);
            if speaker.runtime.is_some() {
                tokio::spawn(self.clone().follow());
            }
        }
        speaker.set_peers(config, labels);
        speaker.routes.set_attributes(config, services);
        speaker.update(true);
    }

    /// Passes the latest evaluation to the peers now, without waiting for the task that does so.
    pub fn update(&self) {
        lock(&self.0).update(false);
    }

    /// Describes the peerings for the admin API. It is `None` without `[bgp]`.
    pub fn peerings(&self) -> Option<Vec<BgpPeering>> {
        Some(lock(&self.0).peers.as_ref()?.iter().map(|peer| peer.status.borrow().clone()).collect())
    }

    /// Ends all sessions with a NOTIFICATION, so that routers log a shutdown instead of a failure.
    pub async fn shut_down(&self) {
        let tasks: Vec<_> =
            lock(&self.0).peers.iter_mut().flat_map(std::mem::take).map(|peer| peer.task).collect();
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
    fn set_peers(&mut self, config: &Config, labels: &Labels) {
        let mut old = self.peers.take().unwrap_or_default();
        if let Some(bgp) = &config.bgp {
            let peers = config.bgp_peers(labels).into_iter().filter_map(|peer| {
                let (spec, attributes) =
                    (Spec::new(config, bgp, peer), bgp.attributes.refined_by(&peer.attributes));
                let kept = old.iter().position(|old| old.spec == spec).map(|at| old.swap_remove(at));
                Some(Peer { attributes, ..kept.or_else(|| self.start_peer(spec))? })
            });
            self.peers = Some(peers.collect());
        }
    }

    fn start_peer(&self, spec: Spec) -> Option<Peer> {
        let (routes, wanted) = watch::channel(Arc::default());
        let (peering, status) =
            Peering::new(spec.clone(), wanted, Arc::clone(&self.readiness), self.problems.clone());
        let task = self.runtime.as_ref()?.spawn(peering.run());
        Some(Peer {
            spec,
            attributes: RouteAttributes::default(),
            routes,
            status,
            task,
            problems: PeerProblems::default(),
        })
    }

    fn update(&mut self, has_new_settings: bool) {
        let now = Instant::now();
        let mut families = Families::default();
        let mut conditions = Vec::new();
        for peer in self.peers.iter_mut().flatten() {
            let status = peer.status.borrow().clone();
            families = Families { ipv4: families.ipv4 || status.ipv4, ipv6: families.ipv6 || status.ipv6 };
            conditions.extend(peer.problems.update(now, &status));
        }
        self.peer_reporter.report(now, conditions);
        self.advertiser
            .set_peerings(self.peers.as_ref().map(|peers| Peerings { count: peers.len(), families }));
        let advertisements = self.advertiser.poll(now);
        let is_new = !Arc::ptr_eq(&self.advertisements, &advertisements);
        let verdicts =
            || advertisements.vips.iter().filter_map(|(address, vip)| Some((*address, vip.bgp.as_ref()?)));
        let has_changed = (is_new || self.routes.is_retiring()) && self.routes.update(now, verdicts());
        for peer in self.peers.iter().flatten().filter(|_| has_changed || has_new_settings) {
            peer.routes.send_replace(Arc::new(self.routes.for_peer(&peer.attributes)));
        }
        if is_new {
            self.log_changes(&verdicts().collect());
            self.advertisements = advertisements;
        }
    }

    fn log_changes(&mut self, verdicts: &BTreeMap<IpAddr, &Result<(), Reason>>) {
        let (member, history) = (self.member, self.problems.history());
        let record = |text: String| history.add(EventKind::Vip, ChangeLevel::Info, Subject::default(), &text);
        for vip in self.logged.extract_if(.., |vip| !matches!(verdicts.get(vip), Some(Ok(())))) {
            let reason = match verdicts.get(&vip) {
                Some(Err(reason)) => reason.to_string(),
                _ if self.peers.is_none() => "the file has no [bgp] any more".to_owned(),
                _ => UNUSED_VIP.to_owned(),
            };
            tracing::info!(%vip, %member, reason, "VIP withdrawn from BGP");
            record(format!("VIP {vip} is withdrawn from BGP: {reason}"));
        }
        for (vip, verdict) in verdicts {
            if verdict.is_ok() && self.logged.insert(*vip) {
                tracing::info!(%vip, %member, "VIP advertised by BGP");
                record(format!("VIP {vip} is advertised via BGP"));
            }
        }
    }
}

/// Starts the thread of the peers' tasks, which runs until the process exits.
fn start_thread(reporter: &Reporter) -> Option<Handle> {
    let started = tokio::runtime::Builder::new_current_thread().enable_all().build().and_then(|runtime| {
        let handle = runtime.handle().clone();
        let run = move || runtime.block_on(std::future::pending::<()>());
        std::thread::Builder::new().name("bgp".to_owned()).spawn(run).map(|_| handle)
    });
    let failure = started.as_ref().err().map(|error| {
        let detail = format!("this member cannot start its BGP thread ({error}); reload it to try again");
        condition!(Code::AdvertisingFails, Severity::Warning, "cannot speak BGP", detail)
    });
    reporter.report(Instant::now(), failure);
    started.ok()
}
