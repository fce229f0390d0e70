//! A peer sends a record that is older than ours.

use super::*;
use crate::testing::{TestRanking, record};

/// The flow's state at member `sender` after it has sent `older` to the owner, whose record is closing.
fn has_after(sender: u32, older: impl Fn(Record) -> Record) -> Option<FlowState> {
    let mut world = World::ranked_by(&[1, 2, 3], TestRanking::explicit(&[[1, 2]]), |_| {});
    let newer = Record { state: FlowState::Closing, update: 2, ..record(1, 1) };
    let older = older(Record { state: FlowState::Established, update: 1, ..newer });
    let now = world.now;
    world.node(1).table.flows.insert(newer.key, (newer, now));
    world.node(sender).table.flows.insert(older.key, (older, now));
    world.send(
        sender,
        TransferPlan { holders: [(MemberId(1), vec![older])].into(), ..TransferPlan::default() },
    );
    world.exchange();
    world.record(sender, 1).map(|record| record.state)
}

#[test]
fn holder_with_an_older_record_is_corrected() {
    assert_eq!(has_after(2, |older| older), Some(FlowState::Closing));
}

#[test]
fn no_correction_for_another_backend_or_a_non_holder() {
    let elsewhere = |older| Record { backend: record(1, 2).backend, ..older };
    assert_eq!(has_after(2, elsewhere), Some(FlowState::Established));
    assert_eq!(has_after(3, |older| older), Some(FlowState::Established));
}

#[test]
fn backup_gets_no_correction_that_it_has_or_will_receive() {
    for is_acknowledged in [false, true] {
        let mut world = World::ranked_by(&[1, 2], TestRanking::explicit(&[[1, 2]]), |_| {});
        world.open(1, 1);
        world.exchange();
        let older = world.record(2, 1).unwrap();
        let before = world.node(1).replicator.counters().items_sent;
        world.change(1, 1, FlowState::Closing);
        if is_acknowledged {
            world.exchange();
        }
        world.send(
            2,
            TransferPlan { holders: [(MemberId(1), vec![older])].into(), ..TransferPlan::default() },
        );
        world.exchange();
        assert_eq!(world.record(2, 1).unwrap().state, FlowState::Closing);
        assert_eq!(world.node(1).replicator.counters().items_sent - before, 1, "{is_acknowledged}");
    }
}
