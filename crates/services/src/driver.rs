//! The task that owns the member's replica of the catalog.
//!
//! Every change takes the same path, whether an operator made it here or a peer did: put the services in force, store
//! the catalog, and publish it. The task does one thing at a time, so an edit sees all earlier ones.

use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use phalanx_catalog::{Author, Catalog, PullSchedule, ReplicaId};
use phalanx_config::{Config, ForwarderKind, ServiceSpec};
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;
use phalanx_forwarder::engine::wall_ms;
use phalanx_membership::{CatalogSummary, View};
use phalanx_status::{ChangeLevel, Notices, Severity, notice};
use tokio::sync::{mpsc, watch};
use tokio::task::block_in_place;
use tokio::time::Instant;

use crate::applied::Applied;
use crate::configured::Configured;
use crate::difference;
use crate::handle::{CatalogHandle, Command, Published};
use crate::protocol::{CatalogRequest, Progress};
use crate::store::StateDirectory;

mod edits;
mod sync;

/// The catalog's file in the state directory.
const FILE: &str = "catalog";

/// The interval at which a failed installation or write is repeated.
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// The delay between a change of the view and the comparison of digests. After an edit the digests differ for a moment,
/// until every member has pulled from the one that accepted it.
const COMPARE_AFTER: Duration = Duration::from_millis(200);

/// One change adds at most this many entries to the history, which is short.
const HISTORY_ENTRIES: usize = 10;

/// The rest of the daemon, as the catalog's driver sees it.
pub trait Daemon: Send + Sync + 'static {
    /// Sends a request to a peer, and returns its reply, which may be large and take seconds.
    fn request(
        &self,
        to: MemberId,
        request: CatalogRequest,
    ) -> impl Future<Output = anyhow::Result<Vec<u8>>> + Send;
    /// Puts these applied services in force. After an error nothing has changed.
    fn install(&self, applied: Arc<Vec<ServiceSpec>>) -> impl Future<Output = Result<(), String>> + Send;
    /// Counts the cluster's open connections of each service. Returns `None` if some may be uncounted.
    fn connections(
        self: Arc<Self>,
        services: Vec<ServiceKey>,
    ) -> impl Future<Output = Option<Vec<u64>>> + Send;
    /// The services that are in force.
    fn configured(&self) -> Arc<Configured>;
}

/// Owns the member's replica of the catalog. It needs a multi-threaded runtime.
pub struct CatalogDriver {
    local: MemberId,
    address: IpAddr,
    seeds: Vec<IpAddr>,
    forwarder: ForwarderKind,
    store: Option<Arc<StateDirectory>>,
    notices: Notices,
    applied: Arc<Applied>,
    progress: Progress,
    schedule: PullSchedule,
    /// The member has pulled from an active one before joining.
    has_pulled: bool,
    has_caught_up: bool,
    commands: mpsc::UnboundedReceiver<Command>,
    published: watch::Sender<Published>,
    view: watch::Receiver<Arc<View>>,
}

impl CatalogDriver {
    /// Loads the stored catalog, if there is one. This cannot fail: whatever is unreadable comes from the peers.
    pub fn load(
        config: &Config,
        store: Option<Arc<StateDirectory>>,
        notices: Notices,
    ) -> (Self, CatalogHandle) {
        // The standard library seeds each `RandomState` from the operating system.
        let mut catalog = Catalog::new(ReplicaId(RandomState::new().hash_one(wall_ms())));
        for snapshot in store.iter().flat_map(|store| store.load(FILE)) {
            catalog.merge(snapshot);
        }
        let applied = Arc::new(Applied::new(catalog, None));
        let progress = Progress { has_state_directory: store.is_some(), ..Progress::default() };
        let summary = summary(&applied.catalog, &progress, false);
        let (published, reader) = watch::channel(Published { applied: Arc::clone(&applied), summary });
        let ((sender, commands), (view_sender, view)) =
            (mpsc::unbounded_channel(), watch::channel(Arc::default()));
        let local = config.member.id;
        let driver = Self {
            local,
            address: config.member.address,
            seeds: config.member.seeds.iter().map(|seed| seed.address.ip()).collect(),
            forwarder: config.forwarder.kind,
            store,
            notices,
            applied,
            progress,
            schedule: PullSchedule::default(),
            has_pulled: false,
            has_caught_up: false,
            commands,
            published,
            view,
        };
        (driver, CatalogHandle { local, commands: sender, published: reader, view: view_sender })
    }

    /// The applied services, with which the daemon starts.
    pub fn services(&self) -> Arc<Vec<ServiceSpec>> {
        Arc::clone(&self.applied.services)
    }

    /// Runs until the daemon ends.
    pub async fn run(mut self, daemon: Arc<impl Daemon>) {
        // This also replaces a copy that was damaged.
        self.install_and_store(&*daemon).await;
        let (mut compare_at, mut retry_at) = (None, Instant::now() + RETRY_EVERY);
        loop {
            let wake_at = compare_at.unwrap_or(retry_at).min(retry_at);
            tokio::select! {
                command = self.commands.recv() => match command {
                    Some(Command::Edit(request, reply)) => self.edit(&daemon, request, reply).await,
                    Some(Command::Sync(from, reply)) => self.answer_sync(&*daemon, from, reply).await,
                    None => return,
                },
                Ok(()) = self.view.changed() => {
                    // A joining member does not wait, because its join does.
                    let delay = if self.has_caught_up { COMPARE_AFTER } else { Duration::ZERO };
                    compare_at = Some(compare_at.unwrap_or(retry_at).min(Instant::now() + delay));
                }
                () = tokio::time::sleep_until(wake_at) => {
                    let delay = match self.catch_up(&*daemon).await {
                        None => self.pull_from_next(&*daemon).await,
                        delay => delay,
                    };
                    compare_at = delay.map(|delay| Instant::now() + delay);
                    if retry_at <= Instant::now() {
                        if self.progress.not_in_force.is_some() || self.progress.not_stored.is_some() {
                            self.install_and_store(&*daemon).await;
                        }
                        retry_at = Instant::now() + RETRY_EVERY;
                    }
                }
            }
        }
    }

    /// Makes `new` the member's catalog, and returns when it is in force and stored, or that has failed.
    async fn commit(&mut self, daemon: &impl Daemon, new: Applied, changes: &[Change]) {
        self.applied = Arc::new(new);
        self.install_and_store(daemon).await;
        self.log(changes);
    }

    async fn install_and_store(&mut self, daemon: &impl Daemon) {
        self.progress.not_in_force = install(daemon, &self.applied).await.err();
        if let Some(store) = self.store.as_ref().filter(|_| self.applied.catalog.latest_ms() > 0) {
            self.progress.not_stored =
                block_in_place(|| store.save(FILE, &self.applied.catalog.snapshot())).err();
        }
        const TOPIC: &str = "applied services";
        match &self.progress.not_in_force {
            Some(error) => {
                let detail = format!(
                    "the applied services cannot be put in force, so the previous ones stay: {error}"
                );
                notice!(self.notices, TOPIC, Severity::Warning, "cannot install the catalog", &detail);
            }
            None => self.notices.clear(TOPIC),
        }
        self.publish();
    }

    fn publish(&self) {
        let summary = summary(&self.applied.catalog, &self.progress, self.has_caught_up);
        self.published.send_replace(Published { applied: Arc::clone(&self.applied), summary });
    }

    /// Logs each changed service with its author.
    fn log(&self, changes: &[Change]) {
        for (index, (change, author)) in changes.iter().enumerate() {
            let (service, verb) = (&change.service, difference::verb(change.kind));
            let origin = author.as_ref().map(|author| tracing::field::display(author.member));
            let name = author.as_ref().map(|author| author.name.as_str());
            let detail = difference::summary(change);
            tracing::info!(service, change = verb, detail, author = name, origin, "service changed");
            let by = author.as_ref().map(|author| format!(" by {} on member {}", author.name, author.member));
            let entry = match index {
                ..HISTORY_ENTRIES => format!("service {service} {verb}{}: {detail}", by.unwrap_or_default()),
                HISTORY_ENTRIES => {
                    format!("further services changed: {}; see the log", changes.len() - index)
                }
                _ => continue,
            };
            self.notices.history().add(ChangeLevel::Info, &entry);
        }
    }
}

/// A changed service, and the author of its latest record.
type Change = (phalanx_admin::ServiceChange, Option<Author>);

/// Puts the services in force, unless they already are.
async fn install(daemon: &impl Daemon, applied: &Applied) -> Result<(), String> {
    if daemon.configured().applied == applied.services {
        return Ok(());
    }
    daemon.install(Arc::clone(&applied.services)).await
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
