//! The access to the catalog for the admin API, the control task and the peers.

use std::collections::HashSet;
use std::sync::Arc;

use phalanx_admin::{
    CatalogStatus, EditRefusal, EditRequest, EditResult, History, Refusal, ServiceSource, Tagged,
};
use phalanx_catalog::{Answer, Delta, Origin, Ticket};
use phalanx_config::{ForwarderKind, ServiceDefinition, ServiceDefinitions, ServiceSpec, check_limits};
use phalanx_flow::MemberId;
use phalanx_forwarder::engine::wall_ms;
use phalanx_membership::{CatalogSummary, ClusterView, MemberState};
use tokio::sync::{mpsc, oneshot, watch};

use crate::applied::{Applied, identity, make_names_unique};
use crate::configured::Configured;
use crate::edit::unknown_service;
use crate::protocol::CatalogRequest;
use crate::store::StateDirectory;
use crate::{check_memory, history, lag};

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
    pub(crate) origin: Origin,
    pub(crate) ticket: Option<Ticket>,
    pub(crate) has_met_none: bool,
}

/// Reads the catalog without waiting, and passes changes to the [`CatalogDriver`](crate::CatalogDriver).
#[derive(Clone)]
pub struct CatalogHandle {
    pub(crate) local: MemberId,
    pub(crate) forwarder: ForwarderKind,
    pub(crate) directory: Option<Arc<StateDirectory>>,
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) published: watch::Receiver<Published>,
    pub(crate) view: watch::Sender<Arc<ClusterView>>,
}

impl CatalogHandle {
    /// The state of the catalog that this member gossips.
    pub fn summary(&self) -> CatalogSummary {
        self.published.borrow().summary
    }

    /// Completes when the summary may have changed. It is cancel-safe.
    pub async fn changed(&mut self) {
        if self.published.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Passes a new membership view to the driver.
    pub fn set_view(&self, view: Arc<ClusterView>) {
        self.view.send_replace(view);
    }

    /// Answers a peer's request in the background.
    pub fn handle_request(
        &self,
        from: MemberId,
        request: CatalogRequest,
        configured: &Arc<Configured>,
        reply: oneshot::Sender<Vec<u8>>,
    ) {
        if request == CatalogRequest::Sync {
            // QUIC limits the number of a peer's requests, and so that of these tasks.
            let commands = self.commands.clone();
            tokio::spawn(async move { drop(commands.send(Command::Sync(from, reply)).await) });
            return;
        }
        // The other requests bypass the driver, which may itself be waiting for the requester.
        let (Published { applied, origin, ticket, .. }, wall_ms) =
            (self.published.borrow().clone(), Some(wall_ms()));
        let (configured, forwarder) = (Arc::clone(configured), self.forwarder);
        tokio::task::spawn_blocking(move || {
            let encoded = match request {
                CatalogRequest::Fetch(pull) => postcard::to_stdvec(&Answer {
                    delta: applied.catalog.answer(&pull),
                    ticket,
                    wall_ms,
                    origin,
                }),
                CatalogRequest::Check(delta) => {
                    postcard::to_stdvec(&exceeded_limit(&applied, delta, &configured, forwarder))
                }
                CatalogRequest::Sync | CatalogRequest::Reserved => return,
            };
            let _ = encoded.map(|bytes| reply.send(bytes));
        });
    }

    /// Changes the catalog. Returns `None` if the daemon is shutting down.
    pub async fn edit(&self, request: EditRequest) -> Option<Result<Tagged<EditResult>, EditRefusal>> {
        let (reply, answer) = oneshot::channel();
        self.commands.send(Command::Edit(request, reply)).await.ok()?;
        answer.await.ok()
    }

    /// The number of commands that wait for the driver.
    pub fn queue_length(&self) -> usize {
        phalanx_status::queue_length(&self.commands)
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
    pub fn export(
        &self,
        configured: &Configured,
        sources: &[ServiceSource],
    ) -> Result<Tagged<ServiceDefinitions>, Refusal> {
        let applied = if sources == [ServiceSource::File] { self.applied() } else { self.current()? };
        let of = |source, services| if sources.contains(&source) { services } else { &[][..] };
        let all = of(ServiceSource::File, configured.file_services())
            .iter()
            .chain(of(ServiceSource::Api, &applied.services))
            .chain(of(ServiceSource::Kubernetes, configured.kubernetes_services()));
        let mut keys = HashSet::new();
        let mut services: Vec<ServiceSpec> =
            all.filter(|service| keys.insert(service.key())).cloned().collect();
        // A member with a new disk may have started before those that have the catalog.
        let may_lack_catalog = applied.catalog.latest_ms() == 0 && self.published.borrow().has_met_none;
        if services.is_empty() && may_lack_catalog && sources.contains(&ServiceSource::Api) {
            let refusal = "this member has no catalog and has met none of its seeds, which may have one: start another \
                           member, and repeat the command";
            return Err(Refusal::Conflict(refusal.to_owned()));
        }
        make_names_unique(&mut services);
        services.sort_by(|a, b| a.name.cmp(&b.name));
        let service = services.iter().map(ServiceSpec::definition).collect();
        Ok(Tagged { value: ServiceDefinitions { service }, etag: Some(applied.etag()) })
    }

    /// See [`phalanx_admin::CatalogSource::definition`].
    pub fn definition(
        &self,
        configured: &Configured,
        name: &str,
    ) -> Result<Tagged<ServiceDefinition>, Refusal> {
        let applied = self.applied();
        if !configured.file_services().iter().any(|service| service.name == name) {
            self.current()?;
        }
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

    /// See [`phalanx_admin::CatalogSource::history`].
    pub fn history(&self, limit: usize) -> Result<History, Refusal> {
        Ok(history::latest(&self.current()?.catalog, limit))
    }

    /// The state directory, if the member has one.
    pub fn state_directory(&self) -> Option<&StateDirectory> {
        self.directory.as_deref()
    }

    /// Returns the catalog, unless the cluster's may be another.
    fn current(&self) -> Result<Arc<Applied>, Refusal> {
        let has_joined =
            self.view.borrow().get(self.local).is_some_and(|own| own.state != MemberState::Joining);
        let refusal = "this member has not joined the cluster yet, so its catalog may be outdated or empty: repeat the \
                       command after `phalanx wait`, or use another member";
        (has_joined || self.summary().has_caught_up)
            .then(|| self.applied())
            .ok_or_else(|| Refusal::Conflict(refusal.to_owned()))
    }

    fn applied(&self) -> Arc<Applied> {
        Arc::clone(&self.published.borrow().applied)
    }
}

/// Returns the limit of this member's forwarder or memory that its file and the catalog would exceed after a change, if any.
fn exceeded_limit(
    applied: &Applied,
    change: Delta,
    configured: &Configured,
    forwarder: ForwarderKind,
) -> Option<String> {
    let mut catalog = applied.catalog.clone();
    catalog.merge(change);
    let (changed, mut keys) = (Applied::new(catalog, Some(applied)), HashSet::new());
    let all = configured.file_services().iter().chain(changed.services.iter());
    let services: Vec<ServiceSpec> = all.filter(|service| keys.insert(service.key())).cloned().collect();
    let limits = check_limits(forwarder, &services).map_err(|error| error.to_string());
    let before = [configured.file_services(), &applied.services].concat();
    limits.and_then(|()| check_memory(forwarder, &before, &services)).err()
}
