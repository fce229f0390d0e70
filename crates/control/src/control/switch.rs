//! Another table is in force: what that means to the flows that are here, found in one pass over them.

use std::collections::BTreeSet;
use std::time::Instant;

use phalanx_flow::{FlowFlags, FlowState, MemberId, Record};
use phalanx_forwarder::RowSet;
use phalanx_replication::{Change, FlowVersion, changed_rows, plan};

use super::{Control, Event, loses_members};
use crate::planner::{TableChange, TableRanking};

/// What it means to the flows of one row.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Meaning {
    /// Nobody tells us of them any more.
    is_lost: bool,
    /// Their time begins anew.
    begins_anew: bool,
    /// They go to others.
    moves: bool,
    /// Our backups have them, too.
    came_ahead: bool,
}

impl Control {
    /// Sends what the new table moves, unless that was done ahead, and opens the handover window.
    pub(super) fn switch(
        &mut self,
        now: Instant,
        table_change: &TableChange,
        planned_before: Option<&TableRanking>,
    ) {
        let caches = self.caches();
        let change = table_change.seen_by(self.settings.local, &caches);
        let rows = self.meanings(table_change, &change, planned_before);
        let concerned = (0_u32..).zip(&rows).filter(|(_, meaning)| **meaning != Meaning::default());
        let concerned = RowSet::from_rows(concerned.map(|(row, _)| row));
        // Then nobody has told us of half-closed connections for a while, and their packets go to the lost for a while longer.
        let is_alone = self.planner.rows.lost_half() && table_change.new.table.members().len() == 1;
        let (mut lost, mut anew) = (Vec::new(), Vec::new());
        let (mut moving, mut ahead): (Vec<Record>, Vec<FlowVersion>) = Default::default();
        self.forwarder.visit(&concerned, &mut |record| {
            let Some(meaning) = rows.get(change.new.row_of(&record.key, record.created_at) as usize) else {
                return;
            };
            let mut record = *record;
            if meaning.is_lost && !record.flags.has(FlowFlags::STALE) {
                lost.push(record.key);
            }
            let may_live =
                record.state == FlowState::Established || is_alone && record.state == FlowState::Closing;
            if meaning.begins_anew && may_live {
                record.idle_ms = 0;
                anew.push((record.key, 0));
            }
            if meaning.moves {
                moving.push(record);
            }
            let is_told = !record.flags.has(FlowFlags::PROTECTED) && record.state != FlowState::HalfOpen;
            if meaning.came_ahead && is_told && record.created_at != 0 {
                ahead.push((record.key, record.created_at, record.update));
            }
        });
        self.forwarder.set_former(&lost, true);
        self.forwarder.touch(&anew);
        if !table_change.was_planned {
            self.send_moving(now, &change, moving);
        }
        for (key, created_at, update) in ahead {
            if !self.replicator.is_unprotected(&key) {
                self.forwarder.protect(&key, created_at, update);
            }
        }
        if table_change.departed && (self.settings.cache || self.planner.learns()) {
            self.offer_cached(now, &table_change.old, &change);
        }
        self.table_changed(now);
        self.aftermath.begin(now, self.planner.rows.previous().next().is_some());
    }

    /// Of each row.
    fn meanings(
        &self,
        table_change: &TableChange,
        change: &Change<'_>,
        planned_before: Option<&TableRanking>,
    ) -> Vec<Meaning> {
        let local = Some(self.settings.local);
        let loses = loses_members(table_change);
        let is_lost = self.lost_rows(planned_before);
        let meaning = |row| {
            let (old, new) = (change.old.holders(row), change.new.holders(row));
            let was_sent = table_change.was_planned
                || change.ahead.as_ref().is_some_and(|ahead| ahead.ranking.holders(row).contains(&local));
            let mut backups = new[1..].iter().flatten();
            let has_held =
                |backup: &MemberId| old.contains(&Some(*backup)) && change.survivors.keeps_state(*backup);
            Meaning {
                is_lost: is_lost(row),
                // Who owns a row is the only one to know when its live flows were last seen, however it goes. Who is lost may have
                // forwarded any flow, by its table or its cache, and told nobody. Of what has ended all holders hear in time; it must
                // go in time too, whatever changes, since its tuple will be used again.
                begins_anew: loses || old[0] != new[0],
                moves: false,
                // Whoever sent them to us has sent them to our backups, or is one. The same if our backups held the row before, as we
                // did. The next comparison finds those they refused.
                came_ahead: new[0] == local
                    && new != old
                    && (was_sent || old.contains(&local) && new[1].is_some() && backups.all(has_held)),
            }
        };
        let mut rows: Vec<Meaning> = (0..change.new.row_count()).map(meaning).collect();
        if !table_change.was_planned {
            for row in changed_rows(change) {
                rows[row as usize].moves = true;
            }
        }
        rows
    }

    /// Sends our part of what a planned change moves (claims 19 and 20).
    pub(super) fn send_ahead(&mut self, now: Instant, planned: &TableChange) {
        let caches = self.caches();
        let change = planned.seen_by(self.settings.local, &caches);
        let mut records = Vec::new();
        let rows = RowSet::from_rows(changed_rows(&change));
        self.forwarder.visit(&rows, &mut |record| records.push(*record));
        self.send_moving(now, &change, records);
    }

    fn send_moving(&mut self, now: Instant, change: &Change<'_>, records: Vec<Record>) {
        // What the forwarder has just recorded gets its birth by its event.
        self.take_events(now);
        let transfer = plan(change, records);
        self.events.push_back(Event::Planned(transfer.len()));
        self.send(now, transfer);
    }

    /// Members with a cache of all associations.
    pub(super) fn caches(&self) -> BTreeSet<MemberId> {
        self.view.members.iter().filter(|member| member.metadata.cache).map(|member| member.id).collect()
    }
}
