//! The `avoids` checker: no SYN reaches a backend that all members on its path know to have failed.

use std::collections::{BTreeMap, BTreeSet};

use super::{Checker, Findings};
use crate::world::event::Kind;
use crate::world::{PacketDecision, World};

/// Checks that new connections avoid failed backends, whatever record their tuple has.
#[derive(Debug, Default)]
pub struct Avoids {
    /// For each SYN in flight, by its flow and path, the backends that every member on that path knew to have failed.
    known: BTreeMap<(usize, Vec<u16>), BTreeSet<usize>>,
}

impl Checker for Avoids {
    fn name(&self) -> &'static str {
        "avoids"
    }

    fn on_decision(&mut self, world: &World, decided: &PacketDecision<'_>, findings: &mut Findings) {
        let PacketDecision { node, packet, backend, .. } = *decided;
        let Some((_, earlier)) = packet.path.split_last().filter(|_| packet.kind == Kind::Syn) else {
            return;
        };
        let mut failed = world.nodes[node].avoided_backends();
        if !earlier.is_empty() {
            let before = self.known.remove(&(packet.flow, earlier.to_vec())).unwrap_or_default();
            failed.retain(|backend| before.contains(backend));
        }
        match backend {
            Some(backend) if failed.contains(&backend) => findings.violate(format!(
                "m{} sends the SYN of flow {} to b{backend}, which has failed",
                node + 1,
                packet.flow
            )),
            Some(_) => {}
            None => {
                // A duplicate that follows the same path must not vouch for an earlier SYN.
                let known = self.known.entry((packet.flow, packet.path.clone())).or_insert(failed.clone());
                known.retain(|backend| failed.contains(backend));
            }
        }
    }
}
