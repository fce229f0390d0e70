//! The `converges` checker: once the cluster has settled, no client is stuck waiting or keeps sending to a dead
//! backend.
//!
//! The run itself checks that the members agree in time ([`crate::world::World::disagreement`]).

use std::time::Duration;

use super::{Checker, Findings};
use crate::world::World;
use crate::world::traffic::{Phase, Profile};

/// Checks that no client is stuck after the cluster has settled.
#[derive(Debug)]
pub struct Converges;

/// A client that has waited this long in a settled cluster is stuck, since it retransmits at least every 1.6 s.
const MAX_WAIT: Duration = Duration::from_secs(8);

impl Checker for Converges {
    fn name(&self) -> &'static str {
        "converges"
    }

    fn on_settled(&mut self, world: &World, findings: &mut Findings) {
        // No client could be served before this time.
        let steady = world.running().map(|node| world.nodes[node].steady_since).min().unwrap_or_default();
        for (number, flow) in world.flows.iter().enumerate() {
            let waits = flow.waiting_since.map(|since| world.now.saturating_sub(since.max(steady)));
            // UDP clients do not retransmit, so a reply may take until the next datagram.
            let most = match flow.profile {
                Profile::Datagrams(every) => (MAX_WAIT * world.settings.slowness()).max(every * 2),
                _ => MAX_WAIT * world.settings.slowness(),
            };
            // A flow that lost all its holders may have been hashed to a dead backend.
            if flow.is_live() && !flow.lost && waits.is_some_and(|waits| waits > most) {
                findings.violate(format!(
                    "flow {number} ({}) has been waiting for a reply since {waits:?}",
                    flow.key
                ));
            }
            let backend_dead_since =
                flow.backend_dead_since.map(|since| world.now.saturating_sub(since.max(steady)));
            // If no backend is healthy, members fail open and use dead ones too.
            let others = world.backends.iter().any(|backend| backend.alive && backend.usable);
            if others
                && flow.phase == Phase::Opening
                && backend_dead_since.is_some_and(|backend_dead_since| backend_dead_since > most)
            {
                findings.violate(format!(
                    "flow {number} ({}) still goes to a backend that has been dead since {backend_dead_since:?}",
                    flow.key
                ));
            }
        }
    }
}
