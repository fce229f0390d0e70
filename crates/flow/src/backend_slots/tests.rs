use core::net::{IpAddr, Ipv4Addr};
use std::collections::BTreeMap;
use std::vec::Vec;

use super::*;
use crate::Method;

const KEY: [u64; 2] = [3, 4];

fn id(n: u32) -> BackendId {
    BackendId::new(IpAddr::V4(Ipv4Addr::from_bits(0x0a01_0000 + n)), Method::IpIp, 0)
}

fn backends(weights: &[u32]) -> Vec<RankedBackend> {
    (1..).zip(weights).map(|(n, weight)| RankedBackend { id: id(n), weight: *weight }).collect()
}

fn slots(table: &BackendTable) -> Vec<Option<BackendId>> {
    (0..=u16::MAX).map(|slot| table.best(slot)).collect()
}

fn counts(table: &BackendTable) -> BTreeMap<BackendId, usize> {
    let mut counts = BTreeMap::new();
    for backend in slots(table).into_iter().flatten() {
        *counts.entry(backend).or_default() += 1;
    }
    counts
}

fn share(table: &BackendTable, n: u32) -> usize {
    counts(table).get(&id(n)).copied().unwrap_or(0)
}

/// Asserts minimal disruption: slots move only to, or only from, the backend that changed. The number of moved slots is
/// then the difference of its shares, which is the least possible.
fn assert_minimal_disruption(before: &BackendTable, after: &BackendTable, n: u32) {
    let (had, has) = (share(before, n), share(after, n));
    let moved: Vec<u16> = before.changed_slots(after).collect();
    assert_eq!(moved.len(), had.abs_diff(has));
    assert!(!moved.is_empty());
    for slot in moved {
        let (from, to) = (before.best(slot), after.best(slot));
        assert_ne!(from, to);
        assert_eq!(if has > had { to } else { from }, Some(id(n)));
    }
    // The shares must also match the weights, within four standard deviations.
    let total: u32 = after.backends().iter().map(|backend| backend.weight).sum();
    for RankedBackend { id, weight } in after.backends() {
        let p = f64::from(weight) / f64::from(total);
        let expected = SLOTS as f64 * p;
        let found = counts(after).get(&id).copied().unwrap_or(0) as f64;
        assert!(
            (found - expected).abs() <= 4.0 * (expected * (1.0 - p)).sqrt(),
            "{id:?}: {found} of {expected}"
        );
    }
}

#[test]
fn adding_a_backend_moves_only_its_share() {
    for weights in [&[1, 1, 1, 1][..], &[1, 2, 3, 4]] {
        let before = BackendTable::new(KEY, &backends(weights));
        for weight in [1, 3] {
            let mut after = before.clone();
            after.add(RankedBackend { id: id(9), weight });
            assert_minimal_disruption(&before, &after, 9);
        }
    }
}

#[test]
fn removing_a_backend_moves_only_its_slots() {
    for weights in [&[1, 1, 1, 1][..], &[1, 2, 3, 4]] {
        let before = BackendTable::new(KEY, &backends(weights));
        let mut after = before.clone();
        assert!(after.remove(&id(3)));
        assert_minimal_disruption(&before, &after, 3);
        assert!(!after.remove(&id(3)));
    }
}

#[test]
fn draining_a_backend_equals_removing_it_and_is_reversible() {
    let before = BackendTable::new(KEY, &backends(&[1, 2, 3]));
    let mut drained = before.clone();
    assert!(drained.reweight(&id(2), 0));
    assert_minimal_disruption(&before, &drained, 2);
    assert_eq!(share(&drained, 2), 0);
    let mut removed = before.clone();
    removed.remove(&id(2));
    assert_eq!(slots(&drained), slots(&removed));
    assert!(drained.backends().iter().any(|backend| backend.id == id(2)));
    drained.reweight(&id(2), 2);
    assert_eq!(slots(&drained), slots(&before));
}

#[test]
fn reweighting_a_backend_moves_only_the_difference() {
    let before = BackendTable::new(KEY, &backends(&[2, 2, 4, 1]));
    for weight in [1, 3, 7] {
        let mut after = before.clone();
        assert!(after.reweight(&id(1), weight));
        assert_minimal_disruption(&before, &after, 1);
    }
    assert!(!before.clone().reweight(&id(8), 1));
}

/// Negative control: a table with another key moves far more slots than the minimum, and the check detects that.
#[test]
#[should_panic(expected = "left == right")]
fn changing_the_key_is_not_minimal_disruption() {
    let before = BackendTable::new(KEY, &backends(&[1, 1, 1]));
    let after = BackendTable::new([5, 6], &backends(&[1, 1, 1, 1]));
    assert_minimal_disruption(&before, &after, 4);
}

#[test]
fn members_that_disagree_on_one_backend_agree_on_all_others() {
    let full = BackendTable::new(KEY, &backends(&[1, 1, 1, 1]));
    let without = BackendTable::new(KEY, &backends(&[1, 1, 0, 1]));
    for slot in 0..=u16::MAX {
        assert!(full.best(slot) == Some(id(3)) || full.best(slot) == without.best(slot));
    }
}

#[test]
fn the_order_in_the_configuration_does_not_matter() {
    let forward = backends(&[1, 2, 3, 1]);
    let backward: Vec<RankedBackend> = forward.iter().rev().copied().collect();
    let expected = slots(&BackendTable::new(KEY, &forward));
    assert_eq!(slots(&BackendTable::new(KEY, &backward)), expected);
    // The order of changes does not matter either.
    let mut changed = BackendTable::new(KEY, &backends(&[9, 9]));
    changed.remove(&id(1));
    changed.add(RankedBackend { id: id(4), weight: 1 });
    changed.add(RankedBackend { id: id(3), weight: 3 });
    changed.add(RankedBackend { id: id(1), weight: 1 });
    changed.add(RankedBackend { id: id(2), weight: 2 });
    assert_eq!(slots(&changed), expected);
    assert_eq!(changed.backends(), forward);
}

#[test]
fn a_service_without_backends_has_none() {
    for list in [backends(&[]), backends(&[0, 0])] {
        let table = BackendTable::new(KEY, &list);
        assert!(slots(&table).iter().all(Option::is_none));
    }
}

#[test]
fn backend_listed_twice_gets_the_larger_weight() {
    let twice = [
        RankedBackend { id: id(1), weight: 1 },
        RankedBackend { id: id(1), weight: 5 },
        RankedBackend { id: id(2), weight: 1 },
    ];
    let table = BackendTable::new(KEY, &twice);
    assert_eq!(table.backends(), backends(&[5, 1]));
}

#[test]
fn method_and_port_are_part_of_the_name() {
    let address = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));
    let one = BackendTable::new(KEY, &backends(&[1, 1]));
    for other in [BackendId::new(address, Method::Gue, 6080), BackendId::new(address, Method::Gue, 6081)] {
        let mut with = one.clone();
        with.add(RankedBackend { id: other, weight: 1 });
        let won: Vec<u16> = one.changed_slots(&with).collect();
        assert!(won.iter().all(|slot| with.best(*slot) == Some(other)));
        assert!((won.len() as f64 - SLOTS as f64 / 3.0).abs() < 500.0, "{}", won.len());
    }
}

/// All members must compute the same backend for each hash slot, so changing these values breaks a running cluster.
#[test]
fn slot_assignments_are_stable() {
    let table = BackendTable::new(KEY, &backends(&[1, 2, 3]));
    let last: Vec<u8> = (0..16).map(|slot| table.best(slot).unwrap().address[15]).collect();
    assert_eq!(last, [3, 3, 3, 3, 3, 3, 2, 3, 3, 3, 3, 2, 3, 2, 2, 2]);
}

#[test]
fn backend_list_agrees_with_backend_table() {
    for weights in [&[][..], &[0], &[7], &[100, 100, 100], &[1, 0, 250, 30, 30, 9]] {
        let listed = backends(weights);
        let (table, list) = (BackendTable::new(KEY, &listed), BackendList::new(KEY, &listed));
        let chosen = |slot| list.best(slot).map(|place| list.ids()[place]);
        assert!((0..=u16::MAX).all(|slot| table.best(slot) == chosen(slot)), "{weights:?}");
    }
}
