//! Decides by code and subject whether a problem names a fault, or follows from it.

use std::net::IpAddr;

use phalanx_admin::{ClusterProblem, Code};
use phalanx_forwarder::BackendKey;

use super::{Channel, Fault};
use crate::topology::Topology;

/// A fault, with the names that the API has for what it affects.
#[derive(Clone, Debug)]
pub(crate) struct Cause {
    pub(crate) fault: Fault,
    pub(crate) topology: Topology,
    pub(crate) service: String,
    pub(crate) vip: IpAddr,
    /// The backend that has the fault, if any.
    pub(crate) backend: Option<BackendKey>,
}

impl Cause {
    /// Returns true if the problem leads an operator to the fault.
    pub(crate) fn is_named_by(&self, problem: &ClusterProblem) -> bool {
        let is = |code: Code| problem.code == code.name();
        let is_about_service = problem.subject.service.as_ref() == Some(&self.service);
        match self.fault {
            Fault::FilterSources(_) => is(Code::ServiceHandshakesFail) && is_about_service,
            Fault::DropReplyRoute(_) | Fault::DropSomeClients(_) => {
                is(Code::BackendHandshakesFail) && self.is_about_host(problem)
            }
            Fault::DropMemberRoutes(_) => {
                [Code::BackendsUnreachable, Code::MemberIsolated, Code::MemberDown].into_iter().any(is)
                    && self.is_about_host(problem)
            }
            Fault::Block(Channel::Gossip, ..) => is(Code::GossipPortBlocked) && self.is_about_host(problem),
            Fault::Block(Channel::Quic, ..) => is(Code::TransferPortBlocked) && self.is_about_host(problem),
            Fault::Block(Channel::HandOffs, ..) => is(Code::HandOffsBlocked) && self.is_about_host(problem),
            Fault::SmallMemberMtu(_) | Fault::SmallBackendMtu(_) => {
                is(Code::PathMtuBlackHole) && self.is_about_host(problem)
            }
            Fault::BackendArp(_) => is(Code::VipConflict) && problem.subject.vip == Some(self.vip),
            Fault::IsolateFromRouter(_) => {
                (is(Code::RouterMissesMember) || is(Code::RouterSilent)) && self.is_about_host(problem)
            }
            Fault::HangDisk(_) => is(Code::StateNotStored) && self.is_about_host(problem),
            Fault::LossyLink(member) => {
                is(Code::MemberUnstable) && problem.subject.member == Some(member)
                    || is(Code::LinkUnstable) && self.is_about_host(problem)
            }
        }
    }

    /// Returns true if the problem names the fault or a consequence of it. Any other problem would mislead an operator.
    pub(crate) fn explains(&self, problem: &ClusterProblem) -> bool {
        if !self.topology.permits(problem) {
            return false;
        }
        let consequences: &[Code] = match self.fault {
            // Members that lose each other's hand-offs claim the same addresses, unless one demotes itself.
            Fault::Block(Channel::HandOffs, ..) => {
                &[Code::SplitBrain, Code::MemberIsolated, Code::ServiceHandshakesFail]
            }
            // The member's own health checks fail now and then.
            Fault::LossyLink(_) => &[Code::BackendUnhealthy],
            // The member hears no other host, and clients fail until the router avoids it.
            Fault::DropMemberRoutes(id) if problem.seen_by == [id] => return true,
            Fault::DropMemberRoutes(_) => {
                &[Code::SeedSilent, Code::PeerIncompatible, Code::ServiceHandshakesFail]
            }
            _ => &[],
        };
        self.is_named_by(problem) || consequences.iter().any(|code| problem.code == code.name())
    }

    /// Returns true if the problem is about the faulty backend, or about a path that has the faulty member at either end.
    fn is_about_host(&self, problem: &ClusterProblem) -> bool {
        match (self.backend, self.fault.target()) {
            (Some(backend), _) => [backend.to_string(), backend.address.to_string()]
                .iter()
                .any(|name| problem.subject.backend.as_ref() == Some(name)),
            (None, Some(id)) => problem.subject.member == Some(id) || problem.seen_by.contains(&id),
            (None, None) => false,
        }
    }
}
