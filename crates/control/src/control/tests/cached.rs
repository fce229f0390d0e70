//! What caches save when owner and backup are lost in one moment.

use phalanx_flow::learn::FRESH_MS;
use phalanx_replication::Flows as _;

use super::*;

/// Of the flows that members 2 and 3 hold, and member 5 has in this state, in a cache of all flows or learned, how many are at their new holders once both are confirmed down, so
/// long after each other; and how many there were.
fn saved(between: Duration, state: FlowState, all: bool) -> (usize, usize) {
    let mut site = Site::new(&[1, 2, 3, 4, 5]);
    site.see(&[1, 2, 3, 4, 5], &[], 1, None);
    site.members.get_mut(&5).expect("there").0.settings.cache = all;
    site.open();
    site.pass(LINGER + 4 * TICK);
    let lost: Vec<u16> =
        (0..FLOWS).filter(|n| site.holders(*n).iter().all(|id| [2, 3].contains(id))).collect();
    let owners: BTreeMap<u16, u32> = lost.iter().map(|n| (*n, site.holders(*n)[0])).collect();
    let idle_ms = if all { FRESH_MS as u32 } else { 0 };
    let cached: Vec<Record> = lost.iter().map(|n| Record { state, idle_ms, ..record(*n) }).collect();
    site.forwarder(5).upsert_cache(&cached);
    site.cut = [1, 2, 3, 4, 5].iter().flat_map(|&id| [(2, id), (3, id)]).collect();
    site.see(&[1, 3, 4, 5], &[], 2, None);
    site.pass(between);
    if all {
        // Claim 20: what the departed owned is flushed, and what the other owns stays.
        let stays = site.forwarder(5).flush_cache();
        site.forwarder(5).upsert_cache(&stays);
        let stays: BTreeSet<FlowKey> = stays.iter().map(|record| record.key).collect();
        let owned: BTreeSet<FlowKey> = lost.iter().filter(|n| owners[*n] == 3).map(|n| key(*n)).collect();
        assert!(!owned.is_empty() && owned.len() < lost.len());
        assert_eq!(stays, owned);
    }
    site.see(&[1, 4, 5], &[], 3, None);
    let has = |n: &&u16| site.holders(**n).into_iter().all(|id| site.has(id, **n));
    (lost.iter().filter(has).count(), lost.len())
}

#[test]
fn a_cache_gives_the_flows_of_owner_and_backup_that_are_lost_in_one_moment_to_the_new_holders() {
    let (count, all) = saved(4 * TICK, FlowState::Established, true);
    assert!(all > 2);
    assert_eq!(count, all);
    // The twin: what is lost later has been held by somebody else meanwhile, and nothing is kept for long.
    let (count, all) = saved(Duration::from_secs(11), FlowState::Established, true);
    assert!(count < all, "{count} of {all}");
}

/// Whether the cache of member 4 keeps a flow of members 2 and 3 that was silent for so long, when its owner is confirmed down.
fn outlasts_its_owner(idle_ms: u64, is_backup_suspected: bool) -> bool {
    let mut site = Site::new(&[1, 2, 3, 4]);
    site.see(&[1, 2, 3, 4], &[], 1, None);
    site.members.get_mut(&4).expect("there").0.settings.cache = true;
    let n = (0..FLOWS).find(|n| site.holders(*n) == [2, 3]).expect("one of 60");
    site.forwarder(4).upsert_cache(&[Record { idle_ms: idle_ms as u32, ..record(n) }]);
    site.suspect(3, is_backup_suspected);
    let mut view = View::clone(site.members[&4].0.view());
    view.members.retain(|member| member.id != MemberId(2));
    site.show(view);
    !site.forwarder(4).cached().is_empty()
}

#[test]
fn a_cache_keeps_of_what_the_departed_owned_what_is_in_use_and_what_may_be_the_last_record() {
    assert!(outlasts_its_owner(0, false));
    assert!(outlasts_its_owner(FRESH_MS, true));
    assert!(!outlasts_its_owner(FRESH_MS, false), "the twin");
}

#[test]
fn a_cache_does_not_offer_connections_that_have_ended() {
    let (count, all) = saved(4 * TICK, FlowState::Closing, true);
    assert!(all > 2);
    assert_eq!(count, 0);
}

/// Nobody tells of the next use of a tuple whoever has only learned its last one.
#[test]
fn what_was_learned_is_offered_while_it_cannot_be_outdated() {
    let (count, all) = saved(2 * TICK, FlowState::Established, false);
    assert!(all > 2);
    assert_eq!(count, all);
    let (count, _) = saved(Duration::from_secs(3), FlowState::Established, false);
    assert_eq!(count, 0);
}

/// A site in which member 4 has joined, and the flows that member 3, with or without a cache, held before and holds no more.
fn joined(cache: bool) -> (Site, Vec<u16>) {
    let mut site = Site::new(&[1, 2, 3, 4]);
    site.members.get_mut(&3).expect("there").0.settings.cache = cache;
    site.see(&[1, 2, 3], &[], 1, None);
    site.open();
    let held: Vec<u16> = (0..FLOWS).filter(|n| site.holders(*n).contains(&3)).collect();
    site.see(&[1, 2, 3], &[4], 1, Some(2));
    site.see(&[1, 2, 3, 4], &[], 2, None);
    let lost: Vec<u16> = held.into_iter().filter(|n| !site.holders(*n).contains(&3)).collect();
    assert!(lost.len() > 2 && lost.iter().all(|n| site.has(3, *n)));
    (site, lost)
}

#[test]
fn what_a_member_with_a_cache_holds_no_more_stays_there() {
    let (mut site, lost) = joined(true);
    let ended = Record { state: FlowState::Closing, update: 1, ..record(lost[0]) };
    site.forwarder(3).upsert(&[ended]);
    site.pass(LINGER + 4 * TICK);
    assert!(lost.iter().all(|n| !site.has(3, *n)), "the window is closed");
    let cached: BTreeSet<FlowKey> = site.forwarder(3).flush_cache().iter().map(|record| record.key).collect();
    assert_eq!(cached, lost[1..].iter().map(|n| key(*n)).collect());
    // The twin.
    let (mut site, _) = joined(false);
    site.pass(LINGER + 4 * TICK);
    assert_eq!(site.forwarder(3).flush_cache(), []);
}

#[test]
fn what_a_cache_is_told_of_a_flow_counts_for_what_is_held_from_former_times_too() {
    let (mut site, lost) = joined(true);
    let used_again = Record { created_at: record(lost[0]).created_at + 1, ..record(lost[0]) };
    let now = site.now;
    let (_, mut flows) = site.members.get_mut(&3).expect("there").0.with_flows(now);
    flows.cache(&used_again);
    flows.uncache(&key(lost[1]), 0);
    // It has been idle for longer where it ended than here.
    flows.uncache(&key(lost[2]), 60_000);
    site.pass(LINGER + 4 * TICK);
    let cached = site.forwarder(3).flush_cache();
    let born = |n: u16| cached.iter().find(|record| record.key == key(n)).map(|record| record.created_at);
    assert_eq!(born(lost[0]), Some(used_again.created_at));
    assert_eq!(born(lost[1]), None);
    assert_eq!(born(lost[2]), Some(record(lost[2]).created_at), "the twin");
}
