//! The `coordinates` checker: members reset exactly the connections of dead backends, the member that reaches no backend
//! demotes itself, and an operator's last word on a backend is in force everywhere.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use phalanx_flow::{BackendIndex, Verdict};

use super::{Checker, Findings};
use crate::coordination_schedule::CoordinationChange;
use crate::schedule::Change;
use crate::world::traffic::Phase;
use crate::world::{PacketDecision, World};

/// The time allowed for a demotion to begin: two rounds of queries, of which one may time out.
const DEMOTED_WITHIN: Duration = Duration::from_secs(5);

/// Checks the decisions that members take together.
#[derive(Debug, Default)]
pub struct Coordinates {
    drained: BTreeSet<usize>,
    /// The members that reach no backend, and since when.
    without_backends: BTreeMap<usize, Duration>,
}

fn is_demoted(world: &World, node: usize) -> bool {
    let process = world.nodes[node].process.as_ref();
    process.is_some_and(|process| process.decisions.is_demoted())
}

impl Checker for Coordinates {
    fn name(&self) -> &'static str {
        "coordinates"
    }

    fn on_decision(&mut self, world: &World, decided: &PacketDecision<'_>, findings: &mut Findings) {
        let flow = &world.flows[decided.packet.flow];
        let is_alive =
            flow.life == decided.packet.life && flow.backend.is_some_and(|at| world.backends[at].alive);
        // The `sticky` checker judges the reset of a connection whose record is lost.
        if matches!(decided.decision.verdict, Verdict::Reset(backend) if backend != BackendIndex::NONE)
            && is_alive
        {
            findings.violate(format!(
                "m{} resets flow {}, whose backend is alive",
                decided.node + 1,
                flow.key
            ));
        }
    }

    fn after_change(&mut self, world: &World, change: &Change, _: &mut Findings) {
        match change {
            Change::Coordination(CoordinationChange::Override { node, backend, is_drain })
                if world.nodes[*node].runs() =>
            {
                self.drained.remove(backend);
                self.drained.extend(is_drain.then_some(*backend));
            }
            Change::Coordination(CoordinationChange::Unreachable(node, backends)) => {
                self.without_backends.remove(node);
                self.without_backends
                    .extend((backends.len() == world.backends.len()).then_some((*node, world.now)));
            }
            _ => {}
        }
    }

    fn on_sample(&mut self, world: &World, findings: &mut Findings) {
        for (&node, &since) in &self.without_backends {
            if world.now > since + DEMOTED_WITHIN && world.nodes[node].runs() && !is_demoted(world, node) {
                findings.violate(format!(
                    "m{} has reached no backend since {since:?}, but keeps its flows",
                    node + 1
                ));
            }
        }
    }

    fn on_settled(&mut self, world: &World, findings: &mut Findings) {
        if !world.settings.coordination {
            return;
        }
        for flow in &world.flows {
            let has_record = flow.established.is_some() && !flow.lost && !flow.guessed && !flow.broken;
            if flow.orphaned && flow.phase == Phase::Open && has_record && !flow.was_reset {
                findings.violate(format!("flow {} still waits for its dead backend", flow.key));
            }
        }
        let dead: BTreeSet<usize> =
            (0..world.backends.len()).filter(|at| !world.backends[*at].alive).collect();
        for at in world.running() {
            let (name, node) = (at + 1, &world.nodes[at]);
            let Some(process) = &node.process else { continue };
            let drained = process.drained_backends(node.clock(world.epoch(), world.now));
            if drained != self.drained {
                findings.violate(format!("m{name} drains {drained:?} instead of {:?}", self.drained));
            }
            let reset = process.reset_backends();
            if reset != dead {
                findings.violate(format!("m{name} resets the flows of {reset:?} instead of {dead:?}"));
            }
        }
    }
}
