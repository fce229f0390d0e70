//! Finds out whether this member can still serve, although it is alive.
//!
//! Gossip does not notice a member that has lost its path to the backends or the clients. This module collects the
//! member's *outage*, the services that it cannot serve, for [`fitness`](phalanx_decisions::member::fitness) to compare with its peers. The
//! resulting *verdict* says whether the member is cut off, and whether it leaves its flows or routes to a peer. The
//! module also reports the verdict's problems to the operator.

mod client_paths;
mod contact;
mod gateways;
mod problems;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_advertise::Advertisements;
use phalanx_config::{Config, OwnerSite};
use phalanx_control::Control;
use phalanx_decisions::backends::Verdicts;
use phalanx_decisions::member::fitness::{
    DemotionState, Isolation, Judgement, Outage, OwnCondition, PeerServices, Queries, Query, Serves,
};
use phalanx_flow::MemberId;
use phalanx_forwarder::{Bypass, Forwarder, ServiceKey};
use phalanx_host::NextHopDriver;
use phalanx_membership::{View, Warning};
use phalanx_services::Effective;
use phalanx_status::{Impediment, Impediments, Problems, Reporter};

use self::client_paths::ClientPaths;
use self::problems::{backends_unreachable, bypassed, clients_unreachable, hand_offs_lost};
use super::inboxes::Finished;
use super::links::Links;
use crate::daemon::peer_rpc;

/// How long all of a member's hand-offs must fail to count. A member without CPU time loses echoes for shorter times.
const HAND_OFFS_GRACE: Duration = Duration::from_secs(3);

/// The parts of the member that observe anything.
pub(super) struct Observer<'a> {
    pub(super) file: &'a Config,
    pub(super) effective: &'a Effective,
    pub(super) core: &'a Control,
    pub(super) verdicts: &'a Verdicts,
    pub(super) next_hops: &'a NextHopDriver,
    pub(super) links: &'a Links,
    pub(super) advertisements: &'a Advertisements,
    pub(super) forwarder: &'a dyn Forwarder,
    pub(super) bypass: Option<Bypass>,
    pub(super) lacks_route_to_peers: bool,
}

/// What this member reaches, and its verdict.
pub(crate) struct Reachability {
    pub(super) verdict: Judgement,
    pub(super) outage: Outage,
    pub(super) queries: Queries,
    pub(super) clients: ClientPaths,
    /// See [`Self::yielded_vips`].
    yielded: BTreeSet<IpAddr>,
    /// Since when this member's hand-offs have reached none of its peers.
    loses_echoes_since: Option<Instant>,
    impediments: Impediments,
    /// For the problems of the backends, of the clients and of the hand-offs.
    reporters: [Reporter; 3],
}

impl Reachability {
    pub(crate) fn new(problems: &Problems) -> anyhow::Result<Self> {
        Ok(Self {
            verdict: Judgement::default(),
            outage: Outage::default(),
            queries: Queries::default(),
            clients: ClientPaths::open()?,
            yielded: BTreeSet::new(),
            loses_echoes_since: None,
            impediments: problems.impediments().clone(),
            reporters: [Impediment::Backends, Impediment::Clients, Impediment::HandOffs]
                .map(|kind| problems.impeding_reporter(kind)),
        })
    }

    pub(super) const fn is_demoted(&self) -> bool {
        self.verdict.flows.better().is_some()
    }

    /// Tests the routes to the clients whose replies may be lost, and asks the peers for their gateways if that is due.
    ///
    /// The forwarder reports the replies that it could not route. It does not see those of this host's own server, so
    /// `waiting` has the VIP and client of that server's open handshakes.
    pub(super) fn test_paths(
        &mut self,
        now: Instant,
        observer: &Observer<'_>,
        waiting: impl IntoIterator<Item = (IpAddr, IpAddr)>,
    ) {
        let dropped = observer.forwarder.take_unrouted_replies().into_iter();
        let dropped = dropped.map(|reply| (reply.source_address(), reply.destination_address()));
        let has_yielded = self.is_demoted();
        self.clients.test_routes(now, &observer.effective.services, dropped.chain(waiting), has_yielded);
        if let Some(peers) =
            self.clients.gateways.poll_query(now, observer.core.view(), observer.file.member.id)
        {
            observer.links.ask(peers, peer_rpc::Gateways(), Finished::Gateways);
        }
    }

    /// Decides again whether this member is cut off, and whether it leaves its flows or some VIPs' routes to a peer.
    /// Stores the result in `verdict`, logs its changes and reports its problems.
    ///
    /// A member cannot tell a dead backend from its own broken path, so it steps aside only for a peer that serves what
    /// it cannot. `peers` has the replies to the last such query. Returns the next query and the peers to send it to,
    /// if one is due.
    pub(super) fn judge(
        &mut self,
        now: Instant,
        observer: &Observer<'_>,
        peers: &PeerServices,
    ) -> Option<(Vec<MemberId>, Query)> {
        let mut outage = observer.verdicts.outage(now);
        outage.blocked = self.impediments.has(Impediment::Host);
        self.add_lost_echoes(now, &mut outage, observer);
        self.clients.add_lost(now, &mut outage, &observer.effective.services, observer.advertisements);
        self.outage = outage;
        let evidence = OwnCondition {
            local: observer.file.member.id,
            view: observer.core.view(),
            wants_flows: !observer.core.leaving() && observer.effective.weight > 0,
            owns_at_entry: observer.file.cluster.owner_site == OwnerSite::Entry,
            outage: &self.outage,
            contact: contact::observe(observer, &mut self.clients.gateways.netlink),
        };
        let verdict = phalanx_decisions::member::fitness::judge(now, &evidence, peers, &self.verdict);
        log_changes(&self.verdict, &verdict);
        self.verdict = verdict;
        self.report(now, observer);
        self.queries.poll_query(now, &evidence)
    }

    /// Marks the member as unable to forward, if another tc program keeps bypassing its forwarder, or if its hand-offs
    /// reach no peer.
    fn add_lost_echoes(&mut self, now: Instant, outage: &mut Outage, observer: &Observer<'_>) {
        let loses_echoes = loses_only_echoes(observer.core.view(), observer.file.member.id, observer.links);
        self.loses_echoes_since = loses_echoes.then(|| self.loses_echoes_since.unwrap_or(now));
        outage.has_lost_echoes = observer.bypass.as_ref().is_some_and(|bypass| bypass.lasts)
            || self.loses_echoes_since.is_some_and(|since| now - since >= HAND_OFFS_GRACE);
        outage.blocked |= outage.has_lost_echoes;
    }

    /// The VIPs whose clients this member has left to a peer for lack of a working route. Its own server
    /// cannot reply to them either.
    pub(super) const fn yielded_vips(&self) -> &BTreeSet<IpAddr> {
        &self.yielded
    }

    /// Updates [`Self::yielded_vips`], and returns true if they have changed.
    pub(super) fn update_yielded_vips(&mut self) -> bool {
        let lost =
            self.clients.lost().iter().filter(|(_, obstacle)| self.is_demoted() && obstacle.is_of_route());
        let yielded: BTreeSet<_> = lost.map(|(vip, _)| *vip).collect();
        let has_changed = yielded != self.yielded;
        self.yielded = yielded;
        has_changed
    }

    /// Builds the reply to a peer that cannot serve the `asked` services, and wants to know whether this member can.
    ///
    /// `clients` lists the services for which the peer's fault is its path to the clients, each with such a client if
    /// one is known. This member claims to serve one of those only if its own replies reach the clients.
    pub(super) fn serves(
        &mut self,
        observer: &Observer<'_>,
        asked: &[ServiceKey],
        clients: &[(ServiceKey, Option<IpAddr>)],
    ) -> Serves {
        let unreached = self.clients.services_with_unreached_clients(clients, observer.advertisements);
        let unresolved = observer.next_hops.unresolved().into_iter().collect();
        let age_of_pass = observer.verdicts.ages_of_passes(Instant::now(), unresolved);
        self.outage.serves(asked, |key| age_of_pass(key).filter(|_| !unreached.contains(key)))
    }

    /// Reports the problems that follow from the verdict.
    fn report(&self, now: Instant, observer: &Observer<'_>) {
        let outage = &self.outage;
        let better = self.verdict.flows.better();
        let has_lost_backends = outage.services.len() > outage.clients.len();
        let of_backends = better.filter(|_| has_lost_backends).map(|better| {
            backends_unreachable(outage, better, &observer.effective.services, observer.verdicts.health())
        });
        // The interface and the router have problems of their own, so they appear here only as the cause of a demotion.
        let lost =
            self.clients.lost().iter().find(|(_, obstacle)| better.is_some() || obstacle.is_of_route());
        let of_clients = lost.map(|(vip, obstacle)| clients_unreachable(*vip, &obstacle.to_string(), better));
        let of_bypass =
            observer.bypass.as_ref().map(|bypass| bypassed(bypass, better.filter(|_| bypass.lasts)));
        let of_hand_offs =
            better.filter(|_| outage.has_lost_echoes && observer.bypass.is_none()).map(hand_offs_lost);
        let found = [of_backends, of_clients, of_bypass.or(of_hand_offs)];
        // A demotion outlasts its cause for a while. The last report then stays, so that the demotion keeps its
        // problem.
        if better.is_none() || found.iter().any(Option::is_some) {
            self.reporters
                .iter()
                .zip(found)
                .for_each(|(reporter, condition)| reporter.report(now, condition));
        }
    }
}

fn log_changes(before: &Judgement, after: &Judgement) {
    match (before.flows, after.flows) {
        (DemotionState::Serving, DemotionState::Demoted { better, .. }) => {
            tracing::warn!(peer = %better, "this member demoted itself; moving its flows to peers that can serve them");
        }
        (DemotionState::Demoted { .. }, DemotionState::Serving) => {
            tracing::info!("demotion ended; this member owns flows again");
        }
        _ => {}
    }
    match (before.isolation, after.isolation) {
        (Isolation::CutOff, Isolation::CutOff) => {}
        (_, Isolation::CutOff) => tracing::warn!("this member is cut off from its peers and its clients"),
        (Isolation::CutOff, _) => tracing::info!("this member is no longer cut off"),
        _ => {}
    }
}

/// Returns true if the echoes of member `local` reach none of two or more peers, although they all answer its gossip.
/// Echoes that are only too late for the round trip do not count, because hand-offs still arrive.
fn loses_only_echoes(view: &View, local: MemberId, links: &Links) -> bool {
    let is_distant =
        |id| Warning::of_lost_echoes(id, links.peers().round_trip(id)) == Warning::TooDistant(id);
    let peers = || view.members.iter().filter(|member| member.id != local);
    peers().count() >= 2 && peers().all(|peer| peer.echo_failing && !peer.suspected && !is_distant(peer.id))
}
