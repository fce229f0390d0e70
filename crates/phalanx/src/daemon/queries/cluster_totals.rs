//! Takes the cluster-wide count of connections and rates, and answers the peers that take one.
//!
//! The totals are collected only on request. Flow tables are counted on the blocking pool, never by the control task.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use phalanx_admin::{Freshness, Rates};
use phalanx_flow::MemberId;
use phalanx_status::{ClusterTotals, ClusterTrend, MemberTotals};

use super::flow_counter::{Count, Counting, FlowCounter};
use super::handshakes::HandshakeCounter;
use super::shared_query::SharedQuery;
use super::traffic::Sampler;
use super::{MemberHandle, lock, run_blocking};
use crate::daemon::peer_rpc::{self, Responder};
use crate::daemon::peers::REQUEST_TIMEOUT;

/// The latest connection counts, cached for the admin API.
pub(in crate::daemon) struct Counter {
    pub(super) member: Arc<MemberHandle>,
    traffic: Arc<Sampler>,
    handshakes: Arc<HandshakeCounter>,
    flows: Mutex<FlowCounter>,
    /// The totals, and how the members were asked to count.
    totals: SharedQuery<(Arc<ClusterTotals>, Counting)>,
    trend: Mutex<ClusterTrend>,
    reply_trend: Mutex<ClusterTrend>,
}

impl Counter {
    pub(super) fn new(
        member: Arc<MemberHandle>,
        traffic: Arc<Sampler>,
        handshakes: Arc<HandshakeCounter>,
    ) -> Self {
        Self {
            member,
            traffic,
            handshakes,
            flows: Mutex::default(),
            totals: SharedQuery::default(),
            trend: Mutex::default(),
            reply_trend: Mutex::default(),
        }
    }

    /// Counts this member's own records, for display. Blocks.
    pub(super) fn own_count(&self) -> Arc<Count> {
        lock(&self.flows).count(&self.member, Counting::Incremental)
    }

    /// Builds this member's report, given the members that send none. Blocks.
    fn usage_report(&self, absent: &[MemberId], counting: Counting) -> MemberTotals {
        let count = lock(&self.flows).count(&self.member, counting);
        let mut backends = count.counts.share(absent);
        for (backend, rates) in self.traffic.meter.rates() {
            backends.entry(backend).or_default().rates = rates;
        }
        for (backend, outcomes) in lock(&self.handshakes.ledger).last_minute() {
            backends.entry(backend).or_default().openings.outcomes = outcomes;
        }
        let with_dormant = backends.iter().filter(|(_, counts)| counts.dormant > 0);
        MemberTotals {
            dormant: with_dormant.map(|(backend, counts)| (*backend, counts.dormant)).collect(),
            openings: backends.iter().map(|(backend, counts)| (*backend, counts.openings)).collect(),
            uptime_ms: self.member.uptime_ms(),
            age_ms: count.began.elapsed().as_millis() as u64,
            settled_view: count.settled_view,
            backends,
            history: self.traffic.meter.history(),
            replies: self.traffic.meter.reply_rates(),
            reply_history: self.traffic.meter.reply_history(),
            flow_table: Some((self.member.forwarder.counters().occupied, self.member.max_flows)),
            takeovers: lock(&self.traffic.takeovers).observations(),
        }
    }

    /// Answers a peer's [`peer_rpc::Usage`] in the background.
    pub(in crate::daemon) fn answer_usage(
        self: &Arc<Self>,
        request: peer_rpc::Usage,
        reply: Responder<MemberTotals>,
    ) {
        let peer_rpc::Usage(absent, is_incremental) = request;
        let counting = if is_incremental { Counting::Incremental } else { Counting::Exact };
        let counter = Arc::clone(self);
        self.member.runtime.spawn_blocking(move || {
            let absent: Vec<MemberId> = absent.into_iter().map(MemberId).collect();
            reply.send(&counter.usage_report(&absent, counting));
        });
    }

    /// Returns the latest totals for display, after collecting new ones if they are due. All waiting requests share those.
    pub(super) async fn totals(self: &Arc<Self>, freshness: Freshness) -> Option<Arc<ClusterTotals>> {
        let collect = Arc::clone(self).collect_totals(Counting::Incremental);
        let answer = self.totals.get(&self.member.runtime, freshness, collect).await?;
        Some(Arc::clone(&answer.0))
    }

    /// Returns totals for which each member has scanned its flow table. A decision that can break connections needs these.
    pub(super) async fn exact_totals(self: &Arc<Self>) -> Option<Arc<ClusterTotals>> {
        let collect = || Arc::clone(self).collect_totals(Counting::Exact);
        let mut answer = self.totals.get(&self.member.runtime, Freshness::Current, collect()).await?;
        // The shared answer may be that of a request for display.
        while answer.1 != Counting::Exact {
            answer = self.totals.wait(&self.member.runtime, Duration::ZERO, collect()).await.1;
        }
        Some(Arc::clone(&answer.0))
    }

    /// The cluster's rates over the last minutes, up to the latest totals.
    pub(super) fn cluster_history(&self) -> Vec<Rates> {
        let mut history = lock(&self.trend).history();
        let replies = lock(&self.reply_trend).history();
        for (rates, replies) in history.iter_mut().rev().zip(replies.iter().rev()) {
            rates.reply_bytes_per_second = Some(replies.bytes_per_second);
        }
        history
    }

    async fn collect_totals(self: Arc<Self>, counting: Counting) -> (Arc<ClusterTotals>, Counting) {
        let began = Instant::now();
        let status = self.member.shared.status.load_full();
        let ask = |id: MemberId, absent: Vec<MemberId>| {
            let counter = Arc::clone(&self);
            async move {
                if id == counter.member.local {
                    return Some(run_blocking(move || counter.usage_report(&absent, counting)).await);
                }
                let request = peer_rpc::Usage(
                    absent.iter().map(|id| id.0).collect(),
                    counting == Counting::Incremental,
                );
                counter.member.ask_peer(id, request, REQUEST_TIMEOUT).await
            }
        };
        let reports = self.member.collect_reports(ask).await;
        let totals = ClusterTotals::new(began, &reports);
        let mut trend = lock(&self.trend);
        for (id, report) in reports.received {
            // A member is not in its own view until it has joined.
            if let Some(member) = status.cluster.get(id) {
                trend.update(began, id, member.boot, report.history);
                lock(&self.reply_trend).update(began, id, member.boot, report.reply_history);
            }
        }
        (Arc::new(totals), counting)
    }
}
