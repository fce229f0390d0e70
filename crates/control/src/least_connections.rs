//! Chooses the backends of a service's next connections, by one member's counts (docs/contributing/design/balance.md).

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use phalanx_flow::{BackendId, RankedBackend};

/// Returns `count` picks. Each is the backend that then has the fewest connections for its weight, including the earlier
/// picks. Ties go to the backends in their order, beginning at position `first`.
pub(crate) fn next_picks(
    usable: &[RankedBackend],
    connections: impl Fn(&BackendId) -> u64,
    first: usize,
    count: usize,
) -> Vec<BackendId> {
    let entry = |turn: usize, backend: &RankedBackend, connections: u64| {
        let load = (u128::from(connections + 1) << 64) / u128::from(backend.weight);
        Reverse((load, turn, connections))
    };
    let in_turn = |turn: usize| &usable[(first + turn) % usable.len()];
    let mut lightest: BinaryHeap<_> = (0..usable.len())
        .filter(|turn| in_turn(*turn).weight > 0)
        .map(|turn| entry(turn, in_turn(turn), connections(&in_turn(turn).id)))
        .collect();
    let pick = || {
        let Reverse((_, turn, connections)) = lightest.pop()?;
        lightest.push(entry(turn, in_turn(turn), connections + 1));
        Some(in_turn(turn).id)
    };
    std::iter::from_fn(pick).take(count).collect()
}

/// Returns the position among `backends` at which the member with this rank breaks ties. Members that began at the same
/// backend would all give it their odd connections.
pub(crate) const fn first_backend(rank: usize, members: usize, backends: usize) -> usize {
    if members < backends { rank * backends / members } else { rank }
}

#[cfg(test)]
mod tests {
    use phalanx_flow::Method;

    use super::*;

    /// Returns the connections of each backend after `count` picks.
    fn after(weights: &[u32], before: &[u64], first: usize, count: usize) -> Vec<u64> {
        let id = |number: usize| BackendId::new([10, 0, 0, number as u8].into(), Method::L2, 0);
        let usable: Vec<_> = weights
            .iter()
            .enumerate()
            .map(|(number, &weight)| RankedBackend { id: id(number), weight })
            .collect();
        let picks = next_picks(&usable, |backend| before[usize::from(backend.address[15])], first, count);
        let picked = |number: usize| picks.iter().filter(|pick| **pick == id(number)).count() as u64;
        before.iter().enumerate().map(|(number, before)| before + picked(number)).collect()
    }

    #[test]
    fn picks_fill_the_emptiest_backends_by_weight() {
        assert_eq!(after(&[1, 1, 1], &[33, 33, 0], 0, 33), [33, 33, 33]);
        assert_eq!(after(&[1, 1, 1], &[33, 33, 0], 0, 99), [55, 55, 55]);
        assert_eq!(after(&[300, 100], &[0, 0], 1, 40), [30, 10]);
        assert_eq!(after(&[1, 0], &[9, 0], 1, 5), [14, 0]);
        assert_eq!(after(&[1, 1, 1], &[0, 0, 0], 2, 2), [1, 0, 1]);
        assert_eq!(after(&[], &[], 0, 5), [0; 0]);
    }

    #[test]
    fn burst_of_twelve_is_even_however_three_members_share_it() {
        let busiest = |first: fn(usize) -> usize| {
            let splits = (0..=12).flat_map(|one| (0..=12 - one).map(move |two| [one, two, 12 - one - two]));
            let of_split = |split: [usize; 3]| {
                let counts = [0, 1, 2].map(|rank| after(&[1; 4], &[0; 4], first(rank), split[rank]));
                (0..4).map(|backend| counts.iter().map(|counts| counts[backend]).sum::<u64>()).max()
            };
            splits.filter_map(of_split).max()
        };
        assert_eq!(busiest(|rank| first_backend(rank, 3, 4)), Some(4));
        assert_eq!(busiest(|_| 0), Some(5), "negative control");
    }
}
