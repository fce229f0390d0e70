//! Faults that are planted around the packet decision.

use phalanx_flow::decide::{Action, Began, Decision, Outcome, Tables as _};
use phalanx_flow::packet::{Packet, PacketKind, tcp_flags};
use phalanx_flow::rules::{MAX_HAND_OFFS, PacketContext, decide_into};
use phalanx_flow::{Arrival, FlowEntry, FlowEventKind, Record, Verdict};
use phalanx_forwarder::engine::Engine;

use super::Fault;

/// Bits of [`Arrival::meta`]: the record's backend, the site cursor or update counter, and the flag that metadata is
/// present.
const BACKEND: u64 = 0xffff_ffff << 32;
const SITE_CURSOR: u64 = 15 << 8;
const HAS_META: u64 = 1 << 16;

/// Applies a fault to the hand-off metadata of an incoming packet.
pub(crate) fn corrupt_arrival(fault: Option<Fault>, arrival: &mut Arrival) {
    match fault {
        Some(Fault::HopsNotCounted) => arrival.hops = 0,
        Some(Fault::RecordNotCarried) if arrival.meta & BACKEND != 0 => {
            arrival.meta &= !(BACKEND | SITE_CURSOR)
        }
        Some(Fault::SitesNotAsked) if arrival.meta & BACKEND == 0 => arrival.meta |= SITE_CURSOR | HAS_META,
        _ => {}
    }
}

/// Applies a fault to an incoming packet.
pub(crate) fn corrupt_packet(fault: Option<Fault>, engine: &Engine, packet: &Packet) -> Packet {
    if matches!(fault, Some(Fault::FinNotCompared | Fault::ServersIgnored))
        && let Some(entry) = engine.snapshot(&packet.key).flow.filter(FlowEntry::has_server_fin)
    {
        let short_by = u32::from(fault == Some(Fault::ServersIgnored));
        return Packet { tcp_acknowledgment: entry.sequence().wrapping_sub(short_by), ..*packet };
    }
    Packet { is_rejection: packet.is_rejection && fault != Some(Fault::RejectionIgnored), ..*packet }
}

/// Decides on a packet with `rule`, and applies a fault to the result.
pub(crate) fn decide_with_fault(
    fault: Option<Fault>,
    engine: &Engine,
    packet: &Packet,
    arrival: &Arrival,
    rule: impl FnOnce(&Arrival) -> Decision,
) -> Decision {
    let Some(fault) = fault else { return rule(arrival) };
    let key = &packet.key;
    let own = engine.get(key);
    let (mut context, mut correct) = (PacketContext::NEW, Decision::PASS);
    decide_into(&mut context, &mut correct, packet, arrival, &engine.snapshot(key));
    let to = |backend| Decision { verdict: Verdict::Forward(backend), ..correct };
    let last = Arrival { hops: MAX_HAND_OFFS + 1, ..*arrival };
    let learned = || engine.cached().into_iter().filter(|record| record.key == *key);
    match (fault, context.rule()) {
        (Fault::LastPlacePicks, 3) => {
            to(engine.snapshot(key).hashed_choice(correct.service, correct.slot, Began::Now).backend)
        }
        (Fault::PickedUnasked, 2) if own.is_none() && correct.outcome == Outcome::Asked => rule(&last),
        (Fault::SynTakenAnywhere, 2) if packet.kind == PacketKind::TcpSyn => rule(&last),
        (Fault::SynNotPassedOn, 5) | (Fault::NoReports, 12) => {
            rule(arrival);
            to(correct.entry.backend)
        }
        (Fault::SynSkipsBackup, 5) => match rule(arrival) {
            made if made.action == Action::Insert => {
                Decision { verdict: Verdict::Forward(made.entry.backend), ..made }
            }
            refused => refused,
        },
        (Fault::AnswerNotAwaited, 5 | 6) => {
            let decision = rule(arrival);
            engine.upsert(
                Vec::from_iter(engine.get(key).map(|new| Record { update: new.update.max(1), ..new }))
                    .as_slice(),
            );
            decision
        }
        (Fault::EndedUsedAnywhere, 2) if packet.kind != PacketKind::TcpSyn => {
            let ended = own.filter(|own| !own.state.is_live());
            let backend = ended.and_then(|ended| engine.plan().backend_index(&ended.backend));
            let decision = rule(arrival);
            backend.map_or(decision, to)
        }
        (Fault::NotInherited, _)
            if correct.outcome == Outcome::CacheHit && correct.action == Action::Insert =>
        {
            let used: Vec<Record> = learned().map(|record| Record { idle_ms: 0, ..record }).collect();
            engine.remove_cache(&[*key]);
            engine.upsert_cache(&used);
            Decision { action: Action::UpdateCache, event: None, ..correct }
        }
        (Fault::RecordNotForgotten, _) => {
            let learned: Vec<Record> = learned().collect();
            let decision = rule(arrival);
            engine.upsert_cache(&learned);
            decision
        }
        (Fault::NoSteps, _) => match rule(arrival) {
            step if step.action == Action::NoteReply && packet.tcp_flags() == tcp_flags::ACK => {
                Decision { verdict: Verdict::ToClient, ..step }
            }
            decision => decision,
        },
        (Fault::ServersIgnored, _) => match rule(arrival) {
            withheld if withheld.event == Some(FlowEventKind::Refused) => {
                Decision { verdict: Verdict::ToClient, ..withheld }
            }
            decision => decision,
        },
        _ => rule(arrival),
    }
}
