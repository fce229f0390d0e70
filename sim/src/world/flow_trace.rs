//! Logs the packets and records of the flow that `--flow` selects.

use phalanx_flow::decide::Decision;
use phalanx_flow::entry::site_of;
use phalanx_flow::{FlowFlags, Record, TIMESTAMP_MS_BITS, Verdict};
use phalanx_forwarder::FlowTable as _;
use phalanx_forwarder::engine::CompiledPlan;

use super::World;
use super::event::Packet;
use super::node::{WALL_MS, backend_number};

impl World {
    /// Logs the watched flow's records whenever one of them has changed.
    pub(super) fn watch(&mut self) {
        let Some(flow) = self.watched.and_then(|flow| self.flows.get(flow)) else { return };
        let held = self.nodes.iter().filter_map(|node| {
            let record = node.forwarder.as_ref()?.get(&flow.key)?;
            Some(format!(" m{}: {};", node.id, describe(&record)))
        });
        let held: String = held.collect();
        if held != self.watched_was {
            self.log(|| format!("held by{held}"));
            self.watched_was = held;
        }
    }

    /// Logs the decision of `node` on a packet of the watched flow.
    pub(super) fn log_decision(
        &mut self,
        node: usize,
        packet: &Packet,
        decision: &Decision,
        plan: &CompiledPlan,
    ) {
        let to = match decision.verdict {
            Verdict::Forward(index) => {
                plan.backend(index).map(|to| format!("to b{}", backend_number(&to.id)))
            }
            Verdict::HandOff(hand_off) => plan.member(hand_off.to).map(|to| format!("to m{}", to.id)),
            _ => None,
        };
        let to = to.unwrap_or_else(|| format!("{:?}", decision.verdict));
        let event = decision.event.map(|event| format!(", emits {event:?}")).unwrap_or_default();
        let (kind, sequence, outcome) = (packet.kind, packet.sequence, decision.outcome);
        self.log(|| format!("m{} decides {kind:?} {sequence}: {outcome:?} {to}{event}", node + 1));
    }
}

/// Formats a record: backend, state, creation time in milliseconds since the start, update counter, site and flags.
fn describe(record: &Record) -> String {
    let created_ms = (record.created_at >> TIMESTAMP_MS_BITS).wrapping_sub(WALL_MS).cast_signed();
    let marks = [
        (FlowFlags::RECOVERED, " guessed"),
        (FlowFlags::STALE, " stale"),
        (FlowFlags::PROTECTED, " protected"),
    ];
    let marks: String =
        marks.iter().filter(|(flag, _)| record.flags.has(*flag)).map(|(_, word)| *word).collect();
    let (backend, site) = (backend_number(&record.backend), site_of(record.created_at));
    format!("b{backend} {:?} {created_ms}/{} s{site}{marks}", record.state, record.update)
}
