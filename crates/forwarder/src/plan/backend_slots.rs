//! Maps a new flow's [hash slot](phalanx_flow::Affinity::slot) to its backend.

use std::collections::BTreeMap;
use std::sync::Arc;

use phalanx_flow::{BackendId, BackendIndex, BackendList, Method, RankedBackend};

use super::BackendRanking;

/// The number of hash slots of every service (2^16).
pub const SLOTS: usize = 1 << 16;

/// The backend of every hash slot of a service, by its index in the forwarding plan.
#[derive(Debug)]
pub struct Slots {
    ranking: Arc<BackendRanking>,
    /// The forwarding plan's index of each backend of `ranking`, followed by the backends that only `pins` has.
    indexes: Box<[BackendIndex]>,
    /// The hash slots that have another backend than the ranking's, in order, each with its position in `indexes`.
    pins: Arc<[(u16, u16)]>,
}

impl Slots {
    /// Creates the hash slots of a service with these backends. `index_of` returns a backend's index in the forwarding
    /// plan.
    pub fn new(list: BackendList, index_of: impl Fn(&BackendId) -> BackendIndex) -> Self {
        Self::of(Arc::new(BackendRanking::new(list)), index_of)
    }

    /// [`Self::new`] for a ranking that exists already.
    pub fn of(ranking: Arc<BackendRanking>, index_of: impl Fn(&BackendId) -> BackendIndex) -> Self {
        Self { indexes: ranking.backends().iter().map(index_of).collect(), ranking, pins: Arc::default() }
    }

    /// These hash slots, except that those in `pins` have the given backends.
    #[must_use]
    pub fn pinned(&self, pins: &BTreeMap<u16, BackendIndex>) -> Self {
        let mut indexes = self.indexes.to_vec();
        let mut position_of = |backend: BackendIndex| {
            indexes.iter().position(|known| *known == backend).unwrap_or_else(|| {
                indexes.push(backend);
                indexes.len() - 1
            }) as u16
        };
        let pins = pins.iter().map(|(slot, backend)| (*slot, position_of(*backend))).collect();
        Self { ranking: Arc::clone(&self.ranking), indexes: indexes.into(), pins }
    }

    /// The pinned hash slots, each with its position in [`Self::backends`].
    pub const fn pins(&self) -> &Arc<[(u16, u16)]> {
        &self.pins
    }

    /// Creates hash slots that all map to `backend`.
    pub fn all(backend: BackendIndex) -> Self {
        let id = BackendId::new([0, 0, 0, 0].into(), Method::L2, 0);
        Self::new(BackendList::new([0; 2], &[RankedBackend { id, weight: 1 }]), |_| backend)
    }

    /// The hash slot's backend, or [`BackendIndex::NONE`] if the service has none.
    #[inline]
    pub fn get(&self, slot: u16) -> BackendIndex {
        let position = match self.pins.binary_search_by_key(&slot, |(pinned, _)| *pinned) {
            Ok(at) => Some(self.pins[at].1.into()),
            Err(_) => self.ranking.position(slot),
        };
        position.and_then(|position| self.indexes.get(position)).copied().unwrap_or(BackendIndex::NONE)
    }

    /// The ranking behind the hash slots.
    pub const fn ranking(&self) -> &Arc<BackendRanking> {
        &self.ranking
    }

    /// The value of every hash slot's backend, in slot order. This computes the whole table if it is pending.
    pub fn expand(&self, value_of: &dyn Fn(BackendIndex) -> u32) -> Vec<u32> {
        if let Some(backend) = self.uniform() {
            return vec![value_of(backend); SLOTS];
        }
        self.ranking.compute();
        let Some(table) = self.ranking.table() else { return self.iter().map(value_of).collect() };
        let values: Vec<u32> = self.indexes.iter().copied().map(value_of).collect();
        let mut expanded: Vec<u32> = table.iter().map(|position| values[usize::from(position)]).collect();
        for (slot, position) in self.pins.iter() {
            expanded[usize::from(*slot)] = values[usize::from(*position)];
        }
        expanded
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
        (self.indexes.len() <= 1 && self.pins.is_empty()).then(|| self.get(0))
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

    /// The hash slots that are compared.
    pub fn versions(&self) -> &[Arc<Slots>] {
        &self.0
    }

    /// Sets `flag` in the values of the hash slots that are in the set. `values` is in slot order.
    pub fn mark(&self, values: &mut [u32], flag: u32) {
        let mut versions = self.0.iter().map(|slots| slots.expand(&|backend| backend.0));
        let Some(first) = versions.next() else { return };
        for other in versions {
            for ((value, first), other) in values.iter_mut().zip(&first).zip(&other) {
                *value |= if first == other { 0 } else { flag };
            }
        }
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
    fn expanded_and_marked_slots_equal_single_lookups() {
        const FLAG: u32 = 1 << 31;
        for counts in [[5, 5, 6], [0, 1, 2], [1, 1, 1], [4, 2, 3]] {
            let set = SlotSet::differing(counts.map(|count| Arc::new(slots(count))));
            let last = &set.versions()[2];
            // These lookups come first, while no whole table exists.
            let expected: Vec<u32> = (0..=u16::MAX)
                .map(|slot| last.get(slot).0 | if set.contains(slot) { FLAG } else { 0 })
                .collect();
            let mut values = last.expand(&|backend| backend.0);
            set.mark(&mut values, FLAG);
            assert!(values == expected, "{counts:?}");
        }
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
