//! A `TPACKET_V2` receive ring (Documentation/networking/packet_mmap.rst).
//!
//! The kernel writes each frame to the next slot, and wakes the thread at once. Positions count from the oldest slot
//! that has not been released.

use std::io;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, Ordering};

use libc::{c_int, tpacket2_hdr};
use phalanx_linux::PacketSocket;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};

use super::frame::{RESERVE, Received, Tag};

/// The size of a slot. It holds a frame of an MTU of 1,600 with its metadata and headroom.
const SLOT_BYTES: usize = 2048;

/// The unit in which the kernel allocates the ring. It is a multiple of every supported page size.
const BLOCK_BYTES: usize = 256 << 10;

const HEADER_BYTES: usize = size_of::<tpacket2_hdr>();

/// The mapping of a packet socket's ring.
#[derive(Debug)]
pub(super) struct Ring {
    memory: NonNull<u8>,
    /// A power of two.
    slots: usize,
    oldest: usize,
}

// SAFETY: the ring owns its mapping exclusively, and holds no thread-local state.
unsafe impl Send for Ring {}

impl Ring {
    /// Gives an unbound socket a ring of at least `bytes`.
    pub(super) fn create(socket: &PacketSocket, bytes: usize) -> io::Result<Self> {
        let bytes = bytes.next_power_of_two().max(BLOCK_BYTES);
        socket.set_option(libc::PACKET_VERSION, &(libc::tpacket_versions::TPACKET_V2 as c_int))?;
        socket.set_option(libc::PACKET_RESERVE, &(RESERVE as u32))?;
        // A frame that exceeds its slot then also goes to the socket's queue, whole.
        socket.set_option(libc::PACKET_COPY_THRESH, &1_i32)?;
        request(socket, bytes)?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: this creates a new shared mapping of the ring at an address that the kernel chooses.
        let memory = unsafe { mmap(std::ptr::null_mut(), bytes, access, MapFlags::SHARED, socket, 0) }?;
        let memory = NonNull::new(memory.cast()).ok_or_else(|| io::Error::other("mapped at address 0"))?;
        let ring = Self { memory, slots: bytes / SLOT_BYTES, oldest: 0 };
        // The kernel would refuse to remove a ring that a forked hook or check script still maps.
        // SAFETY: the range is the mapping, and this advice does not change its contents.
        unsafe { madvise(memory.as_ptr().cast(), bytes, Advice::LinuxDontFork) }?;
        Ok(ring)
    }

    /// Takes the ring from its socket, which then queues all frames. That blocks for tens of milliseconds.
    pub(super) fn remove(self, socket: &PacketSocket) -> io::Result<()> {
        drop(self);
        request(socket, 0)
    }

    /// The header of the slot at this position, if the kernel has filled it.
    #[inline]
    pub(super) fn header(&self, at: usize) -> Option<tpacket2_hdr> {
        let is_filled = self.status(at).load(Ordering::Acquire) & libc::TP_STATUS_USER != 0;
        if !is_filled {
            return None;
        }
        // SAFETY: a slot starts with an aligned header, and the kernel does not write to a filled slot.
        Some(unsafe { self.slot(at).cast::<tpacket2_hdr>().read() })
    }

    /// The frame in a filled slot, or as much of it as fits.
    #[inline]
    pub(super) fn bytes(&self, at: usize) -> &[u8] {
        let Some(header) = self.header(at) else { return &[] };
        // SAFETY: the kernel does not write to a filled slot, and `self` stays borrowed.
        let slot = unsafe { std::slice::from_raw_parts(self.slot(at).as_ptr(), SLOT_BYTES) };
        let start = usize::from(header.tp_mac);
        slot.get(start..start + header.tp_snaplen as usize).unwrap_or_default()
    }

    /// Like [`Self::bytes`], to be rewritten. All of the slot between its header and the frame is headroom.
    #[inline]
    pub(super) fn frame(&mut self, at: usize) -> Option<Received<'_>> {
        let header = self.header(at)?;
        // SAFETY: the range lies within the slot, the kernel does not write to a filled slot, and `self` stays borrowed.
        let storage = unsafe {
            std::slice::from_raw_parts_mut(
                self.slot(at).add(HEADER_BYTES).as_ptr(),
                SLOT_BYTES - HEADER_BYTES,
            )
        };
        let start = usize::from(header.tp_mac).checked_sub(HEADER_BYTES)?;
        let tag = Tag { status: header.tp_status, tpid: header.tp_vlan_tpid, tci: header.tp_vlan_tci };
        Received::new(storage.get_mut(..start + header.tp_snaplen as usize)?, start, tag)
    }

    /// Returns the oldest `count` slots to the kernel. They must have been filled.
    #[inline]
    pub(super) fn release(&mut self, count: usize) {
        for at in 0..count {
            self.status(at).store(libc::TP_STATUS_KERNEL, Ordering::Release);
        }
        self.oldest = (self.oldest + count) & (self.slots - 1);
    }

    #[inline]
    fn slot(&self, at: usize) -> NonNull<u8> {
        // SAFETY: the index is below the number of slots in the mapping.
        unsafe { self.memory.add(((self.oldest + at) & (self.slots - 1)) * SLOT_BYTES) }
    }

    #[inline]
    fn status(&self, at: usize) -> &AtomicU32 {
        // SAFETY: a slot starts with its status, an aligned word. While the kernel may write it, this thread accesses
        // it only atomically.
        unsafe { AtomicU32::from_ptr(self.slot(at).cast().as_ptr()) }
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // SAFETY: `create` made the mapping with this length, and nothing borrows from it any more.
        let _ = unsafe { munmap(self.memory.as_ptr().cast(), self.slots * SLOT_BYTES) };
    }
}

/// Has the kernel allocate a ring of `bytes`, or with 0 free it.
fn request(socket: &PacketSocket, bytes: usize) -> io::Result<()> {
    let request = libc::tpacket_req {
        tp_block_size: BLOCK_BYTES as u32,
        tp_block_nr: (bytes / BLOCK_BYTES) as u32,
        tp_frame_size: SLOT_BYTES as u32,
        tp_frame_nr: (bytes / SLOT_BYTES) as u32,
    };
    socket.set_option(libc::PACKET_RX_RING, &request)
}
