//! Marks the TCP connections that their owner keeps to itself until they are `replicate_after` old.
//!
//! This is no rule: it never changes a verdict, only where a record is stored and whether the daemon hears of it.
//!
//! ```text
//!   half-open ── ACK ──► young ── FIN or RST ──► young and ended ── evicted or expired ──► gone
//!                          │                           │
//!                          │ the daemon releases it    │ a packet after `replicate_after`, or a release
//!                          ▼                           ▼
//!                        in the flow table, and replicated like any flow
//! ```
//! A young flow stays in the half-open table, so it costs no insertion, removal or replication. It is always on the
//! backend that another member would guess for it.

use super::packet_context::PacketContext;
use crate::decide::{Action, Began, Decision, Tables, Verdict};
use crate::entry::{FlowFlags, FlowState, TIMESTAMP_MS_BITS};
use crate::{FlowEventKind, Handshake, key};

/// Sets or clears [`FlowFlags::YOUNG`] in the entry that the decision updates.
#[inline(always)]
pub(super) fn mark<T: Tables>(context: &PacketContext, decision: &mut Decision, tables: &T) {
    if decision.action != Action::Update || matches!(decision.verdict, Verdict::HandOff(_)) {
        return;
    }
    let has_changed = matches!(decision.event, Some(FlowEventKind::Changed));
    let entry = &decision.entry;
    let is_established = entry.flow_state() == FlowState::Established;

    if entry.is_young() {
        // The daemon's timer releases an established flow, because its client may never send again. But data after a
        // FIN establishes a flow again, possibly after that timer has found it ended, so such a flow is released here.
        let is_due = if is_established { has_changed } else { !is_within_youth(context, decision, tables) };
        if is_due {
            decision.entry.flags = entry.flags.with(FlowFlags::YOUNG, false);
            decision.event = Some(FlowEventKind::Released);
        }
    } else if has_changed
        && is_established
        && Handshake::of(FlowState::Established, entry.update, false) == Handshake::JustCompleted
        && is_within_youth(context, decision, tables)
        && needs_no_backup(context, decision, tables)
    {
        decision.entry.flags = FlowFlags(FlowFlags::YOUNG);
    }
}

/// Whether the flow is younger than `replicate_after`, and the daemon is running, so that it can release the flow.
#[inline(always)]
fn is_within_youth<T: Tables>(context: &PacketContext, decision: &Decision, tables: &T) -> bool {
    // A creation time in the future wraps to a large age.
    let age_ms = (tables.timestamp() >> TIMESTAMP_MS_BITS)
        .wrapping_sub(decision.entry.created_at >> TIMESTAMP_MS_BITS);
    context.input.local.leased && age_ms < u64::from(tables.replicate_after_ms())
}

/// Whether this member owns the TCP connection, and rule 4 would find its backend again if this member were lost.
#[inline(always)]
fn needs_no_backup<T: Tables>(context: &PacketContext, decision: &Decision, tables: &T) -> bool {
    let input = &context.input;
    if input.key.protocol != key::TCP
        || input.service.replicate_syn
        || input.service.has_source
        || decision.entry.flags != FlowFlags(0)
        || context.holders.row.owner() != input.local.slot
    {
        return false;
    }
    // A peer may guess by the current slot table or by the earlier one, so both must give this backend.
    let current = tables.hashed_choice(input.service.index, input.slot, Began::Now);
    !current.remapped
        && current.backend == decision.entry.backend
        && tables.hashed_choice(input.service.index, input.slot, Began::Earlier).backend == current.backend
}
