//! Runs the periodic tasks. Each turn starts with a different task, so that none comes to depend on their order.

use std::time::Instant;

use super::Control;

const TASKS: [fn(&mut Control, Instant); 15] = [
    Control::report_if_due,
    |control, _| control.report_if_preallocated(),
    Control::read_counters_if_due,
    Control::update_plan_if_due,
    Control::run_scans,
    |control, now| {
        control.advance_offers(now);
        control.retransmit_if_due(now);
    },
    Control::end_handover_if_due,
    Control::clear_stale_if_due,
    Control::sweep_if_due,
    Control::forget_cached_if_due,
    Control::forget_backends_if_due,
    Control::leave_if_due,
    Control::advance_final_reset,
    Control::evict_flows_if_due,
    |control, now| control.with_context(now, |_, source_nat, context| source_nat.handle_timeout(context)),
];

impl Control {
    pub(super) fn run_timers(&mut self, now: Instant) {
        self.turn = self.turn.wrapping_add(1);
        let (before, first) = TASKS.split_at(self.turn % TASKS.len());
        for act in first.iter().chain(before) {
            act(self, now);
        }
    }

    /// Installs the changes of the forwarding plan that only time causes.
    fn update_plan_if_due(&mut self, now: Instant) {
        let has_expired = self.planner.expire(now);
        let is_settled_changed = self.update_settled(now);
        let is_wait_changed = self.update_awaited_merge(now);
        if has_expired || is_settled_changed || is_wait_changed {
            self.install();
        }
    }
}
