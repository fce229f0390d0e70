//! Packet access in a form that the verifier accepts.

use core::arch::asm;
use core::intrinsics::is_val_statically_known;

use phalanx_flow::nat::{Checksum, ChecksumChange};
use phalanx_flow::packet::{Frame, Packet, Reader};

use crate::hook::{Hook, Tunnel};

/// The largest offset that is read. Headers end well before it.
const MAX_OFFSET: usize = 0x3fff;

/// The length of an Ethernet header.
pub(crate) const ETHERNET: usize = 14;

/// The frame of a context.
pub(crate) struct PacketFrame<'a, H> {
    pub(crate) ctx: &'a H,
    /// The tunnel whose headers fill the bytes that are added in front.
    pub(crate) tunnel: Tunnel,
}

impl<H: Hook> PacketFrame<'_, H> {
    /// Returns a pointer to `N` bytes at `offset`, with a bounds check that the verifier recognises.
    #[inline(always)]
    fn at<const N: usize>(&self, offset: usize) -> Option<*mut [u8; N]> {
        if offset > MAX_OFFSET {
            return None;
        }
        let mut ptr = offset;
        if is_val_statically_known(offset) {
            // The verifier tracks a constant offset without a mask.
            ptr = ptr.wrapping_add(self.ctx.start());
            return if ptr.wrapping_add(N) > self.ctx.end() { None } else { Some(ptr as *mut [u8; N]) };
        }
        // SAFETY: the assembly only does arithmetic. It keeps LLVM from dropping the mask, which only the verifier
        // needs, and from recomputing the address, which the verifier would not recognise as the one that was checked.
        unsafe {
            asm!(
                "{ptr} &= 0x3fff",
                "{ptr} += {data}",
                ptr = inout(reg) ptr,
                data = in(reg) self.ctx.start(),
                options(pure, nomem, nostack, preserves_flags)
            );
        }
        if ptr.wrapping_add(N) > self.ctx.end() {
            return None;
        }
        Some(ptr as *mut [u8; N])
    }
}

/// Reads `N` bytes in words. LLVM cannot assume any alignment, and would read them one by one.
///
/// # Safety
/// `ptr` must point to `N` bytes of a packet or map, whose bounds the verifier knows.
#[inline(always)]
pub(crate) unsafe fn load<const N: usize>(ptr: *const [u8; N]) -> [u8; N] {
    let mut bytes = [0; N];
    macro_rules! word {
        ($type:ty, $read:literal, $at:expr) => {{
            let word: u64;
            // SAFETY: the word is within the `N` bytes that the caller of `load` guarantees, and the CPU allows
            // unaligned access.
            unsafe {
                asm!($read, out(reg) word, in(reg) ptr, const $at, options(pure, readonly, nostack, preserves_flags));
                bytes.as_mut_ptr().add($at).cast::<[u8; size_of::<$type>()]>().write((word as $type).to_ne_bytes());
            }
        }};
    }
    macro_rules! words {
        ($($at:literal)*) => { $(if N >= $at + 8 {
            word!(u64, "{0} = *(u64 *)({1} + {2})", $at);
        })* };
    }
    const { assert!(N < 104) };
    words!(0 8 16 24 32 40 48 56 64 72 80 88);
    if N & 4 != 0 {
        word!(u32, "{0} = *(u32 *)({1} + {2})", const { N / 8 * 8 });
    }
    let mut at = N / 4 * 4;
    while at < N {
        // SAFETY: `at` is within the `N` bytes that the caller guarantees.
        unsafe { bytes.as_mut_ptr().add(at).write(*ptr.cast::<u8>().add(at)) };
        at += 1;
    }
    bytes
}

/// Reads bytes of a map value in words.
#[inline(always)]
pub(crate) fn read<const N: usize>(bytes: &[u8; N]) -> [u8; N] {
    // SAFETY: a reference is valid for its `N` bytes.
    unsafe { load(bytes) }
}

/// Writes `N` bytes in words, as [`load`] reads them.
///
/// # Safety
/// `ptr` must point to `N` bytes of the packet, whose bounds the verifier knows.
#[inline(always)]
unsafe fn store<const N: usize>(ptr: *mut [u8; N], bytes: [u8; N]) {
    if N >= 64 {
        // SAFETY: the caller guarantees that the `N` bytes are writable.
        unsafe { *ptr = bytes };
        return;
    }
    macro_rules! word {
        ($type:ty, $write:literal, $at:expr) => {{
            // SAFETY: the word is within the `N` bytes that the caller of `store` guarantees.
            unsafe {
                let word = <$type>::from_ne_bytes(bytes.as_ptr().add($at).cast::<[u8; size_of::<$type>()]>().read());
                asm!($write, in(reg) ptr, const $at, in(reg) u64::from(word), options(nostack, preserves_flags));
            }
        }};
    }
    if N >= 8 {
        word!(u64, "*(u64 *)({0} + {1}) = {2}", 0);
    }
    if N >= 16 {
        word!(u64, "*(u64 *)({0} + {1}) = {2}", 8);
    }
    if N >= 24 {
        word!(u64, "*(u64 *)({0} + {1}) = {2}", 16);
    }
    if N == 34 {
        // Ethernet and IPv4 headers: align the stores with the IP addresses, so that neither has to be split.
        word!(u16, "*(u16 *)({0} + {1}) = {2}", 24);
        word!(u32, "*(u32 *)({0} + {1}) = {2}", 26);
        word!(u32, "*(u32 *)({0} + {1}) = {2}", 30);
        return;
    }
    if N >= 32 {
        word!(u64, "*(u64 *)({0} + {1}) = {2}", 24);
    }
    if N >= 40 {
        word!(u64, "*(u64 *)({0} + {1}) = {2}", 32);
    }
    if N >= 48 {
        word!(u64, "*(u64 *)({0} + {1}) = {2}", 40);
    }
    if N & 4 != 0 {
        word!(u32, "*(u32 *)({0} + {1}) = {2}", const { N / 8 * 8 });
    }
    if N & 2 != 0 {
        word!(u16, "*(u16 *)({0} + {1}) = {2}", const { N / 4 * 4 });
    }
    let mut at = N / 2 * 2;
    while at < N {
        // SAFETY: `at` is within the `N` bytes that the caller guarantees.
        unsafe { ptr.cast::<u8>().add(at).write(*bytes.as_ptr().add(at)) };
        at += 1;
    }
}

impl<H: Hook> Reader for PacketFrame<'_, H> {
    #[inline(always)]
    fn len(&self) -> usize {
        self.ctx.len()
    }

    #[inline(always)]
    fn read<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        let ptr = self.at::<N>(offset)?;
        // SAFETY: `at` has checked the range against the frame's end.
        Some(unsafe { load(ptr) })
    }
}

impl<H: Hook> Frame for PacketFrame<'_, H> {
    #[inline(always)]
    fn write<const N: usize>(&mut self, offset: usize, bytes: [u8; N]) -> bool {
        match self.at::<N>(offset) {
            Some(ptr) => {
                // SAFETY: `at` has checked the range against the frame's end.
                unsafe { store(ptr, bytes) };
                true
            }
            None => false,
        }
    }

    #[inline(always)]
    fn move_head(&mut self, delta: isize) -> bool {
        self.ctx.move_head(delta, self.tunnel)
    }

    #[inline(always)]
    fn truncate(&mut self, length: usize) -> bool {
        let now = self.len();
        if length > now {
            return false;
        }
        length == now || self.ctx.trim(length)
    }

    #[inline(always)]
    fn update_checksum(&mut self, offset: usize, change: ChecksumChange, checksum: Checksum) -> bool {
        self.ctx.update_checksum(offset, change, checksum)
    }
}

/// A frame without its Ethernet header. Its length cannot change.
pub(crate) struct AfterEthernet<F>(pub(crate) F);

/// Makes the offsets of a packet that was parsed from [`AfterEthernet`] refer to the whole frame.
#[inline(always)]
pub(crate) fn with_ethernet(packet: Packet) -> Packet {
    Packet { l3_offset: ETHERNET as u16, l4_offset: packet.l4_offset.wrapping_add(ETHERNET as u16), ..packet }
}

impl<F: Reader> Reader for AfterEthernet<F> {
    #[inline(always)]
    fn len(&self) -> usize {
        self.0.len().wrapping_sub(ETHERNET)
    }

    #[inline(always)]
    fn read<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        self.0.read(offset.wrapping_add(ETHERNET))
    }
}

impl<F: Frame> Frame for AfterEthernet<F> {
    #[inline(always)]
    fn write<const N: usize>(&mut self, offset: usize, bytes: [u8; N]) -> bool {
        self.0.write(offset.wrapping_add(ETHERNET), bytes)
    }

    #[inline(always)]
    fn move_head(&mut self, _delta: isize) -> bool {
        false
    }

    #[inline(always)]
    fn truncate(&mut self, _length: usize) -> bool {
        false
    }
}
