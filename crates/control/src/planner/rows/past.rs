//! Tables that were in force, while the handover window is open: who is asked for flows that the present holders do not know.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use phalanx_flow::member::Liveness;
use phalanx_flow::{MemberId, MemberSlot, Row};
use phalanx_forwarder::PlanMember;
use phalanx_membership::View;

use super::super::table::TableRanking;

/// Earlier tables that still count, at most: a cluster that changes faster than its windows close forgets the oldest.
const MAX_PAST: usize = 4;

/// A table that was in force.
pub(super) struct Past {
    pub(super) ranking: Arc<TableRanking>,
    pub(super) rows: Arc<[Row]>,
    /// When it was left, everybody had switched to it and we had sent all it moved.
    pub(super) was_complete: bool,
    /// Whom it ranked, in which lives, as far as those have not ended.
    pub(super) boots: BTreeMap<MemberId, u64>,
}

impl Past {
    /// Who has come back without its flow table has nothing of this table's flows, and is not asked for any.
    fn leave_out_reborn(&mut self, view: &View, slot_of: impl Fn(MemberId) -> MemberSlot) {
        let is_reborn = |id: &MemberId, boot: &u64| view.get(*id).is_some_and(|now| now.boot != *boot);
        let reborn: Vec<MemberSlot> =
            self.boots.extract_if(.., |id, boot| is_reborn(id, boot)).map(|(id, _)| slot_of(id)).collect();
        if reborn.is_empty() {
            return;
        }
        // The others keep their places, by which members that still go by this table say who was asked.
        let left = |slot: MemberSlot| if reborn.contains(&slot) { MemberSlot::NONE } else { slot };
        let rows = self.rows.iter().map(|row| Row { ranks: row.ranks.map(left), ..*row });
        self.rows = rows.collect();
    }
}

/// By which rows holders of before are asked, and of what they were made.
struct Asked {
    /// The table that is asked, those after it, and the one in force.
    of: Vec<Arc<[Row]>>,
    gone: BTreeSet<MemberSlot>,
    rows: Arc<[Row]>,
}

/// See the module's doc. Empty while no window is open.
#[derive(Default)]
pub(super) struct PastTables {
    /// Oldest first.
    tables: Vec<Past>,
    asked: Option<Asked>,
}

impl PastTables {
    pub(super) fn add(&mut self, table: Past) {
        self.tables.push(table);
        if self.tables.len() > MAX_PAST {
            self.tables.remove(0);
        }
    }

    pub(super) fn leave_out_reborn(&mut self, view: &View, slot_of: impl Fn(MemberId) -> MemberSlot) {
        for past in &mut self.tables {
            past.leave_out_reborn(view, &slot_of);
        }
    }

    /// Oldest first.
    pub(super) fn rankings(&self) -> impl Iterator<Item = &Arc<TableRanking>> {
        self.tables.iter().map(|past| &past.ranking)
    }

    /// The one whose holders are asked.
    pub(super) fn asked(&self) -> Option<&Arc<TableRanking>> {
        self.tables.get(self.asked_at()).map(|past| &past.ranking)
    }

    /// Its rows, as [`Self::ask_who_lives`] has left them.
    pub(super) fn asked_rows(&self) -> Option<&Arc<[Row]>> {
        self.asked.as_ref().map(|asked| &asked.rows)
    }

    /// Where the last table is that was complete, whose holders had got all there was; if there is none, the oldest.
    fn asked_at(&self) -> usize {
        self.tables.iter().rposition(|past| past.was_complete).unwrap_or(0)
    }

    /// Whoever was owner and backup of a row and is in the view no more cannot be asked: then the table after that one says who is, in the end
    /// the one in force (`rows`).
    pub(super) fn ask_who_lives(&mut self, members: &[PlanMember], rows: &Arc<[Row]>) {
        let Some(asked) = self.tables.get(self.asked_at()..).filter(|past| !past.is_empty()) else {
            self.asked = None;
            return;
        };
        let of: Vec<Arc<[Row]>> = asked.iter().map(|past| &past.rows).chain([rows]).map(Arc::clone).collect();
        let is_gone = |member: &PlanMember| member.liveness == Liveness::Down;
        let slots = (0..).map(MemberSlot).zip(members);
        let gone: BTreeSet<MemberSlot> =
            slots.filter(|(_, member)| is_gone(member)).map(|(slot, _)| slot).collect();
        let is_same = |asked: &Asked| {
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
        self.asked = Some(Asked { of, gone, rows });
    }
}
