use phalanx_flow::{BackendTable, Method};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const KEY: [u64; 2] = [5, 6];

fn backends(weights: impl IntoIterator<Item = u32>) -> Vec<RankedBackend> {
    let id = |n: u16| BackendId::new([10, 0, (n >> 8) as u8, n as u8].into(), Method::IpIp, 0);
    (0..).zip(weights).map(|(n, weight)| RankedBackend { id: id(n), weight }).collect()
}

/// Whether every slot has the backend that the plain computation gives it, one slot and one backend at a time.
fn equals_plain_table(ranking: &BackendRanking, key: [u64; 2], backends: &[RankedBackend]) -> bool {
    let plain = BackendTable::new(key, backends);
    (0..=u16::MAX).all(|slot| ranking.position(slot).map(|at| ranking.backends()[at]) == plain.best(slot))
}

fn weight() -> impl Strategy<Value = u32> {
    prop_oneof![2 => Just(0), 4 => Just(100), 2 => 1..4_u32, 1 => 1..=u32::from(u16::MAX), 1 => Just(u32::MAX)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Each step adds, removes or reweights up to three backends, and starts from the previous step's table.
    #[test]
    fn whole_tables_equal_the_plain_computation(
        key: [u64; 2],
        mut weights in vec(weight(), 1..20),
        steps in vec(vec((any::<prop::sample::Index>(), weight()), 0..4), 3),
    ) {
        let mut rankings = Rankings::default();
        let mut previous: Option<Arc<BackendRanking>> = None;
        for step in [Vec::new()].into_iter().chain(steps) {
            for (index, weight) in step {
                *index.get_mut(&mut weights) = weight;
            }
            let listed = backends(weights.iter().copied());
            let ranking = rankings.find_or_create(key, &listed);
            ranking.compute();
            prop_assert_eq!(ranking.table().is_some(), ranking.backends().len() > 1);
            prop_assert!(equals_plain_table(&ranking, key, &listed));
            // The difference is exact also where it saves nothing, and without vector instructions.
            if let Some(previous) = &previous && let Some((base, table)) = previous.table().zip(ranking.table()) {
                let base = Vec::from_iter(base.iter());
                let portable = ranking.list.whole_table(Some((&previous.list, &base)), &Winners::among);
                prop_assert!(portable.is_some_and(|portable| table.iter().eq(portable.positions)));
            }
            previous = Some(ranking);
        }
    }
}

#[test]
fn one_changed_backend_costs_a_few_hashes_per_slot() {
    let mut rankings = Rankings::default();
    let first = rankings.find_or_create(KEY, &backends([100; 100]));
    assert_eq!(first.compute(), 100 * SLOTS);
    assert_eq!(first.compute(), 0, "computed already");
    let with = |weight| backends([weight].into_iter().chain([100; 99]));
    for (change, listed, limit) in [
        ("drained", with(0), 1.2),
        ("less weight", with(50), 1.2),
        ("more weight", with(200), 2.0),
        ("added", backends([100; 101]), 2.0),
    ] {
        let ranking = rankings.find_or_create(KEY, &listed);
        let per_slot = ranking.compute() as f64 / SLOTS as f64;
        assert!(per_slot > 0.0 && per_slot <= limit, "{change}: {per_slot}");
        assert!(equals_plain_table(&ranking, KEY, &listed), "{change}");
    }
    drop(first);
    assert_eq!(rankings.find_or_create(KEY, &with(0)).compute(), 99 * SLOTS, "without a related table");
}

#[test]
fn equal_lists_share_a_ranking_while_it_is_in_use() {
    let (mut rankings, listed) = (Rankings::default(), backends([1, 2]));
    let ranking = rankings.find_or_create(KEY, &listed);
    assert_eq!(rankings.find_or_create(KEY, &listed).id(), ranking.id());
    assert!(rankings.find([7, 8], &listed).is_none() && rankings.find(KEY, &backends([1, 3])).is_none());
    drop(ranking);
    rankings.prune();
    assert!(rankings.0.is_empty());
}

#[test]
fn cached_slots_equal_computed_slots() {
    let listed = backends((0..MIN_BACKENDS_TO_CACHE as u32).map(|n| 1 + n % 3));
    let cached = BackendRanking::new(BackendList::new(KEY, &listed));
    assert!(
        cached.cache.is_some() && BackendRanking::new(BackendList::new(KEY, &listed[1..])).cache.is_none()
    );
    assert!(equals_plain_table(&cached, KEY, &listed));
    assert!(equals_plain_table(&cached, KEY, &listed), "second lookup");
}

#[test]
fn chunks_are_allocated_on_first_use() {
    let ranking = BackendRanking::new(BackendList::new(KEY, &backends([1; 40])));
    let made = || ranking.cache.as_ref().map(|cache| cache.0.iter().filter_map(OnceLock::get).count());
    assert_eq!(made(), Some(0));
    for slot in 0..CHUNK as u16 {
        ranking.position(slot);
    }
    assert_eq!(made(), Some(1));
}
