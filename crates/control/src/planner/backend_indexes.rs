//! Allocates the indexes of backends in the forwarding plan. An index is reused only when no flow can refer to it any
//! more.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use foldhash::HashMap;
use phalanx_flow::{BackendId, BackendIndex};
use phalanx_forwarder::PlanBackend;

use super::Destination;

/// All backends that have an index in the forwarding plan.
#[derive(Clone)]
pub(super) struct Backends {
    /// Our address, the source of tunnel packets.
    address: IpAddr,
    /// A [checkpoint](super::Checkpoint) shares these two until they change.
    positions: Arc<Vec<PlanBackend>>,
    indexes: Arc<HashMap<BackendId, BackendIndex>>,
    vacant: Vec<BackendIndex>,
}

impl Backends {
    pub(super) fn new(address: IpAddr) -> Self {
        Self { address, positions: Arc::default(), indexes: Arc::default(), vacant: Vec::new() }
    }

    /// Gives a backend an index in the forwarding plan. Returns whether it is new.
    pub(super) fn register(&mut self, id: BackendId) -> bool {
        if self.indexes.contains_key(&id) {
            return false;
        }
        // For a backend of the other address family, the next-hop resolver supplies the source from the kernel's route.
        let source = match (id.ip(), self.address) {
            (IpAddr::V4(_), IpAddr::V4(_)) | (IpAddr::V6(_), IpAddr::V6(_)) => self.address,
            (IpAddr::V4(_), _) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            (IpAddr::V6(_), _) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        let positions = Arc::make_mut(&mut self.positions);
        let index = self.vacant.pop().unwrap_or_else(|| {
            positions.push(PlanBackend::VACANT);
            BackendIndex(positions.len() as u32 - 1)
        });
        positions[index.0 as usize] = PlanBackend { id, source };
        Arc::make_mut(&mut self.indexes).insert(id, index);
        true
    }

    /// Frees the indexes of the backends for which `over` returns true, and returns their number.
    pub(super) fn forget(&mut self, over: impl Fn(&BackendId, BackendIndex) -> bool) -> usize {
        let before = self.indexes.len();
        let (positions, vacant) = (Arc::make_mut(&mut self.positions), &mut self.vacant);
        Arc::make_mut(&mut self.indexes).retain(|id, index| {
            let stays = !over(id, *index);
            if !stays {
                positions[index.0 as usize] = PlanBackend::VACANT;
                vacant.push(*index);
            }
            stays
        });
        // Hash map order is random, and runs must be reproducible.
        self.vacant.sort_unstable_by_key(|index| std::cmp::Reverse(index.0));
        before - self.indexes.len()
    }

    pub(super) fn index(&self, id: &BackendId) -> Option<BackendIndex> {
        self.indexes.get(id).copied()
    }

    /// The backend at `index`.
    pub(super) fn get(&self, index: BackendIndex) -> Option<BackendId> {
        self.positions.get(index.0 as usize).filter(|backend| !backend.is_vacant()).map(|backend| backend.id)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = BackendId> {
        self.indexes.keys().copied()
    }

    pub(super) fn to_plan(&self) -> Vec<PlanBackend> {
        self.positions.to_vec()
    }

    /// The backends' destinations. Only those that belong to a service need a next hop.
    pub(super) fn destinations(&self, is_served: impl Fn(&BackendId) -> bool) -> Vec<Destination> {
        let destination = |backend: &PlanBackend| Destination {
            address: backend.id.ip(),
            source: Some(backend.source).filter(|source| !source.is_unspecified()),
            backend: Some(backend.id).filter(|_| !backend.is_vacant()),
            is_needed: is_served(&backend.id),
        };
        self.positions.iter().map(destination).collect()
    }
}
