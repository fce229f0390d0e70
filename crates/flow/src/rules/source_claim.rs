//! Rule 14: keeps two connections with source NAT from using the same source on one backend.
//!
//! A *source* is the address and port that replace the client's. It follows from the flow's row and a small *source
//! number*. The member that creates a record for a SYN chooses a free number. A member that stores an existing record
//! *claims* that record's source: it enters the flow in its source index, which leads from a reply to the flow, unless
//! another flow has precedence. docs/contributing/design/source-nat.md has the design.

use super::apply_rule::Resolution;
use super::packet_context::PacketContext;
use super::record_lookup::Source;
use super::select_rule::Step;
use crate::decide::{Action, Arrival, Decision, DropReason, SourceTables, Verdict};
use crate::packet::{Packet, PacketKind};
use crate::source_nat::{Claim, MAX_POOL_SIZE, OCCUPIED, Precedence, SourceKey, number_of};
use crate::{FlowEntry, FlowState};

/// Whether [`claim_source`] must complete this decision before it is recorded: the service has source NAT, and the
/// decision stores a record or forwards a SYN.
#[inline(always)]
pub const fn needs_claim(packet: &Packet, decision: &Decision) -> bool {
    let forwards_syn =
        matches!(packet.kind, PacketKind::TcpSyn) && matches!(decision.verdict, Verdict::Forward(_));
    decision.has_source && (matches!(decision.action, Action::Insert) || forwards_syn)
}

/// Completes a decision that [needs a claim](needs_claim). Takes the arguments that it was made with. Returns whether the
/// caller must write the flow's key to the source index, under `claim.source`.
#[inline(always)]
pub fn claim_source<T: SourceTables>(
    context: &PacketContext,
    claim: &mut Claim,
    decision: &mut Decision,
    packet: &Packet,
    arrival: &Arrival,
    tables: &T,
) -> bool {
    let resolution = Resolution::new(context, packet, arrival, tables);
    let (env, newest) = (&resolution.facts.env, &context.records.newest);
    if decision.action != Action::Insert {
        // A SYN that stores nothing matters only if its replicated record has arrived first. That record lacks the
        // SYN's sequence number, so it is stored again with the number.
        if context.step != Step::TakeOver || newest.source != Source::FlowTable || !newest.awaits_answer() {
            return false;
        }
        decision.insert(newest.entry);
    }
    // A connection from before the service changed to source NAT has no source.
    let Some(backend) = tables.snat_backend(decision.entry.backend) else { return false };
    // A connection cannot outlive its record, so both holders must have room for it. A reused tuple has its room already.
    let own = &context.records.own;
    let has_room = own.source == Source::FlowTable && own.entry.flow_state() != FlowState::HalfOpen;
    if env.is_syn() && !has_room && !tables.take_room(&decision.key) {
        drop_syn(decision, DropReason::NoRoom);
        return false;
    }
    claim.source = SourceKey::new(backend, env.row_number(0) as u16, decision.source);
    if context.step == Step::Begin {
        if !allocate(context, claim, decision, tables) {
            drop_syn(decision, DropReason::NoBackend);
            return false;
        }
        resolution.complete_hand_off(decision);
    } else if claim.look_up(tables) {
        if claim.key == decision.key {
            // This flow has the source already. If the backend's SYN-ACK has overtaken a retransmitted SYN, the record
            // must stay answered.
            decision.entry.update = decision.entry.update.max(u32::from(!claim.entry.awaits_answer()));
        } else if keeps_source(&claim.entry, &decision.entry, env.is_syn()) {
            if env.is_syn() {
                drop_syn(decision, DropReason::NotJoined);
            }
            return false;
        }
    }
    // The record keeps the SYN's sequence number, to recognize the backend's reply. The record of a reused tuple counts
    // as answered from the start, but needs the number too, because the backend may refuse the SYN.
    let begins_handshake = context.step == Step::Begin && decision.entry.flow_state() == FlowState::HalfOpen;
    if env.is_syn() && (decision.entry.awaits_answer() || begins_handshake) {
        decision.entry.set_sequence(packet.tcp_sequence);
    }
    // The claim may have replaced the entry, or made it half-open.
    resolution.note_segment(decision);
    true
}

/// Whether `holder`, the record that has a source now, keeps it against `rival`, another flow's record with the same
/// source.
///
/// A SYN always takes the source from a reset record. The acting owner has given that source to the SYN, so it must
/// have removed its own copy of the reset record a moment earlier.
#[inline(always)]
fn keeps_source(holder: &FlowEntry, rival: &FlowEntry, is_syn: bool) -> bool {
    let is_displaced = is_syn && holder.flow_state() == FlowState::Reset;
    !is_displaced && Precedence::of_entry(holder) >= Precedence::of_entry(rival)
}

/// Drops the SYN, and records nothing.
#[inline(always)]
pub const fn drop_syn(decision: &mut Decision, reason: DropReason) {
    decision.action = Action::Keep;
    decision.event = None;
    decision.refuse(reason);
}

/// Chooses the source number of the record that a SYN has created. Returns false if all are taken.
///
/// A client that reuses its tuple keeps its source, and so meets its own socket at the backend, as it would without NAT.
/// A retransmitted SYN keeps it too, because the answer to the first may be on its way, unless the source is
/// [occupied](OCCUPIED).
#[inline(always)]
fn allocate<T: SourceTables>(
    context: &PacketContext,
    claim: &mut Claim,
    decision: &mut Decision,
    tables: &T,
) -> bool {
    let newest = &context.records.newest;
    let size = tables.source_pool(decision.service).size;
    let held = number_of(newest.entry.created_at);
    claim.source.number = held;
    let holds = newest.is_some()
        && newest.entry.backend == decision.entry.backend
        && (1..size).contains(&held)
        && claim.look_up(tables)
        && claim.key == decision.key;
    if holds && !newest.awaits_answer() {
        decision.entry.update = decision.entry.update.max(1);
    } else {
        (decision.entry.state, decision.entry.update) = (FlowState::HalfOpen as u8, 0);
        let first = if holds {
            held.wrapping_add(u8::from(claim.entry.token == OCCUPIED))
        } else {
            (decision.hash >> 40) as u8
        };
        if !find_free(claim, decision, first, size, tables) {
            return false;
        }
    }
    decision.source = claim.source.number;
    decision.entry.created_at |= u64::from(claim.source.number);
    true
}

/// Sets the claim's source number to the first one from `first` on that no other flow has, and returns false if there
/// is none. `size` is the pool's size, a power of two. The search wraps around, and skips 0, which means no source.
#[inline(always)]
fn find_free<T: SourceTables>(
    claim: &mut Claim,
    decision: &Decision,
    first: u8,
    size: u8,
    tables: &T,
) -> bool {
    for step in 0..MAX_POOL_SIZE {
        claim.source.number = first.wrapping_add(step) & size.wrapping_sub(1);
        if step < size && claim.source.number != 0 && (!claim.look_up(tables) || claim.key == decision.key) {
            return true;
        }
    }
    false
}

impl Claim {
    /// Finds the flow that has the source. An entry of the source index counts only if the flow's record agrees with it.
    #[inline(always)]
    pub(super) fn look_up<T: SourceTables>(&mut self, tables: &T) -> bool {
        tables.read_claim(self) && self.source.is_of(&self.entry, tables)
    }
}

impl SourceKey {
    /// Whether the record has this source's number and backend.
    #[inline(always)]
    pub(crate) fn is_of<T: SourceTables>(&self, entry: &FlowEntry, tables: &T) -> bool {
        number_of(entry.created_at) == self.number && tables.snat_backend(entry.backend) == Some(self.backend)
    }
}
