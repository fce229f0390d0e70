//! A peer tells of a record that is older than ours.

use super::*;
use crate::testing::{TestRanking, record};

/// What member `teller` has once it has told the owner of `older`, which has the connection as closing.
fn has_after(teller: u32, older: impl Fn(Record) -> Record) -> Option<FlowState> {
    let mut world = World::ranked_by(&[1, 2, 3], TestRanking::by_hand(&[[1, 2]]), |_| {});
    let newer = Record { state: FlowState::Closing, update: 2, ..record(1, 1) };
    let older = older(Record { state: FlowState::Established, update: 1, ..newer });
    let now = world.now;
    world.node(1).table.flows.insert(newer.key, (newer, now));
    world.node(teller).table.flows.insert(older.key, (older, now));
    world.send(
        teller,
        TransferPlan { holders: [(MemberId(1), vec![older])].into(), ..TransferPlan::default() },
    );
    world.exchange();
    world.record(teller, 1).map(|record| record.state)
}

#[test]
fn a_holder_is_told_what_it_has_missed() {
    assert_eq!(has_after(2, |older| older), Some(FlowState::Closing));
}

#[test]
fn nothing_is_told_that_would_move_a_flow_or_that_the_peer_is_not_to_hold() {
    let elsewhere = |older| Record { backend: record(1, 2).backend, ..older };
    assert_eq!(has_after(2, elsewhere), Some(FlowState::Established));
    assert_eq!(has_after(3, |older| older), Some(FlowState::Established));
}
