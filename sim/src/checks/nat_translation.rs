//! The `translates` checker: with NAT, any member translates the replies of a live connection that has a record.
//!
//! A member may still be learning an entry: it has just started, others have just added the backend, or it missed the entry
//! during a fault. Such a reply is lost and retransmitted. That excuses no member that has translated a reply of the
//! connection before.

use std::collections::BTreeSet;
use std::time::Duration;

use phalanx_forwarder::FlowTable as _;

use super::{Checker, Findings};
use crate::schedule::Change;
use crate::world::World;
use crate::world::nat::ReplyAtMember;
use crate::world::node::{Node, backend_number};

/// The time allowed for learning an entry: the members' reloads, gossip, and the request for a list.
const LEARNED: Duration = Duration::from_secs(3);

/// Checks that replies are translated.
#[derive(Debug, Default)]
pub struct Translates {
    /// Until this time, members may lack entries that they never had.
    learning_until: Duration,
    /// The members (node and boot) that have translated a reply of each connection (flow and `life`).
    translated: BTreeSet<((usize, u64), (usize, u32))>,
}

/// Returns true if a member cannot pull the list of some other member.
fn is_exchange_disturbed(world: &World) -> bool {
    let misses_a_peer = |node: &Node| {
        let mut others =
            world.nodes.iter().filter(|other| other.silent_since.is_none() && other.forwarder.is_some());
        let view = node.process.as_ref().map(|process| process.control.view());
        others.any(|other| view.is_none_or(|view| view.get(other.id).is_none()))
    };
    world.has_active_fault() || world.nodes.iter().filter(|node| node.forwarder.is_some()).any(misses_a_peer)
}

impl Checker for Translates {
    fn name(&self) -> &'static str {
        "translates"
    }

    fn after_change(&mut self, world: &World, change: &Change, _: &mut Findings) {
        if matches!(change, Change::BackendAdd(_) | Change::BackendBack(_) | Change::Start(_)) {
            self.learning_until = world.now + LEARNED;
        }
    }

    fn on_sample(&mut self, world: &World, _: &mut Findings) {
        if world.settings.nat && is_exchange_disturbed(world) {
            self.learning_until = world.now + LEARNED;
        }
    }

    fn on_nat_reply(&mut self, world: &World, reply: &ReplyAtMember, findings: &mut Findings) {
        let ReplyAtMember { node, flow: number, life, backend, is_translated } = *reply;
        let flow = &world.flows[number];
        if flow.life != life || !flow.is_live() || flow.backend != Some(backend) {
            return;
        }
        let name = ((node, world.nodes[node].boot), (number, life));
        if is_translated {
            self.translated.insert(name);
            return;
        }
        let mut records = world.nodes.iter().filter_map(|node| node.forwarder.as_ref()?.get(&flow.key));
        let has_record = records.any(|record| backend_number(&record.backend) == backend);
        let is_learning = world.now < self.learning_until || is_exchange_disturbed(world);
        if has_record && (!is_learning || self.translated.contains(&name)) {
            findings.violate(format!(
                "m{} cannot translate the reply of b{backend} to flow {number} ({})",
                node + 1,
                flow.key
            ));
        }
    }
}
