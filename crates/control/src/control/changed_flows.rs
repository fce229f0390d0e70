//! Lists the flows whose records have changed, so that a count of a large flow table need not read the others again.
//!
//! The control plane sees each change of the main flow table, as the forwarder's event or as its own write. It does not see
//! every change of a half-open or young flow.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use phalanx_flow::FlowKey;

/// The keys of the changed flows. Clones share them. Nothing is collected until the first [`Self::restart`].
#[derive(Clone, Debug, Default)]
pub struct ChangedFlows(Arc<Mutex<List>>);

#[derive(Debug, Default)]
struct List {
    /// `None` if a change is missing.
    keys: Option<Vec<FlowKey>>,
    limit: usize,
}

impl ChangedFlows {
    /// Returns the keys since the previous call, some of them repeated, or `None` if the list is incomplete. The next list is
    /// abandoned if it exceeds `limit`.
    pub fn restart(&self, limit: usize) -> Option<Vec<FlowKey>> {
        std::mem::replace(&mut *self.lock(), List { keys: Some(Vec::new()), limit }).keys
    }

    /// Adds flows. Call this after their change, or a reader could take a key and still find the old record.
    pub(super) fn note(&self, changed: impl IntoIterator<Item = FlowKey>) {
        let mut list = self.lock();
        let limit = list.limit;
        let Some(keys) = &mut list.keys else { return };
        keys.extend(changed);
        if keys.len() > limit {
            list.keys = None;
        }
    }

    /// Notes that unknown flows have changed.
    pub(super) fn note_unknown(&self) {
        self.lock().keys = None;
    }

    fn lock(&self) -> MutexGuard<'_, List> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_is_complete_or_absent() {
        let changed = ChangedFlows::default();
        changed.note([FlowKey::NONE]);
        assert_eq!(changed.restart(2), None, "nobody had asked");
        changed.note([FlowKey::NONE; 2]);
        assert_eq!(changed.restart(2), Some(vec![FlowKey::NONE; 2]));
        changed.note([FlowKey::NONE; 3]);
        assert_eq!(changed.restart(2), None, "too many");
        changed.note_unknown();
        assert_eq!(changed.restart(2), None);
        assert_eq!(changed.restart(2), Some(Vec::new()));
    }
}
