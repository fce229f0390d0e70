//! Tuples that are reused through another site. Each site has one member, and site 1 has the global owner.

use super::test_cluster::WALL_MS;
use super::*;
use crate::testing::{TestRanking, record};

/// The record of a connection that began at `site`, `at_ms` after the start.
fn began(site: u64, at_ms: u64, state: FlowState) -> Record {
    Record {
        created_at: (WALL_MS + at_ms) << phalanx_flow::TIMESTAMP_MS_BITS | site,
        state,
        ..record(1, site as u8)
    }
}

/// Whether the owner of `earlier`, at site 3, still has it after site 2 has replicated `later`.
fn is_kept(earlier: Record, idle_time: Duration, later: Record, caches: &[u32]) -> bool {
    let ranking = TestRanking::explicit(&[[1, 2], [1, 2], [2, 1], [3, 1]]).by_site();
    let caches = caches.iter().copied().map(MemberId).collect();
    let mut world = World::ranked_by(&[1, 2, 3], ranking, |world| world.caches = caches);
    for (owner, record) in [(3, earlier), (2, later)] {
        world.advance(idle_time);
        let now = world.now;
        world.node(owner).table.flows.insert(record.key, (record, now));
        world.event(owner, FlowEventKind::Changed, true, record);
        world.exchange();
    }
    world.has(1).contains(&3)
}

#[test]
fn holders_of_the_previous_connection_remove_it() {
    let later = began(2, 100, FlowState::Established);
    for caches in [&[][..], &[3]] {
        assert!(!is_kept(began(3, 0, FlowState::Closing), Duration::ZERO, later, caches));
        assert!(
            !is_kept(began(3, 0, FlowState::Established), 2 * SECOND, later, caches),
            "its end was missed"
        );
    }
}

#[test]
fn previous_connection_stays_if_fresh_or_if_the_later_record_is_a_guess() {
    let (earlier, later) = (began(3, 0, FlowState::Established), began(2, 100, FlowState::Established));
    let guess = Record { flags: FlowFlags(FlowFlags::RECOVERED), ..later };
    for caches in [&[][..], &[3]] {
        assert!(is_kept(earlier, SECOND, later, caches));
        assert!(is_kept(earlier, 2 * SECOND, guess, caches));
    }
}

#[test]
fn previous_connection_that_was_fresh_is_removed_by_the_next_repair() {
    let ranking = TestRanking::explicit(&[[1, 2], [1, 2], [2, 1], [3, 1]]).by_site();
    let mut world = World::ranked_by(&[1, 2, 3], ranking, |_| {});
    let earlier = began(3, 0, FlowState::Established);
    for (owner, record) in [(3, earlier), (2, began(2, 100, FlowState::Established))] {
        let now = world.now;
        world.node(owner).table.flows.insert(record.key, (record, now));
        world.event(owner, FlowEventKind::Changed, true, record);
        world.exchange();
    }
    world.advance(3 * SECOND);
    let kept = world.record(3, 1).expect("the fresh record has stayed");
    world.send(3, TransferPlan { holders: [(MemberId(1), vec![kept])].into(), ..TransferPlan::default() });
    world.exchange();
    assert_eq!(world.has(1), [1, 2]);
}
