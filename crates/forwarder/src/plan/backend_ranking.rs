//! Ranks a service's backends in every hash slot, independently of any forwarding plan.
//!
//! Slots are computed lazily, so an unused service costs almost nothing and a lookup costs at most one hash per backend.
//! A forwarder that needs every slot computes the whole table, from that of a related ranking where it can.

mod packed_table;
#[cfg(target_arch = "x86_64")]
mod x86;

use std::array;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use phalanx_flow::backend_slots::{WholeTable, Winners};
use phalanx_flow::{BackendId, BackendList, RankedBackend};

use super::SLOTS;
use packed_table::PackedTable;

/// With fewer backends, hashing them again is cheaper than a CPU cache miss on the stored result.
const MIN_BACKENDS_TO_CACHE: usize = 16;

/// The number of hash slots that are allocated together (512 bytes).
const CHUNK: usize = 256;

/// The backend of every hash slot for one list of a service's backends.
#[derive(Debug)]
pub struct BackendRanking {
    id: u64,
    list: BackendList,
    cache: Option<Box<SlotCache>>,
    /// Set by [`Self::compute`].
    table: OnceLock<Option<PackedTable>>,
    /// The service's other rankings when this one was created.
    related: Vec<Weak<Self>>,
}

/// The hash slots computed so far: each holds the backend's position in the list plus one, or 0.
#[derive(Debug)]
struct SlotCache([OnceLock<Box<[AtomicU16; CHUNK]>>; SLOTS / CHUNK]);

impl SlotCache {
    #[inline]
    fn of(&self, slot: u16) -> &AtomicU16 {
        let chunk =
            self.0[usize::from(slot) / CHUNK].get_or_init(|| Box::new(array::from_fn(|_| AtomicU16::new(0))));
        &chunk[usize::from(slot) % CHUNK]
    }
}

impl BackendRanking {
    /// Creates a ranking that is related to no other. See [`Rankings`] for those that are.
    pub fn new(list: BackendList) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let is_cached = (MIN_BACKENDS_TO_CACHE..usize::from(u16::MAX)).contains(&list.ids().len());
        Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            list,
            cache: is_cached.then(|| Box::new(SlotCache(array::from_fn(|_| OnceLock::new())))),
            table: OnceLock::new(),
            related: Vec::new(),
        }
    }

    /// A number that no other ranking of this process has.
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// The backends, sorted by id.
    pub fn backends(&self) -> &[BackendId] {
        self.list.ids()
    }

    /// The position of a hash slot's backend in [`Self::backends`], or `None` if there is no backend.
    #[inline]
    pub fn position(&self, slot: u16) -> Option<usize> {
        if let Some(table) = self.table() {
            return Some(table.get(slot).into());
        }
        let Some(cache) = &self.cache else { return self.list.best(slot) };
        let cache = cache.of(slot);
        usize::from(cache.load(Ordering::Relaxed)).checked_sub(1).or_else(|| {
            let position = self.list.best(slot);
            // The race is harmless: a concurrent lookup computes the same value.
            let found = position.and_then(|position| u16::try_from(position + 1).ok());
            cache.store(found.unwrap_or(0), Ordering::Relaxed);
            position
        })
    }

    /// Whether [`Self::compute`] has work to do.
    pub fn is_pending(&self) -> bool {
        self.backends().len() > 1 && self.table.get().is_none()
    }

    /// Computes every hash slot unless that is done already, and returns the number of hashes that this call took.
    pub fn compute(&self) -> usize {
        let mut hashes = 0;
        if self.is_pending() {
            self.table.get_or_init(|| {
                let base = self.nearest_computed();
                let base =
                    base.as_ref().and_then(|base| Some((&base.list, Vec::from_iter(base.table()?.iter()))));
                let table = whole_table(&self.list, base.as_ref().map(|(list, table)| (*list, &table[..])))?;
                hashes = table.hashes;
                Some(PackedTable::new(&table.positions, self.backends().len()))
            });
        }
        hashes
    }

    /// The position of every hash slot's backend, if the whole table has been computed.
    #[inline]
    pub(super) fn table(&self) -> Option<&PackedTable> {
        self.table.get()?.as_ref()
    }

    /// The related ranking whose table saves the most hashes, if any saves some.
    fn nearest_computed(&self) -> Option<Arc<Self>> {
        let computed = self.related.iter().filter_map(Weak::upgrade).filter(|other| other.table().is_some());
        let distances = computed.map(|other| (self.list.distance_from(&other.list), other));
        let (distance, nearest) = distances.min_by_key(|(distance, _)| *distance)?;
        (distance < self.backends().len()).then_some(nearest)
    }
}

/// [`BackendList::whole_table`] with the widest vector instructions of this CPU.
fn whole_table(list: &BackendList, base: Option<(&BackendList, &[u16])>) -> Option<WholeTable> {
    #[cfg(target_arch = "x86_64")]
    {
        if is_x86_feature_detected!("avx512f") {
            // SAFETY: the CPU has the feature that the function is compiled for.
            return unsafe { x86::avx512::whole_table(list, base) };
        }
        if is_x86_feature_detected!("avx2") {
            // SAFETY: the CPU has the feature that the function is compiled for.
            return unsafe { x86::avx2::whole_table(list, base) };
        }
    }
    list.whole_table(base, &Winners::among)
}

/// The rankings that are in use, by their service's hash key. Equal lists of backends get the same ranking, so a table
/// that was computed ahead of its use is found again. This keeps no ranking alive.
#[derive(Debug, Default)]
pub struct Rankings(HashMap<[u64; 2], Vec<Known>>);

#[derive(Debug)]
struct Known {
    backends: Vec<RankedBackend>,
    ranking: Weak<BackendRanking>,
}

impl Rankings {
    /// The ranking of these backends, if it is in use.
    pub fn find(&self, key: [u64; 2], backends: &[RankedBackend]) -> Option<Arc<BackendRanking>> {
        self.0
            .get(&key)?
            .iter()
            .filter(|known| known.backends == backends)
            .find_map(|known| known.ranking.upgrade())
    }

    /// The ranking of these backends, which is created unless it is in use.
    pub fn find_or_create(&mut self, key: [u64; 2], backends: &[RankedBackend]) -> Arc<BackendRanking> {
        self.find(key, backends).unwrap_or_else(|| {
            let known = self.0.entry(key).or_default();
            known.retain(Known::is_in_use);
            let list = BackendList::new(key, backends);
            // All services with affinity have one key, but only a ranking with a common backend can save hashes.
            let related = known.iter().filter(|known| known.shares_a_backend_with(&list));
            let related = related.map(|known| Weak::clone(&known.ranking)).collect();
            let ranking = BackendRanking { related, ..BackendRanking::new(list) };
            let ranking = Arc::new(ranking);
            known.push(Known { backends: backends.to_vec(), ranking: Arc::downgrade(&ranking) });
            ranking
        })
    }

    /// Forgets the services that have no ranking in use.
    pub fn prune(&mut self) {
        self.0.retain(|_, known| known.iter().any(Known::is_in_use));
    }
}

impl Known {
    fn shares_a_backend_with(&self, list: &BackendList) -> bool {
        self.backends.iter().any(|backend| list.ids().binary_search(&backend.id).is_ok())
    }

    fn is_in_use(&self) -> bool {
        self.ranking.strong_count() > 0
    }
}

#[cfg(test)]
mod tests;
