//! This member's votes on the backends that its peers would reset or drain.

use std::collections::{BTreeSet, HashMap};

use phalanx_config::{BackendSpec, ServiceSpec};

use super::{ServiceBackend, Vote};
use crate::backends::Health;
use crate::backends::knowledge::Knowledge;
use crate::backends::resets::eviction::Evidence;

/// The backends that this member has told a peer are unhealthy.
#[derive(Default)]
pub(crate) struct OwnVotes(BTreeSet<ServiceBackend>);

impl OwnVotes {
    /// Returns the vote on each of the `asked` backends, for a peer.
    pub(crate) fn cast(
        &mut self,
        known: &Knowledge,
        evidence: Evidence<'_>,
        asked: &[ServiceBackend],
    ) -> Vec<Vote> {
        let votes = votes_on(known, evidence, asked);
        let unhealthy = asked.iter().zip(&votes).filter(|(_, vote)| **vote == Vote::Unhealthy);
        self.0.extend(unhealthy.map(|(backend, _)| *backend));
        votes
    }

    /// Returns the backends that this member has voted against, and no longer finds unhealthy. Each is returned once.
    pub(crate) fn withdraw(&mut self, known: &Knowledge, evidence: Evidence<'_>) -> Vec<ServiceBackend> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let cast: Vec<ServiceBackend> = self.0.iter().copied().collect();
        let mut withdrawn = Vec::new();
        for (backend, vote) in cast.iter().zip(votes_on(known, evidence, &cast)) {
            if vote != Vote::Unhealthy {
                self.0.remove(backend);
            }
            // An abstention counts as consent too, so the peers need not learn of it.
            if vote == Vote::NotUnhealthy {
                withdrawn.push(*backend);
            }
        }
        withdrawn
    }
}

/// Returns this member's vote on each of the `asked` backends. It goes by the latest check, so that the peers stop resetting
/// a backend's connections before this member gives it new ones.
fn votes_on(known: &Knowledge, evidence: Evidence<'_>, asked: &[ServiceBackend]) -> Vec<Vote> {
    // This member abstains on the services that only other sites check.
    let checked_here =
        known.services.served.iter().filter(|service| !known.services.foreign.contains(&service.key()));
    let services: HashMap<_, _> = checked_here.map(|service| (service.key(), service)).collect();
    let vote = |(key, address): &ServiceBackend| {
        let service = services.get(key)?;
        let backend = service.backends.iter().find(|backend| backend.key() == *address)?;
        // A spare must give its connections back to a working regular backend, unless that one is beginning to fail.
        let is_displaced = evidence.is_displaced(service, backend) && !may_need_spares(known, service);
        let is_unwanted = known.has_failed(service, backend)
            || is_displaced
            || evidence.writers.has_given_up(known, service, backend);
        Some(if is_unwanted { Vote::Unhealthy } else { Vote::NotUnhealthy })
    };
    asked.iter().map(|backend| vote(backend).unwrap_or(Vote::Abstain)).collect()
}

/// Returns true if no regular backend has passed its latest check, so that this member may be about to use the spares.
fn may_need_spares(known: &Knowledge, service: &ServiceSpec) -> bool {
    let is_passing = |backend: &BackendSpec| {
        service.health_of(backend).is_none()
            || known.checks.confirms(service.key(), service.backend_id(backend), Health::Healthy)
    };
    let mut regular =
        service.backends.iter().filter(|backend| !backend.spare && backend.effective_weight() > 0);
    // On the members, an election moves the connections.
    service.on_members.is_none() && !regular.any(is_passing)
}
