//! Decides which peers a member asks what they serve, and when.
//!
//! A member asks only while it has an *outage*, that is, services that it cannot serve. The replies show whether a peer
//! could take its place.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_control::peer_replies::{NoReply, Replies};
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::ServiceKey;
use phalanx_membership::MemberState;

use crate::member::fitness::{OwnCondition, Serves};

/// The number of members queried per round, in rotation, so that the cost does not grow with the cluster.
const QUERY_FANOUT: usize = 8;

/// The interval between queries to peers while this member has an outage.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// The queries of one member.
#[derive(Debug, Default)]
pub struct Queries {
    awaited: Option<Query>,
    asked_at: Option<Instant>,
    /// The positions of the rotations through the successors, and through the remote owners.
    turns: [usize; 2],
}

/// A query for the peers.
#[derive(Clone, Debug)]
pub struct Query {
    /// The services that the member cannot serve.
    pub services: Vec<ServiceKey>,
    /// Those of them for which a peer must also affirm that it reaches the [clients](crate::member::fitness::Outage::clients).
    pub clients: Vec<(ServiceKey, Option<IpAddr>)>,
    /// When the query was sent. Ages in the replies count back from this time, because their transit time is unknown.
    pub(crate) at: Instant,
}

/// A query with its replies. The default has none.
#[derive(Debug, Default)]
pub struct PeerServices(pub(crate) Option<(Query, Replies<Serves>)>);

impl PeerServices {
    /// Returns the reports without the passed checks of the services that `is_left_out` selects.
    pub(crate) fn without_passes(&self, is_left_out: impl Fn(&ServiceKey) -> bool) -> Self {
        let mut reports = self.0.clone();
        if let Some((query, replies)) = &mut reports {
            for theirs in replies.iter_mut().filter_map(|(_, reply)| reply.as_mut().ok()) {
                for (key, age) in query.services.iter().zip(&mut theirs.answered_ms) {
                    if is_left_out(key) {
                        *age = None;
                    }
                }
            }
        }
        Self(reports)
    }

    pub(crate) fn replies(&self) -> impl Iterator<Item = (&Query, MemberId, &Result<Serves, NoReply>)> {
        self.0
            .iter()
            .flat_map(|(query, replies)| replies.iter().map(move |(member, reply)| (query, *member, reply)))
    }
}

impl Queries {
    /// Returns the members to ask, and the query, if one is due. [`Self::handle_replies`] must follow.
    pub fn poll_query(&mut self, now: Instant, own: &OwnCondition<'_>) -> Option<(Vec<MemberId>, Query)> {
        let is_due = self.asked_at.is_none_or(|at| now.duration_since(at) >= QUERY_INTERVAL);
        if own.outage.is_empty() || self.awaited.is_some() || !is_due {
            return None;
        }
        let Owners { successors, remote, .. } = Owners::of(own)?;
        let mut asked = Vec::new();
        // Each query goes to the next few peers of both groups, so its cost does not grow with the cluster.
        for (owners, turn) in [successors, remote].iter().zip(&mut self.turns) {
            let count = owners.len().min(QUERY_FANOUT);
            asked.extend(owners.iter().cycle().skip(*turn).take(count));
            *turn = (*turn + count) % owners.len().max(1);
        }
        if asked.is_empty() {
            return None;
        }
        self.asked_at = Some(now);
        Some((asked, self.awaited.insert(own.outage.query(now)).clone()))
    }

    /// Handles the results of the last query.
    pub fn handle_replies(&mut self, replies: Replies<Serves>) -> PeerServices {
        PeerServices(self.awaited.take().map(|query| (query, replies)))
    }
}

/// The peers that own flows.
#[derive(Debug, Default)]
pub(crate) struct Owners {
    /// The live peers that could take this member's flows.
    successors: Vec<MemberId>,
    /// The live peers that could only take this member's routes.
    pub(crate) remote: Vec<MemberId>,
    /// Some peer could take this member's flows. A suspected peer counts, because it keeps its rows until it is
    /// confirmed dead.
    pub(crate) has_successor: bool,
}

impl Owners {
    /// Sorts the peers that own flows by what they could take over from this member. Returns `None` unless the member
    /// may own flows itself.
    pub(crate) fn of(own: &OwnCondition<'_>) -> Option<Self> {
        let local =
            own.view.get(own.local).filter(|local| own.wants_flows && local.state == MemberState::Active)?;
        // With `owner_site = "entry"`, flows stay at their site, unless this member serves nothing at all.
        let is_confined = own.owns_at_entry && !own.outage.all && !own.outage.blocked;
        let mut owners = Self::default();
        for (member, _) in own.view.ranked().filter(|(member, _)| member.id != own.local) {
            let is_remote = is_confined && member.metadata.site != local.metadata.site;
            owners.has_successor |= !is_remote;
            // Suspected peers are skipped, unless this member's own fault loses the echoes and so causes the
            // suspicions.
            if member.liveness != Liveness::Alive && !own.outage.has_lost_echoes {
                continue;
            }
            if is_remote { owners.remote.push(member.id) } else { owners.successors.push(member.id) }
        }
        Some(owners)
    }
}
