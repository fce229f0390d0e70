//! Carries out an operator's edit, and waits until the other members have it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use phalanx_admin::{
    ChangeKind, Edit, EditRefusal, EditRequest, EditResult, Refusal, Tagged, Usage, rough_duration,
};
use phalanx_catalog::{Catalog, Coordinator, CoordinatorHost as _, Denied, Turn, WrongClock};
use phalanx_config::{ServiceSpec, System, Validator, counted, first, unsupported_setting};
use phalanx_control::peer_replies::NoReply;
use phalanx_flow::MemberId;
use phalanx_forwarder::engine::wall_ms;
use phalanx_membership::{ClusterView, MemberState};
use phalanx_status::named;
use tokio::task::block_in_place;

use super::replica::{Change, Replica};
use super::{AddressFindings, Daemon};
use crate::applied::identity;
use crate::configured::Configured;
use crate::edit::{Edited, Editor, Risk};
use crate::handle::EditReply;
use crate::lag::{Confirmation, Expected};
use crate::protocol::{CatalogRequest, Progress};
use crate::surprises::{Surprises, Surroundings};
use crate::{allowed_vips, difference, lag};

/// See the fields of [`Edited`].
struct Written {
    stated: BTreeSet<String>,
    affected_sites: Option<BTreeSet<String>>,
}

impl<D: Daemon> Replica<D> {
    pub(super) async fn edit(
        &mut self,
        coordinator: &mut Coordinator,
        request: EditRequest,
        reply: EditReply,
    ) {
        if reply.is_closed() {
            return;
        }
        // The probe precedes the turn, so that other members' edits do not wait for it.
        let addresses = self.check_addresses(&request).await;
        // A member that stays silent may have left the view by the end of the turn.
        let asked = self.view();
        let turn = match request.dry_run {
            true => coordinator.refresh(self).await,
            false => coordinator.take_turn(self, self.state.local.0).await,
        };
        let turn = match turn {
            Ok(turn) => turn,
            Err(denied) => return drop(reply.send(Err(conflict(explain(&denied))))),
        };
        let result = self.edit_in_turn(coordinator, &turn, &request, addresses, &reply).await;
        self.set_ticket(None);
        match result {
            Ok((mut result, Written { stated, affected_sites })) if !request.dry_run => {
                let unaffected = asked.remote().filter(|member| {
                    affected_sites.as_ref().is_some_and(|sites| !sites.contains(&member.metadata.site))
                });
                let unaffected = unaffected.map(|member| (member.id, member.metadata.site.clone())).collect();
                let is_apply = matches!(request.edit, Edit::Apply { .. } | Edit::PutService { .. });
                let services = self.state.applied.services.iter();
                let stated_services = services.filter(|service| stated.contains(&identity(service)));
                let vips = stated_services.map(|service| service.address).collect();
                let daemon = Arc::clone(&self.daemon);
                let expected = Expected { stated, unaffected };
                // The driver goes on meanwhile, because a peer may be waiting for it in the same way.
                let confirmations = self.confirmations();
                tokio::spawn(async move {
                    lag::report(&mut result.value, &expected, &turn.silent, confirmations.await);
                    // The peers have the change now, so none resumes a service as it was before.
                    if is_apply {
                        result.value.notes.extend(daemon.resume(vips).await);
                    }
                    let _ = reply.send(Ok(result));
                });
            }
            result => drop(reply.send(result.map(|(result, _)| result))),
        }
    }

    async fn edit_in_turn(
        &mut self,
        coordinator: &Coordinator,
        turn: &Turn,
        request: &EditRequest,
        addresses: AddressFindings,
        reply: &EditReply,
    ) -> Result<(Tagged<EditResult>, Written), EditRefusal> {
        let view = self.view();
        let Edited { mut applied, version, target, stated, at_risk, affected_sites, restated, mut warnings } =
            block_in_place(|| self.validate(&view, turn, request))?;
        let changes = block_in_place(|| difference::between(&self.state.applied.catalog, &applied.catalog));

        let mut obstacles = self.obstacles(coordinator);
        obstacles.extend(self.unsupported_setting(&view, &applied.services));
        let unfit = phalanx_config::conflict_with_rows(self.daemon.configured().rows, &applied.services);
        let file = self.daemon.file();
        let unfit =
            unfit.or_else(|| file.site_rules().conflict(file.services.iter().chain(&*applied.services)));
        obstacles.extend(unfit.map(|(_, message)| message));
        let before = &self.state.applied.services;
        let members = view.members.iter().map(|member| member.address.ip());
        let hosts = file.shared_hosts().with_peers(members).with_own(block_in_place(System::own_addresses));
        let in_file = file.services.iter();
        obstacles
            .extend(hosts.new_conflict(in_file.clone().chain(&**before), in_file.chain(&*applied.services)));
        let forbidden = allowed_vips::violations(&self.daemon.file().admin, before, &applied.services);
        obstacles.extend(first(forbidden.into_iter()));
        let is_changed =
            |service: &&ServiceSpec| changes.iter().any(|(change, _)| change.service == service.name);
        let notes =
            applied.services.iter().filter(is_changed).filter_map(ServiceSpec::describe_source_capacity);
        let mut notes = first(addresses.note.into_iter().chain(notes));
        if !restated.is_empty() && (!turn.silent.is_empty() || self.daemon.has_lost_member()) {
            notes.push(format!(
                "a member is lost or silent, so these unchanged services are written again, which replaces any change that it \
                 has accepted meanwhile: {}",
                first::<String>(restated.into_iter()).join(", ")
            ));
        }
        let sites = self.state.sites.iter().map(String::as_str).collect();
        let changed = applied.services.iter().filter(is_changed);
        let of_sites = changed.flat_map(|service| file.site_rules().warnings(service, Some(&sites)));
        warnings.extend(first(of_sites.map(Into::into)));
        let of_hosts =
            applied.services.iter().filter(is_changed).filter_map(|service| hosts.warning(service));
        warnings.extend(first(of_hosts.map(Into::into)));
        obstacles.extend(self.objections(&view, &applied.catalog, &changes).await);
        let is_forcible = obstacles.is_empty();
        let surprises = block_in_place(|| self.surprises(&applied.services));
        warnings.extend(first(surprises.warnings.into_iter().map(Into::into)));
        let known: std::collections::HashSet<_> =
            self.daemon.configured().services.iter().map(ServiceSpec::key).collect();
        let added =
            applied.services.iter().filter(is_changed).filter(|service| !known.contains(&service.key()));
        let closed_ports = self.daemon.closed_port_warnings(added.cloned().collect()).await;
        warnings.extend(first(closed_ports.into_iter().map(Into::into)));
        let risks = if request.force {
            Vec::new()
        } else {
            [surprises.risks, connections_at_risk(&self.daemon, &at_risk).await].concat()
        };
        obstacles.extend(first(risks.iter().map(|risk| format!("{risk}, or use --force"))));
        let mut conflicts = first(addresses.conflicts.into_iter());
        // A rollback must work in an emergency, and its addresses were accepted once.
        if request.force || request.take_addresses || matches!(request.edit, Edit::Rollback { .. }) {
            warnings.extend(conflicts.drain(..).map(|conflict| format!("{conflict}, which loses it").into()));
        } else if !conflicts.is_empty() {
            let advice =
                "choose spare addresses, or use --take-addresses or --force to take these from their hosts";
            obstacles.push(format!("{}: {advice}", conflicts.join("; ")));
        }
        warnings.extend(first(addresses.warnings.into_iter().map(Into::into)));
        if request.dry_run {
            warnings.extend(
                obstacles.iter().map(|obstacle| format!("this change would be refused: {obstacle}").into()),
            );
        } else if !obstacles.is_empty() {
            let message = obstacles.join("; ");
            return Err(EditRefusal::Other(if is_forcible {
                Refusal::Forcible {
                    reason: [first(risks.into_iter()), conflicts].concat().join("; "),
                    message,
                }
            } else {
                Refusal::Conflict(message)
            }));
        } else if reply.is_closed() {
            // The client takes the edit for failed, and may have made another since.
            return Err(conflict("the client has given up".to_owned()));
        } else if version.is_some() {
            let installed = self.install(&applied).await;
            installed
                .map_err(|error| conflict(format!("this member cannot put the change in force: {error}")))?;
            applied.catalog.expire(wall_ms());
            self.replace(applied, &changes).await;
        } else if self.state.progress.has_failure() {
            self.install_and_store().await;
        }

        let current = &self.state.applied;
        let etag = target.map_or_else(|| Some(current.etag()), |target| current.etag_of(&target));
        let changed = !changes.is_empty();
        let mut value = EditResult {
            dry_run: request.dry_run,
            changed,
            revision: version.filter(|_| changed && !request.dry_run).map(|version| version.revision_id()),
            changes: changes.into_iter().map(|(change, _)| change).collect(),
            notes,
            ..EditResult::default()
        };
        warnings.into_iter().for_each(|warning| value.warn(warning));
        Ok((Tagged { value, etag }, Written { stated, affected_sites }))
    }

    fn surprises(&self, edited: &[ServiceSpec]) -> Surprises {
        let surroundings = Surroundings { now: Instant::now(), overrides: &self.daemon.overrides() };
        surroundings.surprises(&self.state.applied.services, edited)
    }

    /// Checks the addresses that an edit adds. Nothing is sent for those that the API may not use.
    async fn check_addresses(&self, request: &EditRequest) -> AddressFindings {
        if !matches!(request.edit, Edit::Apply { .. } | Edit::PutService { .. } | Edit::Rollback { .. }) {
            return AddressFindings::default();
        }
        let configured = self.daemon.configured();
        let services =
            block_in_place(|| self.editor(&configured, Validator::default()).wanted_services(request));
        if !allowed_vips::violations(&self.daemon.file().admin, &self.state.applied.services, &services)
            .is_empty()
        {
            return AddressFindings::default();
        }
        self.daemon.check_addresses(services).await
    }

    fn validate(
        &self,
        view: &ClusterView,
        turn: &Turn,
        request: &EditRequest,
    ) -> Result<Edited, EditRefusal> {
        let state = &self.state;
        let host = System::default();
        let members = view.members.iter().map(|member| member.address.ip());
        let others: Vec<_> =
            members.chain(state.seeds.iter().copied()).filter(|other| *other != state.address).collect();
        let configured = self.daemon.configured();
        let local_site = configured.has_local_sites().then(|| configured.site.clone());
        let validator =
            Validator { member: Some(state.address), others, local_site, environment: Some(&host) };
        let has_absent_member = state.has_met_none()
            || !turn.silent.is_empty()
            || state.met.iter().any(|id| view.get(*id).is_none());
        let answering =
            view.members.iter().filter(|member| turn.silent.iter().all(|(id, _)| *id != member.id.0));
        let sites = answering.map(|member| &member.metadata.site).chain([&configured.site]);
        let reachable_sites = sites.cloned().collect();
        Editor { has_absent_member, reachable_sites, ..self.editor(&configured, validator) }.edit(request)
    }

    fn editor<'a>(&'a self, configured: &'a Configured, validator: Validator<'a>) -> Editor<'a> {
        let state = &self.state;
        Editor {
            applied: &state.applied,
            file: configured.file_services(),
            kubernetes: configured.kubernetes_services(),
            validator,
            forwarder: state.forwarder,
            member: state.local.0,
            wall_ms: wall_ms(),
            stamp: state.stamp,
            has_absent_member: false,
            reachable_sites: BTreeSet::new(),
            local_sites: if self.daemon.file().has_local_sites() {
                state
                    .sites
                    .iter()
                    .chain([&configured.site])
                    .cloned()
                    .collect::<BTreeSet<_>>()
                    .into_iter()
                    .collect()
            } else {
                Vec::new()
            },
            has_remote_seeds: !self.daemon.file().member.remote_seeds.is_empty(),
        }
    }

    /// Lists the reasons why the cluster cannot take any edit now.
    fn obstacles(&self, coordinator: &Coordinator) -> Vec<String> {
        // A member that has not met the cluster cannot tell what an edit would replace, or whether anyone received it.
        let is_starting = !coordinator.has_caught_up() && self.is_in_force();
        let starting = "this member has not joined the cluster yet: repeat the command after `phalanx wait`";
        // An edit would stamp the catalog as this cluster's own.
        let is_foreign = !coordinator.foreign_peers().is_empty()
            && (self.origin() == phalanx_catalog::Origin::Foreign
                || self
                    .peers()
                    .iter()
                    .any(|peer| peer.is_active && coordinator.foreign_peers().contains(&peer.id)));
        let foreign = "the members have the catalogs of different clusters: see `phalanx status`";
        let reasons = [(is_starting, starting), (is_foreign, foreign)];
        reasons.into_iter().filter(|(applies, _)| *applies).map(|(_, why)| why.to_owned()).collect()
    }

    /// Asks the peers whether they can hold a catalog that has grown. One that does not answer lags later, if it cannot.
    async fn objections(&self, view: &ClusterView, edited: &Catalog, changes: &[Change]) -> Vec<String> {
        let grows = |(change, _): &Change| {
            change.kind == ChangeKind::Added
                || change.backends.iter().any(|backend| backend.kind == ChangeKind::Added)
        };
        if !changes.iter().any(grows) {
            return Vec::new();
        }
        let peers: Vec<u32> =
            self.peers().iter().filter(|peer| peer.is_active && peer.is_alive).map(|peer| peer.id).collect();
        let request = CatalogRequest::Check(edited.answer(&self.state.applied.catalog.pull()));
        let replies = peers.iter().zip(self.ask_all::<Option<String>>(&peers, &request).await);
        first(replies.filter_map(|(id, reply)| {
            Some(format!(
                "{} could not hold the result: {}",
                lag::describe(view.get(MemberId(*id))?),
                reply.ok()??
            ))
        }))
    }

    /// Returns why a member of the previous release would leave out one of the services that an edit changes, if it would.
    fn unsupported_setting(&self, view: &ClusterView, edited: &[ServiceSpec]) -> Option<String> {
        let members = view.members.iter();
        let members =
            members.map(|member| (named(member.id), member.address.ip(), &*member.metadata.version));
        let before: HashMap<_, _> = self.state.applied.services.iter().map(|one| (one.key(), one)).collect();
        unsupported_setting(edited.iter().filter(|one| before.get(&one.key()) != Some(one)), members)
    }

    /// Asks every member to pull from this one, and collects the answers of the active ones, including this one's.
    fn confirmations(&self) -> impl Future<Output = Vec<Confirmation>> + use<D> {
        let view = self.view();
        let local = self.state.local;
        let progress = self.state.progress_when_stored();
        let left_out = self.daemon.configured().left_out.clone();
        let peers = |is_active: bool| {
            let others = view.members.iter().filter(|member| member.id != local);
            others
                .filter(|member| (member.state == MemberState::Active) == is_active)
                .map(|member| member.id)
                .collect::<Vec<_>>()
        };
        let [awaited, others] = [true, false].map(peers);
        let daemon = Arc::clone(&self.daemon);
        tokio::spawn(async move { daemon.ask_all(others, CatalogRequest::Sync).await });
        let daemon = Arc::clone(&self.daemon);
        async move {
            let decode = |reply: Vec<u8>| {
                Progress::decode(&reply)
                    .map_err(|error| NoReply::Silent(format!("its reply is invalid: {error}")))
            };
            let (replies, progress) = tokio::join!(daemon.ask_all(awaited, CatalogRequest::Sync), progress);
            let answers = replies
                .into_iter()
                .map(|(id, reply)| (id, reply.and_then(decode)))
                .chain([(local, Ok((progress, left_out)))]);
            let confirm =
                |(id, answer)| Some(Confirmation { id, name: lag::describe(view.get(id)?), answer });
            let mut answers: Vec<_> = answers.filter_map(confirm).collect();
            answers.sort_by_key(|one| one.id);
            answers
        }
    }
}

fn explain(denied: &Denied) -> String {
    match denied {
        Denied::Busy(member) => {
            format!(
                "member {member} has been making another change for a minute; nothing was changed: try again",
                member = named(member)
            )
        }
        Denied::Clock(WrongClock { peer, ahead_ms }) => format!(
            "this member's clock is {} {} that of member {peer}; nothing was changed: correct the clock, or use another member",
            rough_duration(ahead_ms.unsigned_abs()),
            if *ahead_ms > 0 { "ahead of" } else { "behind" },
            peer = named(peer)
        ),
    }
}

/// Describes the services that an edit puts at risk and that have connections.
async fn connections_at_risk(daemon: &Arc<impl Daemon>, at_risk: &[(ServiceSpec, Risk)]) -> Vec<String> {
    if at_risk.is_empty() {
        return Vec::new();
    }
    let keys = at_risk.iter().map(|(service, _)| service.key()).collect();
    let Some(usages) = Arc::clone(daemon).usage(keys).await else {
        let unknown = "the connections that this change would affect cannot be counted while members change or do not \
                       respond: try again";
        return vec![unknown.to_owned()];
    };
    // Refused SYNs stay half-open, and must not keep a broken service from being replaced.
    let open = |usage: &Usage| usage.active + usage.finishing + usage.dormant;
    let has_recent_clients = |usage: &Usage| match usage.handshakes {
        Some(handshakes) => handshakes.completed > 0,
        None => usage.rates.packets_per_second > 0.0,
    };
    let in_use = at_risk.iter().zip(usages).filter(|((_, risk), usage)| {
        open(usage) > 0 || *risk == Risk::RemovedByOtherSite && has_recent_clients(usage)
    });
    in_use.map(|((ServiceSpec { name, sites, .. }, risk), usage)| {
        let mut connections = counted(open(&usage) as usize, "open connection", "open connections");
        // `phalanx connections` does not list these, and they may last for a day.
        if usage.dormant > 0 {
            connections = format!("{connections} ({} dormant)", usage.dormant);
        }
        match risk {
            Risk::Removed => format!(
                "service {name} has {connections}, which its removal would break: wait for them to end"
            ),
            Risk::RemovedByOtherSite => format!(
                "this would remove service {name} of site {}, which has had clients in the last minute: give each site's \
                 services names of their own, and prune with --site",
                sites.join(", ")
            ),
            Risk::Narrowed => format!(
                "service {name} has {connections}, and those on the ports that it loses would break: wait for them to end"
            ),
            Risk::BackendMoved(backend) => format!(
                "service {name} has {connections}, and those to NAT backend {backend} would break when another service \
                 takes it: first run `phalanx backend remove {name} {backend} --wait`"
            ),
            Risk::SourceChanged => format!(
                "service {name} has {connections}, and those with source NAT would break when its source changes: wait for \
                 them to end"
            ),
            Risk::SiteRemoved => format!(
                "service {name} has {connections}, and those at the site that it loses would break: wait for them to end"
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
