//! Keeps the NAT reply entries of unconfigured backends for as long as flows use them, here or on another member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_forwarder::{NatReply, RowSet};

use super::Control;
use super::interval_timer::Interval;
use super::table_scan::TableScan;
use crate::planner::nat_replies::needed_by;

/// The interval between scans while a NAT backend that is not configured here may have flows. A scan also finds a record
/// that came with a hand-off from a member that was then lost, well within the 30 s for which its list is kept.
pub(super) const SCAN_EVERY: Duration = Duration::from_secs(10);

/// The scan for the entries that this member's records use.
#[derive(Debug, Default)]
pub(super) struct NatRetention {
    timer: Interval,
    /// The scan in progress, and the entries that it has found.
    scan: Option<(TableScan, BTreeSet<NatReply>)>,
}

impl NatRetention {
    pub(super) const fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }
}

impl Control {
    /// This member's list of NAT reply entries, for its peers: the configured NAT backends, and others while its records
    /// may use them. The [`Arc`] changes only with the content.
    pub fn nat_replies(&self) -> Arc<[NatReply]> {
        Arc::clone(self.planner.own_nat_replies())
    }

    /// Sets the union of the other members' [lists](Self::nat_replies).
    pub fn set_peer_nat_replies(&mut self, now: Instant, entries: Vec<NatReply>) {
        if self.planner.set_peer_nat_replies(entries) {
            self.install();
        }
        self.scan_nat_replies_if_due(now);
    }

    /// Retains the entries that the records of an earlier process use. The first forwarding plan must have them.
    pub(super) fn adopt_nat_replies(&mut self) {
        if self.planner.may_have_unconfigured_nat_flows() {
            let mut used = BTreeSet::new();
            self.forwarder.visit(&RowSet::All, &mut |record| used.extend(needed_by(record)));
            self.planner.retain_nat_replies(used);
        }
    }

    pub(super) fn scan_nat_replies_if_due(&mut self, now: Instant) {
        let nat = &mut self.nat;
        if !nat.is_scanning()
            && nat.timer.is_due(now, SCAN_EVERY)
            && self.planner.may_have_unconfigured_nat_flows()
        {
            nat.scan = Some(Default::default());
        }
        let (forwarder, slice) = (&*self.forwarder, self.settings.scan_slice);
        let complete = nat
            .scan
            .take_if(|(scan, used)| scan.advance(forwarder, slice, |record| used.extend(needed_by(record))));
        if complete.is_some_and(|(_, used)| self.planner.finish_nat_scan(used)) {
            self.install();
        }
    }
}
