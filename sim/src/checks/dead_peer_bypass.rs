//! The `diverts` checker: members stop handing packets to a dead or paused peer long before it is confirmed down.

use std::collections::BTreeMap;
use std::time::Duration;

use phalanx_flow::decide::Outcome;
use phalanx_flow::entry::site_of;
use phalanx_flow::member::Liveness;
use phalanx_flow::{MemberSlot, Verdict};
use phalanx_membership::View;

use super::{Checker, Findings};
use crate::schedule::Change;
use crate::world::{PacketDecision, World};

/// Checks that members bypass a failed peer promptly.
#[derive(Debug, Default)]
pub struct Diverts {
    /// The last time that extra loss, delay or a partition was in effect.
    noise: Option<Duration>,
    /// The time since which each node has assumed that it is isolated. The flag is true for the recovery phase, in
    /// which fewer than half of its peers are still unresponsive.
    distrusting: BTreeMap<(usize, bool), Duration>,
    /// The first time a node handed a packet to a failed peer because it suspected both owner and backup. The key is
    /// the node and the time of the failure.
    mistaken: BTreeMap<(usize, Duration), Duration>,
}

/// The time allowed from a member's failure until all peers suspect and bypass it.
///
/// The first peer to probe it suspects it one probe period later and gossips that. Confirmation takes another 2 s. Both
/// take longer with the WAN profile.
pub const DIVERTED: Duration = Duration::from_millis(1_000);

/// The grace period after network faults. A member may be confirmed down even after a partition has healed, and may
/// assume that it is isolated until it has rejoined.
const QUIET: Duration = Duration::from_secs(8);

/// Returns `None` unless the member assumes that it is isolated, and then whether fewer than half of its peers are
/// unresponsive.
fn distrusts(view: &View) -> Option<bool> {
    let suspected = view.members.iter().filter(|member| member.is_unresponsive()).count();
    view.assumes_isolated.then_some(suspected * 2 < view.members.len().saturating_sub(1))
}

impl Checker for Diverts {
    fn name(&self) -> &'static str {
        "diverts"
    }

    fn after_change(&mut self, world: &World, _: &Change, findings: &mut Findings) {
        self.on_sample(world, findings);
    }

    fn on_sample(&mut self, world: &World, _: &mut Findings) {
        if world.is_noisy() {
            self.noise = Some(world.now);
        }
        for (node, member) in world.nodes.iter().enumerate() {
            let distrusts = member.process.as_ref().and_then(|process| distrusts(&process.last_view));
            for few in [false, true] {
                if distrusts == Some(few) {
                    self.distrusting.entry((node, few)).or_insert(world.now);
                } else {
                    self.distrusting.remove(&(node, few));
                }
            }
        }
    }

    fn on_decision(&mut self, world: &World, decided: &PacketDecision<'_>, findings: &mut Findings) {
        let (Verdict::HandOff(hand_off), Outcome::HandedOff) =
            (decided.decision.verdict, decided.decision.outcome)
        else {
            return;
        };
        let sender = &world.nodes[decided.node];
        let (Some(forwarder), Some(process)) = (&sender.forwarder, &sender.process) else { return };
        let plan = forwarder.plan();
        let node_of = |slot: MemberSlot| plan.member(slot).and_then(|member| world.node_of(member.id));
        let Some(to) = node_of(hand_off.to) else { return };
        let Some(silent) = world.nodes[to].silent_since.map(|since| world.now.saturating_sub(since)) else {
            return;
        };
        let steady = world.now.saturating_sub(sender.steady_since);
        let (diverted, quiet) = (DIVERTED * world.settings.slowness(), QUIET * world.settings.slowness());
        if silent < diverted || steady < diverted || self.noise.is_some_and(|noise| world.now < noise + quiet)
        {
            return;
        }
        // A lost probe or two can add a false suspicion, until the peer refutes it.
        if let Some(few) = distrusts(&process.last_view) {
            let since = self.distrusting.get(&(decided.node, few)).copied().unwrap_or(world.now);
            if world.now.saturating_sub(since) < diverted {
                return;
            }
        }
        // A member that has just started may not be known to its peers yet.
        let lives = |node: usize| {
            let node = &world.nodes[node];
            node.runs() && world.now.saturating_sub(node.steady_since) >= diverted
        };
        // A member that suspects at least half of its peers assumes that it is isolated, and bypasses none.
        let known = process.last_view.members.iter().filter_map(|member| world.node_of(member.id));
        let (mut count, mut dead) = (0_usize, 0_usize);
        for node in known {
            count += 1;
            dead += usize::from(!lives(node));
        }
        let key = &decided.decision.key;
        let site = site_of(hand_off.meta);
        let row = plan.plan.rows[plan.plan.row_function.row_of(key, decided.decision.hash, site) as usize];
        let next = [row.owner(), row.backup()].into_iter().filter_map(node_of).find(|node| *node != to);
        // The sender counts as the other holder only while it has a lease.
        let lives = next.is_some_and(|node| lives(node) && (node != decided.node || forwarder.is_leased()));
        // The other holder may be falsely suspected after a lost probe.
        let is_suspected =
            |slot| plan.member(slot).is_some_and(|member| member.liveness == Liveness::Suspect);
        if lives && is_suspected(row.owner()) && is_suspected(row.backup()) {
            let first =
                self.mistaken.entry((decided.node, world.now.saturating_sub(silent))).or_insert(world.now);
            if world.now.saturating_sub(*first) < diverted {
                return;
            }
        }
        if lives && dead * 2 < count.saturating_sub(1) {
            findings.violate(format!(
                "m{} hands flow {} off to m{}, which has been unresponsive for {silent:?}",
                decided.node + 1,
                decided.packet.flow,
                to + 1
            ));
        }
    }
}
