//! The `one-owner` checker. In a settled cluster, all forwarders have the same holders for every row. At
//! no time does a forwarder create a flow as owner after its daemon has stalled and another member has taken over its
//! rows.

use phalanx_flow::decide::Action;
use phalanx_flow::{MemberId, MemberSlot};

use super::{Checker, Findings};
use crate::world::{PacketDecision, World};

/// Checks that every row has one owner.
#[derive(Debug)]
pub struct OneOwner;

type Ranks = Vec<[Option<MemberId>; 3]>;

impl Checker for OneOwner {
    fn name(&self) -> &'static str {
        "one-owner"
    }

    fn on_decision(&mut self, world: &World, decided: &PacketDecision<'_>, findings: &mut Findings) {
        let node = &world.nodes[decided.node];
        let silent = world.now.saturating_sub(node.last_run);
        // A record created without a lease raises no event and is not replicated.
        let takes = decided.decision.action == Action::Insert && decided.decision.event.is_some();
        if !takes || silent < world.settings.timing.confirm_after {
            return;
        }
        let successor = world.running().find(|other| {
            let view = world.nodes[*other].process.as_ref().map(|process| &process.last_view);
            *other != decided.node
                && world.linked(*other, decided.node)
                && view.is_some_and(|view| view.get(node.id).is_none())
        });
        if let Some(successor) = successor {
            findings.violate(format!(
                "m{} acts as the owner of flow {}, but its daemon has not run for {silent:?} and m{} considers it down",
                decided.node + 1,
                decided.packet.flow,
                successor + 1
            ));
        }
    }

    fn on_settled(&mut self, world: &World, findings: &mut Findings) {
        let mut first: Option<(usize, Ranks)> = None;
        for node in world.running() {
            let Some(forwarder) = &world.nodes[node].forwarder else { continue };
            let plan = forwarder.plan();
            let id = |slot: MemberSlot| plan.member(slot).map(|member| member.id);
            let ranks: Ranks = plan.plan.rows.iter().map(|row| row.ranks.map(id)).collect();
            match &first {
                None => first = Some((node, ranks)),
                Some((other, expected)) => {
                    let row = ranks.iter().zip(expected).position(|(a, b)| a != b);
                    if let Some(row) = row {
                        findings.violate(format!(
                            "row {row} is different: m{} has {:?}, m{} has {:?}",
                            node + 1,
                            ranks[row],
                            other + 1,
                            expected[row]
                        ));
                    }
                }
            }
            if !forwarder.is_leased() {
                findings.violate(format!("m{} has no lease", node + 1));
            }
        }
    }
}
