//! The access to the catalog for the admin API, the control task and the peers.

use std::collections::HashSet;
use std::sync::Arc;

use phalanx_admin::{CatalogStatus, EditRefusal, EditRequest, EditResult, Refusal, ServiceSource, Tagged};
use phalanx_config::{ServiceDefinition, ServiceDefinitions, ServiceSpec};
use phalanx_flow::MemberId;
use phalanx_membership::{CatalogSummary, View};
use tokio::sync::{mpsc, oneshot, watch};

use crate::applied::{Applied, identity, make_names_unique};
use crate::configured::Configured;
use crate::edit::unknown_service;
use crate::lag;
use crate::protocol::CatalogRequest;

pub(crate) type EditReply = oneshot::Sender<Result<Tagged<EditResult>, EditRefusal>>;

/// Work for the driver, which does one thing at a time.
pub(crate) enum Command {
    Edit(EditRequest, EditReply),
    /// Pull from this member, and reply with the encoded progress.
    Sync(MemberId, oneshot::Sender<Vec<u8>>),
}

/// What the driver publishes after each change.
#[derive(Clone)]
pub(crate) struct Published {
    pub(crate) applied: Arc<Applied>,
    pub(crate) summary: CatalogSummary,
}

/// Reads the catalog without waiting, and passes changes to the [`CatalogDriver`](crate::CatalogDriver).
#[derive(Clone)]
pub struct CatalogHandle {
    pub(crate) local: MemberId,
    pub(crate) commands: mpsc::UnboundedSender<Command>,
    pub(crate) published: watch::Receiver<Published>,
    pub(crate) view: watch::Sender<Arc<View>>,
}

impl CatalogHandle {
    /// The summary that this member gossips. A member joins only once it has caught up with Kubernetes too.
    pub fn summary_with(&self, configured: &Configured) -> CatalogSummary {
        let summary = self.summary();
        CatalogSummary {
            has_caught_up: summary.has_caught_up && !configured.kubernetes.is_provisional,
            ..summary
        }
    }

    fn summary(&self) -> CatalogSummary {
        self.published.borrow().summary
    }

    /// Completes when the summary may have changed. It is cancel-safe.
    pub async fn changed(&mut self) {
        if self.published.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Passes a new membership view to the driver.
    pub fn set_view(&self, view: Arc<View>) {
        self.view.send_replace(view);
    }

    /// Answers a peer's request in the background.
    pub fn handle_request(&self, from: MemberId, request: CatalogRequest, reply: oneshot::Sender<Vec<u8>>) {
        match request {
            // This bypasses the driver, which may itself be waiting for the requester.
            CatalogRequest::Pull(pull) => {
                let applied = self.applied();
                tokio::task::spawn_blocking(move || {
                    postcard::to_stdvec(&applied.catalog.answer(&pull)).map(|answer| reply.send(answer))
                });
            }
            CatalogRequest::Sync => drop(self.commands.send(Command::Sync(from, reply))),
        }
    }

    /// Changes the catalog. Returns `None` if the daemon is shutting down.
    pub async fn edit(&self, request: EditRequest) -> Option<Result<Tagged<EditResult>, EditRefusal>> {
        let (reply, answer) = oneshot::channel();
        self.commands.send(Command::Edit(request, reply)).ok()?;
        answer.await.ok()
    }

    /// The catalog's state for the admin API.
    pub fn status(&self, configured: &Configured) -> CatalogStatus {
        let (applied, view) = (self.applied(), Arc::clone(&self.view.borrow()));
        CatalogStatus {
            etag: applied.etag(),
            lagging: lag::lagging(&view, self.local, self.summary(), applied.parsed_at.elapsed()),
            conflicts: [&applied.problems[..], &configured.conflicts].concat(),
        }
    }

    /// See [`phalanx_admin::CatalogSource::export`]. It takes time in proportion to the number of backends.
    pub fn export(&self, configured: &Configured, sources: &[ServiceSource]) -> Tagged<ServiceDefinitions> {
        let applied = self.applied();
        let of = |source, services| if sources.contains(&source) { services } else { &[][..] };
        let all = of(ServiceSource::File, configured.file_services())
            .iter()
            .chain(of(ServiceSource::Api, &applied.services))
            .chain(of(ServiceSource::Kubernetes, configured.kubernetes_services()));
        let mut keys = HashSet::new();
        let mut services: Vec<ServiceSpec> =
            all.filter(|service| keys.insert(service.key())).cloned().collect();
        make_names_unique(&mut services);
        services.sort_by(|a, b| a.name.cmp(&b.name));
        let service = services.iter().map(ServiceSpec::definition).collect();
        Tagged { value: ServiceDefinitions { service }, etag: Some(applied.etag()) }
    }

    /// See [`phalanx_admin::CatalogSource::definition`].
    pub fn definition(
        &self,
        configured: &Configured,
        name: &str,
    ) -> Result<Tagged<ServiceDefinition>, Refusal> {
        let applied = self.applied();
        if let Some(service) = applied.find(name) {
            return Ok(Tagged { value: service.definition(), etag: applied.etag_of(&identity(service)) });
        }
        match configured
            .file_services()
            .iter()
            .chain(configured.kubernetes_services())
            .find(|service| service.name == name)
        {
            Some(service) => Ok(Tagged { value: service.definition(), etag: None }),
            None => Err(unknown_service(name, configured.services.iter())),
        }
    }

    fn applied(&self) -> Arc<Applied> {
        Arc::clone(&self.published.borrow().applied)
    }
}
