//! The task that owns the member's replica of the catalog.
//!
//! Every change takes the same path, whether an operator made it here or a peer did: put the services in force, have
//! the catalog stored, and publish it. Only replies wait for the disk. The task does one thing at a time. The [`Coordinator`] decides when it pulls and edits.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use phalanx_catalog::CoordinatorHost as _;
use phalanx_catalog::{Catalog, Coordinator, Origin, ReplicaId, Stamp};
use phalanx_config::{Config, ForwarderKind, ServiceSpec};
use phalanx_control::peer_replies::Replies;
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;
use phalanx_forwarder::engine::wall_ms;
use phalanx_membership::{CatalogSummary, ClusterView};
use phalanx_status::{Code, Condition, Impediment, Problems, Reporter, Severity, condition, named};
use siphasher::sip::SipHasher13;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use self::replica::Replica;
use crate::applied::Applied;
use crate::catalog_store::{CatalogStore, Unstored};
use crate::configured::Configured;
use crate::handle::{CatalogHandle, Command, Published};
use crate::protocol::{CatalogRequest, Progress};
use crate::store::StateDirectory;
use crate::writer::Writer;

mod edits;
mod remote_pulls;
pub(crate) mod replica;

/// The interval at which a failed installation is repeated.
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// The delay between a change of the view and the comparison of digests. After an edit the digests differ for a moment,
/// until every member has pulled from the one that accepted it.
const COMPARE_AFTER: Duration = Duration::from_millis(200);

/// The most commands that wait. An edit may have megabytes of definitions, and further clients wait with theirs.
const MAX_COMMANDS: usize = 16;

/// The rest of the daemon, as the catalog's driver sees it.
pub trait Daemon: Send + Sync + 'static {
    /// Sends a request to several peers at once, and returns their replies, which may be large and take seconds.
    fn ask_all(
        &self,
        members: Vec<MemberId>,
        request: CatalogRequest,
    ) -> impl Future<Output = Replies<Vec<u8>>> + Send;
    /// Puts these applied services in force. After an error nothing has changed.
    fn install(&self, applied: Arc<Vec<ServiceSpec>>) -> impl Future<Output = Result<(), String>> + Send;
    /// Ends the retirements at this member's site, and the suspension of `vips`. Returns a note if there was any.
    fn resume(self: Arc<Self>, vips: BTreeSet<IpAddr>) -> impl Future<Output = Option<String>> + Send;
    /// Counts the cluster's connections and handshakes of each service. Returns `None` if some may be uncounted.
    fn usage(
        self: Arc<Self>,
        services: Vec<ServiceKey>,
    ) -> impl Future<Output = Option<Vec<phalanx_admin::Usage>>> + Send;
    /// Whether a member has failed, and is still listed as lost.
    fn has_lost_member(&self) -> bool;
    /// The services that are in force, at any site.
    fn configured(&self) -> Arc<Configured>;
    /// The overrides that are in force.
    fn overrides(&self) -> Arc<phalanx_control::overrides::Overrides>;
    /// Returns a warning for each of these new services to which a member's firewall would admit nobody.
    fn closed_port_warnings(&self, services: Vec<ServiceSpec>) -> impl Future<Output = Vec<String>> + Send;
    /// The configuration file, as far as reloads have put it in force.
    fn file(&self) -> Arc<Config>;
    /// Finds out whether other hosts use those addresses of `services` that no member has in force.
    fn check_addresses(&self, services: Vec<ServiceSpec>) -> impl Future<Output = AddressFindings> + Send;
}

/// The result of [`Daemon::check_addresses`]. Each entry is a sentence without a full stop.
#[derive(Debug, Default)]
pub struct AddressFindings {
    /// The addresses that other hosts need.
    pub conflicts: Vec<String>,
    /// The addresses of which that is unknown.
    pub warnings: Vec<String>,
    /// What else the operator should know about the new addresses.
    pub note: Option<String>,
}

/// Owns the member's replica of the catalog. It needs a multi-threaded runtime.
pub struct CatalogDriver {
    local: MemberId,
    address: IpAddr,
    seeds: Vec<IpAddr>,
    forwarder: ForwarderKind,
    stamp: Stamp,
    store: Writer<Unstored>,
    /// See [`Unstored::snapshots`].
    snapshots: u64,
    /// The catalog was stored under another cluster name.
    is_renamed: bool,
    problems: Problems,
    install_reporter: Reporter,
    origin_reporter: Reporter,
    applied: Arc<Applied>,
    progress: Progress,
    has_caught_up: bool,
    /// The other members that this process has met.
    met: BTreeSet<MemberId>,
    /// The sites of those members, and this member's.
    sites: BTreeSet<String>,
    commands: mpsc::Receiver<Command>,
    published: watch::Sender<Published>,
    view: watch::Receiver<Arc<ClusterView>>,
}

impl CatalogDriver {
    /// Loads the stored catalog, if there is one. This cannot fail: whatever is unreadable comes from the peers.
    pub fn load(
        config: &Config,
        directory: Option<Arc<StateDirectory>>,
        problems: Problems,
    ) -> (Self, CatalogHandle) {
        // The standard library seeds each `RandomState` from the operating system.
        let mut catalog = Catalog::new(ReplicaId(RandomState::new().hash_one(wall_ms())));
        let (store, is_renamed) =
            directory.clone().map(|directory| CatalogStore::load(directory, &mut catalog)).unzip();
        let applied = Arc::new(Applied::new(catalog, None));
        let progress = Progress { has_state_directory: store.is_some(), ..Progress::default() };
        let summary = summary(&applied.catalog, &progress, false);
        let (published, reader) = watch::channel(Published {
            applied: Arc::clone(&applied),
            summary,
            origin: Origin::Unknown,
            ticket: None,
            has_met_none: false,
        });
        let ((sender, commands), (view_sender, view)) =
            (mpsc::channel(MAX_COMMANDS), watch::channel(Arc::default()));
        let (local, forwarder) = (config.member.id, config.forwarder.kind);
        let driver = Self {
            local,
            address: config.member.address,
            seeds: config
                .member
                .seeds
                .iter()
                .chain(&config.member.remote_seeds)
                .map(|seed| seed.address.ip())
                .collect(),
            forwarder,
            stamp: stamp(config),
            store: Writer::start(store),
            snapshots: 0,
            is_renamed: is_renamed == Some(true),
            install_reporter: problems.impeding_reporter(Impediment::Host),
            origin_reporter: problems.impeding_reporter(Impediment::Host),
            problems,
            applied,
            progress,
            has_caught_up: false,
            met: BTreeSet::new(),
            sites: BTreeSet::new(),
            commands,
            published,
            view,
        };
        driver.publish();
        (
            driver,
            CatalogHandle {
                local,
                forwarder,
                directory,
                commands: sender,
                published: reader,
                view: view_sender,
            },
        )
    }

    /// Makes edits respect the limits of the forwarder that `kind = "auto"` has chosen.
    pub const fn set_forwarder(&mut self, handle: &mut CatalogHandle, forwarder: ForwarderKind) {
        self.forwarder = forwarder;
        handle.forwarder = forwarder;
    }

    /// The applied services, with which the daemon starts.
    pub fn services(&self) -> Arc<Vec<ServiceSpec>> {
        Arc::clone(&self.applied.services)
    }

    /// Where the catalog was last edited.
    pub fn origin(&self) -> Origin {
        let unstamped = if self.is_renamed { Origin::Foreign } else { Origin::Unknown };
        self.applied.catalog.origin(self.stamp).unwrap_or(unstamped)
    }

    /// Runs until the daemon ends.
    pub async fn run(self, daemon: Arc<impl Daemon>) {
        let (mut replica, mut coordinator) = (Replica { state: self, daemon }, Coordinator::default());
        // This also replaces a copy that was damaged.
        replica.install_and_store().await;
        let (mut compare_at, mut retry_at) = (None, Instant::now() + RETRY_EVERY);
        let mut remote = remote_pulls::RemotePulls::default();
        loop {
            let wake_at = compare_at.unwrap_or(retry_at).min(retry_at);
            tokio::select! {
                command = replica.state.commands.recv() => match command {
                    Some(Command::Edit(request, reply)) => replica.edit(&mut coordinator, request, reply).await,
                    Some(Command::Sync(from, reply)) => {
                        if let Some(peer) = replica.peers().into_iter().find(|peer| peer.id == from.0 && peer.is_remote) {
                            remote.start(&replica, peer, Some(reply));
                        } else {
                            let result = coordinator.pull(&mut replica, from.0).await;
                            replica.answer_sync(result, reply);
                        }
                    }
                    None => return,
                },
                Some(fetched) = remote.next() => {
                    let result = coordinator.handle_remote(&mut replica, fetched.peer, fetched.answer).await;
                    if let Some(reply) = fetched.reply {
                        replica.answer_sync(result, reply);
                    }
                    compare_at.get_or_insert(Instant::now() + COMPARE_AFTER);
                }
                () = replica.state.store.changed() => replica.state.follow_store(),
                Ok(()) = replica.state.view.changed() => {
                    let view = replica.view();
                    let local = replica.state.local;
                    let had_met_none = replica.state.has_met_none();
                    replica.state.met.extend(view.members.iter().map(|member| member.id).filter(|id| *id != local));
                    let sites = view.members.iter().map(|member| &member.metadata.site);
                    replica.state.sites.extend(sites.filter(|site| !site.is_empty()).cloned());
                    if had_met_none != replica.state.has_met_none() {
                        replica.state.publish();
                    }
                    // A joining member does not wait, because its join does.
                    let delay = if coordinator.has_caught_up() { COMPARE_AFTER } else { Duration::ZERO };
                    compare_at = Some(compare_at.unwrap_or(retry_at).min(Instant::now() + delay));
                }
                () = tokio::time::sleep_until(wake_at) => {
                    compare_at = coordinator.compare(&mut replica).await.map(|delay| Instant::now() + delay);
                    if remote.is_idle() && let Some(peer) = coordinator.poll_remote(&replica) {
                        remote.start(&replica, peer, None);
                    }
                    if retry_at <= Instant::now() {
                        replica.maintain().await;
                        retry_at = Instant::now() + RETRY_EVERY;
                    }
                }
            }
            replica.follow(&coordinator);
        }
    }

    /// Returns true if the member has seeds, and has not met another member since it started.
    fn has_met_none(&self) -> bool {
        self.met.is_empty() && self.seeds.iter().any(|seed| *seed != self.address)
    }

    fn follow_store(&mut self) {
        let failure = self.store.failure();
        if self.progress.not_stored != failure {
            self.progress.not_stored = failure;
            self.publish();
        }
    }

    /// Completes with this member's progress once the catalog is stored, or that has failed.
    fn progress_when_stored(&self) -> impl Future<Output = Progress> + use<> {
        let progress = self.progress.clone();
        let saved = self.store.saved();
        async move { Progress { not_stored: saved.await.err(), ..progress } }
    }

    fn publish(&self) {
        self.published.send_modify(|published| {
            published.applied = Arc::clone(&self.applied);
            published.summary = summary(&self.applied.catalog, &self.progress, self.has_caught_up);
            published.origin = self.origin();
            published.has_met_none = self.has_met_none();
        });
    }
}

impl<D: Daemon> Replica<D> {
    /// Answers [`CatalogRequest::Sync`] with the result of the pull.
    fn answer_sync(&self, pulled: Result<(), String>, reply: oneshot::Sender<Vec<u8>>) {
        let failure = pulled.err();
        let progress = self.state.progress_when_stored();
        let left_out = self.daemon.configured().left_out.clone();
        tokio::spawn(async move {
            let mut progress = progress.await;
            progress.not_in_force = failure.or(progress.not_in_force);
            // Without a reply, the peer reports this member as lagging.
            let _ = postcard::to_stdvec(&(progress, left_out)).map(|bytes| reply.send(bytes));
        });
    }

    /// Repeats a failed installation, and notices a write that hangs.
    async fn maintain(&mut self) {
        self.state.follow_store();
        if self.state.progress.not_in_force.is_some() {
            self.install_and_store().await;
        }
    }

    /// Publishes what the coordinator has found.
    fn follow(&mut self, coordinator: &Coordinator) {
        if coordinator.has_caught_up() && !self.state.has_caught_up {
            self.state.has_caught_up = true;
            if self.state.is_renamed {
                self.store();
            }
            self.state.publish();
        }
        let foreign = coordinator.foreign_peers().first().map(|peer| self.foreign_catalog(*peer));
        self.state.origin_reporter.report(Instant::now().into_std(), foreign);
    }

    fn foreign_catalog(&self, peer: u32) -> Condition {
        let origin = self.state.origin();
        let stays_out = origin == Origin::Foreign || !self.state.has_caught_up;
        let severity = if stays_out { Severity::NotReady } else { Severity::Warning };
        let member = if stays_out && origin != Origin::Own { self.state.local.0 } else { peer };
        let detail = format!(
            "this member and member {peer} have the catalogs of different clusters, which are not merged; if member {member} \
             has the wrong one, stop it, move the files out of its member.state_dir and start it",
            member = named(member),
            peer = named(peer)
        );
        condition!(Code::CatalogForeign, severity, "catalog of another cluster", detail, %peer)
    }
}

fn stamp(config: &Config) -> Stamp {
    let digest = |secret: &[u8]| {
        let mut hasher = SipHasher13::new();
        hasher.write(secret);
        hasher.finish()
    };
    Stamp {
        seed: digest(config.cluster.hash_seed.0.map(u64::to_le_bytes).as_flattened()),
        key: digest(config.cluster.keys.first().map_or(&[], |key| &key.0)),
    }
}

fn summary(catalog: &Catalog, progress: &Progress, has_caught_up: bool) -> CatalogSummary {
    CatalogSummary {
        digest: catalog.digest(),
        latest_ms: catalog.latest_ms(),
        is_in_force: progress.not_in_force.is_none(),
        is_store_failing: progress.not_stored.is_some(),
        has_caught_up,
    }
}
