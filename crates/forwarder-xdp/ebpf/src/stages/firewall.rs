//! Passes the first packet of a flow to the host's firewall, and takes it back on `lo` if the firewall admits it.
//!
//! ```text
//!  entry ─► ask ─► pass ─► the host's firewall ─► admitted ─► parse ─► ask ─► syn4, syn6 or gather
//!            └─ packets that need no answer ──────────────────────────────────┘
//! ```

use aya_ebpf::bindings::TC_ACT_STOLEN;
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use phalanx_flow::key::{TCP, UDP};
use phalanx_flow::packet::{Fragment, Frame as _, Packet, PacketKind, Reader as _};
use phalanx_flow::{FlowSeed, flow_hash};

use super::entry_point::start_work;
use super::{counters, header, tail_call, work};
use crate::abi::{
    ASKS_FIREWALL, CpuCounters, FIREWALL_ADMITTED, FIREWALL_ASKED, FirewallAnswers, Header, INJECTED_KIND,
    LOOPBACK, MARK_KIND_AND_MEMBER, MARK_WITHOUT_DF, ServiceValue, answers_word, stage,
};
use crate::decision_tables::coarse_ms;
use crate::flow_keys::{in_map, of_words, opaque, words};
use crate::flow_tables::NO_EXIST;
use crate::hook::Hook;
use crate::maps::{ACTIVE, ADMITTED_MARK, ANSWERS, HOST_ADDRESSES, PERMITS};
use crate::packet_access::ETHERNET;
use crate::services;

/// How long the firewall's answer holds for a UDP flow.
const PERMIT_MS: u32 = 1_000;

/// The entries of `PERMITS`. Flows that share one are only asked about more often.
pub(crate) const PERMIT_ENTRIES: u32 = 1 << 16;

/// In a packet's scratch space, this tells one on the egress of `lo` from one that the daemon reinjects.
const TAKEN_BACK: u32 = 1;

/// The bytes of an IPv4 header up to its checksum, which also cover the hop limit of IPv6.
const CHANGED_BYTES: usize = 12;
/// A flag of an IPv4 header, in the word that it shares with the fragment offset.
const DONT_FRAGMENT: u16 = 0x4000;

/// Returns true if the host has a firewall to ask.
#[inline(always)]
pub(super) fn is_asked() -> bool {
    admitted_mark() != 0
}

/// Returns true if the flow with this hash needs no answer now.
#[inline(always)]
pub(super) fn has_permit(hash: u64, now_ms: u64) -> bool {
    permit_age(hash, now_ms).is_some_and(|age| age < PERMIT_MS)
}

/// Sorts the packets of a host that has a firewall.
#[inline(always)]
pub(super) fn ask_stage<H: Hook>(ctx: &H) -> u32 {
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(work)) = (unsafe { (counters(), work()) }) else { return H::DROP };
    let Some(header) = header(work.plan) else { return H::DROP };
    let packet = &work.packet;
    let now_ms = coarse_ms(counters);
    let mark = ctx.mark();
    if mark >> 24 == INJECTED_KIND {
        return H::PASS;
    }
    let words = in_map(&packet.key);
    let is_later = matches!(packet.fragment, Fragment::Later { .. });
    let service = if is_later {
        services::find_address(&packet.key.destination, work.plan)
    } else {
        services::find(header, work.plan, words)
    };
    // Later fragments have no ports, and share the permit that their first one has got.
    let hash = permit_hash(header, packet, words);
    let is_datagram =
        matches!(packet.kind, PacketKind::Datagram) && matches!(packet.fragment, Fragment::Whole);
    if mark & MARK_KIND_AND_MEMBER == admitted_mark() {
        ctx.clear_mark();
        if is_datagram {
            grant_permit(hash, now_ms);
        }
        if !is_later {
            count(counters, FIREWALL_ADMITTED);
            note_answer(service, words, Answer::Admitted);
        }
    } else if let Some(service) = service
        && is_first(packet)
        // The daemon reinjects only what has passed here before.
        && ctx.ingress() != LOOPBACK
    {
        let [source_high, source_low, ..] = words;
        let is_exempt = service.syn_flags & ASKS_FIREWALL == 0
            // The kernel would drop a packet from its own address.
            || HOST_ADDRESSES.get_ptr(&[source_high, source_low]).is_some();
        if is_exempt {
            if is_datagram || matches!(packet.fragment, Fragment::First { .. }) {
                grant_permit(hash, now_ms);
            }
        } else if if is_later {
            !has_permit(hash, now_ms)
        } else {
            services::allows(header, service, work.plan, words)
        } {
            if !is_later {
                count(counters, FIREWALL_ASKED);
                note_answer(Some(service), words, Answer::Awaited);
            }
            // SAFETY: the context comes from the kernel.
            unsafe { H::to_firewall().tail_call(ctx, 0) };
            // The daemon is dead, and its nftables tables are gone. Only the UDP flows that it has admitted go on.
            if !is_datagram || permit_age(hash, now_ms).is_none() {
                return H::DROP;
            }
            count(counters, FIREWALL_ADMITTED);
        }
    }
    match packet.kind {
        PacketKind::TcpSyn if packet.key.family == 4 => tail_call(ctx, counters, stage::SYN4),
        PacketKind::TcpSyn => tail_call(ctx, counters, stage::SYN6),
        _ => tail_call(ctx, counters, stage::GATHER),
    }
}

/// Leaves the packet to the kernel. The daemon alone holds the table that leads here, which the kernel therefore empties when
/// the daemon ends.
#[inline(always)]
pub(super) fn pass_stage<H: Hook>(_ctx: &H) -> u32 {
    H::PASS
}

/// The program on the egress of `lo`, for either hook.
#[classifier]
#[inline(always)]
pub fn phalanx_admitted(ctx: TcContext) -> i32 {
    take_back(&ctx) as i32
}

/// Hides a drop on the egress of `lo` from the kernel, which would otherwise discard the datagram's remaining fragments. A
/// packet that goes to the daemon is dropped too.
#[inline(always)]
pub(super) fn verdict_for_kernel(ctx: &TcContext, verdict: u32) -> i32 {
    let skb = ctx.skb.skb;
    // SAFETY: the context pointer comes from the kernel.
    let is_taken_back = || unsafe {
        (&raw const (*skb).ifindex).read_volatile() == LOOPBACK
            && (&raw const (*skb).cb[0]).read_volatile() == TAKEN_BACK
    };
    if verdict == TcContext::DROP && is_taken_back() { TC_ACT_STOLEN } else { verdict as i32 }
}

#[inline(always)]
fn take_back(ctx: &TcContext) -> u32 {
    type H = TcContext;
    let expected = admitted_mark();
    if expected == 0 || ctx.mark() & MARK_KIND_AND_MEMBER != expected {
        return H::PASS;
    }
    // SAFETY: the program has taken no other reference.
    let (Some(counters), Some(&plans)) = (unsafe { (counters(), ACTIVE.get(0)) }) else { return H::DROP };
    let Some(header) = header(plans & 1) else { return H::DROP };
    // SAFETY: the context pointer comes from the kernel, which lets a tc program write this field.
    unsafe { (&raw mut (*ctx.skb.skb).cb[0]).write_volatile(TAKEN_BACK) };
    ctx.pull(ETHERNET + CHANGED_BYTES);
    // The daemon may reinject the frame, which then needs a local MAC address. That also keeps `lo` from receiving it.
    let [mac @ .., _, _] = header.macs[0].to_le_bytes();
    // SAFETY: the program has taken no other reference.
    if !ctx.frame().write(0, mac) || restore_header(ctx).is_none() || unsafe { start_work(plans) }.is_none() {
        return H::DROP;
    }
    tail_call(ctx, counters, stage::PARSE)
}

/// Does what `phalanx_linux::restore_duplicate` does: raises the TTL, and clears DF if the packet had none.
#[inline(always)]
fn restore_header<H: Hook>(ctx: &H) -> Option<()> {
    let mut frame = ctx.frame();
    let [version] = frame.read(ETHERNET)?;
    let [first, second, ttl, protocol, high, low] = frame.read(ETHERNET + 6)?;
    if version >> 4 == 6 {
        return frame.write(ETHERNET + 7, [second.wrapping_add(1)]).then_some(());
    }
    let flags = u16::from_be_bytes([first, second]);
    let cleared = if ctx.mark() & MARK_WITHOUT_DF == 0 { 0 } else { flags & DONT_FRAGMENT };
    // RFC 1624 §3.
    let sum =
        u32::from(!u16::from_be_bytes([high, low])).wrapping_add(u32::from(!cleared)).wrapping_add(0x100);
    let sum = (sum & 0xffff).wrapping_add(sum >> 16);
    let [high, low] = (!(sum.wrapping_add(sum >> 16) as u16)).to_be_bytes();
    let [first, second] = (flags ^ cleared).to_be_bytes();
    frame.write(ETHERNET + 6, [first, second, ttl.wrapping_add(1), protocol, high, low]).then_some(())
}

/// Returns true for a SYN, a datagram, and a fragment of TCP or UDP.
#[inline(always)]
fn is_first(packet: &Packet) -> bool {
    match packet.kind {
        PacketKind::TcpSyn | PacketKind::Datagram => true,
        PacketKind::Tcp { .. } => !matches!(packet.fragment, Fragment::Whole),
        PacketKind::LaterFragment => matches!(packet.key.protocol, TCP | UDP),
        _ => false,
    }
}

#[inline(always)]
fn admitted_mark() -> u32 {
    ADMITTED_MARK.get(0).copied().unwrap_or(0)
}

/// Returns the hash of the packet's key, which is `words`, or that of its fragment key.
#[inline(always)]
fn permit_hash(header: &Header, packet: &Packet, [a, b, c, d, mut tail]: [u64; 5]) -> u64 {
    // The keys differ only in the last word. Choosing between whole keys, LLVM reads undefined registers, which the verifier refuses.
    if let Some(key) = packet.fragment_key() {
        tail = opaque(words(&key)[4]);
    }
    flow_hash(FlowSeed(header.seed), &of_words([a, b, c, d, tail], packet.key.family))
}

/// A permit has the upper half of its flow's hash, and the time at which it was granted.
#[inline(always)]
fn grant_permit(hash: u64, now_ms: u64) {
    if let Some(permit) = PERMITS.get_ptr_mut(hash as u32 % PERMIT_ENTRIES) {
        // SAFETY: the pointer is that of a word in a map, which other CPUs read and write whole.
        unsafe { permit.write_volatile(hash >> 32 << 32 | u64::from(now_ms as u32)) };
    }
}

#[inline(always)]
fn permit_age(hash: u64, now_ms: u64) -> Option<u32> {
    // SAFETY: the pointer is that of a word in a map, which other CPUs read and write whole.
    let permit = unsafe { PERMITS.get_ptr(hash as u32 % PERMIT_ENTRIES)?.read_volatile() };
    (permit >> 32 == hash >> 32).then(|| (now_ms as u32).wrapping_sub(permit as u32))
}

#[inline(always)]
fn count(counters: &mut CpuCounters, index: usize) {
    counters.drops[index] = counters.drops[index].wrapping_add(1);
}

#[derive(Clone, Copy)]
enum Answer {
    Awaited,
    Admitted,
}

#[inline(always)]
fn note_answer(service: Option<&ServiceValue>, words: [u64; 5], answer: Answer) {
    let Some(service) = service else { return };
    let [source_high, source_low, vip_high, vip_low, tail] = words;
    let key = [vip_high, vip_low, answers_word(service.port_be, (tail >> 32) as u8)];
    let Some(answers) = ANSWERS.get_ptr_mut(&key) else {
        let _ = ANSWERS.insert(&key, &FirewallAnswers { refused: 1, admitted: [0; 2] }, NO_EXIST);
        return;
    };
    // SAFETY: the pointer is that of a value in a map. A race between CPUs only makes it inexact.
    unsafe {
        match answer {
            Answer::Awaited => (*answers).refused = (*answers).refused.wrapping_add(1),
            Answer::Admitted => {
                (*answers).refused = (*answers).refused.saturating_sub(1);
                (*answers).admitted = [source_high, source_low];
            }
        }
    }
}
