//! What a member has of flows that its table does not give it: kept for a while, asked for, not believed, and dropped
//! (docs/design/decision.md).

use std::time::{Duration, Instant};

use phalanx_flow::member::Liveness;
use phalanx_flow::{FlowFlags, FlowKey, FlowState};
use phalanx_forwarder::{Forwarder, RowSet};
use phalanx_membership::MemberView;
use phalanx_replication::Ranking as _;

use super::{Control, Event};
use crate::planner::TableRanking;

/// Marks all that `forwarder` has: what an earlier process has left is asked for until the others have told us theirs. To be called before
/// anything renews the lease: until then nothing of it is believed anyway.
pub fn doubt_all(forwarder: &dyn Forwarder) {
    set_former(forwarder, &RowSet::All, true);
}

/// Sets or clears the mark of former entries in these rows.
fn set_former(forwarder: &dyn Forwarder, rows: &RowSet, former: bool) {
    let mut keys = Vec::new();
    forwarder.visit(rows, &mut |record| {
        if record.flags.has(FlowFlags::STALE) != former {
            keys.push(record.key);
        }
    });
    forwarder.set_former(&keys, former);
}

/// Whether `member` is suspected, even by somebody who suspects so many that packets rather believe in them
/// ([`View::distrusts_itself`](phalanx_membership::View::distrusts_itself)).
pub(super) fn is_doubted(member: &MemberView) -> bool {
    member.suspected || member.liveness == Liveness::Suspect
}

impl Control {
    /// Whether somebody may be lost with what it holds.
    pub(super) fn suspects(&self) -> bool {
        self.view.members.iter().any(is_doubted)
    }

    /// The rows that neither the table in force nor the pending one gives us, but one before them: nobody tells us of their flows any more.
    pub(super) fn lost_rows(&self, planned_before: Option<&TableRanking>) -> impl Fn(u32) -> bool {
        let local = Some(self.settings.local);
        let (current, pending) = (self.planner.rows.current(), self.planner.rows.pending());
        let past: Vec<_> = self.planner.rows.previous().collect();
        let gives = move |table: &TableRanking, row| table.holders(row).contains(&local);
        move |row| {
            !gives(&current, row)
                && !pending.as_ref().is_some_and(|table| gives(table, row))
                && past.iter().map(|table| &**table).chain(planned_before).any(|table| gives(table, row))
        }
    }

    /// A change that was planned is planned no more.
    pub(super) fn drop_planned(&mut self, now: Instant, planned_before: Option<&TableRanking>) {
        let is_lost = self.lost_rows(planned_before);
        let rows =
            RowSet::from_rows((0..self.planner.rows.current().row_count()).filter(|row| is_lost(*row)));
        set_former(&*self.forwarder, &rows, true);
        drop(is_lost);
        // Entries that were sent for it, if any, belong to nobody.
        self.aftermath.sweep_soon(now);
    }

    /// We are back, in another process (`resumed`) or after a time in which we and the others did not hear of each other: meanwhile they
    /// end flows that we have, and use their tuples again. So what we have is asked for until its other holders have told us of it.
    /// Whether they have held us to be down.
    pub(super) fn doubt_if_back(&mut self, now: Instant, resumed: bool) -> bool {
        let generation = self.view.get(self.settings.local).map_or(self.generation, |own| own.generation);
        let was_absent = generation > self.generation && (resumed || self.aftermath.doubts());
        if resumed || generation > self.generation {
            self.generation = generation;
            self.doubt(now);
        } else if self.aftermath.doubts() && self.is_alone() {
            self.aftermath.doubt(now);
        }
        was_absent
    }

    /// Those who had our rows meanwhile are asked as holders of before.
    pub(super) fn note_absence(&mut self, now: Instant) {
        match self.planner.rows.note_absence() {
            Ok(true) => self.aftermath.begin(now, true),
            Ok(false) => {}
            Err(error) => self.events.push_back(Event::Unranked(error)),
        }
    }

    /// Nothing that we have is believed but what is told us from now on.
    pub(super) fn doubt(&mut self, now: Instant) {
        doubt_all(&*self.forwarder);
        self.aftermath.doubt(now);
        // Those that took our rows meanwhile may have recorded what we know better.
        self.compare_soon(now);
    }

    /// The others have had the time to tell us of what we doubted.
    pub(super) fn believe_if_due(&mut self, now: Instant) {
        if !self.transferring && !self.is_alone() && !self.suspects() && self.aftermath.believe(now) {
            self.believe_what_is_ours();
        }
    }

    /// Whether we see nobody else.
    fn is_alone(&self) -> bool {
        self.view.members.len() <= 1
    }

    /// Whatever of ours is older than what other holders have was replaced meanwhile: the window closes, or we are back for long.
    pub(super) fn believe_what_is_ours(&self) {
        let (local, current) = (Some(self.settings.local), self.planner.rows.current());
        let ours = (0..current.row_count()).filter(|row| current.holders(*row).contains(&local));
        set_former(&*self.forwarder, &RowSet::from_rows(ours), false);
    }

    /// A member that no table gives a row is told nothing of its flows any more: what it still has of them goes when its transfers
    /// are done, lest it be used when a client uses a tuple again.
    pub(super) fn sweep_if_due(&mut self, now: Instant) {
        if !self.transferring && !self.suspects() && self.aftermath.sweep(now) {
            self.drop_former(now);
        }
    }

    /// Drops the entries that no table gives us, neither the current one, nor the pending one, nor one before; says how many. Where we have a
    /// cache, connections that live go there: their packets may pass through here, and nobody sends them again.
    pub(super) fn drop_former(&mut self, now: Instant) -> usize {
        let mut former = Vec::new();
        let mut cached = Vec::new();
        self.forwarder.visit(&RowSet::All, &mut |record| {
            if !self.is_ours(record) {
                former.push((record.key, record.created_at));
                if self.settings.cache && record.created_at != 0 && record.state == FlowState::Established {
                    cached.push(*record);
                }
            }
        });
        if self.aftermath.keeps_strangers(now) {
            // What stays meanwhile nobody tells us of: a table that has just ceased to count may have given it to us.
            let keys: Vec<FlowKey> = former.into_iter().map(|(key, _)| key).collect();
            self.forwarder.set_former(&keys, true);
            return 0;
        }
        for (key, created_at) in &former {
            self.forwarder.remove(key, *created_at, Duration::ZERO);
        }
        self.forwarder.upsert_cache(&cached);
        former.len()
    }
}
