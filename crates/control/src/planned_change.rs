//! This member's part in a planned change: transfer the records that the pending table moves, and report when that is
//! done (docs/contributing/design/membership.md).
//!
//! ```text
//!                 a view is pending: send                 all sent, or STUCK_AFTER without progress: report
//!   Idle ──────────────────────────────────► Sending ─────────────────────────────────► Reported
//!      ▲                                       │  ▲                                        │
//!      │     nothing is pending any more       │  │      another view is pending: send     │
//!      └───────────────────────────────────────┴──┼────────────────────────────────────────┤
//!                                                 └────────────────────────────────────────┘
//! ```
//! `phalanx_membership` handles the request for a change and its activation. This module never waits for another
//! member.

use std::time::{Duration, Instant};

use phalanx_membership::Digest;

/// A transfer that makes no progress for this long has a peer that gossip reaches but replication does not, and must
/// not block the change. It continues, and its flows count as unprotected after the switch. The time is longer than it
/// takes to detect a lost connection (6 s) and reconnect.
pub const STUCK_AFTER: Duration = Duration::from_secs(10);

/// Replaces [`STUCK_AFTER`] if all transfers go across a cut link between sites. No reconnection is to be expected, and
/// the time only allows for a joiner whose first echoes were lost.
const CUT_OFF_AFTER: Duration = Duration::from_secs(2);

/// This member's progress in a planned change. The module documentation has the state diagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// No change is planned.
    Idle,
    /// Transfer tables for the pending membership view are being sent.
    Sending {
        /// The digest of the pending membership view.
        name: Digest,
        /// Records acknowledged so far.
        acked: usize,
        /// The time when `acked` last changed.
        since: Instant,
    },
    /// We have reported that we are ready for the pending membership view.
    Reported {
        /// The digest of the pending membership view.
        name: Digest,
    },
}

/// An input to [`Phase::after`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PhaseInput {
    /// The digest of the pending membership view, or `None` if no change is planned.
    Pending(Option<Digest>),
    /// The periodic report on the transfers.
    Progress {
        /// No transfer is in progress.
        done: bool,
        /// Records acknowledged, summed over the transfers in progress.
        acked: usize,
        /// All receivers are at other sites, and only gossip reaches them.
        is_all_beyond_cut: bool,
    },
}

/// The action that a phase transition requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PhaseAction {
    /// No action.
    Nothing,
    /// Report that we are ready for this pending membership view.
    Report(Digest),
    /// Report that we are ready for this pending membership view, although transfers are stuck.
    ReportStuck(Digest),
}

impl Phase {
    /// Returns the next phase and the required action. All phase transitions are in this function.
    pub fn after(self, now: Instant, input: PhaseInput) -> (Self, PhaseAction) {
        match (self, input) {
            (Self::Sending { name, .. } | Self::Reported { name }, PhaseInput::Pending(Some(same)))
                if name == same =>
            {
                (self, PhaseAction::Nothing)
            }
            (_, PhaseInput::Pending(Some(name))) => {
                (Self::Sending { name, acked: 0, since: now }, PhaseAction::Nothing)
            }
            (_, PhaseInput::Pending(None)) => (Self::Idle, PhaseAction::Nothing),
            (Self::Sending { name, .. }, PhaseInput::Progress { done: true, .. }) => {
                (Self::Reported { name }, PhaseAction::Report(name))
            }
            (Self::Sending { name, acked, .. }, PhaseInput::Progress { acked: more, .. })
                if more != acked =>
            {
                (Self::Sending { name, acked: more, since: now }, PhaseAction::Nothing)
            }
            (Self::Sending { name, since, .. }, PhaseInput::Progress { is_all_beyond_cut, .. })
                if now >= since + if is_all_beyond_cut { CUT_OFF_AFTER } else { STUCK_AFTER } =>
            {
                (Self::Reported { name }, PhaseAction::ReportStuck(name))
            }
            (Self::Idle | Self::Sending { .. } | Self::Reported { .. }, PhaseInput::Progress { .. }) => {
                (self, PhaseAction::Nothing)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start() -> Instant {
        crate::test_epoch()
    }

    #[test]
    fn every_transition_matches_the_diagram() {
        let now = start();
        let (one, two) = (Digest(1), Digest(2));
        let sending = |name, acked, since| Phase::Sending { name, acked, since };
        let reported = |name| Phase::Reported { name };
        let fresh = sending(one, 5, now);
        let old = sending(one, 5, now - STUCK_AFTER);
        let pending = PhaseInput::Pending;
        let progress = |done, acked| PhaseInput::Progress { done, acked, is_all_beyond_cut: false };
        let cut_off = PhaseInput::Progress { done: false, acked: 5, is_all_beyond_cut: true };
        let waiting = sending(one, 5, now - CUT_OFF_AFTER);
        let nothing = PhaseAction::Nothing;
        let table = [
            (Phase::Idle, pending(None), Phase::Idle, nothing),
            (Phase::Idle, pending(Some(one)), sending(one, 0, now), nothing),
            (Phase::Idle, progress(true, 0), Phase::Idle, nothing),
            (Phase::Idle, progress(false, 9), Phase::Idle, nothing),
            (fresh, pending(None), Phase::Idle, nothing),
            (fresh, pending(Some(one)), fresh, nothing),
            (fresh, pending(Some(two)), sending(two, 0, now), nothing),
            (fresh, progress(true, 5), reported(one), PhaseAction::Report(one)),
            (fresh, progress(false, 6), sending(one, 6, now), nothing),
            (fresh, progress(false, 5), fresh, nothing),
            (fresh, cut_off, fresh, nothing),
            (waiting, progress(false, 5), waiting, nothing),
            (waiting, cut_off, reported(one), PhaseAction::ReportStuck(one)),
            (old, progress(false, 6), sending(one, 6, now), nothing),
            (old, progress(false, 5), reported(one), PhaseAction::ReportStuck(one)),
            (old, progress(true, 5), reported(one), PhaseAction::Report(one)),
            (reported(one), pending(None), Phase::Idle, nothing),
            (reported(one), pending(Some(one)), reported(one), nothing),
            (reported(one), pending(Some(two)), sending(two, 0, now), nothing),
            (reported(one), progress(true, 5), reported(one), nothing),
            (reported(one), progress(false, 9), reported(one), nothing),
        ];
        for (from, input, to, action) in table {
            assert_eq!(from.after(now, input), (to, action), "{input:?} in {from:?}");
        }
    }
}
