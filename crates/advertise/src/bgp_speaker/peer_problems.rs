//! Reports a peering whose BGP or BFD session stays down, or that attracts packets to the wrong interface.

use std::time::{Duration, Instant};

use phalanx_admin::BgpPeering;
use phalanx_status::{Code, Condition, Severity, Subject, condition};

/// After a session that was shorter than this, the next must last as long to end the problem. A flapping peering thus
/// stays a problem.
const STEADY_AFTER: Duration = Duration::from_secs(10);

/// Finds the problems of one peering.
#[derive(Default)]
pub(super) struct PeerProblems {
    established: Option<Instant>,
    /// The last session was shorter than [`STEADY_AFTER`].
    has_flapped: bool,
}

impl PeerProblems {
    pub(super) fn update(&mut self, now: Instant, status: &BgpPeering) -> Vec<Condition> {
        if let Some(since) = self.established.filter(|_| !status.established) {
            self.has_flapped = now < since + STEADY_AFTER;
        }
        self.established = status.established.then(|| self.established.unwrap_or(now));
        let about = |code| (code, Subject { bgp_peer: Some(status.peer.clone()), ..Subject::default() });
        let mut conditions = Vec::new();
        if let Some(reason) = &status.reason {
            let detail = format!("the BGP peering with {} is down: {reason}", status.label());
            let down = condition!(
                about(Code::BgpPeeringDown),
                Severity::Warning,
                "BGP peering stays down",
                detail,
                peer = status.peer.clone()
            );
            conditions.push(if self.has_flapped { down.clear_after(STEADY_AFTER) } else { down });
        }
        if let Some(interface) = &status.unserved_interface {
            let detail = format!(
                "the router {} gets no VIP, because it would send their packets to {interface}: add it to forwarder.interfaces",
                status.label()
            );
            conditions.push(condition!(
                about(Code::BgpInterfaceUnserved),
                Severity::Warning,
                "BGP next hop is not served",
                detail,
                peer = status.peer.clone()
            ));
        }
        if let Some(reason) = status.bfd_reason.as_ref().filter(|_| status.established) {
            let detail = format!("BGP with {} is established, but BFD is down: {reason}", status.label());
            conditions.push(condition!(
                about(Code::BfdDown),
                Severity::Warning,
                "BFD stays down",
                detail,
                peer = status.peer.clone()
            ));
        }
        conditions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flapping_peering_stays_a_problem_until_a_session_lasts() {
        let problems = phalanx_status::Problems::default();
        let reporter = problems.reporter();
        let mut peer = PeerProblems::default();
        let mut now = Instant::now();
        // Keeps a state for some seconds, and returns whether there is a problem then.
        let mut keep = |established: bool, seconds: u32| {
            let reason = (!established).then(|| "the prefix limit was reached".to_owned());
            let status = BgpPeering { established, reason, ..BgpPeering::default() };
            for _ in 0..seconds {
                now += Duration::from_secs(1);
                reporter.report(now, peer.update(now, &status));
            }
            !problems.of(Severity::Warning).is_empty()
        };
        assert!(keep(false, 5) && !keep(true, 3));
        keep(false, 2);
        keep(true, 3);
        assert!(keep(false, 2) && keep(true, 3));
        assert!(!keep(true, 11));
    }
}
