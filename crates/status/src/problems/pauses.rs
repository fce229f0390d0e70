//! Decides which conditions a member's pause explains, so that the pause is reported in their place.

use std::time::{Duration, Instant};

use phalanx_admin::{Code, Subject};
use phalanx_flow::MemberId;

/// The time after a pause in which members rejoin, reconnect and catch up.
const RECOVERY: Duration = Duration::from_secs(10);

/// The time for which lost echoes count against a link. It must not exceed the `clear_after` of `member_paused`, or
/// nothing would be reported in the meantime.
const LOSS_WINDOW: Duration = Duration::from_secs(60);

/// The latest pause of a member.
#[derive(Clone, Copy, Debug)]
pub struct LatestPause {
    /// The member, or `None` for this one.
    pub peer: Option<MemberId>,
    /// When this member learned that the pause had ended.
    pub ended: Instant,
    /// Its length, at most.
    pub length: Duration,
}

impl LatestPause {
    /// Returns true if a condition that holds now may only be the effect of this pause.
    pub(super) fn explains(&self, now: Instant, code: Code, subject: &Subject) -> bool {
        let is_own = self.peer.is_none();
        let is_involved = self.peer.zip(subject.member).is_none_or(|(peer, about)| peer.0 == about);
        let lasts = match code {
            Code::LinkUnstable | Code::MemberUnstable if is_involved => LOSS_WINDOW,
            Code::HandOffsBlocked
            | Code::MemberIsolated
            | Code::MemberNotOnLan
            | Code::PeerIncompatible
            | Code::PeerSlow
            | Code::ReplicationBehind
            | Code::RouterMissesVip
            | Code::SeedSilent
            | Code::SplitBrain
            | Code::TransferPortBlocked
                if is_involved =>
            {
                RECOVERY
            }
            Code::MemberStalled
            | Code::PacketsLost
            | Code::PathMtuBlackHole
            | Code::RouterMissesMember
            | Code::RouterSilent
                if is_own =>
            {
                RECOVERY
            }
            _ => return false,
        };
        now < self.ended + lasts
    }

    /// Returns true if the pause had begun by `time`.
    pub(super) fn began_by(&self, time: Instant) -> bool {
        self.ended <= time + self.length
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_explains_only_its_own_effects_for_a_while() {
        let ended = Instant::now();
        for (peer, code, about, seconds, expected) in [
            (None, Code::MemberStalled, None, 0, true),
            (None, Code::HandOffsBlocked, Some(3), 9, true),
            (None, Code::HandOffsBlocked, Some(3), 10, false),
            (None, Code::MemberDown, Some(3), 0, false),
            (None, Code::ServiceHandshakesFail, None, 0, false),
            (Some(2), Code::MemberStalled, None, 0, false),
            (Some(2), Code::SplitBrain, None, 0, true),
            (Some(2), Code::HandOffsBlocked, Some(2), 0, true),
            (Some(2), Code::HandOffsBlocked, Some(3), 0, false),
            (Some(2), Code::LinkUnstable, Some(2), 59, true),
            (Some(2), Code::LinkUnstable, Some(2), 60, false),
        ] {
            let pause = LatestPause { peer: peer.map(MemberId), ended, length: Duration::from_secs(3) };
            let subject = about.map(Subject::member).unwrap_or_default();
            let now = ended + Duration::from_secs(seconds);
            assert_eq!(
                pause.explains(now, code, &subject),
                expected,
                "{peer:?} {code:?} {about:?} {seconds}"
            );
        }
        assert!(LOSS_WINDOW <= Code::MemberPaused.definition().clear_after);
    }
}
