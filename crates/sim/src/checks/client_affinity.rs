//! The `affinity` checker: among equal backends, all members and all services give a client the same backend.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_flow::decide::Outcome;

use super::{Checker, Findings};
use crate::world::node::backend_number;
use crate::world::traffic::AFFINITY_CLIENTS;
use crate::world::{PacketDecision, World};

/// Checks the backend of the first connection on each tuple. A later one may inherit the backend of a live record.
#[derive(Debug, Default)]
pub struct Affinity {
    /// The flows that have had a record.
    recorded: BTreeSet<usize>,
    /// The backend that each client (address family and number) got from each set of backends.
    chosen: BTreeMap<((u8, usize), BTreeSet<usize>), usize>,
}

impl Checker for Affinity {
    fn name(&self) -> &'static str {
        "affinity"
    }

    fn on_decision(&mut self, world: &World, decided: &PacketDecision<'_>, findings: &mut Findings) {
        let (flow, outcome) = (decided.packet.flow, decided.decision.outcome);
        let picks = world.settings.affinity && matches!(outcome, Outcome::New | Outcome::Recovered);
        if !picks || !self.recorded.insert(flow) || outcome != Outcome::New {
            return;
        }
        let (Some(backend), Some(forwarder)) = (decided.backend, &world.nodes[decided.node].forwarder) else {
            return;
        };
        let (plan, key) = (forwarder.plan(), world.flows[flow].key);
        let usable = plan.service_of(&key).into_iter().flat_map(|service| service.slots.backends());
        let usable = usable.filter_map(|index| Some(backend_number(&plan.backend(*index)?.id))).collect();
        let first = *self.chosen.entry(((key.family, flow % AFFINITY_CLIENTS), usable)).or_insert(backend);
        if first != backend {
            findings
                .violate(format!("flow {flow} ({key}) got b{backend}, but its client got b{first} before"));
        }
    }
}
