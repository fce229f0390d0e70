//! The packet decision: where a packet goes, and what the member records about its flow.
//!
//! docs/contributing/design/decision.md explains the numbered rules that this module and its tests cite. The decision runs in stages. Each
//! stage reads the results of earlier stages and writes one result of its own:
//!
//! | stage | module | writes |
//! |---|---|---|
//! | classify | `classify_packet`, `fragments` | the service, the ports and the received hand-off metadata |
//! | look up | `record_lookup` | the local record, and the newest record known |
//! | find holders | `owner_and_backups` | the flow's owner and backups, and which of them the packet has visited |
//! | route | `next_member`, `cross_site_hops` | the next hop, in case the packet is handed off |
//! | choose | `select_rule` | the rule that applies |
//! | apply | `apply_rule` | the verdict and the table change, in the [`Decision`] |
//! | complete | `hand_off` | the header of an outgoing hand-off, in the [`Decision`] |
//! | mark | `young_flows` | whether the record stays in the forwarder, in the [`Decision`] |
//! | note | `client_segments` | with source NAT, the segment's sequence numbers, in the [`Decision`] |
//!
//! With source NAT, the forwarder then calls `source_claim` for a record that it stores, or `source_reply` for a reply.

use core::hint::black_box;

use self::apply_rule::Resolution;
use self::classify_packet::Env;
pub use self::next_member::HopReason;
pub use self::packet_context::PacketContext;
pub(crate) use self::record_timestamp::first_timestamp;
use self::select_rule::Step;
pub use self::source_claim::{claim_source, drop_syn, needs_claim};
pub(crate) use self::source_reply::has_destination;
pub use self::source_reply::{gather_reply, may_be_reply, resolve_reply};
use self::stage_results::Facts;
use crate::decide::{Arrival, Decision, Tables};
use crate::packet::Packet;

mod apply_rule;
mod classify_packet;
mod client_segments;
mod cross_site_hops;
mod fragments;
mod hand_off;
mod hand_off_metadata;
mod next_member;
mod owner_and_backups;
mod packet_context;
mod record_lookup;
mod record_timestamp;
mod select_rule;
mod source_claim;
mod source_reply;
mod stage_results;
#[cfg(test)]
mod tests;
mod young_flows;

/// The hop limit for hand-offs. A packet may take one more hop if that returns it to its entry site.
pub const MAX_HAND_OFFS: u8 = 4;

/// Decides on one packet.
pub fn decide<T: Tables>(packet: &Packet, arrival: &Arrival, tables: &T) -> Decision {
    let (mut context, mut decision) = (PacketContext::NEW, Decision::PASS);
    decide_into(&mut context, &mut decision, packet, arrival, tables);
    decision
}

/// [`decide`] into the caller's memory, which may hold the results of an earlier packet. Both values are too large for the BPF
/// stack, and too large to copy for every packet.
#[inline(always)]
pub fn decide_into<T: Tables>(
    context: &mut PacketContext,
    decision: &mut Decision,
    packet: &Packet,
    arrival: &Arrival,
    tables: &T,
) {
    if gather(context, decision, packet, arrival, tables) {
        resolve(context, decision, packet, arrival, tables);
    }
}

/// The first half of [`decide_into`]: collects what is known about the packet's flow. The XDP forwarder runs each half as a program of
/// its own, because the verifier of Linux 6.1 needs ten times as many steps for both together.
///
/// Returns whether [`resolve`] must follow. If not, `decision` is complete.
#[inline(always)]
pub fn gather<T: Tables>(
    context: &mut PacketContext,
    decision: &mut Decision,
    packet: &Packet,
    arrival: &Arrival,
    tables: &T,
) -> bool {
    let mut pipeline = Pipeline { context, decision, packet, arrival, tables };
    let has_flow = pipeline.classify();
    if has_flow {
        pipeline.verifier_barrier().look_up_records();
        pipeline.verifier_barrier().find_holders();
    }
    has_flow
}

/// The second half of [`decide_into`]: completes `decision`. Takes the arguments that [`gather`] was called with.
#[inline(always)]
pub fn resolve<T: Tables>(
    context: &mut PacketContext,
    decision: &mut Decision,
    packet: &Packet,
    arrival: &Arrival,
    tables: &T,
) {
    let mut pipeline = Pipeline { context, decision, packet, arrival, tables };
    pipeline.select_route();
    pipeline.verifier_barrier().choose_step();
    pipeline.verifier_barrier().apply_step();
    pipeline.verifier_barrier().complete_hand_off();
    pipeline.verifier_barrier().mark_young_flow();
    pipeline.verifier_barrier().note_segment();
}

/// Everything that the stages read and write for one packet.
struct Pipeline<'a, T> {
    context: &'a mut PacketContext,
    decision: &'a mut Decision,
    packet: &'a Packet,
    arrival: &'a Arrival,
    tables: &'a T,
}

impl<T: Tables> Pipeline<'_, T> {
    /// Makes LLVM reload everything from memory, so that no register carries a value from one stage into the next.
    ///
    /// The BPF verifier can then merge all paths at the end of a stage. Without the barrier it follows every path through one
    /// stage into every path through the next.
    #[inline(always)]
    fn verifier_barrier(&mut self) -> &mut Self {
        black_box(self)
    }

    /// Returns false if the packet has no flow to decide on. The decision is then complete.
    #[inline(always)]
    fn classify(&mut self) -> bool {
        self.decision.restart(&self.packet.key);
        self.context.step = Step::None;
        self.context.input.classify(self.decision, self.packet, self.arrival, self.tables)
    }

    #[inline(always)]
    fn look_up_records(&mut self) {
        let PacketContext { input, records, .. } = self.context;
        let env = Env { tables: self.tables, packet: self.packet, arrival: self.arrival, input };
        records.look_up(&env);
    }

    #[inline(always)]
    fn find_holders(&mut self) {
        let PacketContext { input, records, holders, .. } = self.context;
        let env = Env { tables: self.tables, packet: self.packet, arrival: self.arrival, input };
        holders.find(&env, records);
    }

    #[inline(always)]
    fn select_route(&mut self) {
        let PacketContext { input, records, holders, route, .. } = self.context;
        let env = Env { tables: self.tables, packet: self.packet, arrival: self.arrival, input };
        *route = Facts { env, records, holders }.route();
    }

    #[inline(always)]
    fn choose_step(&mut self) {
        let PacketContext { input, records, holders, route, step } = self.context;
        let env = Env { tables: self.tables, packet: self.packet, arrival: self.arrival, input };
        *step = Facts { env, records, holders }.step(route);
    }

    #[inline(always)]
    fn apply_step(&mut self) {
        Resolution::new(self.context, self.packet, self.arrival, self.tables).apply(self.decision);
    }

    #[inline(always)]
    fn complete_hand_off(&mut self) {
        Resolution::new(self.context, self.packet, self.arrival, self.tables)
            .complete_hand_off(self.decision);
    }

    #[inline(always)]
    fn mark_young_flow(&mut self) {
        young_flows::mark(self.context, self.decision, self.tables);
    }

    #[inline(always)]
    fn note_segment(&mut self) {
        Resolution::new(self.context, self.packet, self.arrival, self.tables).note_segment(self.decision);
    }
}
