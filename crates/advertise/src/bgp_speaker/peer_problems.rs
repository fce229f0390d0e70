//! Reports a peering whose BGP or BFD session stays down, or that attracts packets to the wrong interface.

use std::time::{Duration, Instant};

use phalanx_admin::BgpPeering;
use phalanx_status::{Code, Notices, Severity, Subject, notice};

/// How long BGP must be down to be a problem. The first retries after a reset take less.
const BGP_DOWN_FOR: Duration = Duration::from_secs(4);

/// How long BGP must be up to end the problem. A router that refuses the routes resets the session sooner.
const BGP_UP_FOR: Duration = Duration::from_secs(1);

/// The same after a session that lasted for less than this, so that a flapping peering stays a problem.
const BGP_UP_AFTER_FLAP: Duration = Duration::from_secs(10);

/// How long BFD may take to come up after BGP.
const BFD_DOWN_FOR: Duration = Duration::from_secs(5);

/// The problems of one peering.
pub(super) struct PeerProblems {
    subject: Subject,
    bgp_topic: String,
    bfd_topic: String,
    /// The last time at which BGP was steadily up, or else the peering's start.
    bgp_worked: Instant,
    /// The last time at which BFD was up or not expected to be.
    bfd_worked: Instant,
    established: Option<Instant>,
    /// The last session was shorter than [`BGP_UP_AFTER_FLAP`].
    has_flapped: bool,
    interface_topic: String,
}

impl PeerProblems {
    pub(super) fn new(peer: String) -> Self {
        Self {
            bgp_topic: format!("BGP peer {peer}"),
            bfd_topic: format!("BFD peer {peer}"),
            interface_topic: format!("interface of BGP peer {peer}"),
            has_flapped: false,
            subject: Subject { bgp_peer: Some(peer), ..Subject::default() },
            bgp_worked: Instant::now(),
            bfd_worked: Instant::now(),
            established: None,
        }
    }

    pub(super) fn update(&mut self, now: Instant, status: &BgpPeering, notices: &Notices) {
        if let Some(since) = self.established.filter(|_| !status.established) {
            self.has_flapped = now < since + BGP_UP_AFTER_FLAP;
        }
        let steady_after = if self.has_flapped { BGP_UP_AFTER_FLAP } else { BGP_UP_FOR };
        self.established = status.established.then(|| self.established.unwrap_or(now));
        let (peer, about) = (&status.peer, |code| (code, self.subject.clone()));
        if self.established.is_some_and(|since| now >= since + steady_after) {
            self.bgp_worked = now;
            notices.clear(&self.bgp_topic);
        } else if let Some(reason) = status.reason.as_ref().filter(|_| now >= self.bgp_worked + BGP_DOWN_FOR)
        {
            let detail = format!("the BGP peering with {} is down: {reason}", status.label());
            let about = about(Code::BgpPeeringDown);
            notice!(
                notices,
                &self.bgp_topic,
                about,
                Severity::Warning,
                "BGP peering stays down",
                &detail,
                peer
            );
        }
        if let Some(interface) = &status.unserved_interface {
            let detail = format!(
                "the router {} sends the VIPs' packets to {interface}, where they are lost: add it to forwarder.interfaces",
                status.label()
            );
            let about = about(Code::BgpInterfaceUnserved);
            notice!(
                notices,
                &self.interface_topic,
                about,
                Severity::Warning,
                "BGP next hop is not served",
                &detail,
                peer
            );
        } else {
            notices.clear(&self.interface_topic);
        }

        match status.bfd_reason.as_ref().filter(|_| status.established) {
            None => {
                self.bfd_worked = now;
                notices.clear(&self.bfd_topic);
            }
            Some(reason) if now >= self.bfd_worked + BFD_DOWN_FOR => {
                let detail = format!("BGP with {} is established, but BFD is down: {reason}", status.label());
                notice!(
                    notices,
                    &self.bfd_topic,
                    about(Code::BfdDown),
                    Severity::Warning,
                    "BFD stays down",
                    &detail,
                    peer
                );
            }
            Some(_) => {}
        }
    }

    /// Ends the problems of a peer that was removed.
    pub(super) fn clear(&self, notices: &Notices) {
        notices.clear(&self.bgp_topic);
        notices.clear(&self.bfd_topic);
        notices.clear(&self.interface_topic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flapping_peering_stays_a_problem_until_a_session_lasts() {
        let (notices, mut problems) = (Notices::default(), PeerProblems::new("192.0.2.1".to_owned()));
        let mut now = Instant::now();
        // Keeps a state for some seconds, and returns whether there is a problem then.
        let mut keep = |established: bool, seconds: u32| {
            let reason = (!established).then(|| "the prefix limit was reached".to_owned());
            let status = BgpPeering { established, reason, ..BgpPeering::default() };
            for _ in 0..seconds {
                now += Duration::from_secs(1);
                problems.update(now, &status, &notices);
            }
            !notices.of(Severity::Warning).is_empty()
        };
        assert!(keep(false, 5) && !keep(true, 3));
        keep(false, 2);
        keep(true, 3);
        assert!(keep(false, 2) && keep(true, 3));
        assert!(!keep(true, 10));
    }
}
