//! Reports the UDP services with NAT whose replies pass no member.
//!
//! Requests and replies can pass different members, so a member that sees only requests asks its peers.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use phalanx_decisions::backends::missing_replies::ReplyWatch;
use phalanx_forwarder::ServiceKey;
use phalanx_membership::ClusterView;

use super::traffic::Sampler;
use super::{MemberHandle, lock};
use crate::daemon::peer_rpc;

const JUDGE_EVERY: Duration = Duration::from_secs(1);

/// The state of the task that judges.
#[derive(Default)]
pub(in crate::daemon) struct MissingReplies(Mutex<ReplyWatch>);

impl MissingReplies {
    /// Spawns the task. It ends with the runtime.
    pub(super) fn spawn(member: Arc<MemberHandle>, traffic: Arc<Sampler>) -> Arc<Self> {
        let replies = Arc::new(Self::default());
        tokio::spawn(Arc::clone(&replies).run(member, traffic));
        replies
    }

    /// Returns the reply to a peer's [`peer_rpc::ReplyAges`].
    pub(in crate::daemon) fn ages(
        &self,
        now: Instant,
        services: &BTreeSet<ServiceKey>,
    ) -> Vec<(ServiceKey, Duration)> {
        lock(&self.0).reply_ages(now, services)
    }

    async fn run(self: Arc<Self>, member: Arc<MemberHandle>, traffic: Arc<Sampler>) {
        let reporter = member.shared.problems.reporter();
        loop {
            phalanx_status::next_tick(JUDGE_EVERY).await;
            let Some(totals) = traffic.meter.latest() else { continue };
            let status = member.shared.status.load_full();
            lock(&self.0).handle_sample(Instant::now(), &status.services, &status.health, &totals);
            let suspects = lock(&self.0).suspects();
            if !suspects.is_empty() {
                // Sites with their own row table forward other clients.
                let view = ClusterView::from(&*status.view);
                let (replies, missing) =
                    member.peers.ask_view(&view, member.local, peer_rpc::ReplyAges(suspects)).await;
                let ages =
                    missing.is_empty().then(|| replies.into_iter().flat_map(|(_, ages)| ages).collect());
                lock(&self.0).handle_peers(Instant::now(), ages);
            }
            let conditions = lock(&self.0).conditions(&status.services);
            reporter.report(Instant::now(), conditions);
        }
    }
}
