//! Decides whether chaos has caused a problem that a member reports, or a broken connection to a member's server.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use phalanx_admin::{ClusterProblem, Code};
use phalanx_forwarder::BackendKey;

use crate::environment::CLEARED_WITHIN;
use crate::limits::MERGE;
use crate::topology::Topology;
use crate::traffic::Broken;

/// The time in which a member rejoins, or a backend passes its checks again.
const RECOVERY: Duration = Duration::from_secs(15);
/// The time around a member's stop in which a client can connect to its server, and get no banner.
const UNDETECTED: Duration = Duration::from_secs(3);

/// A part of the lab that chaos disturbs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    /// A member is stopped, paused or misconfigured, or its link has a fault.
    Member(u32),
    /// The backend with this address fails its checks.
    Backend(IpAddr),
    /// One service's server refuses connections.
    Server(SocketAddr),
    /// All members lose packets.
    Loss,
    /// Sites are partitioned.
    Sites,
}

/// When each part was last disturbed.
#[derive(Debug, Default)]
pub(crate) struct Disturbances(BTreeMap<Scope, Instant>);

impl Disturbances {
    pub(crate) fn note(&mut self, scope: Scope, now: Instant) {
        self.0.insert(scope, now);
    }

    /// Returns true if the problem follows from a current or recent disturbance.
    pub(crate) fn explain(&self, topology: Topology, problem: &ClusterProblem, now: Instant) -> bool {
        let Some(code) = Code::ALL.iter().copied().find(|code| code.name() == problem.code) else {
            return false;
        };
        let linger = match code {
            Code::MemberUnstable | Code::LinkUnstable => CLEARED_WITHIN,
            _ => code.definition().clear_after + RECOVERY,
        };
        topology.permits(problem)
            && self.0.iter().any(|(scope, at)| now <= *at + linger && follows_from(*scope, code, problem))
    }
}

fn follows_from(scope: Scope, code: Code, problem: &ClusterProblem) -> bool {
    let is_instability = matches!(code, Code::MemberUnstable | Code::LinkUnstable | Code::PeerSlow);
    let is_unreachability = is_instability
        || matches!(
            code,
            Code::BackendUnhealthy
                | Code::BackendsUnreachable
                | Code::BfdDown
                | Code::BgpPeeringDown
                | Code::CatalogLags
                | Code::ClientsUnreachable
                | Code::InterfaceUnavailable
                | Code::MemberCannotJoin
                | Code::MemberDown
                | Code::MemberIsolated
                | Code::MemberPaused
                | Code::NoNextHop
                | Code::PeerIncompatible
                | Code::RouterMissesMember
                | Code::RouterSilent
                | Code::SeedSilent
                | Code::ServiceFailsOpen
                | Code::SiteUnreachable
                | Code::SplitBrain
                | Code::TransferIncomplete
        );
    match scope {
        // These name their hosts only in the sentence.
        Scope::Member(_) if matches!(code, Code::NoNextHop | Code::SeedSilent | Code::SiteUnreachable) => {
            true
        }
        Scope::Member(id) => {
            let is_named = problem.subject.member == Some(id) || problem.peer == Some(id);
            is_unreachability && (is_named || problem.seen_by.contains(&id))
        }
        Scope::Backend(address) => {
            code == Code::BackendUnhealthy && backend_of(problem).is_some_and(|key| key.address == address)
        }
        Scope::Server(server) => {
            let key = BackendKey { address: server.ip(), port: Some(server.port()) };
            code == Code::BackendUnhealthy && backend_of(problem) == Some(key)
        }
        Scope::Loss => is_instability,
        Scope::Sites => is_unreachability,
    }
}

fn backend_of(problem: &ClusterProblem) -> Option<BackendKey> {
    problem.subject.backend.as_ref()?.parse().ok()
}

/// The time for which a member was stopped or cut off, and its server with it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stop {
    pub(crate) member: u32,
    pub(crate) from: Instant,
    pub(crate) until: Option<Instant>,
    pub(crate) is_partition: bool,
}

/// Returns true if a connection to a member's server was open while that member was stopped, or opened before a member
/// that was cut off had rejoined. The members reset the connections of a dead machine, and an idle client notices that
/// only later.
pub(crate) fn is_lost_with_its_server(broken: &Broken, stops: &[Stop]) -> bool {
    let since = broken.live.map(|live| live.since).or(broken.since).unwrap_or(broken.at);
    stops.iter().any(|stop| match broken.backend {
        Some(member) => {
            let rejoined = stop.until.map(|until| if stop.is_partition { until + MERGE } else { until });
            member == stop.member && stop.from <= broken.at && rejoined.is_none_or(|at| since <= at)
        }
        None => since <= stop.from + UNDETECTED && stop.from <= broken.at.min(since + UNDETECTED),
    })
}

#[cfg(test)]
mod tests {
    use phalanx_admin::Subject;

    use super::*;

    #[test]
    fn problem_needs_a_recent_disturbance_of_its_subject() {
        let failing = Scope::Backend("10.0.1.101".parse().unwrap());
        let refusing = Scope::Server("[fd00:1::68]:85".parse().unwrap());
        let backend = |name: &str| Subject { backend: Some(name.to_owned()), ..Subject::default() };
        for (scope, seconds, code, subject, is_explained) in [
            (Scope::Member(3), 5, Code::MemberDown, Subject::member(3), true),
            (Scope::Member(3), 20, Code::MemberDown, Subject::member(3), false),
            (Scope::Member(3), 70, Code::MemberUnstable, Subject::member(3), true),
            (Scope::Member(4), 5, Code::MemberDown, Subject::member(3), false),
            (Scope::Member(1), 5, Code::MemberDown, Subject::member(3), true),
            (Scope::Member(1), 5, Code::VipConflict, Subject::default(), false),
            (Scope::Member(2), 5, Code::SplitBrain, Subject::default(), true),
            (Scope::Member(3), 5, Code::SplitBrain, Subject::default(), false),
            (Scope::Loss, 5, Code::MemberDown, Subject::member(3), false),
            (Scope::Sites, 5, Code::MemberDown, Subject::member(3), true),
            (failing, 5, Code::BackendUnhealthy, backend("10.0.1.101:84"), true),
            (failing, 5, Code::BackendUnhealthy, backend("10.0.1.102"), false),
            (failing, 5, Code::BackendHandshakesFail, backend("10.0.1.101"), false),
            (refusing, 5, Code::BackendUnhealthy, backend("[fd00:1::68]:85"), true),
            (refusing, 5, Code::BackendUnhealthy, backend("[fd00:1::68]:84"), false),
            (refusing, 5, Code::BackendHandshakesFail, backend("[fd00:1::68]:85"), false),
        ] {
            let start = Instant::now();
            let mut disturbances = Disturbances::default();
            disturbances.note(scope, start);
            let problem = ClusterProblem {
                code: code.name().to_owned(),
                severity: code.definition().severity,
                seen_by: vec![1],
                subject,
                since_ms: 0,
                detail: String::new(),
                remedy: String::new(),
                unreachable_site: None,
                peer: (code == Code::SplitBrain).then_some(2),
            };
            let now = start + Duration::from_secs(seconds);
            assert_eq!(
                disturbances.explain(Topology::Arp, &problem, now),
                is_explained,
                "{scope:?}, {seconds} s: {problem:?}"
            );
            let without_lan = disturbances.explain(Topology::Bgp, &problem, now);
            assert_eq!(
                without_lan,
                is_explained && code != Code::SplitBrain,
                "{scope:?}, {seconds} s: {problem:?}"
            );
        }
    }

    #[test]
    fn connection_is_lost_only_if_it_was_open_while_its_own_server_was_stopped() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let stop = Stop { member: 3, from: at(10), until: Some(at(50)), is_partition: false };
        let stops = [stop, Stop { member: 5, is_partition: true, ..stop }];
        for (backend, since, detected, is_lost) in [
            (Some(3), 9, 39, true),
            (Some(3), 45, 52, true),
            (Some(3), 5, 6, false),
            (Some(3), 51, 52, false),
            (Some(4), 9, 39, false),
            (Some(5), 51, 52, true),
            (Some(5), 52, 53, false),
            (None, 10, 40, true),
            (None, 20, 50, false),
            (None, 1, 31, false),
        ] {
            let broken = Broken::new(1, String::new(), false, backend);
            let broken = Broken { since: Some(at(since)), at: at(detected), ..broken };
            assert_eq!(is_lost_with_its_server(&broken, &stops), is_lost, "{backend:?}, {since} s");
        }
    }
}
