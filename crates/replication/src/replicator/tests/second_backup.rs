//! `backups = 2`: a third holder of every flow.

use super::*;

const FLOWS: u16 = 400;

fn opened(backups: usize) -> World {
    let mut world = World::with_backups(&[1, 2, 3, 4, 5], backups);
    for n in 0..FLOWS {
        world.open(n, 1);
    }
    world.exchange();
    assert_eq!(world.unprotected(), 0);
    world
}

#[test]
fn a_flow_is_protected_when_both_backups_have_acknowledged() {
    let mut world = World::with_backups(&[1, 2, 3], 2);
    let n = world.flow_of(1, 2);
    world.disconnect(1, 3);
    world.open(n, 1);
    world.exchange();
    assert_eq!((world.has(n), world.unprotected()), (vec![1, 2], 1));
    assert!(!world.record(1, n).unwrap().flags.has(FlowFlags::PROTECTED));
    world.connect(1, 3);
    world.exchange();
    assert_eq!((world.has(n), world.unprotected()), (vec![1, 2, 3], 0));
    assert!(world.record(1, n).unwrap().flags.has(FlowFlags::PROTECTED));
}

#[test]
fn an_acknowledgement_of_an_earlier_version_counts_for_neither_backup() {
    let mut world = World::with_backups(&[1, 2, 3], 2);
    let n = world.flow_of(1, 2);
    world.node(3).table.stuck = true;
    world.open(n, 1);
    world.exchange();
    world.change(1, n, FlowState::Closing);
    world.exchange();
    assert_eq!(world.unprotected(), 1, "3 has applied neither");
    world.node(3).table.stuck = false;
    world.exchange();
    assert_eq!(world.unprotected(), 0);
    assert_eq!(world.record(3, n).unwrap().state, FlowState::Closing);
}

#[test]
fn each_backup_receives_a_record_once() {
    let frames = |backups| {
        let mut world = World::with_backups(&[1, 2, 3], backups);
        let n = world.flow_of(1, 2);
        world.open(n, 1);
        world.exchange();
        world.frames
    };
    // The record and its acknowledgement, for each.
    assert_eq!((frames(1), frames(2)), (2, 4));
}

#[test]
fn only_two_backups_survive_losing_owner_and_backup_together() {
    let lost = |backups| {
        let mut world = opened(backups);
        let [owner, backup] = world.holders(0);
        let hit = (0..FLOWS)
            .filter(|&n| world.holders(n) == [owner, backup] || world.holders(n) == [backup, owner])
            .count();
        assert!(hit > 3);
        world.kill(owner);
        world.kill(backup);
        let left: Vec<(u32, u32)> = world.nodes.keys().map(|&id| (id, 1)).collect();
        world.switch(&left);
        world.exchange();
        world.end_handover();
        let lost = (0..FLOWS).filter(|&n| world.has(n).is_empty()).count();
        for n in (0..FLOWS).filter(|&n| !world.has(n).is_empty()) {
            assert_eq!(world.has(n), world.sorted_holders(n));
        }
        assert_eq!(world.unprotected(), 0);
        (lost, hit)
    };
    let (one, hit) = lost(1);
    assert_eq!(one, hit);
    assert_eq!(lost(2).0, 0);
}

#[test]
fn a_flow_is_idle_only_when_neither_backup_has_seen_it() {
    let outcome = |packet_at: Option<u32>| {
        let mut world = World::with_backups(&[1, 2, 3], 2);
        let n = world.flow_of(1, 2);
        world.open(n, 1);
        world.advance(SECOND * 100);
        if let Some(at) = packet_at {
            world.packet(at, n);
        }
        world.advance(SECOND * 100);
        world.expired(1, n);
        world.exchange();
        (world.has(n), world.record(1, n).map(|record| record.idle_ms / 1000))
    };
    assert_eq!(outcome(Some(2)), (vec![1, 2, 3], Some(100)));
    assert_eq!(outcome(Some(3)), (vec![1, 2, 3], Some(100)));
    assert_eq!(outcome(None), (vec![], None));
}

#[test]
fn planned_change_reaches_both_pending_backups_before_the_switch() {
    let mut world = opened(2);
    world.start(6);
    let members: Vec<(u32, u32)> = (1..=6).map(|id| (id, 1)).collect();
    let pending = world.plan(&members);
    world.exchange();
    for n in 0..FLOWS {
        let [owner, _] = world.holders(n);
        world.change(owner, n, FlowState::Closing);
    }
    world.exchange();
    let frames = world.frames;
    world.activate(pending);
    world.exchange();
    assert_eq!((world.frames, world.unprotected()), (frames, 0));
    world.end_handover();
    for n in 0..FLOWS {
        assert_eq!(world.has(n), world.sorted_holders(n));
    }
}

#[test]
fn comparison_protects_a_flow_once_both_backups_match() {
    let held_by = |answers: &[u32]| {
        let mut world = World::with_backups(&[1, 2, 3, 4], 2);
        let n = world.flow_of(1, 2);
        // All holders have the record, and none has acknowledged it.
        let mut of_all = record(n, 1);
        (of_all.created_at, of_all.update) = (7, 3);
        let now = world.now;
        for holder in world.sorted_holders(n) {
            world.node(holder).table.flows.insert(key(n), (of_all, now));
        }
        for &from in answers {
            let node = world.node(1);
            node.replicator.handle_compared(now, &mut node.table.at(now), MemberId(from), &[(key(n), 7, 3)]);
            world.exchange();
        }
        (world.record(1, n).unwrap().flags.has(FlowFlags::PROTECTED), world.unprotected())
    };
    let world = World::with_backups(&[1, 2, 3, 4], 2);
    let holders = world.sorted_holders(world.flow_of(1, 2));
    let [second] = holders.iter().copied().filter(|&id| id > 2).collect::<Vec<_>>()[..] else { panic!() };
    let non_holder = 7 - second;
    assert_eq!(held_by(&[2]), (false, 1), "the other backup may lack it");
    assert_eq!(held_by(&[second, second]), (false, 1));
    assert_eq!(held_by(&[2, non_holder]), (false, 1));
    assert_eq!(held_by(&[2, second]), (true, 0));
    assert_eq!(held_by(&[non_holder]), (false, 0), "a reply from a non-holder is ignored");
}

#[test]
fn record_from_one_backup_does_not_acknowledge_for_the_other() {
    let mut world = World::with_backups(&[1, 2, 3], 2);
    let n = world.flow_of(1, 2);
    let mut kept = record(n, 1);
    (kept.created_at, kept.update) = (7, 3);
    let now = world.now;
    world.node(2).table.flows.insert(key(n), (kept, now));
    // The owner receives a flow that it has lost, while the second backup is unreachable.
    world.disconnect(1, 3);
    world.disconnect(2, 3);
    let offer = TransferPlan { holders: [(MemberId(1), vec![kept])].into(), ..TransferPlan::default() };
    world.send(2, offer.clone());
    world.exchange();
    let protected = |world: &World| world.record(1, n).unwrap().flags.has(FlowFlags::PROTECTED);
    assert_eq!((world.has(n), protected(&world), world.unprotected()), (vec![1, 2], false, 1));
    // The same record arrives again, and is not applied.
    world.send(2, offer);
    world.exchange();
    assert_eq!((protected(&world), world.unprotected()), (false, 1));
    world.connect(1, 3);
    world.exchange();
    assert_eq!((world.has(n), protected(&world), world.unprotected()), (vec![1, 2, 3], true, 0));
}

#[test]
fn duplicate_from_a_backup_protects_only_with_a_single_backup() {
    let protected = |backups| {
        let mut world = World::with_backups(&[1, 2, 3], backups);
        let n = world.flow_of(1, 2);
        let mut kept = record(n, 1);
        (kept.created_at, kept.update) = (7, 3);
        let now = world.now;
        for holder in [1, 2] {
            world.node(holder).table.flows.insert(key(n), (kept, now));
        }
        let offer = TransferPlan { holders: [(MemberId(1), vec![kept])].into(), ..TransferPlan::default() };
        world.send(2, offer);
        world.exchange();
        world.record(1, n).unwrap().flags.has(FlowFlags::PROTECTED)
    };
    assert!(protected(1));
    assert!(!protected(2));
}

#[test]
fn new_owner_waits_for_the_other_backup_to_acknowledge() {
    let mut world = World::with_backups(&[1, 2, 3, 4], 2);
    let n = (0..1000).find(|&n| world.holders(n) == [1, 2] && world.sorted_holders(n) == [1, 2, 3]).unwrap();
    world.open(n, 1);
    world.exchange();
    // The owner's last update reaches only one backup.
    for other in [1, 2, 4] {
        world.disconnect(other, 3);
    }
    world.change(1, n, FlowState::Closing);
    world.exchange();
    world.kill(1);
    world.switch(&[(2, 1), (3, 1), (4, 1)]);
    world.exchange();
    let seen = |world: &World| {
        let states = [2, 3, 4].map(|id| world.record(id, n).unwrap().state);
        (states, world.record(2, n).unwrap().flags.has(FlowFlags::PROTECTED), world.unprotected())
    };
    let (closing, established) = (FlowState::Closing, FlowState::Established);
    assert_eq!(seen(&world), ([closing, established, closing], false, 1));
    world.connect(2, 3);
    world.exchange();
    assert_eq!(seen(&world), ([closing; 3], true, 0));
}
