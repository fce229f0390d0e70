//! The `no-loop` checker: a packet is handed off at most [`MAX_HAND_OFFS`] times, or once more with several sites, even
//! if views differ.

use phalanx_flow::Verdict;
use phalanx_flow::rules::MAX_HAND_OFFS;

use super::{Checker, Findings};
use crate::world::{PacketDecision, World};

/// Checks the hop limit.
#[derive(Debug)]
pub struct NoLoop;

impl Checker for NoLoop {
    fn name(&self) -> &'static str {
        "no-loop"
    }

    fn on_decision(&mut self, world: &World, decided: &PacketDecision<'_>, findings: &mut Findings) {
        let hand_offs = decided.packet.path.len() - 1;
        let most = usize::from(MAX_HAND_OFFS) + usize::from(world.settings.sites > 1);
        if matches!(decided.decision.verdict, Verdict::HandOff(_)) && hand_offs >= most {
            findings.violate(format!("flow {} by {:?}", decided.packet.flow, decided.packet.path));
        }
    }
}
