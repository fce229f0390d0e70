//! Row tables as the replicator asks for them, and their changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use phalanx_flow::entry::SITES;
use phalanx_flow::row_table::{RowTable, SiteRule};
use phalanx_flow::{FlowKey, FlowSeed, MemberId, MemberSlot, Row, flow_hash};
use phalanx_replication::{Ahead, Change, Holders, MAX_HOLDERS, Ranking, Survivors};

/// A row table as the replicator asks for it.
#[derive(Clone)]
pub struct TableRanking {
    /// The table.
    pub table: Arc<RowTable>,
    seed: FlowSeed,
    /// Who holds what, as places in `ids`: with 65,536 rows it fits a processor's second cache, where the table does not. For each of a
    /// million records it is asked several times in a row.
    holders: Box<[[u16; MAX_HOLDERS]]>,
    ids: Box<[MemberId]>,
}

/// No member: more members than that cannot be.
const NOBODY: u16 = u16::MAX;

impl TableRanking {
    pub(super) fn new(table: Arc<RowTable>, seed: FlowSeed, backups: usize) -> Self {
        let ids: Box<[MemberId]> = table.members().iter().map(|member| member.id).collect();
        let place = |id: MemberId| {
            ids.binary_search(&id).ok().and_then(|place| u16::try_from(place).ok()).unwrap_or(NOBODY)
        };
        let holders = (0..table.row_count() as u32).map(|row| {
            let mut ranked = table.ranking(row);
            if let Some(others) = ranked.get_mut(backups + 1..) {
                others.fill(None);
            }
            ranked.map(|id| id.map_or(NOBODY, place))
        });
        Self { holders: holders.collect(), table, seed, ids }
    }

    /// The rows that flows can have: where each is a site's, those of sites with members.
    pub fn used_rows(&self) -> impl Iterator<Item = u32> {
        let by_site = self.is_by_site();
        let sites: BTreeSet<u32> = self.table.members().iter().map(|member| member.site).collect();
        (0..self.row_count()).filter(move |row| !by_site || sites.contains(&(row & SITES)))
    }

    /// The rows as a forwarder reads them. Rows of sites do not name a second backup: it does not hear of all that the first one does.
    pub(super) fn to_rows(&self, slot_of: impl Fn(MemberId) -> MemberSlot) -> Arc<[Row]> {
        let mut rows = self.table.to_rows(slot_of);
        for (row, [.., third]) in rows.iter_mut().zip(&self.holders) {
            if *third != NOBODY && !self.is_by_site() {
                row.flags |= Row::THIRD_HOLDS;
            }
        }
        rows.into()
    }

    /// Whether `member` is to hold the flows of `row`.
    pub(super) fn gives(&self, member: MemberId, row: u32) -> bool {
        let is_member = |place: &u16| self.ids.get(usize::from(*place)) == Some(&member);
        self.holders.get(row as usize).is_some_and(|places| places.iter().any(is_member))
    }
}

impl Ranking for TableRanking {
    fn row_of(&self, key: &FlowKey, created_at: u64) -> u32 {
        self.table.row_function().row_of(key, flow_hash(self.seed, key), created_at as u8)
    }

    fn holders(&self, row: u32) -> Holders {
        let Some(places) = self.holders.get(row as usize) else { return Holders::default() };
        places.map(|place| self.ids.get(usize::from(place)).copied())
    }

    fn row_count(&self) -> u32 {
        self.table.row_count() as u32
    }

    fn is_by_site(&self) -> bool {
        self.table.site_rule() == SiteRule::Entry
    }
}

/// A change of the row table: what transfers are computed from.
pub struct TableChange {
    /// Before.
    pub old: Arc<TableRanking>,
    /// From now on.
    pub new: Arc<TableRanking>,
    /// Who lives, and who has an empty flow table.
    pub survivors: Survivors,
    /// Whether somebody who owned rows has left.
    pub departed: bool,
    /// The change was planned, and what it moves has been, or is being, sent for the pending table.
    pub was_planned: bool,
    /// What we have sent whole for a pending table before.
    pub ahead: Option<SentAhead>,
}

impl TableChange {
    /// The change as `local` sees it; `caches`: members with a cache of all associations.
    pub fn seen_by<'a>(&'a self, local: MemberId, caches: &'a BTreeSet<MemberId>) -> Change<'a> {
        let ahead = self.ahead.as_ref().map(|sent| Ahead {
            base: &*sent.base,
            ranking: &*sent.ranking,
            members: &sent.members,
        });
        Change { local, old: &*self.old, new: &*self.new, survivors: &self.survivors, caches, ahead }
    }
}

/// See [`phalanx_replication::Ahead`].
pub struct SentAhead {
    /// The table that was in force when it was sent.
    pub base: Arc<TableRanking>,
    /// The pending table.
    pub ranking: Arc<TableRanking>,
    /// Who still has what it was sent.
    pub members: BTreeSet<MemberId>,
}
