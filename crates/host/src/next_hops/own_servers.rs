//! Tells other threads which backends are on this host.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use phalanx_control::Destination;
use phalanx_status::lock;

/// The backends whose address is local by the kernel's routes, including removed ones that keep their connections. Clones
/// share the same state, which is empty until the first backends have been resolved.
#[derive(Clone, Debug, Default)]
pub struct OwnServers(Arc<Mutex<Vec<Destination>>>);

impl OwnServers {
    /// Their addresses, whatever their method.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        lock(&self.0).iter().map(|backend| backend.address).collect()
    }

    /// Returns true if one of them has source NAT.
    pub fn has_source_nat(&self) -> bool {
        lock(&self.0).iter().any(Destination::has_source_nat)
    }

    pub(super) fn set(&self, backends: Vec<Destination>) {
        *lock(&self.0) = backends;
    }
}
