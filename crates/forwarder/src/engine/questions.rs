//! How many packets of flows that nobody here knows go to other members, which may know them.
//!
//! Such a packet crosses three members before it is forwarded, and costs four times what any other does. A flood of packets of flows that do
//! not exist must not take that from the connections that do. So beyond a number a second a member decides as if it could ask nobody:
//! a datagram begins a flow, and a segment goes by the service's table of backends. Only while rows change hands, or at other sites, may others
//! know of a segment's connection what this member was not told; then it is dropped, and the client sends it again.

use phalanx_flow::decide::{DropReason, Outcome};
use phalanx_flow::packet::{Packet, PacketKind};
use phalanx_flow::rules::PacketContext;
use phalanx_flow::{Arrival, Decision, Verdict, decide_into};

use super::ruling::View;

/// What costs a thread a tenth of its time.
pub(super) const QUESTIONS_PER_SECOND: u32 = 16_384;

/// Whether a packet goes to somebody else only because its flow may be known there.
#[inline]
pub(super) fn is_question(decision: &Decision) -> bool {
    // With a record comes its backend's name.
    matches!((decision.outcome, decision.verdict), (Outcome::Asked, Verdict::HandOff(to)) if to.meta >> 32 == 0)
}

/// Decides without asking.
#[cold]
pub(super) fn answer(
    context: &mut PacketContext,
    decision: &mut Decision,
    packet: &Packet,
    arrival: &Arrival,
    view: &View<'_, '_>,
) {
    let plan = &view.plan().plan;
    if matches!(packet.kind, PacketKind::Tcp { .. }) && (plan.previous.is_some() || plan.site != 0) {
        decision.verdict = Verdict::Drop(DropReason::NotJoined);
        decision.outcome = Outcome::Dropped;
        return;
    }
    view.alone.set(true);
    decide_into(context, decision, packet, arrival, view);
}
