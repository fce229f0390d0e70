//! An incrementally updated ranking of candidates in every row, used for both members and backends.
//!
//! A row keeps its best `K` candidates. A new candidate is compared with the last of them, and the row is recomputed
//! when one of them is removed. Each of N candidates is in K / N of the rows, and recomputing a row costs N hashes. A
//! change therefore costs about K + 1 hashes per row, however many candidates there are.

use alloc::vec::Vec;
use core::cmp::Ordering;

use crate::score::{Scorer, Threshold};

/// A member or backend to be ranked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    /// The candidate's input to [`Scorer::value`].
    pub(crate) name: u64,
    /// A candidate of weight 0 is not ranked.
    pub(crate) weight: u32,
    pub(crate) site: u32,
}

/// A candidate and its score at one position of a row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ranked {
    value: u64,
    /// The position in the list of candidates.
    index: u32,
    /// The candidate's weight. 0 marks a position that no candidate fills.
    weight: u32,
}

impl Ranked {
    const EMPTY: Self = Self { value: 0, index: u32::MAX, weight: 0 };

    #[inline(always)]
    const fn score(&self) -> (u64, u32) {
        (self.value, self.weight)
    }
}

/// The candidates and the means to compare them. They are kept apart from the rows, so that the rows can
/// be borrowed mutably meanwhile.
#[derive(Clone, Debug)]
pub(crate) struct CandidateSet<I> {
    scorer: Scorer,
    candidates: Vec<Candidate>,
    /// Parallel to `candidates`, so that a scan of the candidates reads few bytes. `None` marks a vacant position.
    ids: Vec<Option<I>>,
    /// The bits of a row number that name its home site, whose candidates rank first. 0: rows have no
    /// home site.
    home_mask: u32,
}

impl<I: Copy + Ord> CandidateSet<I> {
    /// The candidates' ids must be distinct.
    pub(crate) fn new(scorer: Scorer, candidates: impl Iterator<Item = (I, Candidate)>) -> Self {
        let (ids, candidates) = candidates.map(|(id, candidate)| (Some(id), candidate)).unzip();
        Self { scorer, candidates, ids, home_mask: 0 }
    }

    /// The candidates, by position.
    #[inline(always)]
    pub(crate) fn candidates(&self) -> &[Candidate] {
        &self.candidates
    }

    /// The position of a row's best candidate, or `None` if all weights are 0.
    pub(crate) fn best(&self, row: u32) -> Option<u32> {
        let mut best = [Ranked::EMPTY];
        self.scan(row, &mut best, None);
        let [best] = best;
        (best.weight != 0).then_some(best.index)
    }

    #[inline(always)]
    fn ranked(&self, row: u32, index: u32, candidate: &Candidate) -> Ranked {
        // The rows of all sites share their scores, and differ only in the home site.
        Ranked {
            value: self.scorer.value(row & !self.home_mask, candidate.name),
            index,
            weight: candidate.weight,
        }
    }

    fn id(&self, index: u32) -> Option<I> {
        self.ids.get(index as usize).copied().flatten()
    }

    fn site(&self, ranked: &Ranked) -> Option<u32> {
        self.candidates.get(ranked.index as usize).map(|candidate| candidate.site)
    }

    fn is_home(&self, row: u32, ranked: &Ranked) -> bool {
        self.site(ranked) == Some(row & self.home_mask)
    }

    /// Whether `a` ranks before `b`. The higher id wins a tie (claim 11).
    #[inline(always)]
    fn beats(&self, row: u32, a: &Ranked, b: &Ranked) -> bool {
        if a.weight == 0 || b.weight == 0 {
            return a.weight != 0;
        }
        if self.home_mask != 0 && self.is_home(row, a) != self.is_home(row, b) {
            return self.is_home(row, a);
        }
        match self.scorer.compare(a.score(), b.score()) {
            Ordering::Greater => true,
            Ordering::Less => false,
            Ordering::Equal => self.id(a.index) > self.id(b.index),
        }
    }

    /// Inserts `ranked` at its rank in a row that does not contain it yet.
    #[inline(always)]
    fn offer<const K: usize>(
        &self,
        row: u32,
        best: &mut [Ranked; K],
        other: Option<&mut Ranked>,
        ranked: Ranked,
    ) {
        if let (Some(other), Some(owner)) = (other, best.first())
            && owner.weight != 0
            && self.site(owner) != self.site(&ranked)
        {
            if self.beats(row, &ranked, owner) {
                *other = *owner;
            } else if self.beats(row, &ranked, other) {
                *other = ranked;
            }
        }
        let below = |last: &Ranked| {
            self.home_mask == 0 && self.scorer.surely_below(ranked.score(), &Threshold::new(last.score()))
                || !self.beats(row, &ranked, last)
        };
        if best.last().is_none_or(below) {
            return;
        }
        let mut carried = ranked;
        for held in best.iter_mut() {
            if self.beats(row, &carried, held) {
                core::mem::swap(held, &mut carried);
            }
        }
    }

    /// Recomputes a row from all candidates.
    fn scan<const K: usize>(&self, row: u32, best: &mut [Ranked; K], mut other: Option<&mut Ranked>) {
        *best = [Ranked::EMPTY; K];
        if let Some(other) = other.as_deref_mut() {
            *other = Ranked::EMPTY;
        }
        let mut last_threshold = Threshold::new(Ranked::EMPTY.score());
        let mut other_threshold = last_threshold;
        for (index, candidate) in (0_u32..).zip(&self.candidates) {
            if candidate.weight == 0 {
                continue;
            }
            let ranked = self.ranked(row, index, candidate);
            let below = |threshold: &Threshold| {
                self.home_mask == 0 && self.scorer.surely_below(ranked.score(), threshold)
            };
            if below(&last_threshold) && (other.is_none() || below(&other_threshold)) {
                continue;
            }
            self.offer(row, best, other.as_deref_mut(), ranked);
            last_threshold = best.last().map_or(last_threshold, |last| Threshold::new(last.score()));
            other_threshold = other.as_deref().map_or(other_threshold, |other| Threshold::new(other.score()));
        }
    }
}

/// The best `K` candidates of every row.
#[derive(Clone, Debug)]
pub(crate) struct Ranking<I, const K: usize> {
    candidate_set: CandidateSet<I>,
    /// The positions of removed candidates, for reuse.
    vacant: Vec<u32>,
    rows: Vec<[Ranked; K]>,
    /// For each row, the best candidate outside the winner's site. Empty without a site rule.
    others: Vec<Ranked>,
}

impl<I: Copy + Ord, const K: usize> Ranking<I, K> {
    /// Ranks `candidates`, whose ids must be distinct, in `rows` rows. With `other_site` each row also
    /// keeps the best candidate outside the winner's site. `home_mask` selects the bits of a row number that name the
    /// site whose candidates rank first.
    pub(crate) fn new(
        scorer: Scorer,
        rows: usize,
        other_site: bool,
        home_mask: u32,
        candidates: impl Iterator<Item = (I, Candidate)>,
    ) -> Self {
        let mut ranking = Self {
            candidate_set: CandidateSet { home_mask, ..CandidateSet::new(scorer, candidates) },
            vacant: Vec::new(),
            rows: alloc::vec![[Ranked::EMPTY; K]; rows],
            others: if other_site { alloc::vec![Ranked::EMPTY; rows] } else { Vec::new() },
        };
        let mut others = ranking.others.iter_mut();
        for (row, best) in (0_u32..).zip(&mut ranking.rows) {
            ranking.candidate_set.scan(row, best, others.next());
        }
        ranking
    }

    pub(crate) fn row_count(&self) -> usize {
        self.rows.len()
    }

    /// All candidates, including those of weight 0, in no particular order.
    pub(crate) fn candidates(&self) -> impl Iterator<Item = (I, Candidate)> {
        self.candidate_set
            .ids
            .iter()
            .zip(&self.candidate_set.candidates)
            .filter_map(|(id, candidate)| Some(((*id)?, *candidate)))
    }

    /// The bits of a row number that name the site whose candidates rank first.
    pub(crate) const fn home_mask(&self) -> u32 {
        self.candidate_set.home_mask
    }

    /// Whether the candidate is in the row's home site.
    pub(crate) fn is_home(&self, row: u32, candidate: &Candidate) -> bool {
        candidate.site == row & self.candidate_set.home_mask && self.candidate_set.home_mask != 0
    }

    /// The candidate with this id.
    pub(crate) fn get(&self, id: I) -> Option<Candidate> {
        self.candidates().find_map(|(known, candidate)| (known == id).then_some(candidate))
    }

    /// Adds a candidate. Its id must not be present yet.
    pub(crate) fn add(&mut self, id: I, candidate: Candidate) {
        let index = match self.vacant.pop() {
            Some(index) => index,
            None => {
                self.candidate_set.candidates.push(candidate);
                self.candidate_set.ids.push(None);
                // The length is far below 2^32, because every candidate takes at least 16 bytes.
                (self.candidate_set.ids.len() as u32).wrapping_sub(1)
            }
        };
        if let Some(entry) = self.candidate_set.candidates.get_mut(index as usize) {
            *entry = candidate;
        }
        if let Some(entry) = self.candidate_set.ids.get_mut(index as usize) {
            *entry = Some(id);
        }
        if candidate.weight != 0 {
            self.refresh(index, &candidate, 0);
        }
    }

    /// Removes a candidate. Returns `false` if it was not present.
    pub(crate) fn remove(&mut self, id: I) -> bool {
        let Some(index) = self.position(id) else { return false };
        if let Some(entry) = self.candidate_set.ids.get_mut(index as usize) {
            *entry = None;
        }
        self.set_weight(index, 0);
        self.vacant.push(index);
        true
    }

    /// Changes a candidate's weight. Returns `false` if it was not present.
    pub(crate) fn reweight(&mut self, id: I, weight: u32) -> bool {
        let Some(index) = self.position(id) else { return false };
        self.set_weight(index, weight);
        true
    }

    /// The ids of a row's candidates, best first.
    pub(crate) fn best(&self, row: usize) -> [Option<I>; K] {
        self.positions(row).map(|index| self.candidate_set.id(index))
    }

    /// A row's candidates, best first, as positions in [`Ranking::map_positions`]. With a site rule the second is from
    /// another site if there is one, and the candidate that it displaces comes third.
    pub(crate) fn positions(&self, row: usize) -> [u32; K] {
        let Some(best) = self.rows.get(row) else { return [Ranked::EMPTY.index; K] };
        let mut positions = best.map(|ranked| ranked.index);
        if let Some(other) = self.others.get(row)
            && other.weight != 0
        {
            let mut carried = other.index;
            for position in positions.iter_mut().skip(1) {
                core::mem::swap(position, &mut carried);
                if carried == other.index {
                    break;
                }
            }
        }
        positions
    }

    /// Applies `map` to the id at every position, or calls `vacant` if the position is empty.
    pub(crate) fn map_positions<T>(
        &self,
        mut map: impl FnMut(I) -> T,
        mut vacant: impl FnMut() -> T,
    ) -> Vec<T> {
        self.candidate_set
            .ids
            .iter()
            .map(|id| match id {
                Some(id) => map(*id),
                None => vacant(),
            })
            .collect()
    }

    fn position(&self, id: I) -> Option<u32> {
        (0_u32..)
            .zip(&self.candidate_set.ids)
            .find_map(|(index, known)| (*known == Some(id)).then_some(index))
    }

    fn set_weight(&mut self, index: u32, weight: u32) {
        let Some(candidate) = self.candidate_set.candidates.get_mut(index as usize) else { return };
        if candidate.weight == weight {
            return;
        }
        let previous = candidate.weight;
        candidate.weight = weight;
        let candidate = *candidate;
        self.refresh(index, &candidate, previous);
    }

    /// Updates every row after the weight of the candidate at `index` changed from `previous`, which is 0
    /// if it was not ranked.
    fn refresh(&mut self, index: u32, candidate: &Candidate, previous: u32) {
        let mut others = self.others.iter_mut();
        for (row, best) in (0_u32..).zip(&mut self.rows) {
            let other = others.next();
            let is_it = |ranked: &Ranked| ranked.index == index;
            if previous != 0 && (best.iter().any(is_it) || other.as_deref().is_some_and(is_it)) {
                // A candidate whose score rises only has to be reinserted. The row needs no new scan.
                let rises = self.candidate_set.scorer.is_strict() && candidate.weight > previous;
                if !rises {
                    self.candidate_set.scan(row, best, other);
                    continue;
                }
                remove_candidate(best, index);
            }
            if candidate.weight != 0 {
                self.candidate_set.offer(row, best, other, self.candidate_set.ranked(row, index, candidate));
            }
        }
    }
}

/// Removes the candidate at `index` from a row, if it is there, and closes the gap.
fn remove_candidate<const K: usize>(best: &mut [Ranked; K], index: u32) {
    if !best.iter().any(|ranked| ranked.index == index) {
        return;
    }
    let mut carried = Ranked::EMPTY;
    for ranked in best.iter_mut().rev() {
        core::mem::swap(ranked, &mut carried);
        if carried.index == index {
            return;
        }
    }
}
