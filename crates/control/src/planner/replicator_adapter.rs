//! Tells the replicator who holds each row, before and after a change of the row table.
//!
//! A transfer looks that up several times for each record, so the holders are copied into a compact table.

use std::collections::BTreeSet;
use std::sync::Arc;

use phalanx_flow::entry::SITES;
use phalanx_flow::row_table::{RowTable, SiteRule};
use phalanx_flow::{FlowKey, FlowSeed, MemberId, MemberSlot, Row, flow_hash};
use phalanx_replication::{Ahead, Holders, MAX_HOLDERS, Ranking, RowTableChange, Survivors};

/// A row table that implements [`Ranking`].
#[derive(Clone)]
pub struct TableRanking {
    /// The underlying row table.
    pub table: Arc<RowTable>,
    seed: FlowSeed,
    /// Each row's holders (owner and backups), as indexes into `ids`. With 65,536 rows this fits in the
    /// CPU's L2 cache, which `table` does not. A transfer reads it several times for each of a million records.
    pub(super) holders: Box<[[u16; MAX_HOLDERS]]>,
    pub(super) ids: Box<[MemberId]>,
}

/// Stands for "no member" where a row has fewer members than positions. No cluster has this many members.
const NO_MEMBER: u16 = u16::MAX;

impl TableRanking {
    pub(super) fn new(table: Arc<RowTable>, seed: FlowSeed, backups: usize) -> Self {
        let ids: Box<[MemberId]> = table.members().iter().map(|member| member.id).collect();
        let index = |id: MemberId| {
            ids.binary_search(&id).ok().and_then(|index| u16::try_from(index).ok()).unwrap_or(NO_MEMBER)
        };
        let holders = (0..table.row_count() as u32).map(|row| {
            let mut ranked = table.ranking(row);
            // A row ranks three members, but only the owner and the configured number of backups hold it.
            if let Some(others) = ranked.get_mut(backups + 1..) {
                others.fill(None);
            }
            ranked.map(|id| id.map_or(NO_MEMBER, index))
        });
        Self { holders: holders.collect(), table, seed, ids }
    }

    /// The rows that can have flows. If rows belong to sites, these are the rows of sites that have
    /// members.
    pub fn used_rows(&self) -> impl Iterator<Item = u32> {
        let by_site = self.is_by_site();
        let sites: BTreeSet<u32> = self.table.members().iter().map(|member| member.site).collect();
        (0..self.row_count()).filter(move |row| !by_site || sites.contains(&(row & SITES)))
    }

    /// The rows in the forwarder's format. Rows of sites have no second backup, because it does not
    /// receive all updates that the first one does.
    pub(super) fn to_rows(&self, slot_of: impl Fn(MemberId) -> MemberSlot) -> Arc<[Row]> {
        let mut rows = self.table.to_rows(slot_of);
        for (row, [.., third]) in rows.iter_mut().zip(&self.holders) {
            if *third != NO_MEMBER && !self.is_by_site() {
                row.flags |= Row::HAS_SECOND_BACKUP;
            }
        }
        rows.into()
    }

    /// Whether `member` is an owner or backup of `row`.
    pub(super) fn is_holder(&self, member: MemberId, row: u32) -> bool {
        let is_member = |index: &u16| self.ids.get(usize::from(*index)) == Some(&member);
        self.holders.get(row as usize).is_some_and(|indexes| indexes.iter().any(is_member))
    }
}

impl Ranking for TableRanking {
    fn row_of(&self, key: &FlowKey, created_at: u64) -> u32 {
        self.table.row_function().row_of(key, flow_hash(self.seed, key), created_at as u8)
    }

    fn holders(&self, row: u32) -> Holders {
        let Some(indexes) = self.holders.get(row as usize) else { return Holders::default() };
        indexes.map(|index| self.ids.get(usize::from(index)).copied())
    }

    fn row_count(&self) -> u32 {
        self.table.row_count() as u32
    }

    fn is_by_site(&self) -> bool {
        self.table.site_rule() == SiteRule::Entry
    }
}

/// A change of the row table, from which transfers are computed.
pub struct TableChange {
    /// The table before the change.
    pub old: Arc<TableRanking>,
    /// The table after the change.
    pub new: Arc<TableRanking>,
    /// The live members, and which of them have an empty flow table.
    pub survivors: Survivors,
    /// Whether a member of the old row table is missing from the new one.
    pub departed: bool,
    /// The change was planned, so its transfers are done or in progress.
    pub was_planned: bool,
    /// The transfer that we completed for an earlier pending row table.
    pub ahead: Option<SentAhead>,
}

impl TableChange {
    /// The change from the perspective of `local`. `caches` are the members with `cache = "all"`.
    pub fn seen_by<'a>(&'a self, local: MemberId, caches: &'a BTreeSet<MemberId>) -> RowTableChange<'a> {
        let ahead = self.ahead.as_ref().map(|sent| Ahead {
            base: &*sent.base,
            ranking: &*sent.ranking,
            members: &sent.members,
        });
        RowTableChange { local, old: &*self.old, new: &*self.new, survivors: &self.survivors, caches, ahead }
    }
}

/// A transfer that was sent ahead of a planned change. See [`phalanx_replication::Ahead`].
pub struct SentAhead {
    /// The table that was current when the transfer was sent.
    pub base: Arc<TableRanking>,
    /// The pending row table.
    pub ranking: Arc<TableRanking>,
    /// The members that have not restarted since, and so still have the records.
    pub members: BTreeSet<MemberId>,
}
