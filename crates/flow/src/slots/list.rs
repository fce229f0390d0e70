//! The same choice as [`BackendTable`](super::BackendTable)'s, made when a slot is asked for.

use alloc::vec::Vec;

use super::{RankedBackend, by_id, candidate};
use crate::BackendId;
use crate::ranking::Field;
use crate::score::Scorer;

/// The backends of a service without a table of its slots: it costs next to nothing to make and to keep, and one hash a backend to ask.
#[derive(Clone, Debug)]
pub struct BackendList {
    ids: Vec<BackendId>,
    field: Field<BackendId>,
}

impl BackendList {
    /// Backends that are ranked as a [`BackendTable`](super::BackendTable) of this key ranks them. Those of weight 0 are left out.
    pub fn new(key: [u64; 2], backends: &[RankedBackend]) -> Self {
        let mut backends = by_id(backends);
        backends.retain(|backend| backend.weight != 0);
        let candidates = backends.iter().map(|backend| (backend.id, candidate(key, backend)));
        Self {
            ids: backends.iter().map(|backend| backend.id).collect(),
            field: Field::new(Scorer::Backend(key), candidates),
        }
    }

    /// The backends, by id.
    pub fn ids(&self) -> &[BackendId] {
        &self.ids
    }

    /// The place of a slot's backend in [`Self::ids`]; `None` if there is no backend.
    pub fn best(&self, slot: u16) -> Option<usize> {
        self.field.best(slot.into()).map(|index| index as usize)
    }
}
