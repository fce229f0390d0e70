//! The `private` checker: with source NAT, no client gets a segment of another client's connection, and no connection
//! waits for ever. A partition may excuse the first, because each side then gives out sources. So may a SYN proxy,
//! which hides a socket that has outlasted its connection.

use std::time::Duration;

use super::{Checker, Findings};
use crate::world::World;
use crate::world::source_nat::Segment;
use crate::world::traffic::Phase;

/// The time allowed for merging after a partition.
const MERGED: Duration = Duration::from_secs(25);

/// No client of a settled cluster waits this long for an answer.
const LONGEST_WAIT: Duration = Duration::from_secs(8);

/// Checks that each segment reaches its own client.
#[derive(Debug, Default)]
pub struct Private {
    apart_until: Duration,
}

impl Checker for Private {
    fn name(&self) -> &'static str {
        "private"
    }

    fn on_sample(&mut self, world: &World, _: &mut Findings) {
        if world.settings.snat && world.has_active_fault() && !world.all_linked() {
            self.apart_until = world.now + MERGED;
        }
    }

    fn on_foreign_segment(
        &mut self,
        world: &World,
        segment: &Segment,
        client: usize,
        findings: &mut Findings,
    ) {
        if world.now > self.apart_until && !world.is_hidden_leftover(segment) {
            findings.violate(format!("the client of flow {client} gets {segment:?}"));
        }
    }

    fn on_settled(&mut self, world: &World, findings: &mut Findings) {
        // A record that a partition or a full table has cost may leave its connection on another flow's source.
        if !world.settings.snat || self.apart_until > Duration::ZERO || world.settings.cramped.is_some() {
            return;
        }
        for (number, flow) in world.flows.iter().enumerate() {
            let is_stuck = flow.waiting_since.is_some_and(|since| world.now > since + LONGEST_WAIT);
            if is_stuck && flow.phase == Phase::Open && flow.is_live() && !flow.lost && !flow.excused {
                findings.violate(format!("flow {number} ({}) gets no answer", flow.key));
            }
        }
    }
}
