//! Computes all hash slots of a service at once, from scratch or by the difference from a known table.
//!
//! The result always equals [`BackendList::best`]. The loops hash one backend for many slots, which suits vector
//! instructions. The caller supplies the innermost loop as a [`Contest`]. Everything else is inlined, so that the caller
//! can compile it for the instruction set of its CPU.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::{BackendList, SLOTS};
use crate::rendezvous_ranking::Candidate;
use crate::score::{Scorer, Threshold};
use crate::siphash::siphash_12;

/// The number of hash slots that are scored together. Their intermediate results fit in the L1 cache.
const BATCH: usize = 256;

/// A function with the same result as [`Winners::among`].
pub type Contest<'a> = &'a dyn Fn([u64; 2], &[u16], &[(u64, u16)]) -> Winners;

/// A service's table: for each hash slot, the position of its backend in [`BackendList::ids`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WholeTable {
    /// The positions, in slot order.
    pub positions: Vec<u16>,
    /// The number of hashes that it took to compute them.
    pub hashes: usize,
}

impl BackendList {
    /// Estimates the hashes per slot that [`Self::whole_table`] needs if it starts from the table of `base`. From
    /// scratch it needs one for each backend.
    pub fn distance_from(&self, base: &Self) -> usize {
        let Difference { kept, challengers } = Difference::between(base, self);
        let (mut lost, mut total) = (0_u64, 0_u64);
        for (candidate, kept) in base.candidates().iter().zip(kept) {
            total = total.saturating_add(candidate.weight.into());
            lost = lost.saturating_add(if kept.is_none() { candidate.weight.into() } else { 0 });
        }
        let Some(rescored) = lost.saturating_mul(self.ids().len() as u64).checked_div(total) else {
            return usize::MAX;
        };
        // A slot that has challengers also needs the hash of its present backend.
        (rescored as usize).saturating_add(challengers.len).saturating_add(challengers.len.min(1))
    }

    /// Computes every hash slot. `base` is another list with the same key, and the positions of its table. Returns
    /// `None` if there is no backend, or more than a position can name.
    #[inline(always)]
    pub fn whole_table(&self, base: Option<(&Self, &[u16])>, contest: Contest<'_>) -> Option<WholeTable> {
        u16::try_from(self.ids().len().checked_sub(1)?).ok()?;
        let mut table = WholeTable { positions: alloc::vec![0; SLOTS], hashes: 0 };
        let (mut open, mut contested) = (Vec::new(), Vec::new());
        let mut challengers = ByWeight::default();
        match base.filter(|(base, positions)| base.key() == self.key() && positions.len() == SLOTS) {
            None => open.extend(0..=u16::MAX),
            Some((base, positions)) => {
                let difference = Difference::between(base, self);
                challengers = difference.challengers;
                for ((slot, before), after) in (0..SLOTS).zip(positions).zip(&mut table.positions) {
                    match difference.kept.get(usize::from(*before)).copied().flatten() {
                        Some(position) => {
                            *after = position;
                            if challengers.len > 0 {
                                contested.push(slot as u16);
                            }
                        }
                        None => open.push(slot as u16),
                    }
                }
            }
        }
        let all = ByWeight::of((0..=u16::MAX).zip(self.candidates()));
        for (slots, candidates, is_defended) in [(open, all, false), (contested, challengers, true)] {
            for batch in slots.chunks(BATCH) {
                self.score(batch, &candidates, is_defended, contest, &mut table.positions);
            }
            let per_slot = candidates.len.saturating_add(is_defended.into());
            table.hashes = table.hashes.saturating_add(slots.len().saturating_mul(per_slot));
        }
        Some(table)
    }

    /// Gives each of at most [`BATCH`] slots to the best of `candidates`. With `is_defended`, the backend that a slot
    /// has in `positions` competes too.
    #[inline(always)]
    fn score(
        &self,
        slots: &[u16],
        candidates: &ByWeight,
        is_defended: bool,
        contest: Contest<'_>,
        positions: &mut [u16],
    ) {
        let (key, scorer) = (self.key(), Scorer::Backend(self.key()));
        if !is_defended
            && candidates.groups.len() == 1
            && let Some(group) = candidates.groups.values().next()
        {
            let winners = contest(key, slots, group);
            return assign(positions, slots, winners.positions.iter().map(|position| *position as u16));
        }
        let mut leaders =
            if is_defended { self.defenders(slots, positions) } else { [Leader::none(); BATCH] };
        for (weight, group) in &candidates.groups {
            let winners = contest(key, slots, group);
            for ((leader, hash), position) in leaders.iter_mut().zip(&winners.hashes).zip(&winners.positions)
            {
                leader.offer(scorer, (*hash, *weight), *position as u16);
            }
        }
        assign(positions, slots, leaders.iter().map(|leader| leader.position));
    }

    /// The backends that `slots` have in `positions`, with their scores.
    #[inline(always)]
    fn defenders(&self, slots: &[u16], positions: &[u16]) -> [Leader; BATCH] {
        let (mut leaders, mut hashes) = ([Leader::none(); BATCH], [0; BATCH]);
        for ((slot, leader), name) in slots.iter().zip(&mut leaders).zip(&mut hashes) {
            leader.position = positions.get(usize::from(*slot)).copied().unwrap_or_default();
            if let Some(candidate) = self.candidates().get(usize::from(leader.position)) {
                (*name, leader.score.1) = (candidate.name, candidate.weight);
            }
        }
        for (slot, name) in slots.iter().zip(&mut hashes) {
            *name = siphash_12(self.key(), *name, (*slot).into());
        }
        for (leader, hash) in leaders.iter_mut().zip(hashes) {
            *leader = Leader::new((hash, leader.score.1), leader.position);
        }
        leaders
    }
}

/// Gives each of `slots` to its winner.
#[inline(always)]
fn assign(positions: &mut [u16], slots: &[u16], winners: impl Iterator<Item = u16>) {
    for (slot, winner) in slots.iter().zip(winners) {
        if let Some(position) = positions.get_mut(usize::from(*slot)) {
            *position = winner;
        }
    }
}

/// How the backends of one list relate to those of an earlier one.
struct Difference {
    /// For each earlier backend, its new position if it can lose a slot only to a challenger. `None` if it is gone or
    /// has less weight, so that its slots are open to all.
    kept: Vec<Option<u16>>,
    /// The backends that are new or have more weight. No other one can win a slot from a kept backend.
    challengers: ByWeight,
}

impl Difference {
    fn between(before: &BackendList, after: &BackendList) -> Self {
        let find = |list: &BackendList, id| {
            let position = list.ids().binary_search(id).ok()?;
            Some((u16::try_from(position).ok()?, list.candidates().get(position)?.weight))
        };
        let kept = before.ids().iter().zip(before.candidates()).map(|(id, candidate)| {
            find(after, id).filter(|(_, weight)| *weight >= candidate.weight).map(|(position, _)| position)
        });
        let challengers =
            (0..=u16::MAX).zip(after.candidates()).zip(after.ids()).filter(|((_, candidate), id)| {
                find(before, id).is_none_or(|(_, weight)| weight < candidate.weight)
            });
        Self {
            kept: kept.collect(),
            challengers: ByWeight::of(challengers.map(|(challenger, _)| challenger)),
        }
    }
}

/// Backends grouped by weight. Within a group the hashes alone decide, and no logarithm is needed.
#[derive(Default)]
struct ByWeight {
    /// The name and position of each backend, in ascending order of position.
    groups: BTreeMap<u32, Vec<(u64, u16)>>,
    len: usize,
}

impl ByWeight {
    fn of<'a>(candidates: impl Iterator<Item = (u16, &'a Candidate)>) -> Self {
        let mut groups = BTreeMap::<u32, Vec<_>>::new();
        for (position, candidate) in candidates {
            groups.entry(candidate.weight).or_default().push((candidate.name, position));
        }
        Self { len: groups.values().map(Vec::len).sum(), groups }
    }
}

/// The best backend of one weight for each slot of a batch. Both arrays have the width of a vector lane.
#[derive(Debug)]
#[repr(align(64))]
pub struct Winners {
    /// The greatest hash of each slot.
    pub hashes: [u64; BATCH],
    /// The position of the backend with that hash.
    pub positions: [u64; BATCH],
}

impl Winners {
    /// The state before any backend has competed.
    pub const NONE: Self = Self { hashes: [0; BATCH], positions: [0; BATCH] };

    /// Lets `backends`, each a name and a position, compete for a batch of slots. The later one wins a tie. Entries
    /// beyond the number of slots are unspecified.
    pub fn among(key: [u64; 2], slots: &[u16], backends: &[(u64, u16)]) -> Self {
        let mut winners = Self::NONE;
        for &(name, position) in backends {
            for ((slot, best), winner) in slots.iter().zip(&mut winners.hashes).zip(&mut winners.positions) {
                let hash = siphash_12(key, name, (*slot).into());
                (*best, *winner) = if hash >= *best { (hash, position.into()) } else { (*best, *winner) };
            }
        }
        winners
    }
}

/// The best backend of any weight for one slot.
#[derive(Clone, Copy)]
struct Leader {
    /// The hash and the weight. A weight of 0 stands for no backend.
    score: (u64, u32),
    threshold: Threshold,
    position: u16,
}

impl Leader {
    #[inline(always)]
    fn new(score: (u64, u32), position: u16) -> Self {
        Self { score, threshold: Threshold::new(score), position }
    }

    #[inline(always)]
    fn none() -> Self {
        Self::new((0, 0), 0)
    }

    #[inline(always)]
    fn offer(&mut self, scorer: Scorer, score: (u64, u32), position: u16) {
        if self.score.1 == 0
            || !scorer.surely_below(score, &self.threshold)
                && scorer.compare(score, self.score).then(position.cmp(&self.position)).is_gt()
        {
            *self = Self::new(score, position);
        }
    }
}
