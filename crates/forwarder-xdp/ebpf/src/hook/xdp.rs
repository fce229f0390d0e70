//! Native XDP, in the NIC's driver. A frame is one contiguous buffer, as it was on the wire.

use core::mem::offset_of;

use aya_ebpf::bindings::xdp_action::{XDP_DROP, XDP_PASS, XDP_REDIRECT, XDP_TX};
use aya_ebpf::bindings::xdp_md;
use aya_ebpf::helpers::{bpf_redirect, bpf_xdp_adjust_head, bpf_xdp_adjust_tail, bpf_xdp_load_bytes};
use aya_ebpf::maps::ProgramArray;
use aya_ebpf::programs::XdpContext;
use phalanx_flow::encap::{DecapError, open};
use phalanx_flow::nat::{Checksum, ChecksumChange};
use phalanx_flow::packet::{Frame as _, Packet, Reader as _};

use super::{Hook, Tunnel, field};
use crate::abi::ResolvedHop;
use crate::maps::{STAGES, TO_FIREWALL};

impl Hook for XdpContext {
    const DROP: u32 = XDP_DROP;
    const PASS: u32 = XDP_PASS;
    const FAULT: u32 = XDP_DROP;
    const IS_SKB: bool = false;
    const BEFORE_INNER: usize = 0;

    #[inline(always)]
    fn stages() -> &'static ProgramArray {
        &STAGES
    }

    #[inline(always)]
    fn to_firewall() -> &'static ProgramArray {
        &TO_FIREWALL
    }

    #[inline(always)]
    fn start(&self) -> usize {
        field::<{ offset_of!(xdp_md, data) }>(self)
    }

    #[inline(always)]
    fn end(&self) -> usize {
        field::<{ offset_of!(xdp_md, data_end) }>(self)
    }

    #[inline(always)]
    fn ingress(&self) -> u32 {
        self.ingress_ifindex() as u32
    }

    #[inline(always)]
    fn len(&self) -> usize {
        self.end().wrapping_sub(self.start())
    }

    #[inline(always)]
    fn segment_size(&self) -> u32 {
        0
    }

    #[inline(always)]
    fn is_for_vlan(&self) -> bool {
        false
    }

    #[inline(always)]
    fn pull(&self, _bytes: usize) {}

    #[inline(always)]
    fn move_head(&self, delta: isize, _tunnel: Tunnel) -> bool {
        // SAFETY: the context pointer comes from the kernel.
        unsafe { bpf_xdp_adjust_head(self.ctx, delta as i32) == 0 }
    }

    #[inline(always)]
    fn trim(&self, length: usize) -> bool {
        // SAFETY: the context pointer comes from the kernel.
        unsafe { bpf_xdp_adjust_tail(self.ctx, (length as i32).wrapping_sub(self.len() as i32)) == 0 }
    }

    #[inline(always)]
    fn update_checksum(&self, offset: usize, change: ChecksumChange, checksum: Checksum) -> bool {
        let mut frame = self.frame();
        let Some(field) = frame.read(offset) else { return false };
        frame.write(offset, change.applied_to(field, checksum))
    }

    #[inline(always)]
    fn open(&self, outer: &Packet, inner_offset: usize) -> Result<Packet, DecapError> {
        open(&mut self.frame(), outer, inner_offset)
    }

    #[inline(always)]
    unsafe fn load_bytes(&self, from: u32, to: *mut u8, length: u32) -> bool {
        // SAFETY: the context pointer comes from the kernel, and the caller guarantees the room.
        unsafe { bpf_xdp_load_bytes(self.ctx, from, to.cast(), length) == 0 }
    }

    #[inline(always)]
    fn can_send(hop: &ResolvedHop) -> bool {
        hop.is_direct()
    }

    #[inline(always)]
    fn transmit(&self, interface: u32) -> u32 {
        if interface == self.ingress() {
            return XDP_TX;
        }
        // SAFETY: the helper takes no pointers.
        let _ = unsafe { bpf_redirect(interface, 0) };
        XDP_REDIRECT
    }
}
