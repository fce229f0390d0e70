//! Computes a hash slot's backend on demand, with the same result as [`BackendTable`](super::BackendTable).

use alloc::vec::Vec;

use super::{RankedBackend, by_id, candidate};
use crate::BackendId;
use crate::rendezvous_ranking::{Candidate, CandidateSet};
use crate::score::Scorer;

/// A service's backends without a precomputed table from hash slot to backend. It is cheap to build and store, and a
/// lookup costs one hash per backend.
#[derive(Clone, Debug)]
pub struct BackendList {
    key: [u64; 2],
    ids: Vec<BackendId>,
    candidate_set: CandidateSet<BackendId>,
}

impl BackendList {
    /// Ranks backends as a [`BackendTable`](super::BackendTable) with this key does. Backends of weight 0 are left out.
    pub fn new(key: [u64; 2], backends: &[RankedBackend]) -> Self {
        let mut backends = by_id(backends);
        backends.retain(|backend| backend.weight != 0);
        let candidates = backends.iter().map(|backend| (backend.id, candidate(key, backend)));
        Self {
            key,
            ids: backends.iter().map(|backend| backend.id).collect(),
            candidate_set: CandidateSet::new(Scorer::Backend(key), candidates),
        }
    }

    /// The backends, sorted by id.
    pub fn ids(&self) -> &[BackendId] {
        &self.ids
    }

    /// The position of a hash slot's backend in [`Self::ids`], or `None` if there is no backend.
    pub fn best(&self, slot: u16) -> Option<usize> {
        self.candidate_set.best(slot.into()).map(|index| index as usize)
    }

    #[inline(always)]
    pub(super) const fn key(&self) -> [u64; 2] {
        self.key
    }

    /// The backends' names and weights, in the order of [`Self::ids`].
    #[inline(always)]
    pub(super) fn candidates(&self) -> &[Candidate] {
        self.candidate_set.candidates()
    }
}
