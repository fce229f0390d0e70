//! Keeps a member that returns from isolation from giving out sources (addresses and ports of source NAT) before it has
//! merged with its peers.
//!
//! A router may use the member as soon as its link is back. A peer may then have the record of an ended connection for a
//! source that looks free here, and would send the new client's data to that connection's client.

use std::time::Instant;

use super::Control;

#[derive(Clone, Copy, Debug)]
struct Facts {
    /// The member has lost a peer, and shares its row table with none.
    is_apart: bool,
    /// See [`Control::set_cut_off`].
    is_cut_off: bool,
    /// Packets have arrived for so long that a living peer would have been heard.
    has_steady_traffic: bool,
}

/// Whether the member must drop the SYNs of services with source NAT until it has merged with its peers.
///
/// The wait begins while the member is cut off, and outlasts the cut. A survivor that was not cut off itself never
/// waits.
const fn awaits_merge(has_waited: bool, facts: Facts) -> bool {
    facts.is_apart && !facts.has_steady_traffic && (has_waited || facts.is_cut_off)
}

impl Control {
    /// Tells the planner whether this member awaits a merge. Returns whether the forwarding plan has changed.
    pub(super) fn update_awaited_merge(&mut self, now: Instant) -> bool {
        let held = &self.source_nat.held;
        let in_force = || self.view.members.iter().filter(|member| member.is_in_force());
        let has_merged = || in_force().count() > 1 && in_force().any(|own| own.id == self.settings.local);
        let facts = Facts {
            is_apart: self.has_sources && held.has_lost_member() && !has_merged(),
            is_cut_off: held.is_cut_off,
            has_steady_traffic: self.traffic.is_steady(now),
        };
        let has_waited = self.planner.awaits_merge;
        self.planner.awaits_merge = awaits_merge(has_waited, facts);
        self.planner.awaits_merge != has_waited
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_was_cut_off_waits_and_traffic_or_the_merge_ends_that() {
        let alone = Facts { is_apart: true, is_cut_off: false, has_steady_traffic: false };
        let cut_off = Facts { is_cut_off: true, ..alone };
        for (name, has_waited, facts, expected) in [
            ("survives its peer", false, alone, false),
            ("is unplugged", false, cut_off, true),
            ("is plugged in again", true, alone, true),
            ("has merged", true, Facts { is_apart: false, ..alone }, false),
            ("finds no peer", true, Facts { has_steady_traffic: true, ..alone }, false),
            ("serves although it seems cut off", true, Facts { has_steady_traffic: true, ..cut_off }, false),
            ("has merged, and the verdict lags", false, Facts { is_apart: false, ..cut_off }, false),
        ] {
            assert_eq!(awaits_merge(has_waited, facts), expected, "{name}");
        }
    }
}
