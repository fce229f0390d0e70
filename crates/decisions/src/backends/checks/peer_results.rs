//! A starting member asks its peers which backends they use, so that it hashes flows as they do before its own checks
//! have results.

use std::collections::BTreeSet;

use phalanx_flow::MemberId;
use phalanx_forwarder::BackendKey;

use crate::backends::{Health, HealthTable, ServiceBackend};

/// Asks one peer after the other, for as long as a backend has no result.
#[derive(Default)]
pub(crate) struct PeerResults {
    starting: usize,
    is_asking: bool,
    /// The peers that were asked about the backends that have no result.
    asked: BTreeSet<MemberId>,
}

impl PeerResults {
    /// Takes the health that is in force.
    pub(crate) fn set_health(&mut self, health: &HealthTable) {
        let starting = health.iter().filter(|(.., health)| *health == Health::Starting).count();
        if std::mem::replace(&mut self.starting, starting) < starting {
            // A joining member has received the catalog.
            self.asked.clear();
        }
    }

    /// Returns the peer to ask now. [`Self::handle_reply`] must follow.
    pub(crate) fn poll_peer(&mut self, connected: &[MemberId]) -> Option<MemberId> {
        if self.starting == 0 || self.is_asking {
            return None;
        }
        let peer = connected.iter().copied().find(|peer| self.asked.insert(*peer));
        self.is_asking = peer.is_some();
        peer
    }

    pub(crate) const fn handle_reply(&mut self) {
        self.is_asking = false;
    }
}

/// Builds the reply to a starting peer.
pub(crate) fn of(health: &HealthTable) -> Vec<(ServiceBackend, bool)> {
    let known = health.iter().filter(|(.., health)| *health != Health::Starting);
    known
        .map(|(service, backend, health)| ((service, BackendKey::of(&backend)), health.is_usable()))
        .collect()
}
