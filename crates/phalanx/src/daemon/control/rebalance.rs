//! Begins what `phalanx rebalance` orders. It either evicts flows so that their clients reconnect to emptier backends,
//! or releases the *pins* that keep clients on their backends with `affinity_timeout`.

use std::sync::Arc;
use std::time::Instant;

use phalanx_admin::{BackendKey, RebalanceOrder};
use phalanx_config::{Config, ServiceSpec};
use phalanx_control::Control;
use phalanx_decisions::actions::rebalance;
use phalanx_forwarder::Forwarder;
use phalanx_membership::ClusterView;

use crate::daemon::operator_request::Reply;
use crate::daemon::peer_rpc;
use crate::daemon::peers::Peers;
use crate::daemon::queries::{Queries, RebalanceTarget};

/// The parts of the member that a rebalance needs.
pub(super) struct Rebalance<'a> {
    pub(super) file: &'a Config,
    pub(super) services: &'a [ServiceSpec],
    pub(super) core: &'a mut Control,
    pub(super) forwarder: &'a dyn Forwarder,
    pub(super) peers: &'a Peers,
    pub(super) queries: &'a Queries,
}

impl Rebalance<'_> {
    /// Validates the order, and starts the rebalance in the background. Replies when all members have answered or timed
    /// out.
    pub(super) fn begin(self, order: RebalanceOrder, reply: Reply) {
        if order.release_pins == Some(true) {
            return self.release_pins(order, reply);
        }
        let (service, victims) = match rebalance::target(&order, self.services, self.file.cluster.owner_site)
        {
            Ok(target) => target,
            Err(refusal) => return drop(reply.send(Err(refusal))),
        };
        let usable =
            self.core.planner().usable_of(&service.key()).iter().filter(|backend| backend.weight > 0);
        let weights = usable.map(|backend| (BackendKey::of(&backend.id), backend.weight)).collect();
        let target = RebalanceTarget { service: service.key(), protocol: service.protocol, victims, weights };
        let result = Arc::clone(&self.queries.rebalancer).rebalance(order, target);
        tokio::spawn(async move { drop(reply.send(result.await)) });
    }

    /// Releases a service's pins on this member, and then on all its peers.
    fn release_pins(self, order: RebalanceOrder, reply: Reply) {
        let view = ClusterView::from(&**self.core.view());
        let service = match rebalance::pinning_target(&order, self.services) {
            Ok(service) => service.key(),
            Err(refusal) => return drop(reply.send(Err(refusal))),
        };
        let count =
            self.core.pin_counts().iter().filter(|((of, _), _)| *of == service).map(|(_, count)| count).sum();
        let done = rebalance::describe_release(&order, count, &[]);
        if order.dry_run {
            return drop(reply.send(Ok(done)));
        }
        // All members get the same timestamp, so that they drop the same pins.
        let timestamp = self.forwarder.timestamp();
        self.core.release_pins(Instant::now(), &service, timestamp);
        self.queries.rebalancer.record(&order, &done);
        let (local, peers) = (self.file.member.id, self.peers.clone());
        tokio::spawn(async move {
            let (_, missing) = peers.ask_view(&view, local, peer_rpc::ReleasePins(service, timestamp)).await;
            let _ = reply.send(Ok(rebalance::describe_release(&order, count, &missing)));
        });
    }
}
