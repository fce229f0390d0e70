//! The backends of each service's next new connections. See [`crate::Forwarder::set_picks`].

use std::collections::VecDeque;
use std::sync::Mutex;

use hashbrown::HashMap;
use phalanx_flow::{BackendId, BackendIndex};

use super::{Engine, lock};

/// The picks that are left, by the position of their service in the forwarding plan.
#[derive(Debug, Default)]
pub(super) struct PickLists(Mutex<HashMap<u32, VecDeque<BackendIndex>>>);

impl PickLists {
    pub(super) fn take(&self, service: u32) -> BackendIndex {
        lock(&self.0).get_mut(&service).and_then(VecDeque::pop_front).unwrap_or(BackendIndex::NONE)
    }

    pub(super) fn peek(&self, service: u32) -> BackendIndex {
        lock(&self.0).get(&service).and_then(VecDeque::front).copied().unwrap_or(BackendIndex::NONE)
    }
}

impl Engine {
    /// See [`crate::Forwarder::set_picks`].
    pub fn set_picks(&self, service: u32, picks: &[BackendId]) {
        let plan = self.plan();
        let indexes = picks.iter().map_while(|backend| plan.backend_index(backend)).collect();
        lock(&plan.picks.0).insert(service, indexes);
    }

    /// See [`crate::Forwarder::picks_left`].
    pub fn picks_left(&self, service: u32) -> Option<usize> {
        lock(&self.plan().picks.0).get(&service).map(VecDeque::len)
    }
}
