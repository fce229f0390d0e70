//! Carries out `phalanx rebalance`: has every member count its flows, divides the evictions among them, and starts those.
//!
//! No member keeps more than its own queue, so any member can report the progress or stop it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_admin::{ChangeLevel, Done, RebalanceOrder, Refusal};
use phalanx_config::Protocol;
use phalanx_control::peer_replies::NoReply;
use phalanx_control::rebalance::{EvictionPlan, Loads, OwnedFlows, Quotas, Victims};
use phalanx_decisions::actions::rebalance::{describe, length};
use phalanx_flow::MemberId;
use phalanx_forwarder::{BackendKey, ServiceKey};
use phalanx_status::{EventKind, Subject, named};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::{MemberHandle, run_blocking};
use crate::daemon::operator_request::Request;
use crate::daemon::peer_rpc::{self, Limits, Responder};

/// A member may have to scan millions of flows.
const LIMITS: Limits = Limits { timeout: Duration::from_secs(10), ..Limits::DEFAULT };

/// The service of a rebalance, as the control task knows it.
#[derive(Debug)]
pub(crate) struct RebalanceTarget {
    pub(crate) service: ServiceKey,
    pub(crate) protocol: Protocol,
    pub(crate) victims: Victims,
    /// The backends for new flows, with their weights.
    pub(crate) weights: Vec<(BackendKey, u32)>,
}

/// One member's part of a rebalance. It replaces what is left of an earlier one.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EvictionOrder {
    service: ServiceKey,
    victims: Victims,
    quotas: Quotas,
    /// The time over which the evictions are spread.
    length: Duration,
}

/// One member's flows, and the number of those that wait for their eviction.
pub(crate) type FlowCount = (Loads, u64);

/// Leads a rebalance, or does this member's part of one.
pub(in crate::daemon) struct Rebalancer {
    pub(super) member: Arc<MemberHandle>,
}

impl Rebalancer {
    pub(in crate::daemon) async fn rebalance(
        self: Arc<Self>,
        order: RebalanceOrder,
        target: RebalanceTarget,
    ) -> Result<Done, Refusal> {
        let RebalanceTarget { service, protocol, victims, weights } = target;
        let view = Arc::clone(&self.member.shared.status.load().view);
        let peers =
            view.members.iter().map(|member| member.id).filter(|id| *id != self.member.local).collect();
        let replies = self.member.peers.ask_all(peers, peer_rpc::CountFlows(service), LIMITS);
        let (own, replies) = tokio::join!(Arc::clone(&self).count_flows(service), replies);
        let mut members = vec![(self.member.local, own)];
        let mut absent = Vec::new();
        for (member, reply) in replies {
            match reply {
                Ok(count) => members.push((member, count)),
                Err(why) => absent.push(absence(member, &why)),
            }
        }
        let waiting: u64 = members.iter().map(|(_, (_, waiting))| waiting).sum();
        let (members, loads): (Vec<_>, Vec<_>) =
            members.into_iter().map(|(id, (loads, _))| (id, loads)).unzip();
        let plan = EvictionPlan::new(victims, &weights, &loads);
        let begins = !order.dry_run && !order.stop;
        if begins && let Some(why) = absent.first() {
            return Err(Refusal::Conflict(format!("{why}, so nothing was changed")));
        }
        if begins && waiting > 0 {
            let name = &order.service;
            return Err(Refusal::Conflict(format!(
                "service {name} is being rebalanced, with {waiting} left; wait, or run `phalanx rebalance {name} --stop`"
            )));
        }
        let done = describe(&order, protocol, &plan, if begins { plan.evicts() } else { waiting }, &members);
        if !order.dry_run && if order.stop { waiting } else { plan.evicts() } > 0 {
            let length = if order.stop { Duration::ZERO } else { length(&order, &plan) };
            let quotas =
                plan.quotas.into_iter().map(|quotas| if order.stop { Quotas::new() } else { quotas });
            let parts = quotas.map(|quotas| EvictionOrder { service, victims, quotas, length });
            absent.extend(self.send_evictions(members.into_iter().zip(parts)).await);
            self.record(&order, &done);
        }
        Ok(Done { warnings: absent, ..done })
    }

    /// Logs a request that has changed something, and adds it to the events.
    pub(in crate::daemon) fn record(&self, order: &RebalanceOrder, done: &Done) {
        tracing::info!(
            service = order.service,
            author = order.author,
            detail = done.done,
            "rebalance requested"
        );
        let text = format!("{} (`phalanx rebalance` by {})", done.done, order.author);
        self.member.shared.problems.history().add(
            EventKind::Backend,
            ChangeLevel::Info,
            Subject::service(&order.service),
            &text,
        );
    }

    /// Gives each member its part, and returns a sentence for each that has not confirmed it.
    async fn send_evictions(
        self: &Arc<Self>,
        parts: impl Iterator<Item = (MemberId, EvictionOrder)>,
    ) -> Vec<String> {
        let mut requests = tokio::task::JoinSet::new();
        for (member, part) in parts {
            let rebalancer = Arc::clone(self);
            requests.spawn(async move {
                if member == rebalancer.member.local {
                    rebalancer.evict(part).await;
                    return None;
                }
                rebalancer
                    .member
                    .peers
                    .ask(member, peer_rpc::Evict(part), LIMITS)
                    .await
                    .err()
                    .map(|why| absence(member, &why))
            });
        }
        requests.join_all().await.into_iter().flatten().collect()
    }

    pub(in crate::daemon) fn answer_count_flows(
        self: &Arc<Self>,
        service: ServiceKey,
        reply: Responder<FlowCount>,
    ) {
        let count = Arc::clone(self).count_flows(service);
        self.member.runtime.spawn(async move { reply.send(&count.await) });
    }

    pub(in crate::daemon) fn answer_evict(self: &Arc<Self>, order: EvictionOrder, reply: Responder<bool>) {
        let rebalancer = Arc::clone(self);
        self.member.runtime.spawn(async move {
            rebalancer.evict(order).await;
            reply.send(&true);
        });
    }

    async fn count_flows(self: Arc<Self>, service: ServiceKey) -> FlowCount {
        let waiting = self.member.shared.status.load().evictions.get(&service).copied().unwrap_or(0);
        (self.owned_flows(service).await.loads(), waiting)
    }

    async fn evict(self: Arc<Self>, order: EvictionOrder) {
        let EvictionOrder { service, victims, quotas, length } = order;
        let flows = Arc::clone(&self).owned_flows(service).await.select(victims, quotas);
        let (queued, is_queued) = oneshot::channel();
        let needs_picks = victims == Victims::Surplus;
        // Both fail only while the daemon exits.
        let _ =
            self.member.requests.send(Request::Evict { service, flows, length, needs_picks, queued }).await;
        let _ = is_queued.await;
    }

    async fn owned_flows(self: Arc<Self>, service: ServiceKey) -> OwnedFlows {
        run_blocking(move || {
            let status = self.member.shared.status.load_full();
            OwnedFlows::scan(
                &*self.member.forwarder,
                &status.table,
                self.member.local,
                service,
                &status.recoveries,
                Instant::now(),
            )
        })
        .await
    }
}

fn absence(member: MemberId, why: &NoReply) -> String {
    match why {
        NoReply::Unsupported => {
            format!("member {} is shutting down", named(member))
        }
        NoReply::Silent(why) => format!("member {} did not reply ({why})", named(member)),
    }
}
