//! Rule 15: finds the client of a backend's reply with source NAT.
//!
//! The backend replies to a *source*: the address and port that replaced the client's. Any member may receive that
//! reply, but only the flow's record names the client. The source identifies the flow's row, so the reply is handed off
//! as in rule 2 until it reaches a holder whose record is up to date.
//!
//! A record is *answered* once the backend has sent its SYN-ACK. A reply's tuple is easy to forge, so no reply ends or
//! refreshes an answered record by itself. Each FIN, RST and ICMP rejection passes the acting owner, which stores a
//! FIN's sequence number, and reports refusals and RSTs to its daemon.
//!
//! A reply passes only if its sequence numbers [fit](crate::position) the record (rule 16).
//!
//! A *probe* is a SYN that the daemon sends from the source, to learn whether the server still has the connection.
//! docs/contributing/design/source-nat.md has the design.

use core::hint::black_box;

use super::apply_rule::Resolution;
use super::classify_packet::Env;
use super::packet_context::PacketContext;
use super::record_lookup::{Candidate, Source};
use super::record_timestamp::to_wire;
use super::select_rule::Step;
use crate::decide::{Action, Arrival, Decision, DropReason, Outcome, ServiceMatch, SourceTables, Verdict};
use crate::key::TCP;
use crate::nat::Side;
use crate::packet::{Fragment, Packet, PacketKind, tcp_flags};
use crate::position::Pacing;
use crate::source_nat::{Claim, HARMLESS_PROBE, OCCUPIED, SourceKey, probe_sequence, secret_hash};
use crate::{
    BackendIndex, FlowEntry, FlowEventKind, FlowKey, FlowSeed, FlowState, MemberId, MemberSlot, flow_hash,
};

/// The most data in a SYN that its answer may acknowledge (TCP Fast Open, RFC 7413).
const MAX_SYN_DATA: u32 = 1 << 14;

/// An ACK that acknowledges at most this many bytes after a SYN is taken to belong to that SYN's connection. One in
/// 4,096 ACKs of other connections matches by chance. The SYN is then not retried until the client retransmits it.
const MAX_EARLY_DATA: u32 = 1 << 20;

const SYN_ACK: u8 = tcp_flags::SYN | tcp_flags::ACK;

/// Whether the packet may be a reply to a source: a TCP segment, or an ICMP error about one, that the
/// decision has dropped because no service has its destination.
#[inline(always)]
pub const fn may_be_reply(packet: &Packet, decision: &Decision) -> bool {
    matches!(decision.verdict, Verdict::Drop(DropReason::NoService))
        && packet.key.protocol == TCP
        && matches!(packet.kind, PacketKind::Tcp { .. } | PacketKind::IcmpError)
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
    if !matches!(packet.fragment, Fragment::Whole) {
        decision.refuse(DropReason::FragmentedReply);
        return false;
    }
    claim.source = source;
    let PacketContext { input, records, holders, .. } = context;
    (records.newest.source, records.backend_unknown) = (Source::None, false);
    // The source index leads to the flow's record, if this member has one.
    if claim.look_up(tables) && has_destination(&claim.source, &claim.key, packet, tables) {
        decision.key = claim.key;
        if answers_probe(claim, packet, input.local.seed, tables) {
            report_probe_answer(&claim.entry, packet, decision);
            return false;
        }
        if admits(&claim.entry, packet) {
            // A member earlier on the path has found that the reply fits this very connection.
            let is_checked =
                input.meta_in.backend != 0 && input.meta_in.created_at == to_wire(claim.entry.created_at);
            if is_checked || !tables.checks_replies() || claim.entry.position.fits(packet, input.local.now_ms)
            {
                records.newest = Candidate { entry: claim.entry, source: Source::FlowTable, idle_time_ms: 0 };
            } else {
                decision.entry = claim.entry;
                decision.event = Some(FlowEventKind::Misfit);
            }
        } else if claim.entry.awaits_answer()
            && packet.tcp_flags() & (SYN_ACK | tcp_flags::RST) == tcp_flags::ACK
        {
            // A bare ACK in reply to a SYN shows that the backend already has a socket for this source. The mark makes
            // the next SYN use another source.
            decision.insert(FlowEntry { token: OCCUPIED, ..claim.entry });
        }
    }
    // The barrier lets the verifier merge the paths through the check.
    black_box(&mut *decision);
    records.own.source = records.newest.source;
    decision.hash = flow_hash(input.local.seed, &decision.key);
    // A row's number is the low bits of its flows' hashes.
    input.hash = claim.source.row.into();
    holders.find(&Env { tables, packet, arrival, input }, records);
    // Half-open records are not transferred when a row gets new holders, so the holders may not know of this one. A
    // member that is no holder therefore ignores its own when the reply comes directly from the backend.
    if claim.entry.flow_state() == FlowState::HalfOpen && !holders.is_holder && arrival.hops == 0 {
        (records.newest.source, records.own.source) = (Source::None, Source::None);
    }
    true
}

/// Whether the reply's destination is the `source` of the flow `key`. The two differ if the service's source prefix
/// has changed.
#[inline(always)]
pub(crate) fn has_destination<T: SourceTables>(
    source: &SourceKey,
    key: &FlowKey,
    packet: &Packet,
    tables: &T,
) -> bool {
    let ServiceMatch::Service(service) = tables.service(key) else { return false };
    tables.source_pool(service.index).source(source.row, source.number)
        == Some(Side::Destination.of(&packet.key))
}

/// Whether the reply is a SYN-ACK or RST that acknowledges a member's probe. The server has no socket for the record's
/// connection then, because a socket answers a SYN with a bare ACK (RFC 5961 §4.2).
#[inline(always)]
fn answers_probe<T: SourceTables>(claim: &Claim, packet: &Packet, seed: FlowSeed, tables: &T) -> bool {
    let flags = packet.tcp_flags();
    flags & tcp_flags::ACK != 0
        && flags & (tcp_flags::SYN | tcp_flags::RST) != 0
        && packet.tcp_acknowledgment.wrapping_sub(1) | HARMLESS_PROBE
            == probe_sequence(secret_hash(seed, tables.cookie(), &claim.key, claim.entry.created_at))
                | HARMLESS_PROBE
}

/// Reports to the daemon that the server no longer has the connection, and does not pass the probe's answer to the
/// client. A SYN-ACK gets a RST, to close the socket that the probe has opened.
#[inline(always)]
const fn report_probe_answer(entry: &FlowEntry, packet: &Packet, decision: &mut Decision) {
    decision.entry = *entry;
    decision.entry.set_sequence(packet.tcp_acknowledgment.wrapping_sub(1));
    decision.event = Some(FlowEventKind::ServerGone);
    let has_opened = packet.tcp_flags() & tcp_flags::SYN != 0;
    let verdict = if has_opened { Verdict::Reset(BackendIndex::NONE) } else { Verdict::Withhold };
    decision.end(verdict, Outcome::NatReply);
}

/// Whether the reply can belong to the record's connection. An unanswered record accepts only a SYN-ACK or RST that
/// acknowledges its own SYN, and ICMP errors, which quote a packet that has just been forwarded. Any other record
/// accepts every reply, except that a reset one accepts no SYN-ACK.
#[inline(always)]
const fn admits(entry: &FlowEntry, packet: &Packet) -> bool {
    let flags = packet.tcp_flags();
    if !entry.awaits_answer() || matches!(packet.kind, PacketKind::IcmpError) {
        // A closing record passes a SYN-ACK: a server with a full accept queue repeats it, also after the client's FIN.
        return !matches!(entry.flow_state(), FlowState::Reset) || flags & tcp_flags::SYN == 0;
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

/// Whether the reply is a bare ACK, as a living socket answers a probe, and its record is dormant.
#[inline(always)]
const fn shows_living_socket(entry: &FlowEntry, packet: &Packet) -> bool {
    entry.is_dormant()
        && packet.tcp_flags() & (SYN_ACK | tcp_flags::FIN | tcp_flags::RST) == tcp_flags::ACK
        && packet.payload_length == 0
}

/// Whether [`gather_reply`] has found that the backend replied to this member's SYN with a bare ACK, and so already has
/// a socket for the source.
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
    // If the backend's socket belongs to this very SYN, the handshake has completed through other members. This member
    // then acts as if it had no lease, so that no member resets the server or repeats the SYN.
    if meets_socket(decision)
        && packet.tcp_acknowledgment.wrapping_sub(decision.entry.sequence()) <= MAX_EARLY_DATA
    {
        context.route.has_authority = false;
    }
    // Nor may any member reset a server whose reply does not fit, because this member may be the one that is behind.
    if decision.event == Some(FlowEventKind::Misfit) {
        context.route.has_authority = false;
    }
    // The barriers let the verifier merge the paths through each step.
    Resolution::new(black_box(&*context), packet, arrival, tables).observe_reply(decision);
    if black_box(&*decision).verdict != Verdict::Withhold {
        Resolution::new(black_box(&*context), packet, arrival, tables).apply_to_reply(decision);
    }
}

impl<T: SourceTables> Resolution<'_, T> {
    /// Lets the acting owner learn from the reply what has happened to the server's socket. Other members only
    /// report a [living socket](shows_living_socket).
    ///
    /// Three cases raise an event for the daemon: the source is occupied by another socket, the server refuses the SYN,
    /// or it sends a RST. A refusal is also withheld from the client, so that the daemon can try another backend. A FIN
    /// raises no event. The record only stores the number with which the client will acknowledge it.
    #[inline(always)]
    fn observe_reply(&self, decision: &mut Decision) {
        let (env, newest) = (&self.facts.env, &self.facts.records.newest);
        if newest.is_some() && shows_living_socket(&newest.entry, env.packet) {
            decision.entry = newest.entry;
            decision.event = Some(FlowEventKind::ServerAlive);
        }
        if !self.facts.is_acting_owner() {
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
            // Nothing to do: an ICMP error must not end an open connection (RFC 5927 §5.2), and an unanswered or reset
            // record has no open connection to end.
        } else if env.packet.tcp_flags() & tcp_flags::RST != 0 {
            decision.entry.set_sequence(env.packet.tcp_sequence);
            decision.event = Some(FlowEventKind::ServerReset);
        } else {
            decision.entry.note_server_fin(env.packet);
            decision.action = Action::NoteReply;
        }
    }

    /// Sends the reply to the client or hands it off. If no member has its record, drops it or resets the server. A
    /// SYN-ACK also marks this member's half-open record as answered.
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
        // A hand-off cannot carry the client's tuple. It names the last member on the path that had the record instead,
        // so that the reply can return there if no later member has one.
        let fallback = match env.arrival.bypassed {
            Some(id) if env.arrival.known => env.tables.slot_of(id),
            _ => MemberSlot::NONE,
        };
        let is_for_owner = !self.facts.is_acting_owner();
        // The SYN-ACK has passed the acting owner, which had no record for it. That owner may have repeated the SYN
        // from another source, so the client must not get this SYN-ACK.
        let is_outdated = is_answer
            && is_for_owner
            && !holders.in_handover
            && holders.acting != fallback
            && holders.acting.is_some()
            && holders.has_answered(env, holders.acting);
        if is_outdated {
            return decision.refuse(DropReason::NoService);
        }
        // Even an up-to-date holder hands off a reply that the other holder or the acting owner must see.
        let is_last = !self.route.next.is_some() || env.is_local(fallback);
        let is_step = self.note_reply(decision, is_last);
        let goes_on = is_answer || is_step || is_for_owner && may_end_connection(env.packet);
        let is_current = holders.is_holder && self.route.has_authority && !newest.is_stale() && !goes_on;
        if newest.is_some() && (is_current || is_last) {
            return decision.end(Verdict::ToClient, Outcome::NatReply);
        }
        let to = if is_last { fallback } else { self.route.next.to };
        let is_misfit = decision.event == Some(FlowEventKind::Misfit);
        if !to.is_some() || env.is_local(to) || env.arrival.hops > super::MAX_HAND_OFFS {
            if is_misfit {
                return decision.refuse(DropReason::ForeignReply);
            }
            if !self.route.has_authority {
                return decision.refuse(DropReason::NoService);
            }
            return self.end_unknown(decision, DropReason::NoService);
        }
        // Only the last living member on the path has the client probed.
        if is_misfit && env.is_alive(to) {
            decision.event = None;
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

    /// Rule 16: notes the numbers of a reply that fits. Returns whether it is a *step*, which must pass the other holder.
    #[inline(always)]
    fn note_reply(&self, decision: &mut Decision, is_last: bool) -> bool {
        let (env, newest) = (&self.facts.env, &self.facts.records.newest);
        let has_numbers = env.packet.tcp_flags() & (tcp_flags::ACK | tcp_flags::RST) == tcp_flags::ACK;
        if !newest.is_some() || !has_numbers || !env.tables.checks_replies() {
            return false;
        }
        if decision.action == Action::Keep {
            (decision.entry, decision.action) = (newest.entry, Action::NoteReply);
        }
        // If no member before the last one has found that the reply fits, the other holder is behind, and no step reaches it.
        let is_checked = env.input.meta_in.backend != 0;
        let pacing =
            decision.entry.position.note_reply(env.packet, env.input.local.now_ms, is_last && is_checked);
        if pacing == Pacing::Report || pacing == Pacing::Step && is_last && !is_checked {
            decision.event = Some(FlowEventKind::StepSkipped);
        }
        pacing == Pacing::Step
    }
}
