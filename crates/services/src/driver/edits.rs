//! Carries out an operator's edit, and waits until the other members have it.

use std::collections::HashMap;
use std::sync::Arc;

use phalanx_admin::{EditRefusal, EditRequest, EditResult, Refusal, Tagged};
use phalanx_config::{ServiceSpec, System, Validator, counted, first, unsupported_setting};
use phalanx_forwarder::engine::wall_ms;
use phalanx_membership::{MemberState, View};
use tokio::task::{JoinSet, block_in_place};

use super::{CatalogDriver, Daemon, install};
use crate::edit::{Edited, Editor, Risk};
use crate::handle::EditReply;
use crate::protocol::{CatalogRequest, Progress};
use crate::{difference, lag};

impl CatalogDriver {
    pub(super) async fn edit(&mut self, daemon: &Arc<impl Daemon>, request: EditRequest, reply: EditReply) {
        match self.edit_here(daemon, &request).await {
            Ok(mut result) if !request.dry_run => {
                // The driver goes on meanwhile, because a peer may be waiting for it in the same way.
                let confirmations = self.confirmations(daemon);
                tokio::spawn(async move {
                    lag::report(&mut result.value, confirmations.await);
                    let _ = reply.send(Ok(result));
                });
            }
            result => drop(reply.send(result)),
        }
    }

    async fn edit_here(
        &mut self,
        daemon: &Arc<impl Daemon>,
        request: &EditRequest,
    ) -> Result<Tagged<EditResult>, EditRefusal> {
        self.catch_up(&**daemon).await;
        self.pull_latest(&**daemon).await;
        let view = Arc::clone(&self.view.borrow());
        let Edited { mut applied, target, at_risk, mut warnings } =
            block_in_place(|| self.validate(&**daemon, &view, request))?;
        let changes = block_in_place(|| difference::between(&self.applied.catalog, &applied.catalog));

        let mut obstacles = self.obstacles(&view);
        obstacles.extend(self.unsupported_setting(&view, &applied.services));
        let is_forcible = obstacles.is_empty();
        let risks = if request.force { Vec::new() } else { connections_at_risk(daemon, &at_risk).await };
        obstacles.extend(first(risks.iter().map(|risk| format!("{risk}, or use --force"))));
        if request.dry_run {
            warnings.extend(
                obstacles.iter().map(|obstacle| format!("this change would be refused: {obstacle}").into()),
            );
        } else if !obstacles.is_empty() {
            let message = obstacles.join("; ");
            return Err(EditRefusal::Other(if is_forcible {
                Refusal::Forcible { reason: first(risks.into_iter()).join("; "), message }
            } else {
                Refusal::Conflict(message)
            }));
        } else if !changes.is_empty() {
            let installed = install(&**daemon, &applied).await;
            installed
                .map_err(|error| conflict(format!("this member cannot put the change in force: {error}")))?;
            applied.catalog.expire(wall_ms());
            self.commit(&**daemon, applied, &changes).await;
        } else if self.progress.not_in_force.is_some() || self.progress.not_stored.is_some() {
            self.install_and_store(&**daemon).await;
        }

        let etag =
            target.map_or_else(|| Some(self.applied.etag()), |identity| self.applied.etag_of(&identity));
        let changes = changes.into_iter().map(|(change, _)| change).collect();
        let mut value = EditResult { dry_run: request.dry_run, changes, ..EditResult::default() };
        warnings.into_iter().for_each(|warning| value.warn(warning));
        Ok(Tagged { value, etag })
    }

    fn validate(
        &self,
        daemon: &impl Daemon,
        view: &View,
        request: &EditRequest,
    ) -> Result<Edited, EditRefusal> {
        let (configured, host) = (daemon.configured(), System::default());
        let members = view.members.iter().map(|member| member.address.ip());
        let others =
            members.chain(self.seeds.iter().copied()).filter(|other| *other != self.address).collect();
        let editor = Editor {
            applied: &self.applied,
            file: configured.file_services(),
            kubernetes: configured.kubernetes_services(),
            validator: Validator { member: Some(self.address), others, environment: Some(&host) },
            forwarder: self.forwarder,
            member: self.local.0,
            wall_ms: wall_ms(),
        };
        editor.edit(request)
    }

    /// Lists the reasons why the cluster cannot take any edit now.
    fn obstacles(&self, view: &View) -> Vec<String> {
        let old = view.members.iter().filter(|member| member.known && member.metadata.catalog.is_none());
        let old = old.map(|member| {
            let (name, version) = (lag::describe(member), &member.metadata.version);
            format!("{name} runs version {version}, which has no service catalog: upgrade it first")
        });
        // A member that has not met the cluster cannot tell what an edit would replace, or whether anyone received it.
        let is_starting = !self.has_caught_up && self.progress.not_in_force.is_none();
        let starting = "this member has not joined the cluster yet: repeat the command after `phalanx wait`";
        first(old.chain(is_starting.then(|| starting.to_owned())))
    }

    /// Returns why an older member would leave out one of the services that an edit changes, if it would.
    fn unsupported_setting(&self, view: &View, edited: &[ServiceSpec]) -> Option<String> {
        let members = view.members.iter().filter(|member| member.metadata.catalog.is_some());
        let members = members.map(|member| (member.id.0, member.address.ip(), &*member.metadata.version));
        let before: HashMap<_, _> = self.applied.services.iter().map(|one| (one.key(), one)).collect();
        unsupported_setting(edited.iter().filter(|one| before.get(&one.key()) != Some(one)), members)
    }

    /// Asks every member to pull from this one, and collects the answers of the active ones, including this one's.
    fn confirmations<D: Daemon>(
        &self,
        daemon: &Arc<D>,
    ) -> impl Future<Output = Vec<(phalanx_flow::MemberId, String, anyhow::Result<Progress>)>> + use<D> {
        let mut answers = JoinSet::new();
        for member in &self.view.borrow().members {
            let (daemon, id, name) = (Arc::clone(daemon), member.id, lag::describe(member));
            let own = (id == self.local).then(|| self.progress.clone());
            let is_awaited = own.is_some() || member.state == MemberState::Active;
            let answer = async move {
                let ask =
                    async { Ok(postcard::from_bytes(&daemon.request(id, CatalogRequest::Sync).await?)?) };
                (id, name, if let Some(own) = own { Ok(own) } else { ask.await })
            };
            if is_awaited {
                answers.spawn(answer);
            } else {
                tokio::spawn(answer);
            }
        }
        async move {
            let mut answers = answers.join_all().await;
            answers.sort_by_key(|(id, ..)| *id);
            answers
        }
    }
}

/// Describes the services that an edit puts at risk and that have connections.
async fn connections_at_risk(daemon: &Arc<impl Daemon>, at_risk: &[(ServiceSpec, Risk)]) -> Vec<String> {
    if at_risk.is_empty() {
        return Vec::new();
    }
    let keys = at_risk.iter().map(|(service, _)| service.key()).collect();
    let Some(counts) = Arc::clone(daemon).connections(keys).await else {
        let unknown = "the connections that this change would affect cannot be counted while members change or do not \
                       respond: try again";
        return vec![unknown.to_owned()];
    };
    let in_use = at_risk.iter().zip(counts).filter(|(_, count)| *count > 0);
    in_use.map(|((ServiceSpec { name, .. }, risk), count)| {
        let connections = counted(count as usize, "open connection", "open connections");
        match risk {
            Risk::Removed => format!(
                "service {name} has {connections}, which its removal would break: wait for them to end"
            ),
            Risk::Narrowed => format!(
                "service {name} has {connections}, and those on the ports that it loses would break: wait for them to end"
            ),
            Risk::BackendMoved(backend) => format!(
                "service {name} has {connections}, and those to NAT backend {backend} would break when another service \
                 takes it: first run `phalanx backend remove {name} {backend} --wait`"
            ),
            Risk::Emptied => format!(
                "service {name} has {connections} and would have no backend for new ones: add another backend first"
            ),
        }
    }).collect()
}

const fn conflict(message: String) -> EditRefusal {
    EditRefusal::Other(Refusal::Conflict(message))
}
