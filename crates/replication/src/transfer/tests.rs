use proptest::prelude::*;

use super::*;
use crate::testing::{TestRanking, key, record};

const M: u32 = 1;
const X: u32 = 2;
const Y: u32 = 3;
const N: u32 = 9;

/// Changes the owner and backups of a single row. Returns the members that M sends to, and M's local
/// action.
fn one_row(old: [u32; 2], new: [u32; 2], live: &[u32]) -> (Vec<u32>, LocalAction) {
    one_row_among(old, new, &Survivors::all(live.iter().map(|&id| MemberId(id))))
}

fn one_row_among(old: [u32; 2], new: [u32; 2], survivors: &Survivors) -> (Vec<u32>, LocalAction) {
    let (old, new) = (TestRanking::explicit(&[old]), TestRanking::explicit(&[new]));
    let caches = BTreeSet::new();
    let change =
        RowTableChange { local: MemberId(M), old: &old, new: &new, survivors, caches: &caches, ahead: None };
    let plan = plan(&change, [record(1, 1)]);
    assert!(plan.holders.values().all(|records| *records == [record(1, 1)]));
    (plan.holders.keys().map(|id| id.0).collect(), plan.local[0].1)
}

#[test]
fn claim_19_case_652_the_new_member_is_owner_and_we_are_its_backup() {
    assert_eq!(one_row([M, X], [N, M], &[M, X, N]), (vec![N], LocalAction::Demote));
}

#[test]
fn claim_19_case_654_we_stay_owner_and_the_new_member_is_our_backup() {
    assert_eq!(one_row([M, X], [M, N], &[M, X, N]), (vec![N], LocalAction::Keep));
}

#[test]
fn claim_19_case_656_the_new_member_is_backup_and_we_lose_the_flow() {
    // As the old owner, M sends the record and keeps it until the handover ends. The founding document deletes it at
    // once.
    assert_eq!(one_row([M, X], [X, N], &[M, X, N]), (vec![N], LocalAction::LoseRow));
    // As the old backup, M also loses the row, but the owner X sends.
    assert_eq!(one_row([X, M], [X, N], &[M, X, N]), (vec![], LocalAction::LoseRow));
}

#[test]
fn only_our_own_transfers_count_as_sent_ahead() {
    let survivors = Survivors::all([M, X, N].map(MemberId));
    let caches = BTreeSet::new();
    let (sent, old, new) = (
        TestRanking::explicit(&[[N, M]]),
        TestRanking::explicit(&[[M, X]]),
        TestRanking::explicit(&[[M, N]]),
    );
    let receivers = |base: [u32; 2], members: &[u32]| {
        let base = TestRanking::explicit(&[base]);
        let members = members.iter().map(|&id| MemberId(id)).collect();
        let ahead = Some(Ahead { base: &base, ranking: &sent, members: &members });
        let local = MemberId(M);
        let change =
            RowTableChange { local, old: &old, new: &new, survivors: &survivors, caches: &caches, ahead };
        plan(&change, [record(1, 1)]).holders.into_keys().collect::<Vec<_>>()
    };
    assert_eq!(receivers([M, X], &[M, N]), []);
    assert_eq!(receivers([M, X], &[M]), [MemberId(N)], "N has restarted since");
    assert_eq!(
        receivers([X, M], &[M, N]),
        [MemberId(N)],
        "X owned it then, and may have died before it sent it"
    );
}

#[test]
fn claim_20_case_752_our_backup_left_and_another_takes_its_place() {
    assert_eq!(one_row([M, X], [M, Y], &[M, Y]), (vec![Y], LocalAction::Keep));
}

#[test]
fn claim_20_case_754_the_owner_left_and_we_its_backup_own_the_flow() {
    assert_eq!(one_row([X, M], [M, Y], &[M, Y]), (vec![Y], LocalAction::Promote));
    // Negative control: an owner that leaves gracefully is still live, and sends the record itself.
    assert_eq!(one_row([X, M], [M, Y], &[M, X, Y]), (vec![], LocalAction::Promote));
}

#[test]
fn claim_20_transfer_tables_go_to_all_remaining_members_where_caches_are_on() {
    let (old, new) = (TestRanking::explicit(&[[X, M]]), TestRanking::explicit(&[[M, Y]]));
    let survivors = Survivors::all([M, Y, N].map(MemberId));
    let plan_with = |caches: &[u32]| {
        let caches = caches.iter().map(|&id| MemberId(id)).collect();
        let change = RowTableChange {
            local: MemberId(M),
            old: &old,
            new: &new,
            survivors: &survivors,
            caches: &caches,
            ahead: None,
        };
        plan(&change, [record(1, 1)])
    };
    let all = plan_with(&[M, X, Y, N]);
    assert_eq!(all.holders.keys().collect::<Vec<_>>(), [&MemberId(Y)]);
    assert_eq!(
        all.caches.keys().collect::<Vec<_>>(),
        [&MemberId(N)],
        "lost members and holders get no cache records"
    );
    assert!(plan_with(&[]).caches.is_empty(), "negative control: without caches only holders receive it");
}

#[test]
fn claim_20_case_750_caches_flush_what_the_departed_owned_and_no_more() {
    let (old, new) = (TestRanking::explicit(&[[X, M]]), TestRanking::explicit(&[[M, Y]]));
    let caches = BTreeSet::new();
    let flushed = |live: &[u32]| {
        let survivors = Survivors::all(live.iter().map(|&id| MemberId(id)));
        let change = RowTableChange {
            local: MemberId(N),
            old: &old,
            new: &new,
            survivors: &survivors,
            caches: &caches,
            ahead: None,
        };
        cache_entries_of_departed(&change, [record(1, 0)]).count()
    };
    assert_eq!(flushed(&[M, Y, N]), 1);
    assert_eq!(flushed(&[M, X, Y, N]), 0);
}

#[test]
fn cache_sends_only_flows_without_a_surviving_holder() {
    let (old, new) = (TestRanking::explicit(&[[X, M]]), TestRanking::explicit(&[[Y, N]]));
    let caches = BTreeSet::new();
    let offered = |live: &[u32]| {
        let survivors = Survivors::all(live.iter().map(|&id| MemberId(id)));
        let change = RowTableChange {
            local: MemberId(8),
            old: &old,
            new: &new,
            survivors: &survivors,
            caches: &caches,
            ahead: None,
        };
        plan_cache_offers(&change, [record(1, 1)]).holders.into_keys().map(|id| id.0).collect::<Vec<_>>()
    };
    assert_eq!(offered(&[Y, N, 8]), [Y, N]);
    assert_eq!(offered(&[M, Y, N, 8]), [0; 0]);
}

#[test]
fn backup_sends_in_place_of_a_suspected_owner() {
    let sent = |suspect: u32| {
        let mut survivors = Survivors::all([M, X, Y, N].map(MemberId));
        survivors.suspects.insert(MemberId(suspect));
        one_row_among([X, M], [X, N], &survivors).0
    };
    assert_eq!(sent(X), [N]);
    assert_eq!(sent(Y), [0; 0], "negative control");
}

#[test]
fn restarted_member_is_sent_all_its_rows() {
    let ranking = TestRanking::explicit(&[[M, X], [X, M], [M, Y]]);
    let caches = BTreeSet::new();
    let rows = |without_flows: &[u32]| {
        let mut survivors = Survivors::all([M, X, Y].map(MemberId));
        survivors.without_flows.extend(without_flows.iter().map(|&id| MemberId(id)));
        let change = RowTableChange {
            local: MemberId(M),
            old: &ranking,
            new: &ranking,
            survivors: &survivors,
            caches: &caches,
            ahead: None,
        };
        let rows: Vec<_> = changed_rows(&change).collect();
        let sent = plan(&change, (0..60).map(|n| record(n, 1)));
        assert!(sent.holders.keys().all(|to| without_flows.contains(&to.0)));
        (rows, sent.len())
    };
    let held =
        (0..60).filter(|&n| ranking.holders(ranking.row_of(&key(n), 0)).contains(&Some(MemberId(X)))).count();
    assert_eq!(rows(&[X]), (vec![0, 1], held));
    assert_eq!(rows(&[]), (vec![], 0));
}

#[test]
fn an_early_record_is_offered_by_the_new_owner_to_its_backup() {
    assert_eq!(one_row([X, Y], [M, N], &[M, X, Y, N]), (vec![N], LocalAction::Keep));
    assert_eq!(one_row([X, Y], [N, M], &[M, X, Y, N]), (vec![], LocalAction::Keep));
}

#[test]
fn earlier_holder_sends_if_no_old_holder_is_left() {
    assert_eq!(one_row([X, Y], [N, 8], &[M, N, 8]), (vec![8, N], LocalAction::LoseRow));
    assert_eq!(one_row([X, Y], [M, N], &[M, N]), (vec![N], LocalAction::Keep));
    // Negative control: a surviving old holder sends it instead.
    assert_eq!(one_row([X, Y], [N, 8], &[M, Y, N, 8]), (vec![], LocalAction::LoseRow));
}

/// A member in a random change: weight before and after (0: not ranked), and what happened to it.
#[derive(Clone, Copy, Debug)]
struct Fate {
    before: u32,
    after: u32,
    crashed: bool,
    restarted: bool,
}

fn any_fates() -> impl Strategy<Value = Vec<Fate>> {
    let fate = (0u32..4, 0u32..4, prop::bool::weighted(0.15), prop::bool::weighted(0.1))
        .prop_map(|(before, after, crashed, restarted)| Fate { before, after, crashed, restarted });
    prop::collection::vec(fate, 1..9)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn after_any_change_exactly_the_new_holders_have_the_surviving_records(
        fates in any_fates(),
        backups in 1usize..=2,
    ) {
        let ids: Vec<u32> = (1..=fates.len() as u32).collect();
        let old = TestRanking::weighted(
            &ids.iter().zip(&fates).map(|(&id, fate)| (id, fate.before)).collect::<Vec<_>>(), 64).with_backups(backups);
        let new = TestRanking::weighted(
            &ids.iter().zip(&fates).map(|(&id, fate)| (id, if fate.crashed { 0 } else { fate.after })).collect::<Vec<_>>(), 64).with_backups(backups);
        let mut survivors = Survivors::default();
        for (&id, fate) in ids.iter().zip(&fates) {
            if !fate.crashed { survivors.live.insert(MemberId(id)); }
            if fate.restarted && !fate.crashed { survivors.without_flows.insert(MemberId(id)); }
        }
        let caches = BTreeSet::new();
        let records: Vec<_> = (0..150).map(|n| record(n, 1)).collect();

        // Fill the flow tables by the old row table. Then each survivor plans independently, and all transfers are
        // applied.
        let mut tables: BTreeMap<MemberId, BTreeMap<FlowKey, Record>> =
            survivors.live.iter().map(|&member| (member, BTreeMap::new())).collect();
        for record in &records {
            for holder in holders_of(&old, old.row_of(&record.key, record.created_at)).filter(|&holder| survivors.keeps_state(holder)) {
                tables.get_mut(&holder).unwrap().insert(record.key, *record);
            }
        }
        let lost: BTreeSet<FlowKey> = records.iter().map(|record| record.key)
            .filter(|key| tables.values().all(|table| !table.contains_key(key))).collect();
        let mut sent = Vec::new();
        for (&local, table) in &tables {
            let change = RowTableChange { local, old: &old, new: &new, survivors: &survivors, caches: &caches, ahead: None };
            let plan = plan(&change, table.values().copied());
            for (to, records) in plan.holders {
                prop_assert!(to != local);
                sent.extend(records.into_iter().map(|record| (to, record)));
            }
        }
        for &(to, record) in &sent {
            let twice = tables.get_mut(&to).unwrap().insert(record.key, record);
            // Only a member that inherits the row from a lost owner sends a duplicate, to get the other backup's
            // acknowledgement.
            let row = new.row_of(&record.key, record.created_at);
            let inherited = old.holders(row)[0].is_some_and(|owner| !survivors.keeps_state(owner));
            prop_assert!(
                twice.is_none() || backups == 2 && inherited,
                "one sender for each flow, and no receiver that has it"
            );
        }
        for (&member, table) in &mut tables {
            table.retain(|key, _| new.holders(new.row_of(key, 0)).contains(&Some(member)));
        }
        for record in &records {
            let has: BTreeSet<_> = tables.iter().filter(|(_, table)| table.contains_key(&record.key)).map(|(&m, _)| m).collect();
            let should: BTreeSet<_> = if lost.contains(&record.key) {
                BTreeSet::new()
            } else {
                holders_of(&new, new.row_of(&record.key, record.created_at)).collect()
            };
            prop_assert_eq!(has, should);
        }
        // A flow is lost only if no old holder kept its flow table.
        for key in &lost {
            prop_assert!(holders_of(&old, old.row_of(key, 0)).all(|holder| !survivors.keeps_state(holder)));
        }
    }
}
