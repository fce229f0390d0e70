//! Reports a peering whose BGP or BFD session stays down.

use std::time::{Duration, Instant};

use phalanx_admin::BgpPeering;
use phalanx_status::{Code, Notices, Severity, Subject, notice};

/// How long BGP must be down to be a problem. The first retries after a reset take less.
const BGP_DOWN_FOR: Duration = Duration::from_secs(4);

/// How long BGP must be up to end the problem. A router that refuses the routes resets the session sooner.
const BGP_UP_FOR: Duration = Duration::from_secs(1);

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
}

impl PeerProblems {
    pub(super) fn new(peer: String) -> Self {
        Self {
            bgp_topic: format!("BGP peer {peer}"),
            bfd_topic: format!("BFD peer {peer}"),
            subject: Subject { bgp_peer: Some(peer), ..Subject::default() },
            bgp_worked: Instant::now(),
            bfd_worked: Instant::now(),
            established: None,
        }
    }

    pub(super) fn update(&mut self, now: Instant, status: &BgpPeering, notices: &Notices) {
        self.established = status.established.then(|| self.established.unwrap_or(now));
        let (peer, about) = (&status.peer, |code| (code, self.subject.clone()));
        if self.established.is_some_and(|since| now >= since + BGP_UP_FOR) {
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
    }
}
