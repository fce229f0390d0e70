//! The `no-immortal` and `no-growth` checkers, which detect leaked records and leaked memory.

use std::collections::BTreeMap;

use phalanx_forwarder::Forwarder as _;

use super::{Checker, Findings};
use crate::world::World;

/// Checks that all members remove the records of ended and idle flows.
#[derive(Debug)]
pub struct NoImmortal;

impl Checker for NoImmortal {
    fn name(&self) -> &'static str {
        "no-immortal"
    }

    fn on_drained(&mut self, world: &World, findings: &mut Findings) {
        for (node, member) in world.nodes.iter().enumerate() {
            let Some(forwarder) = &member.forwarder else { continue };
            for record in forwarder.flows() {
                findings.violate(format!("m{} still has {record:?}", node + 1));
            }
            let cached = forwarder.counters().cached;
            if cached > 0 {
                findings.violate(format!("m{} still has {cached} flows in its cache", node + 1));
            }
        }
    }
}

/// Checks that no member has outstanding work once all flows are gone, and that its state does not grow from round to
/// round.
#[derive(Debug, Default)]
pub struct NoGrowth {
    /// Each node's first measurement: the replicator's entry count, and the length of the membership's `Debug` output.
    first: BTreeMap<usize, [usize; 2]>,
}

/// The allowed growth of each measurement. It covers tombstones of the last flows, longer numbers and new members.
const SLACK: [usize; 2] = [60, 20_000];

impl NoGrowth {
    fn grows(&mut self, world: &World, node: usize, findings: &mut Findings) {
        let Some(process) = &world.nodes[node].process else { return };
        let object_count =
            [process.control.replicator().object_count(), format!("{:?}", process.membership).len()];
        let first = self.first.entry(node).or_insert(object_count);
        for (at, kind) in
            ["objects in its replicator", "characters of membership state"].into_iter().enumerate()
        {
            if object_count[at] > first[at] + SLACK[at] {
                findings.violate(format!(
                    "m{} has {} {kind}, initially {}",
                    node + 1,
                    object_count[at],
                    first[at]
                ));
            }
        }
    }
}

impl Checker for NoGrowth {
    fn name(&self) -> &'static str {
        "no-growth"
    }

    fn on_drained(&mut self, world: &World, findings: &mut Findings) {
        for node in world.running() {
            let Some(process) = &world.nodes[node].process else { continue };
            let replicator = process.control.replicator();
            let name = node + 1;
            self.grows(world, node, findings);
            if replicator.unprotected() > 0 {
                findings.violate(format!("m{name} counts {} unprotected flows", replicator.unprotected()));
            }
            if replicator.waiting_idle() > 0 {
                findings.violate(format!(
                    "m{name} is waiting for updates on {} idle flows",
                    replicator.waiting_idle()
                ));
            }
            for member in &process.last_view.members {
                let (waiting, flying) = replicator.backlog(member.id);
                if waiting + flying > 0 {
                    findings.violate(format!(
                        "m{name} has {waiting} queued and {flying} in-flight items for m{}",
                        member.id
                    ));
                }
            }
        }
    }
}
