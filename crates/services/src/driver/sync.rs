//! Pulls changes from the peers.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use phalanx_catalog::{Catalog, Delta, Merged, Overwritten, Pull};
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::engine::wall_ms;
use phalanx_membership::{CatalogSummary, MemberState, MemberView, View};
use phalanx_status::ChangeLevel;
use tokio::sync::oneshot;
use tokio::task::block_in_place;

use super::{COMPARE_AFTER, CatalogDriver, Daemon, HISTORY_ENTRIES};
use crate::applied::{Applied, name_in};
use crate::difference;
use crate::protocol::{CatalogRequest, Progress};

/// The delay before a joining member pulls again, usually because its connections were not open yet.
const RECONNECT_WAIT: Duration = Duration::from_millis(20);

impl CatalogDriver {
    /// Pulls from one peer whose digest differs. Returns the delay until the next pull, or `None` if none was due.
    pub(super) async fn pull_from_next(&mut self, daemon: &impl Daemon) -> Option<Duration> {
        let peers = digests(self.peers(&self.view.borrow()));
        let peer = self.schedule.poll_peer(self.applied.catalog.digest(), &peers);
        let mut delay = None;
        if let Some(&(peer, digest)) = peers.iter().find(|(id, _)| Some(*id) == peer) {
            let result = self.pull(daemon, MemberId(peer)).await;
            delay = Some(if result.is_ok() { Duration::ZERO } else { COMPARE_AFTER });
            match result {
                Ok(()) => self.schedule.handle_pulled(peer, digest, self.applied.catalog.digest()),
                Err(error) => tracing::debug!(peer, error = format!("{error:#}"), "cannot pull the catalog"),
            }
        }
        delay
    }

    /// Pulls from the peer with the latest write, if this member lacks it, so that an edit starts from that state.
    pub(super) async fn pull_latest(&mut self, daemon: &impl Daemon) {
        let view = Arc::clone(&self.view.borrow());
        let ahead =
            self.peers(&view).filter(|(_, summary)| summary.latest_ms > self.applied.catalog.latest_ms());
        if let Some((peer, _)) = ahead.max_by_key(|(_, summary)| summary.latest_ms) {
            // An unreachable peer must not prevent the edit.
            let _ = self.pull(daemon, peer.id).await;
        }
    }

    /// Answers [`CatalogRequest::Sync`].
    pub(super) async fn answer_sync(
        &mut self,
        daemon: &impl Daemon,
        from: MemberId,
        reply: oneshot::Sender<Vec<u8>>,
    ) {
        let progress = match self.pull(daemon, from).await {
            Ok(()) => self.progress.clone(),
            Err(error) => Progress { not_in_force: Some(format!("{error:#}")), ..self.progress.clone() },
        };
        // Without a reply, the peer reports this member as lagging.
        let _ = postcard::to_stdvec(&progress).map(|bytes| reply.send(bytes));
    }

    /// Lets a joining member go on once it has the active members' catalog in force. Until then it would drop the
    /// connections of the services that it lacks. Returns the delay until the next attempt if no active member
    /// could be asked.
    ///
    /// It always pulls from one of them, because their gossiped digests may be older than the last change.
    pub(super) async fn catch_up(&mut self, daemon: &impl Daemon) -> Option<Duration> {
        let view = Arc::clone(&self.view.borrow());
        let is_active = |member: &MemberView| member.known && member.state != MemberState::Joining;
        if self.has_caught_up || !view.members.iter().any(is_active) {
            return None;
        }
        let has_source =
            view.members.iter().any(|member| is_active(member) && member.metadata.catalog.is_some());
        let mut sources: Vec<_> = self.peers(&view).filter(|(member, _)| is_active(member)).collect();
        let active = digests(sources.iter().copied());
        if has_source && !view.get(self.local).is_some_and(is_active) {
            sources.sort_by_key(|(_, summary)| Reverse(summary.latest_ms));
            for (source, _) in sources {
                self.has_pulled = self.has_pulled || self.pull(daemon, source.id).await.is_ok();
            }
            if !self.has_pulled {
                return Some(RECONNECT_WAIT);
            }
        }
        if self.progress.not_in_force.is_some()
            || !self.schedule.has_caught_up(self.applied.catalog.digest(), &active)
        {
            return None;
        }
        self.has_caught_up = true;
        self.publish();
        None
    }

    /// Iterates over the reachable peers that have a catalog.
    fn peers<'a>(&self, view: &'a View) -> impl Iterator<Item = (&'a MemberView, CatalogSummary)> + use<'a> {
        let local = self.local;
        let alive = view
            .members
            .iter()
            .filter(move |member| member.id != local && member.liveness == Liveness::Alive);
        alive.filter_map(|member| Some((member, member.metadata.catalog?)))
    }

    async fn pull(&mut self, daemon: &impl Daemon, peer: MemberId) -> anyhow::Result<()> {
        let mut catalog = self.applied.catalog.clone();
        let pull = catalog.pull();
        let Merged { overwritten, needs_snapshot } = merge_from(daemon, peer, pull, &mut catalog).await?;
        if needs_snapshot {
            merge_from(daemon, peer, Pull::SNAPSHOT, &mut catalog).await?;
        }
        if catalog.digest() == self.applied.catalog.digest() {
            return Ok(());
        }
        let (applied, changes) = block_in_place(|| {
            let changes = difference::between(&self.applied.catalog, &catalog);
            self.log_overwritten(&catalog, &overwritten);
            catalog.expire(wall_ms());
            (Applied::new(catalog, Some(&self.applied)), changes)
        });
        self.commit(daemon, applied, &changes).await;
        Ok(())
    }

    fn log_overwritten(&self, catalog: &Catalog, overwritten: &[Overwritten]) {
        for (index, Overwritten { key, loser, winner }) in overwritten.iter().enumerate() {
            let settings = [catalog, &self.applied.catalog]
                .into_iter()
                .find_map(|one| one.service(&key.service)?.settings());
            let service = settings.map_or_else(|| key.service.clone(), name_in);
            let what =
                key.backend.as_ref().map(|backend| format!("backend {backend} of ")).unwrap_or_default();
            let detail = format!(
                "the change to {what}service {service} by {} on member {} was overwritten by a concurrent change that \
                 {} made on member {}; the lost change was: {}",
                loser.author.name,
                loser.author.member,
                winner.author.name,
                winner.author.member,
                loser.value.as_deref().unwrap_or("remove it"),
            );
            tracing::warn!(
                service,
                backend = key.backend,
                author = loser.author.name,
                origin = %loser.author.member,
                winner = winner.author.name,
                detail,
                "catalog change overwritten"
            );
            if index < HISTORY_ENTRIES {
                self.notices.history().add(ChangeLevel::Warning, &detail);
            }
        }
    }
}

async fn merge_from(
    daemon: &impl Daemon,
    peer: MemberId,
    pull: Pull,
    catalog: &mut Catalog,
) -> anyhow::Result<Merged> {
    let answer = daemon.request(peer, CatalogRequest::Pull(pull)).await?;
    block_in_place(|| Ok(catalog.merge(postcard::from_bytes::<Delta>(&answer)?)))
}

fn digests<'a>(peers: impl Iterator<Item = (&'a MemberView, CatalogSummary)>) -> Vec<(u32, u64)> {
    peers.map(|(member, summary)| (member.id.0, summary.digest)).collect()
}
