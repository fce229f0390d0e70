//! Preallocates flow table memory for expected transfers, so that records do not wait while the kernel zeroes pages.

use phalanx_flow::MemberId;
use phalanx_membership::MemberState;
use phalanx_replication::Ranking;

use super::{Control, Event};

/// A joining member's progress in preallocating. It requests to join only afterwards, so that no change waits for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Preallocation {
    /// No other member is known yet.
    #[default]
    None,
    /// Preallocation is in progress, based on this number of records at the other members.
    For(u64),
    /// Preallocation is done, or happens with the change.
    Done,
}

impl Control {
    /// Preallocates for the change from `old` to `new`, based on the flow counts that the other members gossip.
    pub(super) fn preallocate(&self, old: &dyn Ranking, new: &dyn Ranking) {
        self.forwarder.preallocate(expected_records(self.settings.local, old, new, self.held_by_others()));
    }

    /// The number of records at the other members. A flow with two holders (owners or backups) counts twice.
    fn held_by_others(&self) -> u64 {
        let others = self.view.members.iter().filter(|member| member.id != self.settings.local);
        others.map(|member| member.metadata.flows).sum()
    }

    /// Starts the preallocation once this joining member has found the others.
    pub(super) fn preallocate_to_join(&mut self) {
        let own = self.view.get(self.settings.local);
        if self.preallocation == Preallocation::Done
            || !own.is_some_and(|own| own.state == MemberState::Joining)
        {
            return;
        }
        let held = self.held_by_others();
        let has_peers = self.view.ranked().chain(self.view.leaving()).next().is_some();
        if has_peers && self.preallocation != Preallocation::For(held) {
            self.preallocation = Preallocation::For(held);
            match self.planner.rows.joined(&self.view) {
                Ok(joined) => self.preallocate(&*self.planner.rows.current(), &*joined),
                Err(error) => self.events.push_back(Event::Unranked(error)),
            }
        }
    }

    /// Reports [`Event::Preallocated`] once the forwarder has the memory that the join needs.
    pub(super) fn report_if_preallocated(&mut self) {
        if matches!(self.preallocation, Preallocation::For(_)) && self.forwarder.is_preallocated() {
            self.preallocation = Preallocation::Done;
            self.events.push_back(Event::Preallocated);
        }
    }
}

/// Estimates the number of records that `local` receives in the change from `old` to `new`, if the other members have
/// `held` records. It assumes that flows are spread evenly over the rows, and that every holder (owner
/// or backup) has each record.
pub(super) fn expected_records(local: MemberId, old: &dyn Ranking, new: &dyn Ranking, held: u64) -> usize {
    let (mut copies, mut gained) = (0_u64, 0_u64);
    for row in 0..new.row_count() {
        let holders = old.holders(row);
        copies += holders.iter().flatten().count() as u64;
        gained += u64::from(new.holders(row).contains(&Some(local)) && !holders.contains(&Some(local)));
    }
    let expected = (u128::from(held) * u128::from(gained)).checked_div(u128::from(copies));
    expected.and_then(|count| usize::try_from(count).ok()).unwrap_or(0)
}
