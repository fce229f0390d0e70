//! Rule 15: decides on a backend's reply to a source address.
//!
//! The reply takes the route of rule 2 to a member whose record is current. It never changes an answered record, because
//! its tuple is easy to guess. The acting owner sees each FIN, RST and ICMP rejection, and notes or reports it.

use core::hint::black_box;

use super::apply_rule::Resolution;
use super::classify_packet::Env;
use super::packet_context::PacketContext;
use super::record_lookup::{Candidate, Source};
use super::select_rule::Step;
use crate::decide::{Action, Arrival, Decision, DropReason, Outcome, ServiceMatch, SourceTables, Verdict};
use crate::key::TCP;
use crate::nat::Side;
use crate::packet::{Fragment, Packet, PacketKind, tcp_flags};
use crate::source_nat::{Claim, OCCUPIED, SourceKey, probe_sequence, secret_hash};
use crate::{BackendIndex, FlowEntry, FlowEventKind, FlowSeed, FlowState, MemberId, MemberSlot, flow_hash};

/// The most data in a SYN that its answer may acknowledge (TCP Fast Open, RFC 7413).
const MAX_SYN_DATA: u32 = 1 << 14;

/// An ACK within this many bytes of a SYN's sequence number belongs to that SYN's connection. One in 4,096 of another
/// connection's does too, and its SYN waits for the client's retransmission.
const MAX_EARLY_DATA: u32 = 1 << 20;

const SYN_ACK: u8 = tcp_flags::SYN | tcp_flags::ACK;

/// Whether the decision has refused a packet that may be a reply to a source address.
#[inline(always)]
pub const fn may_be_reply(packet: &Packet, decision: &Decision) -> bool {
    matches!(decision.verdict, Verdict::Drop(DropReason::NoService))
        && packet.key.protocol == TCP
        && matches!(packet.kind, PacketKind::Tcp { .. } | PacketKind::IcmpError)
        && matches!(packet.fragment, Fragment::Whole)
}

/// Finds the record and the holders for a packet that [may be a reply](may_be_reply). Takes the arguments that the
/// decision was made with. Returns whether [`resolve_reply`] must follow. If not, `decision` is complete.
#[inline(always)]
pub fn gather_reply<T: SourceTables>(
    context: &mut PacketContext,
    claim: &mut Claim,
    decision: &mut Decision,
    packet: &Packet,
    arrival: &Arrival,
    tables: &T,
) -> bool {
    let Some(source) = SourceKey::of_reply(&packet.key, tables.pool_size(&packet.key.destination)) else {
        return false;
    };
    claim.source = source;
    let PacketContext { input, records, holders, .. } = context;
    (records.newest.source, records.backend_unknown) = (Source::None, false);
    if claim.look_up(tables) && has_destination(claim, packet, tables) {
        decision.key = claim.key;
        if answers_probe(claim, packet, input.local.seed, tables) {
            report_probe_answer(&claim.entry, packet, decision);
            return false;
        }
        if admits(&claim.entry, packet) {
            records.newest = Candidate { entry: claim.entry, source: Source::FlowTable, idle_time_ms: 0 };
        } else if claim.entry.awaits_answer()
            && packet.tcp_flags() & (SYN_ACK | tcp_flags::RST) == tcp_flags::ACK
        {
            decision.insert(FlowEntry { token: OCCUPIED, ..claim.entry });
        }
    }
    records.own.source = records.newest.source;
    decision.hash = flow_hash(input.local.seed, &decision.key);
    // A row's number is the low bits of its flows' hashes.
    input.hash = claim.source.row.into();
    holders.find(&Env { tables, packet, arrival, input }, records);
    // Half-open records do not move with their row, so the holders may not know of this one.
    if claim.entry.flow_state() == FlowState::HalfOpen && !holders.is_holder && arrival.hops == 0 {
        (records.newest.source, records.own.source) = (Source::None, Source::None);
    }
    true
}

/// Whether the reply is sent to the flow's source. It is not if the service's pool has changed.
#[inline(always)]
fn has_destination<T: SourceTables>(claim: &Claim, packet: &Packet, tables: &T) -> bool {
    let ServiceMatch::Service(service) = tables.service(&claim.key) else { return false };
    let source = tables.source_pool(service.index).source(claim.source.row, claim.source.number);
    source == Some(Side::Destination.of(&packet.key))
}

/// Whether the reply is a SYN-ACK or RST that acknowledges a member's probe. The server has no socket for the record's
/// connection then, because a socket answers a SYN with a bare ACK (RFC 5961 §4.2).
#[inline(always)]
fn answers_probe<T: SourceTables>(claim: &Claim, packet: &Packet, seed: FlowSeed, tables: &T) -> bool {
    let flags = packet.tcp_flags();
    flags & tcp_flags::ACK != 0
        && flags & (tcp_flags::SYN | tcp_flags::RST) != 0
        && packet.tcp_acknowledgment.wrapping_sub(1)
            == probe_sequence(secret_hash(seed, tables.cookie(), &claim.key, claim.entry.created_at))
}

/// Keeps the answer from the client, and resets the socket that the probe has opened, if any.
#[inline(always)]
const fn report_probe_answer(entry: &FlowEntry, packet: &Packet, decision: &mut Decision) {
    decision.entry = *entry;
    decision.event = Some(FlowEventKind::ServerGone);
    let has_opened = packet.tcp_flags() & tcp_flags::SYN != 0;
    let verdict = if has_opened { Verdict::Reset(BackendIndex::NONE) } else { Verdict::Withhold };
    decision.end(verdict, Outcome::NatReply);
}

/// Whether the reply can belong to the record's connection. An unanswered record takes only the answer to its own SYN,
/// and ICMP errors, which quote a packet that has just been forwarded.
#[inline(always)]
const fn admits(entry: &FlowEntry, packet: &Packet) -> bool {
    let flags = packet.tcp_flags();
    if !entry.awaits_answer() || matches!(packet.kind, PacketKind::IcmpError) {
        return entry.flow_state().is_live() || flags & tcp_flags::SYN == 0;
    }
    let acknowledged = packet.tcp_acknowledgment.wrapping_sub(entry.sequence()).wrapping_sub(1);
    flags & tcp_flags::ACK != 0
        && flags & (tcp_flags::SYN | tcp_flags::RST) != 0
        && acknowledged <= MAX_SYN_DATA
}

/// Whether the reply refuses the entry's SYN: a RST that acknowledges it, or an ICMP error that quotes it. The RST for a
/// SYN with data acknowledges the data too (RFC 9293 §3.10.7.1), so it does not count, and passes to the client.
#[inline(always)]
const fn is_refusal(entry: &FlowEntry, packet: &Packet) -> bool {
    if !entry.has_syn_sequence() {
        return false;
    }
    if packet.is_rejection {
        return packet.tcp_sequence == entry.sequence();
    }
    packet.tcp_flags() & (SYN_ACK | tcp_flags::RST) == tcp_flags::ACK | tcp_flags::RST
        && packet.tcp_acknowledgment == entry.sequence().wrapping_add(1)
}

/// Whether the reply may end the connection or refuse it, so that the acting owner must see it.
#[inline(always)]
const fn may_end_connection(packet: &Packet) -> bool {
    packet.is_rejection || packet.tcp_flags() & (tcp_flags::FIN | tcp_flags::RST) != 0
}

/// Whether [`gather_reply`] has found that this member's unanswered SYN has met a socket.
#[inline(always)]
const fn meets_socket(decision: &Decision) -> bool {
    matches!(decision.action, Action::Insert) && decision.entry.has_syn_sequence()
}

/// Completes the decision on a reply. Takes the arguments that [`gather_reply`] was called with.
#[inline(always)]
pub fn resolve_reply<T: SourceTables>(
    context: &mut PacketContext,
    decision: &mut Decision,
    packet: &Packet,
    arrival: &Arrival,
    tables: &T,
) {
    context.step = Step::None;
    context.route = Resolution::new(context, packet, arrival, tables).facts.route();
    // If the socket is that of this very SYN, other members have completed the handshake. This one then abstains, so that
    // no member resets the server or repeats the SYN.
    if meets_socket(decision)
        && packet.tcp_acknowledgment.wrapping_sub(decision.entry.sequence()) <= MAX_EARLY_DATA
    {
        context.route.has_authority = false;
    }
    // The barriers let the verifier merge the paths through each step.
    Resolution::new(black_box(&*context), packet, arrival, tables).observe_reply(decision);
    if black_box(&*decision).verdict != Verdict::Withhold {
        Resolution::new(black_box(&*context), packet, arrival, tables).apply_to_reply(decision);
    }
}

impl<T: SourceTables> Resolution<'_, T> {
    /// At the acting owner, notes or reports what the reply says about the server's socket.
    #[inline(always)]
    fn observe_reply(&self, decision: &mut Decision) {
        let (env, newest) = (&self.facts.env, &self.facts.records.newest);
        if !env.tables.follows_servers() || !self.facts.is_acting_owner() {
            return;
        }
        if !newest.is_some() {
            if meets_socket(decision) && self.route.has_authority {
                decision.event = Some(FlowEventKind::Occupied);
            }
            return;
        }
        if !may_end_connection(env.packet) {
            return;
        }
        decision.entry = newest.entry;
        if is_refusal(&newest.entry, env.packet) {
            decision.event = Some(FlowEventKind::Refused);
            decision.end(Verdict::Withhold, Outcome::NatReply);
        } else if env.packet.is_rejection
            || newest.awaits_answer()
            || newest.entry.flow_state() == FlowState::Reset
        {
            // An ICMP error ends no open connection (RFC 5927 §5.2), and the other records have none.
        } else if env.packet.tcp_flags() & tcp_flags::RST != 0 {
            decision.entry.set_sequence(env.packet.tcp_sequence);
            decision.event = Some(FlowEventKind::ServerReset);
        } else {
            decision.entry.note_server_fin(env.packet);
            decision.action = Action::NoteServerFin;
        }
    }

    #[inline(always)]
    fn apply_to_reply(&self, decision: &mut Decision) {
        let (env, holders, newest) = (&self.facts.env, self.facts.holders, &self.facts.records.newest);
        // Both holders must see the answer, because either may have to go on alone.
        let is_answer = newest.is_some()
            && env.packet.tcp_flags() & (SYN_ACK | tcp_flags::RST) == SYN_ACK
            && newest.entry.flow_state() == FlowState::HalfOpen;
        if is_answer && (newest.awaits_answer() || newest.entry.has_syn_sequence()) {
            decision.insert(FlowEntry { update: 1, token: 0, requester: MemberId(0), ..newest.entry });
        }
        // The hand-off does not carry the client's tuple, so it names the last member that could translate the reply.
        let fallback = match env.arrival.bypassed {
            Some(id) if env.arrival.known => env.tables.slot_of(id),
            _ => MemberSlot::NONE,
        };
        let is_for_owner = env.tables.follows_servers() && !self.facts.is_acting_owner();
        // An acting owner that did not know the answer may have sent the SYN again from another source.
        let is_outdated = is_answer
            && is_for_owner
            && !holders.in_handover
            && holders.acting != fallback
            && holders.acting.is_some()
            && holders.has_answered(env, holders.acting);
        if is_outdated {
            return decision.refuse(DropReason::NoService);
        }
        let goes_on = is_answer || is_for_owner && may_end_connection(env.packet);
        let is_current = holders.is_holder && self.route.has_authority && !newest.is_stale() && !goes_on;
        let is_last = !self.route.next.is_some() || env.is_local(fallback);
        if newest.is_some() && (is_current || is_last) {
            return decision.end(Verdict::ToClient, Outcome::NatReply);
        }
        let to = if is_last { fallback } else { self.route.next.to };
        if !to.is_some() || env.is_local(to) || env.arrival.hops > super::MAX_HAND_OFFS {
            if !self.route.has_authority {
                return decision.refuse(DropReason::NoService);
            }
            return self.end_unknown(decision, DropReason::NoService);
        }
        let outcome =
            if holders.is_holder && !newest.is_some() { Outcome::Asked } else { Outcome::HandedOff };
        self.hand_off(decision, to, outcome);
        self.complete_hand_off(decision);
        if let Verdict::HandOff(hand_off) = &mut decision.verdict
            && !newest.is_some()
        {
            (hand_off.bypassed, hand_off.known) = (fallback, fallback.is_some());
        }
    }
}
