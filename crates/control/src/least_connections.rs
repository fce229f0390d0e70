//! Chooses the backends of a service's next connections, by one member's counts (docs/contributing/design/balance.md).

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use phalanx_flow::{BackendId, RankedBackend};

/// Returns `count` picks. Each is the backend that then has the fewest connections for its weight, including the earlier
/// picks. Ties go to the backends in their order, beginning at position `first`.
///
/// A backend for which `limit` returns a [`Credit`] gets no more than its share by weight, unless all have one.
pub(crate) fn next_picks(
    usable: &[RankedBackend],
    connections: impl Fn(&BackendId) -> u64,
    limit: impl Fn(&BackendId) -> Option<Credit>,
    first: usize,
    count: usize,
) -> Vec<BackendId> {
    // A backend's load is its connections per weight after one more pick, in fixed point. `turn` is its position in the
    // order that breaks ties.
    let entry = |turn: usize, backend: &RankedBackend, connections: u64| {
        let load = (u128::from(connections + 1) << 64) / u128::from(backend.weight);
        Reverse((load, turn, connections))
    };
    let in_turn = |turn: usize| &usable[(first + turn) % usable.len()];
    let all_weights = sum_of_weights(usable);
    let has_unlimited = usable.iter().any(|backend| backend.weight > 0 && limit(&backend.id).is_none());
    let mut credits: Vec<Option<Credit>> =
        (0..usable.len()).map(|turn| limit(&in_turn(turn).id).filter(|_| has_unlimited)).collect();
    // `lightest` has the backends that may be picked now, by their load. `waiting` has the others, by the position in
    // the list from which their credit allows a pick.
    let mut lightest = BinaryHeap::new();
    let mut waiting = BinaryHeap::new();
    let wait = |credit: Option<Credit>, turn: usize| {
        credit.map_or(0, |credit| credit.wait(in_turn(turn).weight, all_weights))
    };
    for turn in (0..usable.len()).filter(|turn| in_turn(*turn).weight > 0) {
        waiting.push(Reverse((wait(credits[turn], turn), turn, connections(&in_turn(turn).id))));
    }
    let mut picks = Vec::with_capacity(count);
    for position in 0..count as u64 {
        while let Some(&Reverse((from, turn, connections))) = waiting.peek()
            && from <= position
        {
            waiting.pop();
            lightest.push(entry(turn, in_turn(turn), connections));
        }
        let Some(Reverse((_, turn, connections))) = lightest.pop() else { break };
        picks.push(in_turn(turn).id);
        // A limited backend has spent its credit on this pick.
        credits[turn] = credits[turn].and(Some(Credit::default()));
        waiting.push(Reverse((position + 1 + wait(credits[turn], turn), turn, connections + 1)));
    }
    picks
}

/// The picks by which a backend is behind its share by weight, in units of [`Self::PICK`]. It is negative if it is ahead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Credit(i64);

impl Credit {
    const PICK: i64 = 1 << 40;

    /// A backend makes up for this many picks beyond its share, which it gets before its handshakes are overdue.
    const MAX_DEBT: i64 = 2 * Self::PICK;

    /// Returns the credit after `all` picks of the service, of which the backend has got `own`.
    pub(crate) fn after(self, own: usize, all: usize, weight: u32, all_weights: u64) -> Self {
        let credit = self.0 + all as i64 * Self::share(weight, all_weights) - own as i64 * Self::PICK;
        Self(credit.clamp(-Self::MAX_DEBT, Self::PICK))
    }

    /// The number of picks that go to other backends before this one may have its next.
    fn wait(self, weight: u32, all_weights: u64) -> u64 {
        let lacking = (Self::PICK - self.0).unsigned_abs();
        lacking.div_ceil(Self::share(weight, all_weights).unsigned_abs().max(1)).saturating_sub(1)
    }

    /// The credit that each pick of the service adds.
    fn share(weight: u32, all_weights: u64) -> i64 {
        (u128::from(weight) * Self::PICK as u128).div_ceil(all_weights.max(1).into()) as i64
    }
}

pub(crate) fn sum_of_weights(usable: &[RankedBackend]) -> u64 {
    usable.iter().map(|backend| u64::from(backend.weight)).sum()
}

/// Returns the position among `backends` at which the member with this `rank` begins to break ties. If all members
/// began at the same backend, it would get the remainder of each member's connections.
pub(crate) const fn first_backend(rank: usize, members: usize, backends: usize) -> usize {
    if members < backends { rank * backends / members } else { rank }
}

#[cfg(test)]
mod tests {
    use phalanx_flow::Method;

    use super::*;

    /// Returns the connections of each backend after `count` picks.
    fn after(weights: &[u32], before: &[u64], first: usize, count: usize) -> Vec<u64> {
        with_limits(weights, before, &[], first, count)
    }

    /// Like [`after`], if the first backends are limited and have these credits.
    fn with_limits(
        weights: &[u32],
        before: &[u64],
        credits: &[Credit],
        first: usize,
        count: usize,
    ) -> Vec<u64> {
        let id = |number: usize| BackendId::new([10, 0, 0, number as u8].into(), Method::L2, 0);
        let usable: Vec<_> = weights
            .iter()
            .enumerate()
            .map(|(number, &weight)| RankedBackend { id: id(number), weight })
            .collect();
        let number = |backend: &BackendId| usize::from(backend.address[15]);
        let picks =
            next_picks(&usable, |id| before[number(id)], |id| credits.get(number(id)).copied(), first, count);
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
    fn limited_backend_gets_no_more_than_its_share_however_empty_it_is() {
        let even = Credit::default();
        let ahead = even.after(9, 9, 1, 4);
        let behind = even.after(0, 90, 1, 4);
        for (weights, before, credits, count, expected) in [
            (&[1, 1, 1, 1][..], &[0, 50, 50, 50][..], &[][..], 40, &[40, 50, 50, 50][..]),
            (&[1, 1, 1, 1], &[0, 50, 50, 50], &[even], 40, &[10, 60, 60, 60]),
            (&[1, 1, 1, 1], &[0, 50, 50, 50], &[even], 3, &[0, 51, 51, 51]),
            (&[1, 1, 1, 1], &[0, 50, 50, 50], &[ahead], 41, &[8, 61, 61, 61]),
            (&[1, 1, 1, 1], &[0, 50, 50, 50], &[behind], 4, &[1, 51, 51, 51]),
            (&[1, 2], &[0, 90], &[even], 30, &[10, 110]),
            (&[1, 1], &[50, 0], &[even], 10, &[50, 10]),
            (&[1, 1], &[0, 50], &[even, even], 10, &[10, 50]),
        ] {
            assert_eq!(with_limits(weights, before, credits, 0, count), expected, "{credits:?}");
        }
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
