//! A service's backend table, which maps each hash slot to a backend.
//!
//! It uses the same rendezvous ranking as the row table. Removing a backend therefore moves only that backend's slots,
//! and members that disagree on one backend still agree on all others.

mod on_demand;
mod whole_table;

use alloc::vec::Vec;

use crate::BackendId;
use crate::rendezvous_ranking::{Candidate, Ranking};
use crate::score::Scorer;
use crate::siphash::siphash;
pub use on_demand::BackendList;
pub use whole_table::{Contest, WholeTable, Winners};

/// The number of hash slots per service. [`Affinity::slot`](crate::Affinity::slot) maps a flow to one.
pub const SLOTS: usize = 65_536;

/// A backend and its weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RankedBackend {
    /// The backend's id.
    pub id: BackendId,
    /// The backend's share of the hash slots, relative to the other backends. 0 drains it: it gets no new flows.
    pub weight: u32,
}

/// The hashed backend of each hash slot, independent of the order in which backends are listed or changed.
///
/// Backends are ranked by SipHash-2-4 of `name ‖ slot u32` (little-endian), where the name is the SipHash-2-4 of the
/// backend's id. Weights use the logarithmic method of [`Scoring::Rendezvous`](crate::score::Scoring::Rendezvous).
#[derive(Clone, Debug)]
pub struct BackendTable {
    key: [u64; 2],
    ranking: Ranking<BackendId, 1>,
}

impl BackendTable {
    /// Ranks `backends`. A backend that is listed twice gets the larger weight.
    pub fn new(key: [u64; 2], backends: &[RankedBackend]) -> Self {
        let backends = by_id(backends);
        let candidates = backends.iter().map(|backend| (backend.id, candidate(key, backend)));
        Self { key, ranking: Ranking::new(Scorer::Backend(key), SLOTS, false, 0, candidates) }
    }

    /// The hash key, which makes the backend tables of different services differ.
    pub const fn key(&self) -> [u64; 2] {
        self.key
    }

    /// Adds a backend, or changes its weight if it is present.
    pub fn add(&mut self, backend: RankedBackend) {
        if !self.ranking.reweight(backend.id, backend.weight) {
            self.ranking.add(backend.id, candidate(self.key, &backend));
        }
    }

    /// Removes a backend. Returns `false` if it was not present.
    pub fn remove(&mut self, id: &BackendId) -> bool {
        self.ranking.remove(*id)
    }

    /// Changes a backend's weight; 0 drains it. Returns `false` if it was not present.
    pub fn reweight(&mut self, id: &BackendId, weight: u32) -> bool {
        self.ranking.reweight(*id, weight)
    }

    /// The backend of a hash slot; `None` if no backend has a weight.
    pub fn best(&self, slot: u16) -> Option<BackendId> {
        let [best] = self.ranking.best(slot.into());
        best
    }

    /// All backends, including drained ones, sorted by id.
    pub fn backends(&self) -> Vec<RankedBackend> {
        let mut backends: Vec<RankedBackend> = self
            .ranking
            .candidates()
            .map(|(id, candidate)| RankedBackend { id, weight: candidate.weight })
            .collect();
        backends.sort_unstable_by_key(|backend| backend.id);
        backends
    }

    /// The hash slots whose backend differs between the two backend tables.
    pub fn changed_slots<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = u16> + 'a {
        (0..=u16::MAX).filter(|slot| self.best(*slot) != other.best(*slot))
    }
}

/// Sorts backends by id. A backend that is listed twice keeps the larger weight.
fn by_id(backends: &[RankedBackend]) -> Vec<RankedBackend> {
    let mut backends = backends.to_vec();
    backends.sort_unstable_by_key(|backend| (backend.id, core::cmp::Reverse(backend.weight)));
    backends.dedup_by_key(|backend| backend.id);
    backends
}

fn candidate(key: [u64; 2], backend: &RankedBackend) -> Candidate {
    let BackendId { address, port, method, family } = backend.id;
    let mut bytes = [0; 20];
    let parts = address.into_iter().chain(port).chain([method, family]);
    for (byte, part) in bytes.iter_mut().zip(parts) {
        *byte = part;
    }
    Candidate { name: siphash(key, &bytes), weight: backend.weight, site: 0 }
}

#[cfg(test)]
mod tests;
