//! Tests of recovery from caches when an owner and its backup fail together.

use phalanx_flow::cache_fill::FRESH_MS;
use phalanx_replication::Flows as _;

use super::*;

/// Members 2 and 3 are confirmed down `between` apart. Member 5 has their flows in `state`, with `cache = "all"` if
/// `all` is set and otherwise from cache fills. Returns how many of the flows reach their new owners and backups, and
/// the total.
fn saved(between: Duration, state: FlowState, all: bool) -> (usize, usize) {
    let mut cluster = Cluster::new(&[1, 2, 3, 4, 5]);
    cluster.see(&[1, 2, 3, 4, 5], &[], 1, None);
    cluster.members.get_mut(&5).expect("the member exists").0.settings.cache = all;
    cluster.open();
    cluster.pass(LINGER + 4 * TICK);
    let lost: Vec<u16> =
        (0..FLOWS).filter(|n| cluster.holders(*n).iter().all(|id| [2, 3].contains(id))).collect();
    let owners: BTreeMap<u16, u32> = lost.iter().map(|n| (*n, cluster.holders(*n)[0])).collect();
    let idle_ms = if all { FRESH_MS as u32 } else { 0 };
    let cached: Vec<Record> = lost.iter().map(|n| Record { state, idle_ms, ..record(*n) }).collect();
    cluster.forwarder(5).upsert_cache(&cached);
    cluster.cut = [1, 2, 3, 4, 5].iter().flat_map(|&id| [(2, id), (3, id)]).collect();
    cluster.see(&[1, 3, 4, 5], &[], 2, None);
    cluster.pass(between);
    if all {
        // Claim 20: the departed member's flows are flushed, and the other member's stay.
        let stays = cluster.forwarder(5).flush_cache();
        cluster.forwarder(5).upsert_cache(&stays);
        let stays: BTreeSet<FlowKey> = stays.iter().map(|record| record.key).collect();
        let owned: BTreeSet<FlowKey> = lost.iter().filter(|n| owners[*n] == 3).map(|n| key(*n)).collect();
        assert!(!owned.is_empty() && owned.len() < lost.len());
        assert_eq!(stays, owned);
    }
    cluster.see(&[1, 4, 5], &[], 3, None);
    let has = |n: &&u16| cluster.holders(**n).into_iter().all(|id| cluster.has(id, **n));
    (lost.iter().filter(has).count(), lost.len())
}

#[test]
fn cache_restores_flows_whose_owner_and_backup_fail_together() {
    let (count, all) = saved(4 * TICK, FlowState::Established, true);
    assert!(all > 2);
    assert_eq!(count, all);
    // Negative control: the snapshot expires, because after a longer gap the flows normally have new owners and backups.
    let (count, all) = saved(Duration::from_secs(11), FlowState::Established, true);
    assert!(count < all, "{count} of {all}");
}

/// Whether member 4 keeps a cached flow of members 2 and 3 with this idle time when its owner is confirmed down.
fn outlasts_its_owner(idle_ms: u64, is_backup_suspected: bool) -> bool {
    let mut cluster = Cluster::new(&[1, 2, 3, 4]);
    cluster.see(&[1, 2, 3, 4], &[], 1, None);
    cluster.members.get_mut(&4).expect("the member exists").0.settings.cache = true;
    let n = (0..FLOWS).find(|n| cluster.holders(*n) == [2, 3]).expect("one of 60");
    cluster.forwarder(4).upsert_cache(&[Record { idle_ms: idle_ms as u32, ..record(n) }]);
    cluster.suspect(3, is_backup_suspected);
    let mut view = View::clone(cluster.members[&4].0.view());
    view.members.retain(|member| member.id != MemberId(2));
    cluster.show(view);
    !cluster.forwarder(4).cached().is_empty()
}

#[test]
fn flush_keeps_fresh_entries_and_possible_last_copies() {
    assert!(outlasts_its_owner(0, false));
    assert!(outlasts_its_owner(FRESH_MS, true));
    assert!(!outlasts_its_owner(FRESH_MS, false), "negative control");
}

#[test]
fn a_cache_does_not_offer_connections_that_have_ended() {
    let (count, all) = saved(4 * TICK, FlowState::Closing, true);
    assert!(all > 2);
    assert_eq!(count, 0);
}

/// A member that has a record from a cache fill is not notified when its tuple is reused.
#[test]
fn cache_fill_records_are_offered_only_while_fresh() {
    let (count, all) = saved(2 * TICK, FlowState::Established, false);
    assert!(all > 2);
    assert_eq!(count, all);
    let (count, _) = saved(Duration::from_secs(3), FlowState::Established, false);
    assert_eq!(count, 0);
}

/// Returns a cluster that member 4 has joined, and the flows of which member 3 is no longer owner or backup. `cache` is
/// member 3's setting.
fn joined(cache: bool) -> (Cluster, Vec<u16>) {
    let mut cluster = Cluster::new(&[1, 2, 3, 4]);
    cluster.members.get_mut(&3).expect("the member exists").0.settings.cache = cache;
    cluster.see(&[1, 2, 3], &[], 1, None);
    cluster.open();
    let held: Vec<u16> = (0..FLOWS).filter(|n| cluster.holders(*n).contains(&3)).collect();
    cluster.see(&[1, 2, 3], &[4], 1, Some(2));
    cluster.see(&[1, 2, 3, 4], &[], 2, None);
    let lost: Vec<u16> = held.into_iter().filter(|n| !cluster.holders(*n).contains(&3)).collect();
    assert!(lost.len() > 2 && lost.iter().all(|n| cluster.has(3, *n)));
    (cluster, lost)
}

#[test]
fn established_flows_of_lost_rows_move_to_the_cache() {
    let (mut cluster, lost) = joined(true);
    let ended = Record { state: FlowState::Closing, update: 1, ..record(lost[0]) };
    cluster.forwarder(3).upsert(&[ended]);
    cluster.pass(LINGER + 4 * TICK);
    assert!(lost.iter().all(|n| !cluster.has(3, *n)), "the handover has ended");
    let cached: BTreeSet<FlowKey> =
        cluster.forwarder(3).flush_cache().iter().map(|record| record.key).collect();
    assert_eq!(cached, lost[1..].iter().map(|n| key(*n)).collect());
    // Negative control: without a flow cache the records are dropped.
    let (mut cluster, _) = joined(false);
    cluster.pass(LINGER + 4 * TICK);
    assert_eq!(cluster.forwarder(3).flush_cache(), []);
}

#[test]
fn cache_updates_also_apply_to_stale_records() {
    let (mut cluster, lost) = joined(true);
    let used_again = Record { created_at: record(lost[0]).created_at + 1, ..record(lost[0]) };
    let now = cluster.now;
    let (_, mut flows) = cluster.members.get_mut(&3).expect("the member exists").0.with_flows(now);
    flows.cache(&used_again);
    flows.uncache(&key(lost[1]), 0);
    // This member has seen a later packet than the member that ended the flow.
    flows.uncache(&key(lost[2]), 60_000);
    cluster.pass(LINGER + 4 * TICK);
    let cached = cluster.forwarder(3).flush_cache();
    let created = |n: u16| cached.iter().find(|record| record.key == key(n)).map(|record| record.created_at);
    assert_eq!(created(lost[0]), Some(used_again.created_at));
    assert_eq!(created(lost[1]), None);
    assert_eq!(created(lost[2]), Some(record(lost[2]).created_at), "negative control");
}
