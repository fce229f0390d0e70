//! Asks the peers about the health of backends, or decides without them.

use std::time::Instant;

use phalanx_config::ServiceSpec;
use phalanx_control::overrides::Overrides;
use phalanx_control::peer_replies::live_peers;
use phalanx_fitness::Isolation;
use phalanx_forwarder::BackendKey;
use phalanx_host::NextHopDriver;
use phalanx_membership::{ClusterView, View};

use super::Backends;
use crate::daemon::control::inboxes::Finished;
use crate::daemon::control::links::Links;
use crate::daemon::peer_rpc::{CheckResults, Votes};
use crate::daemon::policy::eviction;

impl Backends {
    /// Sends the queries that are due. Drains apply to the whole `cluster`, and resets to the members in the `view`.
    pub(in crate::daemon::control) fn query_peers(
        &mut self,
        now: Instant,
        links: &Links,
        cluster: &ClusterView,
        view: &View,
        overrides: &Overrides,
    ) {
        if let Some(peer) = self.peer_results.poll_peer(&links.connected()) {
            links.ask(vec![peer], CheckResults(), Finished::CheckResults);
        }
        // A starting member does not know its peers yet, and a vote without voters would count as unanimous.
        if !view.has_joined(self.local) {
            return;
        }
        if let Some(backends) = self.resets.drain_agreement.poll_query(now) {
            links.ask(cluster.live_peers(self.local), Votes(backends), Finished::DrainVotes);
        }
        if let Some(backends) = self.provisional_drains.poll_query(now, overrides) {
            links.ask(cluster.live_peers(self.local), Votes(backends), Finished::FailoverVotes);
        }
        if let Some(backends) = self.resets.poll_query(now) {
            links.ask(live_peers(view, self.local), Votes(backends), Finished::Votes);
        }
    }

    /// Returns true if the backends whose connections are reset have changed.
    pub(in crate::daemon::control) fn decide_resets_alone(
        &mut self,
        now: Instant,
        services: &[ServiceSpec],
        isolation: Isolation,
        next_hops: &NextHopDriver,
        overrides: &Overrides,
    ) -> bool {
        let silent = self.statuses().into_iter().filter(|check| check.is_silent);
        let silent = silent.map(|check| (check.service, BackendKey::of(&check.backend))).collect();
        let unreachable = next_hops.unreachable().into_iter().map(|one| one.address).collect();
        let decide = |service: &_| eviction::lone_decision(service, isolation, &silent, &unreachable);
        self.resets.handle_lost_voters(now, services, decide, overrides)
    }
}
