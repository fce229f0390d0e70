//! The full decision, as two programs.

use core::hint::black_box;

use phalanx_flow::decide::{Action, Decision, DropReason, Outcome};
use phalanx_flow::rules::{gather, may_be_reply, needs_claim, resolve};
use phalanx_flow::{Verdict, syn_flood};

use super::{count, counters, drop, header, shared_vip, tail_call, work};
use crate::abi::{CpuCounters, HAS_NAT_REPLIES, HAS_SOURCE_POOLS, Header, drops, punt, stage};
use crate::decision_tables::{View, coarse_ms};
use crate::hook::Hook;
use crate::lookup_results::{FoundIn, Lookups};
use crate::maps::Work;
use crate::syn_flood_guard::Guard;

/// Runs the first half of the decision.
#[inline(always)]
pub(super) fn gather_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let Some(header) = header(work.plan) else { return H::DROP };
    work.lookups = Lookups::new();
    work.now_ms = coarse_ms(counters);
    let view = View::<false>::new(header, work.plan, work.now_ms, [0; 5], &work.lookups);
    if gather(&mut work.context, &mut work.decision, &work.packet, &work.arrival, &view) {
        return tail_call(ctx, counters, stage::RESOLVE);
    }
    if header.flags & HAS_NAT_REPLIES != 0 && work.arrival.hops == 0 {
        if matches!(work.decision.verdict, Verdict::Pass) {
            work.is_foreign = 1;
            return tail_call(ctx, counters, stage::NAT_REPLY);
        }
        if shared_vip::keeps_refused(work) {
            count(counters, Outcome::Passed);
            return H::PASS;
        }
    }
    if header.flags & HAS_SOURCE_POOLS != 0 && may_be_reply(&work.packet, &work.decision) {
        return tail_call(ctx, counters, stage::GATHER_REPLY);
    }
    finish(ctx, counters, work)
}

/// Runs the second half, with the forwarding plan and the clock reading of the first.
#[inline(always)]
pub(super) fn resolve_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let Some(header) = header(work.plan) else { return H::DROP };
    let view = View::<false>::new(header, work.plan, work.now_ms, [0; 5], &work.lookups);
    resolve(&mut work.context, &mut work.decision, &work.packet, &work.arrival, &view);
    // The barrier lets the verifier merge the paths through the decision.
    let work = black_box(work);
    if syn_flood::creates_record(&work.packet, &work.decision) {
        guard_syn(header, work);
    }
    if needs_claim(&work.packet, &work.decision) {
        return tail_call(ctx, counters, stage::CLAIM);
    }
    finish(ctx, counters, work)
}

/// Applies the SYN flood guard to a SYN that the fast path left to the full decision, usually because it was handed off.
#[inline(always)]
fn guard_syn(header: &'static Header, work: &mut Work) {
    let Some(mut guard) = Guard::of_this_cpu() else { return };
    guard.count(work.now_ms);
    let view = View::<false>::new(header, work.plan, work.now_ms, [0; 5], &work.lookups);
    if guard.is_active(work.now_ms) && syn_flood::decline_record(&mut work.decision, &view) {
        guard.count_unrecorded();
        // Without a cache entry to erase, the packet skips the stage that records.
        work.decision.erase_cache = work.lookups.found_in.get() != FoundIn::Nowhere;
    }
}

/// Counts a complete decision. [`super::write_flow_record`] writes it to the flow tables if it changes them.
#[inline(always)]
pub(super) fn finish<H: Hook>(ctx: &H, counters: &mut CpuCounters, work: &mut Work) -> u32 {
    count(counters, work.decision.outcome);
    if needs_recording(&work.decision, &work.lookups) {
        // Erasing takes a lock even if the cache lacks the flow, as it does for nearly every SYN.
        work.decision.erase_cache &= work.lookups.found_in.get() != FoundIn::Nowhere;
        return tail_call(ctx, counters, stage::RECORD);
    }
    execute(ctx, counters, work)
}

/// Returns true if the decision changes a flow table. Most packets arrive in the same clock tick as an earlier packet
/// of their flow, and change nothing unless the record notes their sequence numbers.
#[inline(always)]
fn needs_recording(decision: &Decision, lookups: &Lookups) -> bool {
    let acts = match decision.action {
        Action::Keep => false,
        Action::Update if decision.has_source => true,
        Action::Update | Action::UpdateCache => lookups.passed_ms.get() != decision.entry.last_passed_ms,
        Action::Insert | Action::Await | Action::NoteReply => true,
    };
    acts || decision.event.is_some() || decision.store_fragment_ports || decision.erase_cache
}

/// Carries out the decision's verdict.
#[inline(always)]
pub(super) fn execute<H: Hook>(ctx: &H, counters: &mut CpuCounters, work: &mut Work) -> u32 {
    match work.decision.verdict {
        Verdict::Forward(_) => tail_call(ctx, counters, stage::FORWARD),
        Verdict::HandOff(_) => tail_call(ctx, counters, stage::HAND_OFF),
        Verdict::ToClient => tail_call(ctx, counters, stage::TO_CLIENT),
        Verdict::Withhold => H::DROP,
        Verdict::EchoReply if work.bare == 0 => tail_call(ctx, counters, stage::REPLY),
        Verdict::EchoReply => {
            work.why = punt::ECHO;
            tail_call(ctx, counters, stage::PUNT)
        }
        // Resets are rare and short-lived, so user space builds them.
        Verdict::Reset(_) => {
            work.why = punt::RESET;
            tail_call(ctx, counters, stage::PUNT)
        }
        Verdict::Hold => {
            work.why = punt::HOLD;
            tail_call(ctx, counters, stage::PUNT)
        }
        Verdict::Pass if work.arrival.hops == 0 => H::PASS,
        // The sender of the hand-off has a service that this member's configuration lacks.
        Verdict::Pass => drop::<H>(counters, drops::NO_SERVICE),
        Verdict::Drop(DropReason::NotJoined) => drop::<H>(counters, drops::NOT_JOINED),
        Verdict::Drop(DropReason::SourceNotAllowed) => drop::<H>(counters, drops::SOURCE_NOT_ALLOWED),
        Verdict::Drop(DropReason::ForeignReply) => drop::<H>(counters, drops::FOREIGN_REPLY),
        Verdict::Drop(DropReason::NoRoom) if work.lookups.refuses.get() != 0 => {
            drop::<H>(counters, drops::NO_ROOM);
            work.why = punt::NO_ROOM;
            tail_call(ctx, counters, stage::PUNT)
        }
        Verdict::Drop(DropReason::NoRoom) => drop::<H>(counters, drops::NO_ROOM),
        Verdict::Drop(DropReason::FragmentedReply) => drop::<H>(counters, drops::FRAGMENTED_REPLY),
        Verdict::Drop(DropReason::NoBackend) if work.lookups.refuses.get() != 0 => {
            drop::<H>(counters, DropReason::NoBackend as usize);
            work.why = punt::REFUSE;
            tail_call(ctx, counters, stage::PUNT)
        }
        Verdict::Drop(reason) => drop::<H>(counters, reason as usize),
    }
}
