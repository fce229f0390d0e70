//! The parts of a member's daemon that [`crate::world`] and [`crate::databases`] have in common.
//!
//! Each simulation has its own clocks, network, health checks, packet path and planted faults.

pub(crate) mod gossip;
pub(crate) mod requests;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use phalanx_control::FailedBackends;
use phalanx_control::overrides::{OverrideExchange, OverrideRequest};
use phalanx_decisions::backends::{
    CheckResult, Checked, Context, InForce, LostMember, MemberServices, Paths, PeerViews, Selection, Verdicts,
};
use phalanx_decisions::member::fitness::{
    Contact, Judgement, Outage, OwnCondition, PeerServices, Queries, judge,
};
use phalanx_flow::MemberId;
use phalanx_forwarder::Totals;
use phalanx_membership::{ClusterView, MemberView, View};

use self::requests::{PendingRequests, Request};

/// The interval of the daemon's periodic work.
pub(crate) const TURN: Duration = Duration::from_millis(250);

/// The daemon's idle timeout for a connection to a peer.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(6);

/// One daemon's verdicts on backends, overrides and judgement of its own fitness, connected as in the control task.
///
/// After each input, the simulation carries out the outputs of `verdicts`.
pub(crate) struct Decisions {
    id: MemberId,
    /// The wall clock of the verdicts counts from this instant.
    epoch: Instant,
    pub(crate) verdicts: Verdicts,
    pub(crate) overrides: OverrideExchange,
    /// The services, with the latest overrides applied.
    pub(crate) services: Arc<MemberServices>,
    /// The failed backends of each service, as the packet path has them.
    pub(crate) failed: Vec<FailedBackends>,
    /// The forwarder's counters. Only automatic drains need them.
    pub(crate) traffic: Totals,
    pub(crate) peers: PeerViews,
    /// The member's latest judgement of itself.
    pub(crate) fitness: Judgement,
    /// The services that the member could not serve at that judgement.
    pub(crate) outage: Outage,
    queries: Queries,
    /// The peers' replies for the next judgement.
    reports: PeerServices,
    requests: PendingRequests,
}

impl Decisions {
    pub(crate) fn new(id: MemberId, address: IpAddr, epoch: Instant, overrides: OverrideExchange) -> Self {
        Self {
            id,
            epoch,
            verdicts: Verdicts::new(id, address),
            overrides,
            services: Arc::default(),
            failed: Vec::new(),
            traffic: Totals::default(),
            peers: PeerViews::default(),
            fitness: Judgement::default(),
            outage: Outage::default(),
            queries: Queries::default(),
            reports: PeerServices::default(),
            requests: PendingRequests::default(),
        }
    }

    /// Gives the verdicts an input.
    pub(crate) fn with_verdicts<R>(
        &mut self,
        now: Instant,
        input: impl FnOnce(&mut Verdicts, &mut Context<'_>) -> R,
    ) -> R {
        let wall_ms = now.duration_since(self.epoch).as_millis() as u64;
        let traffic = || self.traffic.clone();
        let mut context = Context { now, wall_ms, overrides: &mut self.overrides, traffic: &traffic };
        input(&mut self.verdicts, &mut context)
    }

    /// Runs the timers of the verdicts.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.with_verdicts(now, |verdicts, context| verdicts.handle_timeout(context, Paths::default()));
    }

    /// Records whether a peer is confirmed dead. The next [`Self::handle_view`] passes that to the verdicts.
    pub(crate) fn set_lost(&mut self, peer: MemberId, lost: Option<LostMember>) {
        match lost {
            Some(lost) => self.peers.lost.insert(peer, lost),
            None => self.peers.lost.remove(&peer),
        };
    }

    /// Handles a change of the members. `remote` has those of the sites with row tables of their own.
    pub(crate) fn handle_view(&mut self, now: Instant, view: Arc<View>, remote: &[MemberView]) {
        self.peers.cluster = Arc::new(ClusterView::new(&view, remote));
        self.peers.view = view;
        let peers = self.peers.clone();
        self.with_verdicts(now, |verdicts, context| verdicts.handle_peers(context, peers));
    }

    pub(crate) fn handle_connected(&mut self, now: Instant, peer: MemberId) {
        self.overrides.handle_connected(peer);
        self.with_verdicts(now, |verdicts, context| verdicts.handle_connected(context, peer));
    }

    pub(crate) fn handle_disconnected(&mut self, peer: MemberId) {
        self.overrides.handle_disconnected(peer);
        self.verdicts.handle_disconnected(peer);
    }

    /// Sets an operator's overrides, and marks them for sending to the peers.
    pub(crate) fn set_overrides(&mut self, now: Instant, wall_ms: u64, requests: Vec<OverrideRequest>) {
        self.overrides.set(now, wall_ms, self.id, requests);
        self.overrides.share();
    }

    /// Selects the backends by the latest results.
    pub(crate) fn select(&self, now: Instant) -> Selection {
        self.verdicts.select(now, &self.services, false)
    }

    /// Handles a selection that takes effect now, and updates `failed`.
    pub(crate) fn handle_in_force<'a>(&mut self, now: Instant, selection: &'a Selection) -> InForce<'a> {
        let services = Arc::clone(&self.services);
        let in_force = self
            .with_verdicts(now, |verdicts, context| verdicts.handle_in_force(context, &services, selection));
        self.failed.clone_from(&in_force.failed);
        in_force
    }

    /// Updates `fitness` from the member's observations and its peers' latest replies. Returns the query that is due, and
    /// the peers to send it to.
    pub(crate) fn judge_fitness(
        &mut self,
        now: Instant,
        outage: Outage,
        contact: Contact,
        wants_flows: bool,
    ) -> Option<(Vec<MemberId>, Request)> {
        self.outage = outage;
        let condition = OwnCondition {
            local: self.id,
            view: &self.peers.view,
            wants_flows,
            owns_at_entry: false,
            outage: &self.outage,
            contact,
        };
        self.fitness = judge(now, &condition, &std::mem::take(&mut self.reports), &self.fitness);
        let (peers, query) = self.queries.poll_query(now, &condition)?;
        Some((peers, Request::Serves(query.services)))
    }

    /// Returns true if the member steps aside for a peer that serves better.
    pub(crate) fn is_demoted(&self) -> bool {
        self.fitness.flows.better().is_some()
    }
}

/// Returns the ID of the member with this index.
pub(crate) const fn id_of(member: usize) -> MemberId {
    MemberId(member as u32 + 1)
}

/// Returns the index of the member with this ID.
pub(crate) const fn index_of(id: MemberId) -> usize {
    id.0 as usize - 1
}

/// Returns the record of one health check.
pub(crate) const fn checked(began: Instant, ended: Instant, outcome: CheckResult) -> Checked {
    Checked {
        began,
        ended,
        wall_clock: SystemTime::UNIX_EPOCH,
        outcome,
        reason: String::new(),
        symptom: None,
    }
}
