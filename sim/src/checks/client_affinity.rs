//! The `affinity` checker: among equal backends, all members and all services give a client the same backend.
//! With `affinity_timeout` that is the backend of the client's open connections, whatever the backends have become.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use phalanx_flow::decide::Outcome;

use super::{Checker, Findings};
use crate::world::node::backend_number;
use crate::world::traffic::{AFFINITY_CLIENTS, Phase};
use crate::world::{PacketDecision, World};

/// The time in which a connection's pin reaches all members.
const SHARED: Duration = Duration::from_millis(500);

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
        if world.settings.balance.affinity_timeout.is_some() {
            return check_pin(world, decided, backend, findings);
        }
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

/// Applies only to the aimed trials, because the two sides of a partition may pin a client to different backends.
fn check_pin(world: &World, decided: &PacketDecision<'_>, backend: usize, findings: &mut Findings) {
    let flow = decided.packet.flow;
    let key = world.flows[flow].key;
    let of_client = world.flows.iter().skip(flow % AFFINITY_CLIENTS).step_by(AFFINITY_CLIENTS);
    let open = of_client.filter(|other| {
        other.key.family == key.family
            && other.phase == Phase::Open
            && other.established.is_some_and(|at| at + SHARED <= world.now)
    });
    let backends: BTreeSet<usize> = open.filter_map(|other| other.backend).collect();
    let has_failed = |backend: &usize| world.nodes.iter().any(|node| node.finds_unhealthy(*backend));
    if world.settings.is_trial
        && !backends.is_empty()
        && !backends.contains(&backend)
        && !backends.iter().any(has_failed)
    {
        findings.violate(format!(
            "flow {flow} ({key}) got b{backend}, but its client is connected to {backends:?}"
        ));
    }
}
