//! Decides which queued membership views the control task skips.
//!
//! Each view costs a row table. When many members join together, a member that worked through every view would report
//! that it is ready only for pending views that have been replaced.

use phalanx_membership::{MemberState, View};

/// Whether `queued` need not be applied between `current` and `next`. No departure, restart or partition is skipped.
pub fn is_superseded(current: &View, queued: &View, next: &View) -> bool {
    only_adds(current, queued) && only_adds(queued, next)
}

/// Whether `after` has all members of `before` with the same boot and generation, and shows no leave or partition.
fn only_adds(before: &View, after: &View) -> bool {
    let keeps_all = before.members.iter().all(|old| {
        after.get(old.id).is_some_and(|new| (new.boot, new.generation) == (old.boot, old.generation))
    });
    keeps_all
        && !after.assumes_isolated
        && after.members.iter().all(|member| member.admitted && member.state != MemberState::Leaving)
}
