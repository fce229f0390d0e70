//! The member's replica of the catalog, as the [`Coordinator`](phalanx_catalog::Coordinator) uses it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_catalog::{
    Answer, Author, Catalog, Conflict, CoordinatorHost, Origin, Peer, Presence, Pull, Pulled, Ticket,
};
use phalanx_control::peer_replies::NoReply;
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::engine::wall_ms;
use phalanx_membership::{ClusterView, MemberState, MemberView};
use phalanx_status::{ChangeLevel, Code, EventKind, Severity, Subject, condition, named};
use serde::de::DeserializeOwned;
use tokio::task::block_in_place;

use super::{CatalogDriver, Daemon};
use crate::applied::{Applied, name_in};
use crate::catalog_store::Unstored;
use crate::protocol::CatalogRequest;
use crate::{difference, history};

/// One change adds at most this many entries to the member's list of recent changes, which is short.
const LISTED_CHANGES: usize = 10;

/// A changed service, and the author of its latest record.
pub(super) type Change = (phalanx_admin::ServiceChange, Option<Author>);

/// The driver's state, with the running daemon.
pub(super) struct Replica<D> {
    pub(super) state: CatalogDriver,
    pub(super) daemon: Arc<D>,
}

impl<D: Daemon> Replica<D> {
    pub(super) fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.state.view.borrow())
    }

    /// Makes `new` the member's catalog, and returns when it is in force, or that has failed.
    pub(super) async fn replace(&mut self, new: Applied, changes: &[Change]) {
        self.state.applied = Arc::new(new);
        self.install_and_store().await;
        self.log(changes, false);
    }

    /// Puts the services in force, unless they already are.
    pub(super) async fn install(&self, applied: &Applied) -> Result<(), String> {
        if self.daemon.configured().applied == applied.services {
            return Ok(());
        }
        self.daemon.install(Arc::clone(&applied.services)).await
    }

    pub(super) async fn install_and_store(&mut self) {
        self.state.progress.not_in_force = self.install(&self.state.applied).await.err();
        self.store();
        let failure = self.state.progress.not_in_force.as_ref().map(|error| {
            let (severity, instead) = if self.daemon.configured().applied.is_empty() {
                (Severity::NotReady, "this member has none")
            } else {
                (Severity::Warning, "the previous ones stay")
            };
            let detail = format!("the applied services cannot be put in force, so {instead}: {error}");
            condition!(Code::CatalogLags, severity, "cannot install the catalog", detail).at_once()
        });
        self.state.install_reporter.report(Instant::now(), failure);
        self.state.publish();
    }

    pub(super) fn store(&self) {
        let CatalogDriver { store, applied, snapshots, is_renamed, has_caught_up, .. } = &self.state;
        // The name in the files is the only sign that a catalog without a stamp may be another cluster's.
        let keeps_name = *is_renamed && !*has_caught_up;
        if applied.catalog.latest_ms() > 0 && !keeps_name {
            store.save(Unstored { applied: Arc::clone(applied), snapshots: *snapshots });
        }
    }

    /// Sends a request to several members at once, and returns their replies in the same order.
    pub(super) async fn ask_all<T: DeserializeOwned>(
        &self,
        members: &[u32],
        request: &CatalogRequest,
    ) -> Vec<Result<T, NoReply>> {
        let mut received: HashMap<_, _> = self
            .daemon
            .ask_all(members.iter().copied().map(MemberId).collect(), request.clone())
            .await
            .into_iter()
            .collect();
        let received = members
            .iter()
            .map(|id| received.remove(&MemberId(*id)).unwrap_or(Err(NoReply::Silent(String::new()))));
        let decode = |bytes: Vec<u8>| {
            postcard::from_bytes(&bytes)
                .map_err(|error| NoReply::Silent(format!("its reply is invalid: {error}")))
        };
        block_in_place(|| received.map(|reply| decode(reply?)).collect())
    }

    /// Logs each changed service with its author. The changes that a starting member receives did not happen now, so they
    /// are one event.
    fn log(&self, changes: &[Change], are_earlier: bool) {
        if are_earlier && !changes.is_empty() {
            let count = phalanx_config::counted(changes.len(), "service", "services");
            let text =
                format!("this member has received earlier changes of {count}; `phalanx history` lists them");
            self.state.problems.history().add(
                EventKind::Catalog,
                ChangeLevel::Info,
                Subject::default(),
                &text,
            );
        }
        for (index, (change, author)) in changes.iter().enumerate() {
            let (service, verb) = (&change.service, difference::verb(change.kind));
            let origin = author.as_ref().map(|author| tracing::field::display(author.member));
            let name = author.as_ref().map(|author| author.name.as_str());
            let detail = difference::summary(change);
            tracing::info!(service, change = verb, detail, author = name, origin, "service changed");
            let by = author
                .as_ref()
                .map(|author| format!(" by {} on member {}", author.name, named(author.member)));
            let entry = match index {
                _ if are_earlier => continue,
                ..LISTED_CHANGES => format!("service {service} {verb}{}: {detail}", by.unwrap_or_default()),
                LISTED_CHANGES => format!("further services changed: {}; see the log", changes.len() - index),
                _ => continue,
            };
            self.state.problems.history().add(
                EventKind::Catalog,
                ChangeLevel::Info,
                Subject::service(&change.service),
                &entry,
            );
        }
    }

    fn log_conflicts(&self, catalog: &Catalog, conflicts: &[Conflict]) {
        for (index, conflict @ Conflict { loser: (_, loser), winner: (_, winner), .. }) in
            conflicts.iter().enumerate()
        {
            let detail = history::describe(catalog, conflict);
            tracing::warn!(
                service = name_in(&conflict.settings),
                // A released log field, which is now always absent.
                backend = None::<&str>,
                author = loser.name,
                origin = %loser.member,
                winner = winner.name,
                detail,
                "catalog change overwritten"
            );
            if index < LISTED_CHANGES {
                self.state.problems.history().add(
                    EventKind::Catalog,
                    ChangeLevel::Warning,
                    Subject::default(),
                    &detail,
                );
            }
        }
    }
}

/// See [`CoordinatorHost::peers`].
pub(crate) fn peers(view: &ClusterView, local: MemberId) -> Vec<Peer> {
    let peer = |member: &MemberView| {
        Some(Peer {
            id: member.id.0,
            is_active: is_active(member),
            is_alive: member.liveness == Liveness::Alive,
            is_remote: view.is_remote(member.id),
            digest: member.metadata.catalog?.digest,
        })
    };
    view.members.iter().filter(|member| member.id != local).filter_map(peer).collect()
}

/// See [`CoordinatorHost::presence`]. A member joins its own site, whatever the others do.
pub(crate) fn presence(view: &ClusterView, local: MemberId) -> Presence {
    if view.get(local).is_some_and(is_active) {
        Presence::Active
    } else if view.sharing_rows_with(local).any(is_active) {
        Presence::Joining
    } else {
        Presence::Searching
    }
}

fn is_active(member: &MemberView) -> bool {
    member.known && member.state != MemberState::Joining
}

impl<D: Daemon> CoordinatorHost for Replica<D> {
    fn catalog(&self) -> &Catalog {
        &self.state.applied.catalog
    }

    fn origin(&self) -> Origin {
        self.state.origin()
    }

    fn is_in_force(&self) -> bool {
        self.state.progress.not_in_force.is_none()
    }

    fn peers(&self) -> Vec<Peer> {
        peers(&self.view(), self.state.local)
    }

    fn presence(&self) -> Presence {
        presence(&self.view(), self.state.local)
    }

    fn wall_ms(&self) -> u64 {
        wall_ms()
    }

    fn set_ticket(&mut self, ticket: Option<Ticket>) {
        // The gossiped summary stays the same, so nobody is woken.
        self.state.published.send_if_modified(|published| {
            published.ticket = ticket;
            false
        });
    }

    async fn fetch(&mut self, peers: &[u32], pull: &Pull) -> Vec<Result<Answer, String>> {
        let answers = self.ask_all::<Answer>(peers, &CatalogRequest::Fetch(pull.clone())).await;
        let failed = |peer: u32, error: String| {
            tracing::debug!(peer, error, "cannot pull the catalog");
            error
        };
        peers
            .iter()
            .zip(answers)
            .map(|(peer, answer)| answer.map_err(|why| failed(*peer, why.to_string())))
            .collect()
    }

    async fn commit(&mut self, catalog: Catalog, pulled: Pulled) {
        self.state.snapshots += u64::from(pulled.has_snapshot);
        let (applied, changes) = block_in_place(|| {
            let changes = difference::between(&self.state.applied.catalog, &catalog);
            self.log_conflicts(&catalog, &pulled.conflicts);
            (Applied::new(catalog, Some(&self.state.applied)), changes)
        });
        if self.state.has_caught_up {
            self.replace(applied, &changes).await;
        } else {
            self.replace(applied, &[]).await;
            self.log(&changes, true);
        }
    }

    async fn sleep(&mut self, time: Duration) {
        tokio::time::sleep(time).await;
    }
}
