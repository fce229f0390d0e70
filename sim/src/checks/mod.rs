//! The checkers, one for each invariant.

pub mod backend_stickiness;
pub mod catalog_durability;
pub mod catalog_order;
pub mod client_affinity;
pub mod convergence;
pub mod coordination;
pub mod dead_peer_bypass;
pub mod failed_backends;
pub mod foreign_segments;
pub mod hand_off_loops;
pub mod judgement;
pub mod memory_leaks;
pub mod nat_translation;
pub mod record_placement;
pub mod single_owner;

use std::time::Duration;

use crate::schedule::Change;
use crate::world::event::Packet;
use crate::world::nat::ReplyAtMember;
use crate::world::source_nat::Segment;
use crate::world::{PacketDecision, World};

/// A violation of an invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The name of the checker.
    pub checker: &'static str,
    /// The virtual time.
    pub at: Duration,
    /// A description.
    pub what: String,
}

/// The results of the checkers.
#[derive(Debug, Default)]
pub struct Findings {
    /// The violations, at most `MAX_VIOLATIONS` per checker.
    pub violations: Vec<Violation>,
    /// Flows that broke for a reason outside the guarantee, such as the loss of all holders (owner and backups).
    pub excused: Vec<usize>,
    /// Flows whose last reachable record has just been lost unavoidably.
    pub lost: Vec<usize>,
    /// The current virtual time.
    pub(crate) now: Duration,
    /// The name of the checker that is running.
    pub(crate) checker: &'static str,
}

/// Further violations of one checker add no information.
const MAX_VIOLATIONS: usize = 8;

impl Findings {
    /// Records a violation for the running checker.
    pub fn violate(&mut self, what: String) {
        self.violate_as(self.checker, self.now, what);
    }

    pub(crate) fn violate_as(&mut self, checker: &'static str, at: Duration, what: String) {
        if self.violations.iter().filter(|known| known.checker == checker).count() < MAX_VIOLATIONS {
            self.violations.push(Violation { checker, at, what });
        }
    }
}

/// Observes a run and reports violations. Every hook does nothing by default.
pub trait Checker {
    /// Returns the name used in reports.
    fn name(&self) -> &'static str;

    /// Called when a member has decided on a packet.
    fn on_decision(&mut self, _world: &World, _ruling: &PacketDecision<'_>, _findings: &mut Findings) {}

    /// Called when a packet of an open connection reaches the wrong backend.
    fn on_misrouted(&mut self, _world: &World, _packet: &Packet, _backend: usize, _findings: &mut Findings) {}

    /// Called when the reply of a NAT backend reaches a member.
    fn on_nat_reply(&mut self, _world: &World, _reply: &ReplyAtMember, _findings: &mut Findings) {}

    /// Called when a member sends a backend's segment to the client of another flow.
    fn on_foreign_segment(
        &mut self,
        _world: &World,
        _segment: &Segment,
        _client: usize,
        _findings: &mut Findings,
    ) {
    }

    /// Called before a change is applied.
    fn before_change(&mut self, _world: &World, _change: &Change, _findings: &mut Findings) {}

    /// Called after a change is applied.
    fn after_change(&mut self, _world: &World, _change: &Change, _findings: &mut Findings) {}

    /// Called periodically.
    fn on_sample(&mut self, _world: &World, _findings: &mut Findings) {}

    /// Called when the cluster has settled after the last change, while clients are still sending.
    fn on_settled(&mut self, _world: &World, _findings: &mut Findings) {}

    /// Called when all clients have stopped and all timeouts have expired.
    fn on_drained(&mut self, _world: &World, _findings: &mut Findings) {}
}

/// Returns all checkers, in the order of `docs/contributing/testing.md`.
pub fn all() -> Vec<Box<dyn Checker>> {
    vec![
        Box::new(single_owner::OneOwner),
        Box::new(hand_off_loops::NoLoop),
        Box::new(backend_stickiness::Sticky::default()),
        Box::new(record_placement::Held::default()),
        Box::new(convergence::Converges),
        Box::new(dead_peer_bypass::Diverts::default()),
        Box::new(failed_backends::Avoids::default()),
        Box::new(memory_leaks::NoGrowth::default()),
        Box::new(memory_leaks::NoImmortal),
        Box::new(catalog_durability::Durable),
        Box::new(catalog_order::Serial),
        Box::new(nat_translation::Translates::default()),
        Box::new(foreign_segments::Private::default()),
        Box::new(client_affinity::Affinity::default()),
        Box::new(coordination::Coordinates::default()),
        Box::new(judgement::Judges::default()),
    ]
}

/// The names of all checkers, and of the errors that the simulated daemons report.
pub const NAMES: [&str; 18] = [
    "one-owner",
    "no-loop",
    "sticky",
    "held",
    "converges",
    "diverts",
    "avoids",
    "no-growth",
    "no-immortal",
    "durable",
    "serial",
    "translates",
    "private",
    "affinity",
    "coordinates",
    "judges",
    "install",
    "streams",
];
