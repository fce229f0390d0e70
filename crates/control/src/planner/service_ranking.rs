//! Ranks a service's backends, by a key of its own or by the one that all services with client affinity share.
//!
//! Services with affinity must give a client the same backend address, whatever their VIPs, methods and ports. They
//! therefore rank an *alias* of each backend: the ID of an `l2` backend at its address. Several backends on one address
//! are numbered in the order of their ports.

use std::collections::HashMap;
use std::hash::Hasher as _;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use phalanx_flow::{BackendId, BackendIndex, BackendList, FlowSeed, Method, RankedBackend};
use phalanx_forwarder::Slots;
use phalanx_forwarder::plan::{BackendRanking, Rankings};
use siphasher::sip::SipHasher24;

use super::Service;
use super::backend_indexes::Backends;

/// The key for ranking the backends of a service without affinity. It differs between services, and is equal on all
/// members.
pub fn service_key(seed: FlowSeed, address: IpAddr, port: u16, protocol: u8) -> [u64; 2] {
    let [k0, k1] = seed.0;
    let part = |salt: u8| {
        let mut hasher = SipHasher24::new_with_keys(k0, k1);
        hasher.write_u8(salt);
        hasher.write(&phalanx_flow::key::octets(address).0);
        hasher.write(&port.to_be_bytes());
        hasher.write_u8(protocol);
        hasher.finish()
    };
    [part(1), part(2)]
}

/// The key for ranking the backends of all services with affinity.
pub fn affinity_key(seed: FlowSeed) -> [u64; 2] {
    // No service has protocol 0.
    service_key(seed, Ipv4Addr::UNSPECIFIED.into(), 0, 0)
}

/// The input of a ranking: its key, and the backends under the IDs by which they are ranked.
pub(super) struct Candidates {
    key: [u64; 2],
    ranked: Vec<RankedBackend>,
    /// The backend behind each alias. Empty without affinity.
    aliased: HashMap<BackendId, BackendId>,
}

impl Candidates {
    /// The candidates of `service` if `usable` are its backends for new flows.
    pub(super) fn new(seed: FlowSeed, service: &Service, usable: &[RankedBackend]) -> Self {
        if service.affinity.is_none() {
            let key = service_key(seed, service.address, service.port, service.protocol);
            return Self { key, ranked: usable.to_vec(), aliased: HashMap::new() };
        }
        // Unusable backends are numbered too, so that a failure moves only the failed backend's clients.
        let mut all: Vec<BackendId> =
            service.backends.iter().copied().chain(usable.iter().map(|one| one.id)).collect();
        all.sort_unstable();
        all.dedup();
        // An alias has, in place of the port, the backend's number among those on its address.
        let alias = |id: BackendId| {
            let number = all.partition_point(|other| *other < id)
                - all.partition_point(|other| other.address < id.address);
            BackendId { port: (number as u16).to_be_bytes(), method: Method::L2 as u8, ..id }
        };
        let mut ranked: Vec<_> =
            usable.iter().map(|one| RankedBackend { id: alias(one.id), ..*one }).collect();
        // Services that list the same backends in another order share one table.
        ranked.sort_unstable_by_key(|one| one.id);
        Self {
            key: affinity_key(seed),
            ranked,
            aliased: usable.iter().map(|one| (alias(one.id), one.id)).collect(),
        }
    }

    /// Ranks the candidates, and registers the ranking for reuse.
    pub(super) fn rank(self, rankings: &mut Rankings) -> ServiceRanking {
        ServiceRanking { ranking: rankings.find_or_create(self.key, &self.ranked), aliased: self.aliased }
    }

    /// Like [`Self::rank`], but registers nothing.
    pub(super) fn preview(self, rankings: &Rankings) -> ServiceRanking {
        let new = || Arc::new(BackendRanking::new(BackendList::new(self.key, &self.ranked)));
        ServiceRanking {
            ranking: rankings.find(self.key, &self.ranked).unwrap_or_else(new),
            aliased: self.aliased,
        }
    }
}

/// A ranking, and the backends that its IDs stand for in one service.
#[derive(Clone)]
pub(super) struct ServiceRanking {
    pub(super) ranking: Arc<BackendRanking>,
    aliased: HashMap<BackendId, BackendId>,
}

impl ServiceRanking {
    /// The slot table (hash slot to backend).
    pub(super) fn slots(&self, backends: &Backends) -> Arc<Slots> {
        let index_of =
            |id: &BackendId| backends.index(self.aliased.get(id).unwrap_or(id)).unwrap_or(BackendIndex::NONE);
        Arc::new(Slots::of(Arc::clone(&self.ranking), index_of))
    }
}

impl PartialEq for ServiceRanking {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.ranking, &other.ranking) && self.aliased == other.aliased
    }
}
