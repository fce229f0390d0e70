//! The previous row tables during a handover. Their holders (owner and backups) are asked about flows that the current
//! holders do not know.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use phalanx_flow::member::Liveness;
use phalanx_flow::{MemberId, MemberSlot, Row};
use phalanx_forwarder::PlanMember;
use phalanx_membership::View;

use super::super::replicator_adapter::TableRanking;

/// Maximum number of previous row tables. If changes come faster than handovers end, the oldest is dropped.
const MAX_PAST: usize = 4;

/// A previous row table.
pub(super) struct Past {
    pub(super) ranking: Arc<TableRanking>,
    pub(super) rows: Arc<[Row]>,
    /// When it was replaced, all members had switched to it and our transfers for it were done.
    pub(super) was_complete: bool,
    /// The boot numbers of its ranked members, except those that have restarted since.
    pub(super) boots: BTreeMap<MemberId, u64>,
}

impl Past {
    /// Removes members that restarted without their flow table, because they have none of this table's flows.
    fn remove_restarted(&mut self, view: &View, slot_of: impl Fn(MemberId) -> MemberSlot) {
        let is_restarted = |id: &MemberId, boot: &u64| view.get(*id).is_some_and(|now| now.boot != *boot);
        let rebooted: Vec<MemberSlot> =
            self.boots.extract_if(.., |id, boot| is_restarted(id, boot)).map(|(id, _)| slot_of(id)).collect();
        if rebooted.is_empty() {
            return;
        }
        // The other members keep their positions in the row, because members that still use this table record visited
        // holders by rank.
        let left = |slot: MemberSlot| if rebooted.contains(&slot) { MemberSlot::NONE } else { slot };
        let rows = self.rows.iter().map(|row| Row { ranks: row.ranks.map(left), ..*row });
        self.rows = rows.collect();
    }
}

/// The rows that name the previous owners and backups, and the inputs that they were computed from.
struct PreviousHolders {
    /// The selected previous row table, the later ones, and the current one.
    of: Vec<Arc<[Row]>>,
    gone: BTreeSet<MemberSlot>,
    rows: Arc<[Row]>,
}

/// The previous row tables. Empty outside a handover.
#[derive(Default)]
pub(super) struct PastTables {
    /// The previous row tables, oldest first.
    tables: Vec<Past>,
    asked: Option<PreviousHolders>,
}

impl PastTables {
    pub(super) fn add(&mut self, table: Past) {
        self.tables.push(table);
        if self.tables.len() > MAX_PAST {
            self.tables.remove(0);
        }
    }

    pub(super) fn remove_restarted(&mut self, view: &View, slot_of: impl Fn(MemberId) -> MemberSlot) {
        for past in &mut self.tables {
            past.remove_restarted(view, &slot_of);
        }
    }

    /// The previous row tables, oldest first.
    pub(super) fn rankings(&self) -> impl Iterator<Item = &Arc<TableRanking>> {
        self.tables.iter().map(|past| &past.ranking)
    }

    /// The previous row table whose owners and backups are asked about unknown flows.
    pub(super) fn asked(&self) -> Option<&Arc<TableRanking>> {
        self.tables.get(self.asked_at()).map(|past| &past.ranking)
    }

    /// The previous owner and backups of each row, as computed by [`Self::update_asked_rows`].
    pub(super) fn asked_rows(&self) -> Option<&Arc<[Row]>> {
        self.asked.as_ref().map(|asked| &asked.rows)
    }

    /// The index of the last row table whose holders (owner and backups) received all their records, or else of the
    /// oldest.
    fn asked_at(&self) -> usize {
        self.tables.iter().rposition(|past| past.was_complete).unwrap_or(0)
    }

    /// Recomputes the rows of the previous holders. If a row's owner and backup have both left the
    /// membership view, the next table supplies the row, and finally the current one (`rows`).
    pub(super) fn update_asked_rows(&mut self, members: &[PlanMember], rows: &Arc<[Row]>) {
        let Some(asked) = self.tables.get(self.asked_at()..).filter(|past| !past.is_empty()) else {
            self.asked = None;
            return;
        };
        let of: Vec<Arc<[Row]>> = asked.iter().map(|past| &past.rows).chain([rows]).map(Arc::clone).collect();
        let is_gone = |member: &PlanMember| member.liveness == Liveness::Down;
        let slots = (0..).map(MemberSlot).zip(members);
        let gone: BTreeSet<MemberSlot> =
            slots.filter(|(_, member)| is_gone(member)).map(|(slot, _)| slot).collect();
        // With the same inputs the rows keep their `Arc`, so that the forwarder sees no change.
        let is_same = |asked: &PreviousHolders| {
            asked.gone == gone && asked.of.iter().map(Arc::as_ptr).eq(of.iter().map(Arc::as_ptr))
        };
        if self.asked.as_ref().is_some_and(is_same) {
            return;
        }
        let lives = |row: &&Row| {
            let [owner, backup, _] = row.ranks;
            [owner, backup].iter().any(|slot| slot.is_some() && !gone.contains(slot))
        };
        let first = &of[0];
        let rows = if first.iter().all(|row| lives(&row)) {
            Arc::clone(first)
        } else {
            let living = |(at, row)| *of.iter().filter_map(|rows| rows.get(at)).find(lives).unwrap_or(row);
            first.iter().enumerate().map(living).collect()
        };
        self.asked = Some(PreviousHolders { of, gone, rows });
    }
}
