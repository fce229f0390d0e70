use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use phalanx_flow::{FlowEventKind, FlowFlags, FlowState, MemberId};
use proptest::prelude::*;

use super::expiry::IDLE_SLACK_MS;
use super::idle_records::{BACKUP_WAIT, OWNER_WAIT};
use super::*;
use crate::codec::CodecError;
use crate::testing::{TestRanking, backend, epoch, key, record};

mod outdated_records;
mod second_backup;
mod test_cluster;
mod tuple_reuse;
use test_cluster::{Node, World};

const SECOND: Duration = Duration::from_secs(1);

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn established_flows_reach_all_holders_despite_lost_connections(
        seed: u64,
        backups in 1usize..=2,
    ) {
        let mut world = World::with_backups(&[1, 2, 3, 4], backups);
        world.seed(seed);
        world.loss = 12;
        for n in 0..100 {
            world.open(n, (n % 7) as u8);
            if n % 10 == 0 {
                world.exchange();
            }
        }
        world.exchange();
        for n in 0..100 {
            let holders = world.sorted_holders(n);
            prop_assert_eq!(holders.len(), backups + 1);
            for &holder in &holders {
                let record = world.record(holder, n);
                prop_assert_eq!(record.map(|record| record.backend), Some(backend((n % 7) as u8)));
                prop_assert_eq!(record.map(|record| record.version()), world.record(holders[0], n).map(|record| record.version()));
            }
            prop_assert_eq!(world.has(n), holders);
            let [owner, _] = world.holders(n);
            prop_assert!(world.record(owner, n).unwrap().flags.has(FlowFlags::PROTECTED));
        }
        prop_assert_eq!(world.unprotected(), 0);
    }

    #[test]
    fn several_changes_at_once_and_in_a_row_lose_nothing(seed: u64, backups in 1usize..=2) {
        let mut world = World::with_backups(&[1, 2, 3, 4], backups);
        world.seed(seed);
        world.loss = 15;
        for n in 0..80 {
            world.open(n, 1);
        }
        world.exchange();
        let mut members = vec![(1, 1), (2, 1), (3, 1), (4, 1)];
        let mut next = 5;
        for _ in 0..4 {
            // Several joins, leaves and weight changes, before the transfers of the last change have finished.
            for _ in 0..=world.random(2) {
                match world.random(3) {
                    0 => {
                        world.start(next);
                        members.push((next, 1));
                        next += 1;
                    }
                    1 if members.iter().filter(|(_, weight)| *weight > 0).count() > 2 => {
                        let which = world.random(members.len() as u64) as usize;
                        members[which].1 = 0;
                    }
                    _ => {
                        let which = world.random(members.len() as u64) as usize;
                        members[which].1 = 1 + world.random(4) as u32;
                    }
                }
            }
            if world.random(3) == 0 && members.iter().filter(|(_, weight)| *weight > 0).count() > 2 {
                // A crash, once everything has two holders again.
                world.switch(&members);
                world.exchange();
                let which = world.random(members.len() as u64) as usize;
                let (id, _) = members.remove(which);
                world.kill(id);
            }
            world.switch(&members);
        }
        world.exchange();
        world.end_handover();
        world.exchange();
        for n in 0..80 {
            prop_assert_eq!(world.has(n), world.sorted_holders(n));
        }
        prop_assert_eq!(world.unprotected(), 0);
        prop_assert!(world.nodes.values().all(|node| node.replicator.transfers().count() == 0));
    }
}

#[test]
fn without_replication_all_flows_stay_unprotected() {
    let outcome = |enabled| {
        let mut world = World::with(&[1, 2, 3], |world| world.enabled = enabled);
        for n in 0..30 {
            world.open(n, 1);
        }
        world.exchange();
        let at_backups = (0..30).filter(|&n| world.record(world.holders(n)[1], n).is_some()).count();
        (at_backups, world.unprotected(), world.frames == 0)
    };
    assert_eq!(outcome(true), (30, 0, false));
    assert_eq!(outcome(false), (0, 30, true));
}

#[test]
fn unprotected_time_counts_from_the_first_version() {
    let mut world = World::new(&[1, 2]);
    let n = world.flow_of(1, 2);
    world.disconnect(1, 2);
    world.open(n, 1);
    world.advance(SECOND);
    world.change(1, n, FlowState::Closing);
    let lacks = |world: &mut World, ago| {
        let then = world.now - ago;
        world.node(1).replicator.lacks_backups(then)
    };
    assert!(lacks(&mut world, SECOND - unprotected_flows::PROTECTED_WITHIN) && !lacks(&mut world, SECOND));
    world.connect(1, 2);
    world.exchange();
    assert!(!lacks(&mut world, Duration::ZERO));
}

#[test]
fn without_replication_no_transfer_table_is_sent() {
    let outcome = |enabled| {
        let mut world = World::with(&[1, 2], |world| world.enabled = enabled);
        for n in 0..60 {
            world.open(n, 1);
        }
        world.exchange();
        world.start(3);
        world.switch(&[(1, 1), (2, 1), (3, 1)]);
        world.exchange();
        assert_eq!(world.node(1).events.last(), Some(&Event::AllDone));
        world.node(3).table.flows.len()
    };
    let moved = (0..60).filter(|&n| World::new(&[1, 2, 3]).holders(n).contains(&3)).count();
    assert_eq!((outcome(true), outcome(false)), (moved, 0));
}

#[test]
fn half_open_flows_are_replicated_only_if_urgent_or_by_policy() {
    let frames = |policy, urgent| {
        let mut world = World::with(&[1, 2], |world| world.policy = policy);
        for n in 0..20 {
            let [owner, _] = world.holders(n);
            world.syn(owner, n, 1, urgent);
        }
        world.exchange();
        (world.frames > 0, world.unprotected())
    };
    assert_eq!(frames(Policy::Established, false), (false, 0));
    assert_eq!(frames(Policy::Established, true), (true, 0));
    assert_eq!(frames(Policy::Syn, false), (true, 0));
}

#[test]
fn reset_or_evicted_syn_flood_is_not_replicated() {
    let frames = |established| {
        let mut world = World::new(&[1, 2]);
        for n in 0..20 {
            let [owner, _] = world.holders(n);
            world.syn(owner, n, 1, false);
            if established {
                world.change(owner, n, FlowState::Established);
            }
            if n % 2 == 0 {
                world.change(owner, n, FlowState::Reset);
            }
            world.exchange();
            world.expired(owner, n);
        }
        world.exchange();
        world.frames
    };
    assert_eq!(frames(false), 0);
    assert!(frames(true) > 0);
}

#[test]
fn every_flow_gets_one_unique_creation_time() {
    let mut world = World::new(&[1, 2]);
    let n = world.flow_of(1, 2);
    // `open` sends New and Changed before the forwarder has applied the stamp.
    world.open(n, 1);
    world.exchange();
    let created_at = world.record(1, n).unwrap().created_at;
    assert_ne!(created_at, 0);
    assert_eq!(world.record(2, n).unwrap().created_at, created_at);
    let times: BTreeSet<_> = (0..50)
        .map(|n| {
            let [owner, _] = world.holders(n);
            world.syn(owner, n, 1, false);
            world.exchange();
            world.record(owner, n).unwrap().created_at
        })
        .collect();
    assert_eq!(times.len(), 50);
}

#[test]
fn end_reaches_backup_and_caches_and_rejects_older_records() {
    let mut world = World::with(&[1, 2, 3], |world| world.caches = [MemberId(3)].into());
    let n = world.flow_of(1, 2);
    world.open(n, 1);
    world.exchange();
    let old = Record { idle_ms: 60_000, ..world.record(1, n).unwrap() };
    assert!(world.node(3).table.cache.contains_key(&key(n)));
    world.change(1, n, FlowState::Closing);
    world.exchange();
    assert_eq!(world.record(2, n).unwrap().state, FlowState::Closing);
    world.advance(SECOND * 60);
    world.expired(1, n);
    world.exchange();
    assert_eq!(world.has(n), [0; 0]);
    assert!(!world.node(3).table.cache.contains_key(&key(n)));

    // A member that missed the end sends the record again.
    world.kill(3);
    world.start(3);
    let live = world.live();
    let view = world.view(None, &live);
    world.set_view(3, view);
    for to in [1, 2] {
        world
            .send(3, TransferPlan { holders: [(MemberId(to), vec![old])].into(), ..TransferPlan::default() });
    }
    world.exchange();
    assert_eq!(world.has(n), [0; 0]);
    assert!(
        world.node(1).replicator.counters().rejected > 0 && world.node(2).replicator.counters().rejected > 0
    );

    // Negative control: the tuple's next connection is accepted.
    world.open(n, 2);
    world.exchange();
    assert_eq!(world.has(n), [1, 2]);
}

#[test]
fn end_does_not_remove_a_flow_that_saw_a_later_packet() {
    for seen_since in [false, true] {
        let mut world = World::new(&[1, 2]);
        let n = world.flow_of(1, 2);
        world.open(n, 1);
        world.exchange();
        // The partitioned owner ends a flow that the backup still forwards.
        world.disconnect(1, 2);
        world.switch(&[(1, 1)]);
        world.advance(SECOND * 60);
        if seen_since {
            let now = world.now;
            world.node(2).table.flows.get_mut(&key(n)).unwrap().1 = now;
        }
        world.advance(SECOND);
        world.expired(1, n);
        world.exchange();
        assert_eq!(world.has(n), [2]);
        let end = Item::End {
            key: key(n),
            created_at: world.record(2, n).unwrap().created_at,
            idle_ms: 61_000,
            cache: false,
        };
        world.connect(1, 2);
        world.switch(&[(1, 1), (2, 1)]);
        world.node(1).replicator.push(MemberId(2), end);
        world.exchange();
        assert_eq!(world.has(n), if seen_since { vec![2] } else { vec![] });
        if seen_since {
            // The member that ended the flow accepts it again.
            let record = world.record(2, n).unwrap();
            let offer =
                TransferPlan { holders: [(MemberId(1), vec![record])].into(), ..TransferPlan::default() };
            world.send(2, offer);
            world.exchange();
            assert_eq!(world.has(n), [1, 2]);
        }
    }
}

#[test]
fn holder_stores_and_replicates_a_state_change_on_a_cache_hit() {
    let mut world = World::new(&[1, 2]);
    let n = world.flow_of(1, 2);
    let mut cached = record(n, 1);
    (cached.created_at, cached.update, cached.state) = (7, 3, FlowState::Established);
    world.event(1, FlowEventKind::Cached, false, cached);
    world.exchange();
    assert_eq!(world.has(n), [1, 2]);
    assert_eq!(world.unprotected(), 0);
}

#[test]
fn end_and_reused_tuple_arrive_in_order_after_a_reconnect() {
    let mut world = World::new(&[1, 2]);
    let n = world.flow_of(1, 2);
    world.open(n, 1);
    world.exchange();
    world.disconnect(1, 2);
    world.change(1, n, FlowState::Reset);
    world.exchange();
    world.expired(1, n);
    world.exchange();
    assert_eq!(world.has(n), [2]);
    world.open(n, 2);
    world.exchange();
    assert_eq!(world.node(1).replicator.backlog(MemberId(2)), (1, 0));
    world.connect(1, 2);
    world.exchange();
    assert_eq!(world.record(2, n).unwrap().backend, backend(2));
    assert_eq!(world.unprotected(), 0);
}

#[test]
fn older_or_recovered_record_never_replaces_one_from_a_syn() {
    let mut world = World::new(&[1, 2, 3]);
    let n = world.flow_of(1, 2);
    world.open(n, 1);
    world.exchange();
    let made_by_syn = world.record(1, n).unwrap();

    // A member that is no holder sends a later guess with another backend.
    let mut guess = record(n, 9);
    guess.created_at = made_by_syn.created_at + 1;
    guess.flags = FlowFlags(FlowFlags::RECOVERED);
    let send_guess = |world: &mut World, guess| {
        let holders = [1, 2].map(|id| (MemberId(id), vec![guess])).into();
        world.send(3, TransferPlan { holders, ..TransferPlan::default() });
        world.exchange();
    };
    send_guess(&mut world, guess);
    for id in [1, 2] {
        assert_eq!(world.record(id, n).unwrap().version(), made_by_syn.version());
        assert_eq!(world.record(id, n).unwrap().backend, backend(1));
    }

    // An older version of the same flow, by transfer.
    world.change(1, n, FlowState::Closing);
    world.exchange();
    world.send(
        3,
        TransferPlan { holders: [(MemberId(2), vec![made_by_syn])].into(), ..TransferPlan::default() },
    );
    world.exchange();
    assert_eq!(world.record(2, n).unwrap().state, FlowState::Closing);

    // Negative controls: a guess for an unknown flow is recorded, and a SYN's record then replaces it.
    let m = (n + 1..).find(|&m| world.holders(m) == [1, 2]).unwrap();
    guess.key = key(m);
    send_guess(&mut world, guess);
    assert_eq!(world.has(m), [1, 2]);
    assert!(world.record(2, m).unwrap().flags.has(FlowFlags::RECOVERED));
    assert_eq!(world.unprotected(), 0);
    world.open(m, 4);
    world.exchange();
    assert_eq!(world.record(2, m).unwrap().backend, backend(4));
}

#[test]
fn block_is_replicated_only_if_both_members_carry_blocks() {
    for (without, expected) in [(None, 77), (Some(1), 0), (Some(2), 0)] {
        let mut world = World::new(&[1, 2]);
        if let Some(id) = without {
            world.node(id).replicator.set_carries_blocks(false);
        }
        let batched = world.flow_of(1, 2);
        let transferred = (batched + 1..).find(|&n| world.holders(n) == [1, 2]).unwrap();
        let now = world.now;
        world.node(1).replicator.resend(now, Record { block: 77, ..record(batched, 1) });
        let holders = [(MemberId(2), vec![Record { block: 77, ..record(transferred, 1) }])].into();
        world.send(1, TransferPlan { holders, ..TransferPlan::default() });
        world.exchange();
        let blocks = [batched, transferred].map(|n| world.record(2, n).unwrap().block);
        assert_eq!(blocks, [expected; 2], "{without:?}");
    }
}

#[test]
fn a_flow_that_enters_through_its_backup_outlives_the_idle_timeout() {
    let outcome = |packet_at_backup: bool| {
        let mut world = World::new(&[1, 2]);
        let n = world.flow_of(1, 2);
        world.open(n, 1);
        world.advance(SECOND * 100);
        if packet_at_backup {
            world.packet(2, n);
        }
        world.advance(SECOND * 100);
        world.expired(1, n);
        world.exchange();
        (world.has(n), world.record(1, n).map(|record| record.idle_ms / 1000))
    };
    assert_eq!(outcome(true), (vec![1, 2], Some(100)));
    assert_eq!(outcome(false), (vec![], None));
}

#[test]
fn touches_reach_the_owner_with_their_age() {
    let mut world = World::new(&[1, 2]);
    let n = world.flow_of(1, 2);
    world.open(n, 1);
    world.advance(SECOND * 100);
    world.disconnect(1, 2);
    world.packet(2, n);
    let seen = world.record(2, n).unwrap();
    world.event(2, FlowEventKind::Touched, false, seen);
    world.advance(SECOND * 7);
    assert_eq!(world.record(1, n).unwrap().idle_ms, 107_000);
    world.connect(1, 2);
    world.exchange();
    assert_eq!(world.record(1, n).unwrap().idle_ms, 7_000);
}

/// The backup needs the owner's idle time of an ended flow. After a failover it would otherwise take the flow for long
/// unused.
#[test]
fn touches_reach_the_backup_only_for_ended_flows() {
    for state in [FlowState::Closing, FlowState::Established] {
        let mut world = World::new(&[1, 2, 3]);
        let n = world.flow_of(1, 2);
        world.open(n, 1);
        world.exchange();
        world.change(1, n, state);
        world.exchange();
        world.advance(SECOND * 10);
        world.packet(1, n);
        let seen = world.record(1, n).unwrap();
        assert_eq!(seen.state, state);
        world.event(1, FlowEventKind::Touched, false, seen);
        world.exchange();
        let expected = if state == FlowState::Closing { 0 } else { 10_000 };
        assert_eq!(world.record(2, n).unwrap().idle_ms, expected, "{state:?} at the backup");
        // A member that is not a holder reports to both holders.
        world.advance(SECOND * 10);
        world.event(3, FlowEventKind::Touched, false, seen);
        world.exchange();
        let idle = [1, 2].map(|id| world.record(id, n).unwrap().idle_ms);
        assert_eq!(idle, [0, if state == FlowState::Closing { 0 } else { expected + 10_000 }], "{state:?}");
    }
}

/// Comparisons leave ended flows out, so nothing else would bring the record back.
#[test]
fn half_closed_flow_returns_to_an_owner_that_lost_it() {
    let mut world = World::new(&[1, 2, 3]);
    let n = world.flow_of(1, 2);
    world.open(n, 1);
    world.change(1, n, FlowState::Closing);
    world.exchange();
    // The backup's reports have not reached the owner for the linger time.
    world.advance(SECOND * 80);
    world.event(1, FlowEventKind::Expired, false, world.record(1, n).unwrap());
    world.exchange();
    assert_eq!(world.record(1, n), None);

    world.packet(2, n);
    world.event(2, FlowEventKind::Touched, false, world.record(2, n).unwrap());
    world.exchange();
    assert_eq!(world.record(1, n).map(|record| record.state), Some(FlowState::Closing));
}

/// A member that forwards from its flow cache while partitioned from the owner is the only one that sees the flow.
/// Without its touches, both holders would expire it.
#[test]
fn touches_reach_the_backup_while_the_owner_is_suspected() {
    for suspected in [true, false] {
        let mut world = World::new(&[1, 2, 3]);
        let n = world.flow_of(1, 2);
        world.open(n, 1);
        world.exchange();
        let seen = world.record(1, n).unwrap();
        world.disconnect(1, 3);
        if suspected {
            let live = world.live();
            let mut view = world.view(None, &live);
            view.suspects.insert(MemberId(1));
            world.set_view(3, view);
        }
        world.advance(SECOND * 10);
        world.event(3, FlowEventKind::Touched, false, seen);
        world.exchange();
        assert_eq!(world.record(2, n).unwrap().idle_ms, if suspected { 0 } else { 10_000 });
    }
}

#[test]
fn packet_during_an_idle_query_keeps_the_flow() {
    let mut world = World::new(&[1, 2]);
    let n = world.flow_of(1, 2);
    world.open(n, 1);
    world.advance(SECOND * 100);
    world.expired(1, n);
    world.packet(1, n);
    world.exchange();
    assert_eq!(world.has(n), [1, 2]);
}

#[test]
fn owner_removes_flow_silently_if_its_idle_query_times_out() {
    let mut world = World::new(&[1, 2]);
    let n = world.flow_of(1, 2);
    world.open(n, 1);
    world.advance(SECOND * 100);
    world.disconnect(1, 2);
    world.expired(1, n);
    world.advance(BACKUP_WAIT - SECOND);
    assert_eq!(world.has(n), [1, 2]);
    world.advance(SECOND * 2);
    assert_eq!(world.has(n), [2]);
    world.connect(1, 2);
    world.exchange();
    assert_eq!(world.has(n), [2], "no end was announced");
    // The backup's record expires too, because the owner replies that it has none.
    world.expired(2, n);
    world.exchange();
    assert_eq!(world.has(n), [0; 0]);
}

#[test]
fn backup_keeps_an_idle_flow_only_while_the_owner_confirms_it() {
    let mut world = World::new(&[1, 2]);
    let n = world.flow_of(1, 2);
    world.open(n, 1);
    world.advance(SECOND * 100);
    world.packet(1, n);
    world.advance(SECOND);
    world.expired(2, n);
    world.exchange();
    assert_eq!(world.record(2, n).unwrap().idle_ms, 1_000, "refreshed from the owner's idle time");

    world.advance(SECOND * 100);
    world.disconnect(1, 2);
    world.expired(2, n);
    world.advance(OWNER_WAIT - SECOND);
    assert_eq!(world.has(n), [1, 2]);
    world.advance(SECOND * 2);
    assert_eq!(world.has(n), [1]);
}

#[test]
fn flow_refused_by_a_full_peer_stays_unprotected() {
    let outcome = |capacity| {
        let mut world = World::ranked_by(&[1, 2], TestRanking::explicit(&[[1, 2]]), |_| {});
        world.node(2).table.capacity = Some(capacity);
        for n in 0..10 {
            world.open(n, 1);
        }
        world.exchange();
        let refused: usize = world
            .node(1)
            .events
            .iter()
            .map(|event| if let Event::PeerFull { refused, .. } = event { *refused } else { 0 })
            .sum();
        (refused, world.unprotected())
    };
    assert_eq!(outcome(7), (3, 3));
    assert_eq!(outcome(10), (0, 0));
}

#[test]
fn a_record_whose_backend_the_peer_cannot_reach_stays_unprotected() {
    let mut world = World::ranked_by(&[1, 2], TestRanking::explicit(&[[1, 2]]), |_| {});
    world.node(2).table.unknown_backend = Some(backend(5));
    world.open(1, 5);
    world.open(2, 6);
    world.exchange();
    assert_eq!((world.unprotected(), world.has(1), world.has(2)), (1, vec![1], vec![1, 2]));
}

#[test]
fn acknowledged_means_applied() {
    let mut world = World::new(&[1, 2]);
    let n = world.flow_of(1, 2);
    world.node(2).table.stuck = true;
    world.open(n, 1);
    world.exchange();
    assert_eq!(world.unprotected(), 1);
    world.node(2).table.stuck = false;
    world.exchange();
    assert_eq!(world.unprotected(), 0);
}

#[test]
fn changes_of_one_flow_share_a_slot_while_disconnected() {
    let mut world = World::new(&[1, 2]);
    let n = world.flow_of(1, 2);
    world.disconnect(1, 2);
    world.open(n, 1);
    for _ in 0..1000 {
        world.change(1, n, FlowState::Closing);
        world.change(1, n, FlowState::Established);
    }
    world.exchange();
    assert_eq!(world.node(1).replicator.backlog(MemberId(2)), (1, 0));
    world.connect(1, 2);
    world.exchange();
    assert_eq!(world.record(2, n).unwrap().update, 2001);
    assert_eq!(world.node(1).replicator.counters().items_sent, 1);
    assert_eq!(world.unprotected(), 0);
}

#[test]
fn backlog_is_bounded_and_overflow_is_reported_once_it_has_drained() {
    let mut world = World::ranked_by(&[1, 2], TestRanking::explicit(&[[1, 2]]), |_| {});
    world.disconnect(1, 2);
    for n in 0..MAX_BACKLOG as u32 + 10 {
        let mut record = record(n as u16, 1);
        record.key.source[15] = (n >> 16) as u8;
        world.event(1, FlowEventKind::Changed, false, record);
        if n + 10 == MAX_BACKLOG as u32 {
            world.exchange();
            assert_eq!(world.node(1).events, []);
        }
    }
    world.exchange();
    assert_eq!(world.node(1).replicator.backlog(MemberId(2)), (MAX_BACKLOG, 0));
    assert_eq!(world.node(1).replicator.counters().overflowed, 10);
    assert_eq!(world.node(1).events, [], "a replay would only overflow the queue again");
    world.connect(1, 2);
    world.exchange();
    assert_eq!(world.node(1).events, [Event::Overflow { peer: MemberId(2) }]);
}

#[test]
fn a_fin_seen_on_a_cache_hit_reaches_owner_and_backup() {
    let mut world = World::with(&[1, 2, 3], |world| world.caches = [MemberId(3)].into());
    let n = world.flow_of(1, 2);
    world.open(n, 1);
    world.exchange();
    let mut cached = world.node(3).table.cache[&key(n)];
    world.event(3, FlowEventKind::Cached, false, cached);
    world.exchange();
    assert_eq!(
        world.record(1, n).unwrap().state,
        FlowState::Established,
        "negative control: an unchanged record changes no state"
    );
    cached.state = FlowState::Closing;
    cached.update += 1;
    world.event(3, FlowEventKind::Cached, false, cached);
    world.exchange();
    for id in [1, 2] {
        assert_eq!(world.record(id, n).unwrap().state, FlowState::Closing);
    }
}

#[test]
fn records_reach_holders_of_both_tables_during_a_handover() {
    let mut world = World::new(&[1, 2, 3]);
    let old = Arc::new(TestRanking::explicit(&[[3, 2]]));
    world.ranking = Arc::new(TestRanking::explicit(&[[1, 2]]));
    let live = world.live();
    for id in 1..=3 {
        let view = world.view(Some(old.clone()), &live);
        world.set_view(id, view);
    }
    world.open(1, 1);
    world.exchange();
    assert_eq!(world.has(1), [1, 2, 3]);
    world.end_handover();
    world.open(2, 1);
    world.exchange();
    assert_eq!(world.has(2), [1, 2], "negative control: not after the handover");
}

/// Whether both owner and backup have the same version of each of these flows.
fn all_held(world: &World, flows: std::ops::Range<u16>) -> bool {
    flows.clone().all(|n| {
        let [owner, backup] = world.holders(n);
        let (owner, backup) = (world.record(owner, n), world.record(backup, n));
        owner.is_some() && owner.map(|record| record.version()) == backup.map(|record| record.version())
    })
}

#[test]
fn planned_change_is_transferred_before_the_switch() {
    for replicated in [true, false] {
        let mut world = World::new(&[1, 2, 3]);
        for n in 0..60 {
            world.open(n, 1);
        }
        world.exchange();
        world.start(4);
        let pending = world.plan(&[(1, 1), (2, 1), (3, 1), (4, 1)]);
        world.exchange();
        if !replicated {
            // Negative control: changes after the snapshot go only to the current holders.
            let live = world.live();
            for id in 1..=4 {
                let view = world.view(None, &live);
                world.set_view(id, view);
            }
        }
        for n in 60..120 {
            world.open(n, 1);
        }
        for n in 0..20 {
            let [owner, _] = world.holders(n);
            world.change(owner, n, FlowState::Closing);
        }
        world.exchange();
        assert_eq!(world.unprotected(), 0, "the current backups have acknowledged everything");
        let frames = world.frames;
        world.activate(pending);
        world.exchange();
        assert_eq!(world.frames, frames, "nothing is left to be sent");
        assert_eq!(all_held(&world, 0..120), replicated);
        assert_eq!(world.unprotected(), 0);
    }
}

/// When one change follows another, an owner may receive inherited records after it has sent its own ahead.
#[test]
fn owner_forwards_received_records_to_pending_holders() {
    for owns in [true, false] {
        let mut world = World::new(&[1, 2, 3]);
        world.ranking = Arc::new(TestRanking::explicit(&[if owns { [1, 2] } else { [3, 1] }]));
        let pending: Arc<dyn crate::Ranking> = Arc::new(TestRanking::explicit(&[[4, 2]]));
        world.start(4);
        let live = world.live();
        for id in 1..=4 {
            let view = ViewInput { pending: Some(Arc::clone(&pending)), ..world.view(None, &live) };
            world.set_view(id, view);
        }
        let sent =
            TransferPlan { holders: [(MemberId(1), vec![record(1, 1)])].into(), ..TransferPlan::default() };
        world.disconnect(1, 3);
        world.send(2, sent);
        world.exchange();
        assert!(world.has(1).contains(&1));
        assert_eq!(world.has(1).contains(&4), owns, "negative control: a backup leaves that to the owner");
    }
}

#[test]
fn replaced_guess_stops_counting_as_unprotected() {
    let mut world = World::new(&[1, 2]);
    world.ranking = Arc::new(TestRanking::explicit(&[[1, 0]]));
    let alone = [MemberId(1)].into();
    let view = world.view(None, &alone);
    world.set_view(1, view);
    let guess = Record { created_at: 0, flags: FlowFlags(FlowFlags::RECOVERED), ..record(1, 1) };
    let now = world.now;
    world.node(1).table.flows.insert(guess.key, (guess, now));
    world.event(1, FlowEventKind::New, false, guess);
    world.exchange();
    assert_eq!(world.node(1).replicator.unprotected(), 1, "there is no backup");
    // A member that was partitioned has the record from the flow's SYN.
    let known = record(1, 1);
    let sent = TransferPlan { holders: [(MemberId(1), vec![known])].into(), ..TransferPlan::default() };
    world.send(2, sent);
    world.exchange();
    assert_eq!(world.record(1, 1).map(|held| held.created_at), Some(known.created_at));
    world.advance(Duration::from_secs(900));
    world.expired(1, 1);
    world.exchange();
    assert!(!world.has(1).contains(&1));
    assert_eq!(world.node(1).replicator.unprotected(), 0);
}

#[test]
fn flows_queued_for_a_pending_backup_are_unprotected_after_the_switch() {
    let mut world = World::new(&[1, 2]);
    world.start(3);
    let pending = world.plan(&[(1, 1), (3, 1)]);
    world.exchange();
    world.disconnect(1, 3);
    world.disconnect(2, 3);
    for n in 0..40 {
        world.open(n, 1);
    }
    world.exchange();
    assert_eq!(world.unprotected(), 0, "2 holds them all");
    let kept: Vec<u16> = (0..40).filter(|&n| world.holders(n) == [1, 2]).collect();
    world.activate(pending);
    world.exchange();
    let owned = kept.iter().filter(|&&n| world.holders(n) == [1, 3]).count();
    assert!(owned > 5);
    assert_eq!(world.node(1).replicator.unprotected(), owned);
    world.connect(1, 3);
    world.connect(2, 3);
    world.exchange();
    assert_eq!(world.unprotected(), 0);
    assert!(all_held(&world, 0..40));
}

/// Member 1 cannot replicate to member 2, and a planned change makes member 3 the backup. Returns the test cluster, the
/// pending row table and the flows.
fn cut_off_backup_with_another_planned() -> (World, std::sync::Arc<TestRanking>, Vec<u16>) {
    let mut world = World::new(&[1, 2]);
    world.start(3);
    world.disconnect(1, 2);
    let pending = world.plan(&[(1, 1), (3, 1)]);
    let owned: Vec<u16> = (0..60).filter(|&n| world.holders(n) == [1, 2]).collect();
    for &n in &owned {
        world.syn(1, n, 1, false);
        world.change(1, n, FlowState::Established);
    }
    world.exchange();
    (world, pending, owned)
}

#[test]
fn acknowledgements_ahead_of_a_switch_protect_flows_after_it() {
    let (mut world, pending, owned) = cut_off_backup_with_another_planned();
    assert_eq!(world.unprotected(), owned.len());
    world.activate(pending);
    world.exchange();
    let kept = owned.iter().filter(|&&n| world.holders(n) == [1, 3]).count();
    assert!(kept > 0);
    assert_eq!(world.unprotected(), 0, "3 had acknowledged them before it was their backup");
}

#[test]
fn after_a_crash_every_flow_has_two_holders_again() {
    let mut world = World::new(&[1, 2, 3]);
    for n in 0..100 {
        world.open(n, 1);
    }
    world.exchange();
    world.kill(2);
    world.switch(&[(1, 1), (3, 1)]);
    assert!(world.unprotected() > 0);
    world.exchange();
    world.end_handover();
    for n in 0..100 {
        assert_eq!(world.has(n), [1, 3]);
    }
    assert_eq!(world.unprotected(), 0);
}

#[test]
fn transfers_respect_the_rate_and_report_progress() {
    let mut world = World::new(&[1]);
    world.kill(1);
    world.start_with(1, Config { local: MemberId(1), transfer_rate: NonZeroU32::new(1000).unwrap() });
    let live = world.live();
    let view = world.view(None, &live);
    world.set_view(1, view);
    for n in 0..10_000 {
        world.open(n, 1);
    }
    world.exchange();
    world.start(2);
    world.switch(&[(1, 1), (2, 1)]);
    let started = world.now;
    world.advance(SECOND * 5);
    let progress: Vec<_> = world.node(1).replicator.transfers().collect();
    let [TransferProgress { to, sent, acked, refused, total }] = progress[..] else { panic!("one transfer") };
    assert_eq!((to, total, refused), (MemberId(2), 10_000, 0));
    assert!((4_900..=5_200).contains(&sent) && sent == acked, "{sent} sent, {acked} acked after 5 s");
    while world.node(1).replicator.transfers().count() > 0 {
        world.advance(SECOND / 10);
    }
    let took = (world.now - started).as_secs_f64();
    assert!((9.8..10.3).contains(&took), "{took} s for 10,000 records at 1,000 per second");
    let events = &world.node(1).events;
    assert!(
        matches!(events[..], [Event::TransferDone { to: MemberId(2), .. }, Event::AllDone]),
        "{events:?}"
    );
    assert_eq!(world.node(2).table.flows.len(), 10_000);
}

#[test]
fn transfer_resumes_after_a_reconnect_without_double_counting() {
    let mut world = World::new(&[1]);
    for n in 0..20_000 {
        world.open(n, 1);
    }
    world.exchange();
    world.start(2);
    world.seed(3);
    world.loss = 6;
    world.switch(&[(1, 1), (2, 1)]);
    world.advance(SECOND);
    assert_eq!(world.node(2).table.flows.len(), 20_000);
    let sent = world.node(1).replicator.counters().items_sent;
    assert!(sent > 20_000, "the network lost some: {sent}");
    let Some(Event::TransferDone { progress, .. }) = world.node(1).events.first() else { panic!("done") };
    assert_eq!((progress.sent, progress.acked, progress.total), (20_000, 20_000, 20_000));
    assert_eq!(world.unprotected(), 0);
}

#[test]
fn transfer_to_a_lost_member_is_dropped() {
    let mut world = World::new(&[1]);
    for n in 0..100 {
        world.open(n, 1);
    }
    world.exchange();
    world.start(2);
    world.switch(&[(1, 1), (2, 1)]);
    world.kill(2);
    world.switch(&[(1, 1)]);
    world.exchange();
    let events = &world.node(1).events;
    assert_eq!(events[0], Event::TransferDropped { to: MemberId(2), records: 100 });
    assert_eq!(events[1], Event::AllDone);
    assert_eq!(world.node(1).replicator.poll_timeout(), None);
}

#[test]
fn flows_that_end_while_they_wait_are_not_transferred() {
    let mut world = World::new(&[1]);
    for n in 0..4 {
        world.open(n, 1);
    }
    world.exchange();
    world.start(2);
    world.disconnect(1, 2);
    world.switch(&[(1, 1), (2, 1)]);
    world.change(1, 2, FlowState::Reset);
    world.exchange();
    world.expired(1, 2);
    world.exchange();
    world.connect(1, 2);
    world.exchange();
    assert_eq!(world.node(2).table.flows.len(), 3);
    assert_eq!(world.node(2).replicator.counters().rejected, 0);
    assert!(world.node(1).events.contains(&Event::AllDone));
}

#[test]
fn bad_bytes_close_the_connection_and_change_nothing() {
    let mut world = World::new(&[1, 2]);
    let now = world.now;
    let Node { replicator, table, .. } = world.node(1);
    let flows = &mut table.at(now);
    assert_eq!(replicator.handle_data(now, flows, MemberId(9), b"PHXR"), Err(PeerError::NotConnected));
    assert_eq!(
        replicator.handle_data(now, flows, MemberId(2), b"GET / HTTP"),
        Err(PeerError::Codec(CodecError::Magic))
    );
    // Negative control: a reconnect resets the decoder.
    replicator.handle_disconnected(now, MemberId(2));
    replicator.handle_connected(now, MemberId(2));
    assert_eq!(replicator.handle_data(now, flows, MemberId(2), b"PHXR"), Ok(()));
    assert!(table.flows.is_empty());
}

#[test]
fn an_end_leaves_an_entry_that_has_seen_a_packet_since() {
    let mut world = World::new(&[1, 2]);
    let kept = Record { idle_ms: 10_000, ..record(1, 1) };
    let mut end = |of: &Record, idle_ms| {
        let end = Item::End {
            key: of.key,
            created_at: of.created_at,
            idle_ms: idle_ms + IDLE_SLACK_MS,
            cache: false,
        };
        let bytes = codec::encode(&PeerFrame::Batch { seq: 0, items: vec![end] });
        let now = world.now;
        let Node { replicator, table, .. } = world.node(1);
        replicator.ended = CreationTimes::new(10, SECOND);
        table.at(now).upsert(&[kept]);
        replicator.handle_data(now, &mut table.at(now), MemberId(2), &bytes).unwrap();
        (replicator.ended.get(&of.key) == Some(of.created_at), table.flows.contains_key(&kept.key))
    };
    assert_eq!(end(&kept, 10_001), (false, true), "the flow has seen a packet since");
    assert_eq!(end(&kept, 10_000), (true, false));
    assert_eq!(end(&kept, 0), (true, false), "regardless of when it was last seen");
    // A flow without a record counts as ended.
    assert_eq!(
        end(&Record { created_at: kept.created_at - 1, ..kept }, 0),
        (true, true),
        "the tuple's next connection is kept"
    );
    assert_eq!(end(&record(2, 1), 10_001), (true, true));
}

#[test]
fn sender_of_an_ended_flow_is_notified_of_the_end() {
    let mut world = World::new(&[1, 2]);
    world.open(1, 1);
    world.exchange();
    let [owner, backup] = world.holders(1);
    let kept = world.node(backup).table.flows[&key(1)];
    world.expired(owner, 1);
    world.advance(2 * SECOND);
    assert_eq!(world.has(1), []);
    // The backup has missed the end, and sends its record in a comparison.
    world.node(backup).table.flows.insert(key(1), kept);
    let table = BTreeMap::from([(MemberId(owner), vec![Record { idle_ms: 2_000, ..kept.0 }])]);
    let offer = TransferPlan { holders: table, ..TransferPlan::default() };
    world.nodes.get_mut(&backup).unwrap().replicator.ended = CreationTimes::new(10, SECOND);
    world.send(backup, offer);
    world.exchange();
    assert_eq!(world.has(1), [], "neither holds it");
    assert_eq!(world.node(owner).replicator.counters().rejected, 1);
}

#[test]
fn large_comparison_is_split_into_several_messages() {
    let mut world = World::new(&[1, 2]);
    let digest = RowDigest { count: 1, sum: 7 };
    let many = codec::MAX_ROWS as u32 + 10;
    let held = (0..many).map(|row| (row * 2, digest)).collect();
    let parts = world.node(1).replicator.compare(MemberId(2), 5, false, [0, 65_535], &held);
    assert_eq!(parts, 2);
    world.exchange();
    let asked: Vec<_> = world
        .node(2)
        .events
        .iter()
        .filter_map(|event| match event {
            Event::Digests { from: MemberId(1), digests } => {
                Some((digests.first, digests.last, digests.rows.len() as u32))
            }
            _ => None,
        })
        .collect();
    let split = (codec::MAX_ROWS as u32 - 1) * 2;
    assert_eq!(asked, [(0, split, codec::MAX_ROWS as u32), (split + 1, 65_535, 10)]);
    world.node(2).replicator.answer(MemberId(1), 5, vec![4]);
    world.exchange();
    let answer = Event::Differing { from: MemberId(2), round: 5, rows: vec![4] };
    assert_eq!(world.node(1).events.last(), Some(&answer));
    // Negative control: a disconnected peer gets no request.
    world.disconnect(1, 2);
    assert_eq!(world.node(1).replicator.compare(MemberId(2), 6, false, [0, 65_535], &held), 0);
}

#[test]
fn tombstones_are_bounded_in_number_and_time() {
    let start = epoch();
    let mut ended = CreationTimes::new(3, SECOND * 10);
    for n in 0..4 {
        ended.insert(start, key(n), 100, start - SECOND);
    }
    let rejects =
        |ended: &CreationTimes, n, created_at, seen| ended.rejects(&key(n), created_at, seen).is_some();
    let seen = start - 2 * SECOND;
    assert!(!rejects(&ended, 0, 100, seen), "the oldest tombstone was evicted");
    assert!(rejects(&ended, 3, 100, seen) && rejects(&ended, 3, 99, seen));
    assert!(!rejects(&ended, 3, 101, seen), "a later connection is accepted");
    assert!(!rejects(&ended, 3, 0, seen), "a record without a creation time is accepted");
    assert!(!rejects(&ended, 3, 100, start), "a record with a later packet is accepted");
    ended.expire(start + SECOND * 10);
    assert!(!rejects(&ended, 3, 100, seen));
}

#[test]
fn acknowledgements_for_a_cancelled_change_do_not_count_later() {
    let (mut world, pending, owned) = cut_off_backup_with_another_planned();
    let object_count = world.node(1).replicator.object_count();
    // The change is cancelled, so its receivers may drop the records.
    let live = world.live();
    for id in 1..=3 {
        let view = world.view(None, &live);
        world.set_view(id, view);
    }
    assert!(world.node(1).replicator.object_count() < object_count, "the acknowledgements are dropped");
    world.activate(pending);
    let kept = owned.iter().filter(|&&n| world.holders(n) == [1, 3]).count();
    assert!(kept > 0);
    assert_eq!(world.node(1).replicator.unprotected(), kept, "member 3 may no longer have them");
}

#[test]
fn chunks_acknowledged_ahead_protect_unchanged_flows_at_the_switch() {
    let mut world = World::new(&[1]);
    for n in 0..100 {
        world.open(n, 1);
    }
    world.exchange();
    assert_eq!(world.node(1).replicator.unprotected(), 100, "there is no backup");
    world.start(2);
    let pending = world.plan(&[(1, 1), (2, 1)]);
    world.exchange();
    assert_eq!(world.node(1).replicator.ahead_len(), 100);
    world.disconnect(1, 2);
    world.change(1, 7, FlowState::Closing);
    world.change(1, 8, FlowState::Closing);
    world.activate(pending);
    world.exchange();
    let changed = [7, 8].into_iter().filter(|&n| world.holders(n) == [1, 2]).count();
    assert_eq!(world.node(1).replicator.unprotected(), changed);
    assert_eq!(world.node(1).replicator.ahead_len(), 0);
    world.connect(1, 2);
    world.exchange();
    assert_eq!(world.unprotected(), 0);
}

#[test]
fn acknowledgements_for_a_cancelled_change_are_freed() {
    let mut world = World::new(&[1]);
    for n in 0..100 {
        world.open(n, 1);
    }
    world.start(2);
    let _ = world.plan(&[(1, 1), (2, 1)]);
    world.exchange();
    assert_eq!(world.node(1).replicator.ahead_len(), 100);
    let live = world.live();
    let view = world.view(None, &live);
    world.set_view(1, view);
    assert_eq!(world.node(1).replicator.ahead_len(), 0);
}

#[test]
fn each_stalled_flow_has_its_turn() {
    let mut world = World::new(&[1, 2]);
    let replicator = &mut world.node(1).replicator;
    for n in 0..40 {
        if replicator.is_own(&key(n), 0) {
            // Nothing is in flight that could be acknowledged.
            replicator.note_missing(key(n), (1, 0), MemberId(2));
        }
    }
    let count = replicator.unprotected();
    assert!(count > 6, "{count}");
    let mut replicated = BTreeSet::new();
    for _ in 0..count.div_ceil(3) {
        replicated.extend(replicator.stalled(3));
    }
    assert_eq!(replicated.len(), count);
    assert_eq!(replicator.stalled(count).len(), count, "all at once, if the limit allows");
}

#[test]
fn stalled_flow_is_detected_while_later_ones_are_in_flight() {
    let mut world = World::new(&[1, 2]);
    let own: Vec<u16> = (0..40).filter(|n| world.holders(*n)[0] == 1).collect();
    world.node(1).replicator.note_missing(key(own[0]), (1, 0), MemberId(2));
    world.advance(Duration::from_secs(2));
    world.syn(1, own[1], 1, true);
    let replicator = &mut world.node(1).replicator;
    assert!(replicator.poll_message().is_some() && replicator.unprotected() == 2);
    assert_eq!(replicator.stalled(10), [key(own[0])]);
}

/// A SYN removes an ended record, and creates no new one without a lease. The daemon gets no event for either.
#[test]
fn without_a_backup_removed_flows_stop_counting_as_unprotected() {
    let mut world = World::new(&[1]);
    for n in 0..10 {
        world.open(n, 1);
    }
    world.exchange();
    world.node(1).table.flows.remove(&key(3));
    let retransmitted = |world: &mut World| {
        let (now, unprotected) = (world.now, world.unprotected());
        let node = world.node(1);
        assert_eq!(node.replicator.stalled(100).len(), unprotected);
        node.replicator.retransmit_stalled(&node.table.at(now), 100);
        (world.unprotected(), world.node(1).replicator.counters().retransmitted)
    };
    assert_eq!(retransmitted(&mut world), (9, 0), "there is no backup to retransmit to");
    assert_eq!(retransmitted(&mut world), (9, 0));
}

#[test]
fn raise_clock_moves_forward_and_never_back() {
    let start = epoch();
    let config = Config { local: MemberId(1), transfer_rate: NonZeroU32::MAX };
    let mut replicator = Replicator::new(config, start, 1_000);
    let later = start + SECOND;
    replicator.raise_clock(later, 1_800_000_000_000);
    assert_eq!(replicator.wall_ms(), 1_800_000_000_000);
    replicator.raise_clock(later + SECOND, 5_000);
    assert_eq!(replicator.wall_ms(), 1_800_000_001_000);
}
