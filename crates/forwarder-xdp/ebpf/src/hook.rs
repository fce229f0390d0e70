//! The two places where the programs can run. The stages are generic over [`Hook`], and only the access to a packet
//! differs.

mod tc;
mod xdp;

use core::arch::asm;

use aya_ebpf::EbpfContext;
use aya_ebpf::maps::ProgramArray;
use phalanx_flow::encap::DecapError;
use phalanx_flow::nat::{Checksum, ChecksumChange};
use phalanx_flow::packet::Packet;

use crate::abi::ResolvedHop;
use crate::packet_access::PacketFrame;

/// The kernel's context for one packet.
pub(crate) trait Hook: EbpfContext + Sized {
    /// The verdict that drops the packet.
    const DROP: u32;
    /// The verdict that leaves the packet to the network stack.
    const PASS: u32;
    /// The verdict after a tail call has failed.
    const FAULT: u32;
    /// The packet is a socket buffer. It may be merged or have a partial checksum, and can leave through any interface.
    const IS_SKB: bool;
    /// The bytes that precede the inner packet once a hand-off is opened.
    const BEFORE_INNER: usize;

    /// The tail call table of this program type.
    fn stages() -> &'static ProgramArray;

    /// The tail call table of this program type that leads to the host's firewall.
    fn to_firewall() -> &'static ProgramArray;

    /// The packet's mark. A packet at XDP has none.
    fn mark(&self) -> u32 {
        0
    }

    fn clear_mark(&self) {}

    /// The start of the bytes that can be accessed directly.
    fn start(&self) -> usize;

    /// The end of those bytes.
    fn end(&self) -> usize;

    /// The interface on which the packet arrived.
    fn ingress(&self) -> u32;

    /// The frame's length in bytes.
    fn len(&self) -> usize;

    /// The payload of each segment of a merged packet in bytes, or 0 for any other packet.
    fn segment_size(&self) -> u32;

    /// Returns true if the kernel has removed the tag of a VLAN, whose interface will receive the packet.
    fn is_for_vlan(&self) -> bool;

    /// Makes the frame's first `bytes` directly accessible, or all of a shorter frame.
    fn pull(&self, bytes: usize);

    /// Implements `Frame::move_head`. New bytes are for the headers of `tunnel`.
    fn move_head(&self, delta: isize, tunnel: Tunnel) -> bool;

    /// Removes the bytes after the first `length`. The frame must be longer.
    fn trim(&self, length: usize) -> bool;

    /// Implements `Frame::update_checksum`.
    fn update_checksum(&self, offset: usize, change: ChecksumChange, checksum: Checksum) -> bool;

    /// Removes the headers of the hand-off `outer`, and parses the packet at `inner_offset`.
    fn open(&self, outer: &Packet, inner_offset: usize) -> Result<Packet, DecapError>;

    /// Copies bytes of the frame.
    ///
    /// # Safety
    /// `to` must have room for `length` bytes.
    unsafe fn load_bytes(&self, from: u32, to: *mut u8, length: u32) -> bool;

    /// Returns true if the program can send to this next hop without the daemon.
    fn can_send(hop: &ResolvedHop) -> bool;

    /// Returns the verdict that sends the frame on `interface`, which is that of a next hop.
    fn transmit(&self, interface: u32) -> u32;

    /// The same for a cached route, which may leave the MAC address of its `next_hop` to the kernel.
    #[inline(always)]
    fn transmit_reply(&self, interface: u32, _next_hop: u32) -> u32 {
        self.transmit(interface)
    }

    #[inline(always)]
    fn frame(&self) -> PacketFrame<'_, Self> {
        self.frame_for(Tunnel::NONE)
    }

    /// The frame, for a function that may put it into `tunnel`.
    #[inline(always)]
    fn frame_for(&self, tunnel: Tunnel) -> PacketFrame<'_, Self> {
        PacketFrame { ctx: self, tunnel }
    }

    /// Makes all of a packet directly accessible, for headers of any length. Those of a merged packet already are.
    #[inline(always)]
    fn pull_all_headers(&self) {
        if self.segment_size() == 0 {
            self.pull(self.len());
        }
    }

    /// Returns the length that `packet` may have if each of its segments is to fit `mtu`.
    #[inline(always)]
    fn mtu_for(&self, packet: &Packet, mtu: u16) -> u16 {
        match self.segment_size() {
            0 => mtu,
            size => mtu.saturating_add(packet.payload_length.saturating_sub(size as u16)),
        }
    }
}

/// What the kernel must know of new outer headers, to segment the packet and complete its checksum later.
#[derive(Clone, Copy)]
pub(crate) struct Tunnel {
    /// The outer IP version, or 0 if no packet is encapsulated.
    pub(crate) family: u8,
    /// A UDP header follows the outer IP header.
    pub(crate) is_udp: bool,
    /// The inner packet's IP protocol number.
    pub(crate) inner_protocol: u8,
    /// The segments of a merged packet get smaller by the size of the new headers.
    pub(crate) shrinks_segments: bool,
}

impl Tunnel {
    pub(crate) const NONE: Self =
        Self { family: 0, is_udp: false, inner_protocol: 0, shrinks_segments: false };
}

/// Reads a 32-bit field of the context. It uses assembly because LLVM widens a field with shifts, or adds its offset
/// beforehand, and the verifier forbids both on a pointer.
#[inline(always)]
fn field<const OFFSET: usize>(ctx: &impl Hook) -> usize {
    let value: usize;
    // SAFETY: the kernel's context is valid, and the instruction only reads one of its fields.
    unsafe {
        asm!("{0} = *(u32 *)({1} + {2})", out(reg) value, in(reg) ctx.as_ptr(), const OFFSET, options(pure, readonly, nostack, preserves_flags));
    }
    value
}
