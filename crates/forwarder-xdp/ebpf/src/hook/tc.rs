//! tc ingress, after GRO. A packet is a socket buffer: it may be merged, its checksum may be partial, and only its first
//! bytes are contiguous. Helpers change its length and checksum, so that the kernel's record of its offloads stays true.

use core::arch::asm;
use core::mem::offset_of;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
use aya_ebpf::bindings::{
    __sk_buff, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L4_UDP,
    BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR, TC_ACT_SHOT, TC_ACT_UNSPEC,
};
use aya_ebpf::helpers::generated::{
    bpf_l4_csum_replace, bpf_redirect, bpf_redirect_neigh, bpf_skb_adjust_room, bpf_skb_change_proto,
    bpf_skb_change_tail, bpf_skb_load_bytes, bpf_skb_pull_data,
};
use aya_ebpf::maps::ProgramArray;
use aya_ebpf::programs::TcContext;
use phalanx_flow::encap::{DecapError, parse_inner};
use phalanx_flow::key::TCP;
use phalanx_flow::nat::{Checksum, ChecksumChange};
use phalanx_flow::packet::{Frame as _, Packet, Reader as _};

use super::{Hook, Tunnel, field};
use crate::abi::{ANY_NEXT_HOP, BY_DAEMON, BY_KERNEL, LOOPBACK, ResolvedHop};
use crate::maps::{TC_STAGES, TC_TO_FIREWALL};
use crate::packet_access::{AfterEthernet, ETHERNET, with_ethernet};

/// The bytes by which `bpf_skb_change_proto` grows or shrinks a packet: the difference between the two IP headers.
const FAMILY_DIFFERENCE: i32 = 20;
/// The ethertypes, as `__sk_buff.protocol` has them.
const IPV4: u16 = 0x0800_u16.to_be();
const IPV6: u16 = 0x86dd_u16.to_be();
/// The bits of a VLAN tag that identify the VLAN. Without one, the tag only carries a priority.
const VLAN_ID: usize = 0xfff;

impl Hook for TcContext {
    const DROP: u32 = TC_ACT_SHOT as u32;
    // Unlike `TC_ACT_OK`, this lets the filters of other programs run.
    const PASS: u32 = TC_ACT_UNSPEC as u32;
    // A clsact filter can outlive its tail call table, and must not cut the host off then.
    const FAULT: u32 = Self::PASS;
    const IS_SKB: bool = true;
    // A socket buffer cannot lose its Ethernet header.
    const BEFORE_INNER: usize = ETHERNET;

    #[inline(always)]
    fn stages() -> &'static ProgramArray {
        &TC_STAGES
    }

    #[inline(always)]
    fn to_firewall() -> &'static ProgramArray {
        &TC_TO_FIREWALL
    }

    #[inline(always)]
    fn mark(&self) -> u32 {
        field::<{ offset_of!(__sk_buff, mark) }>(self) as u32
    }

    #[inline(always)]
    fn clear_mark(&self) {
        // SAFETY: the context pointer comes from the kernel, which lets a tc program write this field.
        unsafe { (&raw mut (*skb(self)).mark).write_volatile(0) };
    }

    #[inline(always)]
    fn start(&self) -> usize {
        field::<{ offset_of!(__sk_buff, data) }>(self)
    }

    #[inline(always)]
    fn end(&self) -> usize {
        field::<{ offset_of!(__sk_buff, data_end) }>(self)
    }

    #[inline(always)]
    fn ingress(&self) -> u32 {
        // Unlike `ifindex`, this still names the interface when the packet returns from the host's firewall. It is 0 for a
        // packet that has not arrived anywhere.
        (field::<{ offset_of!(__sk_buff, ingress_ifindex) }>(self) as u32).max(LOOPBACK)
    }

    #[inline(always)]
    fn len(&self) -> usize {
        field::<{ offset_of!(__sk_buff, len) }>(self)
    }

    #[inline(always)]
    fn segment_size(&self) -> u32 {
        field::<{ offset_of!(__sk_buff, gso_size) }>(self) as u32
    }

    #[inline(always)]
    fn is_for_vlan(&self) -> bool {
        field::<{ offset_of!(__sk_buff, vlan_present) }>(self) != 0
            && field::<{ offset_of!(__sk_buff, vlan_tci) }>(self) & VLAN_ID != 0
    }

    #[inline(always)]
    fn pull(&self, bytes: usize) {
        let bytes = bytes.min(Hook::len(self));
        if contiguous_length(self) < bytes {
            // SAFETY: the context pointer comes from the kernel. After a failure, reads find the frame too short.
            unsafe { bpf_skb_pull_data(skb(self), bytes as u32) };
        }
    }

    #[inline(always)]
    fn move_head(&self, delta: isize, tunnel: Tunnel) -> bool {
        let added = (delta as i32).wrapping_neg();
        if tunnel.family == 0 {
            resize(self, added, BPF_F_ADJ_ROOM_FIXED_GSO)
        } else {
            add_tunnel(self, added, tunnel)
        }
    }

    #[inline(always)]
    fn trim(&self, length: usize) -> bool {
        // The kernel refuses this for a packet that is marked as encapsulated. Its padding then stays, which is harmless.
        // SAFETY: the context pointer comes from the kernel.
        unsafe { bpf_skb_change_tail(skb(self), length as u32, 0) };
        true
    }

    #[inline(always)]
    fn update_checksum(&self, offset: usize, change: ChecksumChange, _checksum: Checksum) -> bool {
        let flags = u64::from(if change.is_udp() { BPF_F_MARK_MANGLED_0 } else { 0 });
        // SAFETY: the context pointer comes from the kernel.
        let add = |amount: u16, flags| unsafe {
            bpf_l4_csum_replace(skb(self), offset as u32, 0, amount.into(), flags)
        };
        // The kernel applies only the first part to a partial checksum.
        add(change.of_pseudo_header(), flags | u64::from(BPF_F_PSEUDO_HDR)) == 0
            && add(change.of_transport_header(), flags) == 0
    }

    #[inline(always)]
    fn open(&self, outer: &Packet, inner_offset: usize) -> Result<Packet, DecapError> {
        let mut frame = self.frame();
        let end = usize::from(outer.l3_offset).wrapping_add(outer.l3_length.into());
        let Some([first]) = frame.read(inner_offset) else { return Err(DecapError::NoRoom) };
        if inner_offset > end || !frame.truncate(end) {
            return Err(DecapError::NoRoom);
        }
        let family = first >> 4;
        let growth = family_growth(self, family);
        let removed = (inner_offset.wrapping_sub(ETHERNET) as i32).wrapping_add(growth);
        if growth != 0 && !set_family(self, family)
            || !resize(self, removed.wrapping_neg(), BPF_F_ADJ_ROOM_FIXED_GSO)
        {
            return Err(DecapError::NoRoom);
        }
        parse_inner(&mut AfterEthernet(frame), outer).map(with_ethernet)
    }

    #[inline(always)]
    unsafe fn load_bytes(&self, from: u32, to: *mut u8, length: u32) -> bool {
        // SAFETY: the context pointer comes from the kernel, and the caller guarantees the room.
        unsafe { bpf_skb_load_bytes(self.as_ptr(), from, to.cast(), length) == 0 }
    }

    #[inline(always)]
    fn can_send(hop: &ResolvedHop) -> bool {
        hop.interface & !BY_DAEMON != 0
    }

    #[inline(always)]
    fn transmit(&self, interface: u32) -> u32 {
        // SAFETY: the helper takes no pointers.
        unsafe { bpf_redirect(interface & !BY_DAEMON, 0) as u32 }
    }

    #[inline(always)]
    fn transmit_reply(&self, interface: u32, next_hop: u32) -> u32 {
        if interface & BY_KERNEL == 0 {
            return self.transmit(interface);
        }
        let index = interface & !(BY_DAEMON | BY_KERNEL);
        if next_hop == ANY_NEXT_HOP {
            // SAFETY: the helper is given no pointer.
            return unsafe { bpf_redirect_neigh(index, core::ptr::null_mut(), 0, 0) as u32 };
        }
        // A `struct bpf_redir_neigh`.
        let mut neighbour = [AF_INET, next_hop, 0, 0, 0];
        // SAFETY: the helper copies that many bytes.
        unsafe {
            bpf_redirect_neigh(index, neighbour.as_mut_ptr().cast(), size_of_val(&neighbour) as i32, 0) as u32
        }
    }
}

const AF_INET: u32 = 2;

#[inline(always)]
fn skb(ctx: &TcContext) -> *mut __sk_buff {
    ctx.as_ptr().cast()
}

/// The number of bytes that can be accessed directly.
#[inline(always)]
fn contiguous_length(ctx: &TcContext) -> usize {
    let mut length = ctx.end();
    // SAFETY: the assembly only does arithmetic. LLVM would do it in 32 bits, which Linux 6.1 forbids on these pointers.
    unsafe {
        asm!("{0} -= {1}", inout(reg) length, in(reg) ctx.start(), options(pure, nomem, nostack, preserves_flags));
    }
    length
}

/// Inserts room for the outer headers after the Ethernet header. Returns false, having changed nothing, if the kernel
/// could not segment the result.
#[inline(always)]
fn add_tunnel(ctx: &TcContext, bytes: i32, tunnel: Tunnel) -> bool {
    let is_merged = ctx.segment_size() != 0;
    // A decapsulator on the same host could not restore the boundaries of merged datagrams.
    if is_merged && tunnel.inner_protocol != TCP {
        return false;
    }
    let mut segments = BPF_F_ADJ_ROOM_FIXED_GSO;
    if tunnel.shrinks_segments {
        // Before Linux 6.1.103, the kernel can crash if it must segment a list of buffers at other than their boundaries
        // (CVE-2024-42281). A contiguous packet is safe.
        ctx.pull(Hook::len(ctx));
        if contiguous_length(ctx) < Hook::len(ctx) {
            return false;
        }
        segments = 0;
    }
    let network =
        if tunnel.family == 4 { BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 } else { BPF_F_ADJ_ROOM_ENCAP_L3_IPV6 };
    let transport = if tunnel.is_udp { BPF_F_ADJ_ROOM_ENCAP_L4_UDP } else { 0 };
    if resize(ctx, bytes, segments | network | transport) {
        return true;
    }
    // An opened hand-off can still be marked as a UDP tunnel, and the kernel refuses a second mark
    // (`bpf_skb_net_grow` in net/core/filter.c). The first one is right for another UDP tunnel.
    let growth = family_growth(ctx, tunnel.family);
    // Changing the family would also change that of the segments.
    if is_merged && (!tunnel.is_udp || growth != 0) {
        return false;
    }
    resize(ctx, bytes.wrapping_sub(growth), segments) && (growth == 0 || set_family(ctx, tunnel.family))
}

/// Inserts or removes bytes after the Ethernet header.
#[inline(always)]
fn resize(ctx: &TcContext, bytes: i32, flags: u32) -> bool {
    // SAFETY: the context pointer comes from the kernel.
    unsafe { bpf_skb_adjust_room(skb(ctx), bytes, BPF_ADJ_ROOM_MAC, flags.into()) == 0 }
}

/// The bytes that [`set_family`] would add, or 0 if the packet has that family.
#[inline(always)]
fn family_growth(ctx: &TcContext, family: u8) -> i32 {
    let is_ipv4 = field::<{ offset_of!(__sk_buff, protocol) }>(ctx) as u16 == IPV4;
    i32::from(is_ipv4).wrapping_sub(i32::from(family == 4)).wrapping_mul(FAMILY_DIFFERENCE)
}

/// Changes the kernel's record of the packet's IP version. This resizes the packet by [`family_growth`].
#[inline(always)]
fn set_family(ctx: &TcContext, family: u8) -> bool {
    // SAFETY: the context pointer comes from the kernel.
    unsafe { bpf_skb_change_proto(skb(ctx), if family == 4 { IPV4 } else { IPV6 }, 0) == 0 }
}
