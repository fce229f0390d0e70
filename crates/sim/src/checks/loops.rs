//! *No loop*: a packet is handed off [`MAX_HAND_OFFS`] times at the most, whatever the views; with several sites once more.

use phalanx_flow::Verdict;
use phalanx_flow::rules::MAX_HAND_OFFS;

use super::{Checker, Findings};
use crate::world::{Ruling, World};

/// See the module's doc.
#[derive(Debug)]
pub struct NoLoop;

impl Checker for NoLoop {
    fn name(&self) -> &'static str {
        "no-loop"
    }

    fn ruled(&mut self, world: &World, ruling: &Ruling<'_>, findings: &mut Findings) {
        let hand_offs = ruling.packet.path.len() - 1;
        let most = usize::from(MAX_HAND_OFFS) + usize::from(world.settings.sites > 1);
        if matches!(ruling.decision.verdict, Verdict::HandOff(_)) && hand_offs >= most {
            findings.violate(format!("flow {} by {:?}", ruling.packet.flow, ruling.packet.path));
        }
    }
}
