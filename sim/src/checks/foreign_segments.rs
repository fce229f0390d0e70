//! The `private` checker: with source NAT, no client gets a segment of another client's connection, and no connection
//! waits for ever. Nothing excuses the first.

use std::time::Duration;

use super::{Checker, Findings};
use crate::world::World;
use crate::world::source_nat::Segment;
use crate::world::traffic::Phase;

/// No client of a settled cluster waits this long for an answer.
const LONGEST_WAIT: Duration = Duration::from_secs(8);

/// Checks that each segment reaches its own client.
#[derive(Debug, Default)]
pub struct Private {
    was_partitioned: bool,
}

impl Checker for Private {
    fn name(&self) -> &'static str {
        "private"
    }

    fn on_sample(&mut self, world: &World, _: &mut Findings) {
        if world.settings.snat && world.has_active_fault() && !world.all_linked() {
            self.was_partitioned = true;
        }
    }

    fn on_foreign_segment(&mut self, _: &World, segment: &Segment, client: usize, findings: &mut Findings) {
        findings.violate(format!("the client of flow {client} gets {segment:?}"));
    }

    fn on_settled(&mut self, world: &World, findings: &mut Findings) {
        // A record that a partition or a full table has cost may leave its connection on another flow's source.
        if !world.settings.snat || self.was_partitioned || world.settings.cramped.is_some() {
            return;
        }
        for (number, flow) in world.flows.iter().enumerate() {
            let is_long_ago = |at: Option<Duration>| at.is_some_and(|at| world.now > at + LONGEST_WAIT);
            let is_stuck = is_long_ago(flow.waiting_since) || is_long_ago(world.silenced_since(number));
            if is_stuck && flow.phase == Phase::Open && flow.is_live() && !flow.lost && !flow.excused {
                findings.violate(format!("flow {number} ({}) gets no answer", flow.key));
            }
        }
    }
}
