//! Keeps the NAT reply entries of unconfigured backends for as long as flows use them, here or on another member.
//!
//! A member needs such an entry to translate a backend's replies, and open connections continue after their backend has
//! left the configuration.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::Record;
use phalanx_forwarder::{NatReply, RowSet};

use super::Control;
use super::interval_timer::Interval;
use super::scans::{Action, Context, Scan, Step};
use crate::planner::nat_replies::needed_by;

/// The interval between scans while a NAT backend that is not configured here may have flows. A scan also finds a record
/// that came with a hand-off from a member that was then lost, well within the 30 s for which its list is kept.
pub(super) const SCAN_EVERY: Duration = Duration::from_secs(10);

/// The scan for the entries that this member's records use.
#[derive(Debug, Default)]
pub(super) struct NatRetention {
    timer: Interval,
    /// The entries that the scan in progress has found.
    used: Option<BTreeSet<NatReply>>,
}

impl Scan for NatRetention {
    fn schedule(&mut self, context: &mut Context<'_>) -> Step {
        if self.used.is_some() {
            return Step::Continue;
        }
        if !self.timer.is_due(context.now, SCAN_EVERY) || !context.planner.may_have_unconfigured_nat_flows() {
            return Step::Wait;
        }
        self.used = Some(BTreeSet::new());
        Step::Begin
    }

    fn handle_slice(&mut self, _: &mut Context<'_>, records: &[Record]) {
        if let Some(used) = &mut self.used {
            used.extend(records.iter().flat_map(needed_by));
        }
    }

    fn handle_end(&mut self, context: &mut Context<'_>) {
        let Some(used) = self.used.take() else { return };
        if context.planner.finish_nat_scan(used) {
            context.actions.push(Action::Install);
        }
    }

    fn is_urgent(&self, _: Instant) -> bool {
        self.used.is_some()
    }
}

impl Control {
    /// This member's list of NAT reply entries, for its peers. It has the configured NAT backends, and any others that
    /// this member's records may still use. The [`Arc`] changes only with the content.
    pub fn nat_replies(&self) -> Arc<[NatReply]> {
        Arc::clone(self.planner.own_nat_replies())
    }

    /// Sets the union of the other members' [lists](Self::nat_replies).
    pub fn set_peer_nat_replies(&mut self, now: Instant, entries: Vec<NatReply>) {
        if self.planner.set_peer_nat_replies(entries) {
            self.install();
        }
        self.run_scan(now, |scans| &mut scans.nat);
    }

    /// Retains the entries that the records of an earlier process use. The first forwarding plan must have them.
    pub(super) fn adopt_nat_replies(&mut self) {
        if self.planner.may_have_unconfigured_nat_flows() {
            let mut used = BTreeSet::new();
            self.forwarder.visit(&RowSet::All, &mut |record| used.extend(needed_by(record)));
            self.planner.retain_nat_replies(used);
        }
    }
}
