//! Rule 16, for the segments of a client with source NAT: notes their sequence numbers, and doubts a RST with a wrong one.

use super::apply_rule::Resolution;
use super::record_lookup::Source;
use crate::FlowState;
use crate::decide::{Action, Decision, Tables, Verdict};
use crate::packet::tcp_flags;
use crate::source_nat::{probe_acknowledgment, secret_hash};

impl<T: Tables> Resolution<'_, T> {
    /// Notes the segment in the entry that the decision stores.
    #[inline(always)]
    pub(super) fn note_segment(&self, decision: &mut Decision) {
        let (env, own) = (&self.facts.env, &self.facts.records.own);
        if !decision.has_source {
            return;
        }
        // A SYN that changes no record may still begin a connection, whose SYN-ACK must fit.
        let forwards_syn = env.is_syn() && matches!(decision.verdict, Verdict::Forward(_));
        if forwards_syn && decision.action == Action::Keep && own.source == Source::FlowTable {
            (decision.entry, decision.action) = (own.entry, Action::Update);
        }
        if !matches!(decision.action, Action::Insert | Action::Update) {
            return;
        }
        // Neither a record that a SYN has just created, nor one that came with a hand-off, has a position.
        decision.entry.position = own.entry.position;
        decision.entry.position.note_client(env.packet);
        // The segment may be a stray one, so it sets no block that a reply could have set.
        let opens = env.is_syn() && decision.entry.flow_state() == FlowState::HalfOpen;
        if decision.action == Action::Insert && (opens || !own.is_some()) && env.tables.checks_replies() {
            decision.entry.position.begin_at(env.packet);
        }
    }

    /// Whether the packet is a RST that the server of an open connection would probably ignore (RFC 5961 §3.2), as a
    /// middlebox may send one. The client's answer to a member's probe is not a stray RST.
    #[inline(always)]
    pub(super) fn is_stray_reset(&self) -> bool {
        let (env, records) = (&self.facts.env, self.facts.records);
        let (entry, sequence) = (&records.newest.entry, env.packet.tcp_sequence);
        env.input.service.has_source
            && env.packet.tcp_flags() & tcp_flags::RST != 0
            && matches!(entry.flow_state(), FlowState::Established | FlowState::Closing)
            && records.own.entry.created_at == entry.created_at
            && !records.own.entry.position.is_near(sequence)
            && sequence
                != probe_acknowledgment(secret_hash(
                    env.input.local.seed,
                    env.tables.cookie(),
                    &env.input.key,
                    entry.created_at,
                ))
    }
}
