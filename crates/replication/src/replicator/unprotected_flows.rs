//! Tracks the owned flows that a backup has not acknowledged (unprotected flows), and acknowledgements that arrive
//! ahead of a row table switch.

use std::time::{Duration, Instant};

use phalanx_flow::{FlowKey, MemberId};

use super::inbound::version;
use super::outgoing_transfers::{Chunk, Transfer};
use super::{FlowVersion, Flows, Holders, Item, MAX_HOLDERS, Replicator, ViewInput};

/// Acknowledgements ahead of a switch are pruned when there are more than two per unprotected flow plus this many.
const AHEAD_SPARE: usize = 16_384;

/// The creation time and update counter of a record.
pub(super) type Version = (u64, u32);

/// A version of a flow's record that awaits acknowledgement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unprotected {
    pub(super) version: Version,
    /// The backups that have not acknowledged it. Empty if the flow has no backup.
    pub(super) missing: [Option<MemberId>; MAX_HOLDERS - 1],
    /// Used during a switch: the members that acknowledged this version ahead of it.
    ahead: [Option<MemberId>; MAX_HOLDERS - 1],
    /// The time when the flow became unprotected, in this version or an earlier one.
    pub(super) since: Instant,
}

impl Unprotected {
    pub(super) fn new(now: Instant, version: Version, missing: [Option<MemberId>; MAX_HOLDERS - 1]) -> Self {
        Self { version, missing, ahead: Default::default(), since: now }
    }

    fn lacks(&self, member: MemberId) -> bool {
        self.missing.contains(&Some(member))
    }
}

/// Grace period for new flows. They are normally protected within milliseconds, and a busy member always has some, so
/// they do not show whether the member is safe to lose.
pub(super) const PROTECTED_WITHIN: Duration = Duration::from_millis(250);

impl Replicator {
    /// Whether an owned flow has been unprotected for longer than the grace period of new flows.
    pub fn lacks_backups(&self, now: Instant) -> bool {
        self.unprotected.values().any(|flow| now.saturating_duration_since(flow.since) >= PROTECTED_WITHIN)
    }

    /// The peers whose acknowledgements are late. Their own records reach us late too.
    pub fn late_peers(&self, now: Instant) -> impl Iterator<Item = MemberId> {
        let is_late =
            move |(sent, _): &(Instant, _)| now.saturating_duration_since(*sent) >= PROTECTED_WITHIN;
        self.peers.iter().filter(move |(_, peer)| peer.inflight.values().any(is_late)).map(|(id, _)| *id)
    }

    /// Marks a version of an owned flow as unacknowledged by the `missing` backups.
    pub(super) fn note_unprotected(
        &mut self,
        key: FlowKey,
        version: Version,
        missing: [Option<MemberId>; MAX_HOLDERS - 1],
    ) {
        let since = self.unprotected.get(&key).map_or(self.now, |flow| flow.since);
        self.unprotected.insert(key, Unprotected::new(since, version, missing));
    }

    /// Recomputes the unprotected flows after a row table switch from the membership view `old`. A new backup may have
    /// acknowledged flows ahead of the switch, and flows still queued for it become unprotected.
    pub(super) fn review_unprotected(&mut self, flows: &mut dyn Flows, old: Option<&ViewInput>) {
        for transfer in self.peers.values_mut().filter_map(|peer| peer.transfer.as_mut()) {
            transfer.handle_switch();
        }
        let chunks = std::mem::take(&mut self.ahead_chunks);
        let of_chunks = chunks
            .iter()
            .flat_map(|(member, chunk)| chunk.records().map(|record| (*member, version(record))))
            .filter(|(member, (key, created_at, _))| {
                self.backups_of_own(key, *created_at).contains(&Some(*member))
            });
        let of_chunks: Vec<_> = of_chunks.collect();
        for (member, (key, created_at, update)) in
            std::mem::take(&mut self.ahead).into_iter().chain(of_chunks)
        {
            if let Some(flow) = self.unprotected.get_mut(&key)
                && flow.version == (created_at, update)
                && !flow.ahead.contains(&Some(member))
                && let Some(free) = flow.ahead.iter_mut().find(|ahead| ahead.is_none())
            {
                *free = Some(member);
            }
        }
        let mut unprotected = std::mem::take(&mut self.unprotected);
        unprotected.retain(|&key, flow| {
            let (created_at, _) = flow.version;
            let backups = self.backups_of_own(&key, created_at);
            let holders = old.map_or_else(Holders::default, |old| {
                old.ranking.holders(old.ranking.row_of(&key, created_at))
            });
            // A new owner or backup lacks the flow, unless it acknowledged it ahead of the switch.
            let ahead = std::mem::take(&mut flow.ahead);
            flow.missing = backups.map(|backup| {
                backup.filter(|&backup| {
                    let has_it = ahead.contains(&Some(backup)) || holders.contains(&Some(backup));
                    flow.lacks(backup) || !has_it
                })
            });
            let is_held = flow.missing.iter().all(Option::is_none) && backups.iter().any(Option::is_some);
            if is_held {
                let (created_at, update) = flow.version;
                flows.protect(&(key, created_at, update));
            }
            !is_held
        });
        self.unprotected = unprotected;
        let mut waiting = Vec::new();
        for (&id, peer) in &self.peers {
            let batches = peer.inflight.values().flat_map(|(_, items)| items);
            let sent = batches.filter_map(|item| match item {
                Item::Associate { record, cache: false } => Some(record),
                _ => None,
            });
            let records =
                sent.chain(peer.outbox.records()).chain(peer.transfer.iter().flat_map(Transfer::records));
            waiting.extend(
                records
                    .filter(|record| self.backups_of_own(&record.key, record.created_at).contains(&Some(id)))
                    .map(|record| (record.key, (record.created_at, record.update), id)),
            );
        }
        for (key, version, backup) in waiting {
            self.note_missing(key, version, backup);
        }
    }

    /// Notes an acknowledgement from `peer` if it is a backup of `row` in the pending table.
    pub(super) fn note_ahead(&mut self, row: u32, peer: MemberId, held: FlowVersion) {
        if self.unprotected.is_empty() || !self.pending_holders(row)[1..].contains(&Some(peer)) {
            return;
        }
        self.ahead.push((peer, held));
        self.prune_ahead();
    }

    /// Notes that `peer` acknowledged a whole chunk ahead of a switch. The switch determines which of its flows the
    /// peer backs up.
    pub(super) fn note_chunk_ahead(&mut self, peer: MemberId, chunk: Chunk) {
        let is_planned = self.view.as_ref().is_some_and(|view| view.pending.is_some());
        if self.unprotected.is_empty() || !is_planned || chunk.records().next().is_none() {
            return;
        }
        self.ahead_chunks.push((peer, chunk));
        self.prune_ahead();
    }

    /// The number of records acknowledged ahead of a switch that are kept in memory.
    pub(super) fn ahead_len(&self) -> usize {
        self.ahead.len() + self.ahead_chunks.iter().map(|(_, chunk)| chunk.len()).sum::<usize>()
    }

    fn prune_ahead(&mut self) {
        if self.ahead_len() <= 2 * self.unprotected.len() + AHEAD_SPARE {
            return;
        }
        // Most acknowledgements are obsolete: their flows were replicated repeatedly, or are protected by now.
        let chunks = std::mem::take(&mut self.ahead_chunks);
        let of_chunks =
            chunks.iter().flat_map(|(peer, chunk)| chunk.records().map(|record| (*peer, version(record))));
        self.ahead.extend(of_chunks);
        let unprotected = &self.unprotected;
        self.ahead.retain(|(_, (key, created_at, update))| {
            unprotected.get(key).is_some_and(|flow| flow.version == (*created_at, *update))
        });
    }

    /// Notes that `backup` lacks an owned flow and is being sent it. If the flow is already unprotected, its version is
    /// kept.
    pub(super) fn note_missing(&mut self, key: FlowKey, version: Version, backup: MemberId) {
        let flow =
            self.unprotected.entry(key).or_insert(Unprotected::new(self.now, version, Default::default()));
        if !flow.lacks(backup)
            && let Some(free) = flow.missing.iter_mut().find(|missing| missing.is_none())
        {
            *free = Some(backup);
        }
    }

    /// Notes that `peer` has this version. An owned flow becomes protected when its last backup has acknowledged it.
    pub(super) fn note_held(&mut self, flows: &mut dyn Flows, peer: MemberId, held: FlowVersion) {
        let (key, created_at, update) = held;
        let row = self.row_of(&key, created_at);
        let backups = self.backups_in_own(row);
        if !backups.contains(&Some(peer)) {
            self.note_ahead(row, peer, held);
            return;
        }
        match self.unprotected.get_mut(&key) {
            Some(flow) => {
                // A later version that waits for its own acknowledgement stays unprotected.
                if flow.version.0 != created_at || flow.version.1 > update {
                    return;
                }
                for missing in flow.missing.iter_mut().filter(|missing| **missing == Some(peer)) {
                    *missing = None;
                }
                if flow.missing.iter().any(Option::is_some) {
                    return;
                }
            }
            // The flow is protected already, or the other backup's state is unknown until the next comparison.
            None if backups.iter().flatten().count() > 1 => return,
            None => {}
        }
        self.unprotected.remove(&key);
        flows.protect(&held);
    }

    pub(super) fn forget_unprotected(&mut self, key: &FlowKey, created_at: u64) {
        if self.unprotected.get(key).is_some_and(|flow| flow.version.0 <= created_at) {
            self.unprotected.remove(key);
        }
    }
}
