//! Maps a new flow's hash slot, the low 16 bits of its hash, to its backend.
//!
//! Slots are computed lazily. An unused service costs almost nothing, and a lookup costs at most one hash per backend.

use std::array;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, OnceLock};

use phalanx_flow::{BackendId, BackendIndex, BackendList, Method, RankedBackend};

/// The number of hash slots of every service (2^16). A slot is the low 16 bits of the flow hash.
pub const SLOTS: usize = 1 << 16;

/// With fewer backends, hashing them again is cheaper than a CPU cache miss on the stored result.
const MIN_BACKENDS_TO_CACHE: usize = 16;

/// The number of hash slots that are allocated together (512 bytes).
const CHUNK: usize = 256;

/// The backend of every hash slot of a service.
#[derive(Debug)]
pub struct Slots {
    list: BackendList,
    /// The forwarding plan's index of each backend in `list`.
    indexes: Box<[BackendIndex]>,
    cache: Option<Box<SlotCache>>,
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

impl Slots {
    /// Creates the hash slots of a service with these backends. `index_of` returns a backend's index in the forwarding
    /// plan.
    pub fn new(list: BackendList, index_of: impl Fn(&BackendId) -> BackendIndex) -> Self {
        let count = list.ids().len();
        let is_cached = (MIN_BACKENDS_TO_CACHE..usize::from(u16::MAX)).contains(&count);
        let cache = is_cached.then(|| Box::new(SlotCache(array::from_fn(|_| OnceLock::new()))));
        Self { indexes: list.ids().iter().map(index_of).collect(), list, cache }
    }

    /// Creates hash slots that all map to `backend`.
    pub fn all(backend: BackendIndex) -> Self {
        let id = BackendId::new([0, 0, 0, 0].into(), Method::L2, 0);
        Self::new(BackendList::new([0; 2], &[RankedBackend { id, weight: 1 }]), |_| backend)
    }

    /// The hash slot's backend, or [`BackendIndex::NONE`] if the service has none.
    #[inline]
    pub fn get(&self, slot: u16) -> BackendIndex {
        let position = match &self.cache {
            None => self.list.best(slot),
            Some(cache) => {
                let cache = cache.of(slot);
                match usize::from(cache.load(Ordering::Relaxed)).checked_sub(1) {
                    Some(position) => Some(position),
                    None => {
                        let position = self.list.best(slot);
                        // The race is harmless: a concurrent lookup computes the same value.
                        let found = position.and_then(|position| u16::try_from(position + 1).ok());
                        cache.store(found.unwrap_or(0), Ordering::Relaxed);
                        position
                    }
                }
            }
        };
        position.and_then(|position| self.indexes.get(position)).copied().unwrap_or(BackendIndex::NONE)
    }

    /// The backends of all hash slots, in slot order.
    pub fn iter(&self) -> impl Iterator<Item = BackendIndex> {
        (0..=u16::MAX).map(|slot| self.get(slot))
    }

    /// The backends that a hash slot may have.
    pub fn backends(&self) -> &[BackendIndex] {
        &self.indexes
    }

    /// The backend that all hash slots share, if the service has at most one.
    pub fn uniform(&self) -> Option<BackendIndex> {
        (self.indexes.len() <= 1).then(|| self.get(0))
    }

    /// Whether no hash slot has a backend.
    pub fn is_empty(&self) -> bool {
        self.indexes.is_empty()
    }
}

/// The hash slots whose backend differs between several [`Slots`] of one service.
#[derive(Clone, Debug)]
pub struct SlotSet(Box<[Arc<Slots>]>);

impl SlotSet {
    /// Creates the set of hash slots in which any two of `slots` differ.
    pub fn differing(slots: impl IntoIterator<Item = Arc<Slots>>) -> Self {
        Self(slots.into_iter().collect())
    }

    /// `Some(true)` if the set has every hash slot, `Some(false)` if it has none, and `None` if that is unknown without
    /// computing each slot.
    pub fn uniform(&self) -> Option<bool> {
        let is_full =
            |slots: &Arc<Slots>| !slots.is_empty() && !slots.backends().contains(&BackendIndex::NONE);
        if self.0.iter().any(|slots| slots.is_empty()) && self.0.iter().any(is_full) {
            return Some(true);
        }
        self.0.iter().all(|slots| slots.uniform().is_some()).then(|| self.contains(0))
    }

    /// Whether `slot` is in the set.
    #[inline]
    pub fn contains(&self, slot: u16) -> bool {
        let mut backends = self.0.iter().map(|slots| slots.get(slot));
        backends.next().is_some_and(|first| backends.any(|other| other != first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slots(backends: usize) -> Slots {
        let listed: Vec<RankedBackend> = (0..backends as u32)
            .map(|n| RankedBackend {
                id: BackendId::new([10, 0, (n >> 8) as u8, n as u8].into(), Method::IpIp, 0),
                weight: 1 + n % 3,
            })
            .collect();
        let index_of = |id: &BackendId| {
            let [.., high, low] = id.address;
            BackendIndex(100 + u32::from(high) * 256 + u32::from(low))
        };
        Slots::new(BackendList::new([5, 6], &listed), index_of)
    }

    #[test]
    fn cached_slots_equal_computed_slots() {
        let cached = slots(MIN_BACKENDS_TO_CACHE + 4);
        assert!(cached.cache.is_some() && slots(MIN_BACKENDS_TO_CACHE - 1).cache.is_none());
        let computed: Vec<BackendIndex> = (0..=u16::MAX)
            .map(|slot| cached.indexes[cached.list.best(slot).expect("there are backends")])
            .collect();
        assert!(cached.iter().eq(computed.iter().copied()));
        assert!(cached.iter().eq(computed), "second lookup");
    }

    #[test]
    fn chunks_are_allocated_on_first_use() {
        let slots = slots(40);
        let made = |slots: &Slots| {
            slots.cache.as_ref().map(|cache| cache.0.iter().filter(|chunk| chunk.get().is_some()).count())
        };
        assert_eq!(made(&slots), Some(0));
        for slot in 0..CHUNK as u16 {
            slots.get(slot);
        }
        assert_eq!(made(&slots), Some(1));
    }

    #[test]
    fn a_service_without_backends_has_none_in_any_slot() {
        assert!(slots(0).is_empty() && slots(0).iter().all(|backend| backend == BackendIndex::NONE));
    }

    #[test]
    fn uniform_agrees_with_every_slot() {
        assert_eq!(
            [0, 1, 2].map(|count| slots(count).uniform()),
            [Some(BackendIndex::NONE), Some(BackendIndex(100)), None]
        );
        for (counts, expected) in
            [([0, 0], Some(false)), ([1, 1], Some(false)), ([0, 3], Some(true)), ([1, 2], None)]
        {
            let set = SlotSet::differing(counts.map(|count| Arc::new(slots(count))));
            assert_eq!(set.uniform(), expected, "{counts:?}");
            assert!(expected.is_none_or(|all| (0..=u16::MAX).all(|slot| set.contains(slot) == all)));
        }
    }

    #[test]
    fn a_set_has_the_slots_that_differ_between_any_two() {
        let [one, two, three] = [2, 2, 3].map(|backends| Arc::new(slots(backends)));
        let same = SlotSet::differing([Arc::clone(&one), two]);
        assert!((0..=u16::MAX).all(|slot| !same.contains(slot)));
        let set = SlotSet::differing([Arc::clone(&one), Arc::clone(&one), Arc::clone(&three)]);
        assert!((0..=u16::MAX).all(|slot| set.contains(slot) == (one.get(slot) != three.get(slot))));
        assert!((0..=u16::MAX).any(|slot| set.contains(slot)));
    }
}
