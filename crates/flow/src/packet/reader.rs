//! Access to a frame's bytes. Headers are read by value with one bounds check each, which the BPF verifier can follow.

use crate::nat::{Checksum, ChecksumChange};

/// The bytes to reserve in front of a frame: enough for Ethernet (14), IPv6 (40), UDP (8), a hand-off's Geneve header
/// (40) and two VLAN tags.
pub const HEADROOM: usize = 128;

/// Reads bytes of a frame.
pub trait Reader {
    /// The frame's length in bytes.
    fn len(&self) -> usize;

    /// Reads `N` bytes at `offset`. Returns `None` if the frame is too short.
    fn read<const N: usize>(&self, offset: usize) -> Option<[u8; N]>;

    /// Whether the frame has no bytes.
    #[inline(always)]
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Reader for [u8] {
    #[inline(always)]
    fn len(&self) -> usize {
        <[u8]>::len(self)
    }

    #[inline(always)]
    fn read<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        self.get(offset..)?.first_chunk::<N>().copied()
    }
}

impl<R: Reader + ?Sized> Reader for &R {
    #[inline(always)]
    fn len(&self) -> usize {
        R::len(self)
    }

    #[inline(always)]
    fn read<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        R::read::<N>(self, offset)
    }
}

/// A frame that can be rewritten in place. Changing its length invalidates the offsets of a [`Packet`](super::Packet)
/// that was parsed earlier.
pub trait Frame: Reader {
    /// Writes `bytes` at `offset`. Returns false and writes nothing if the frame is too short.
    fn write<const N: usize>(&mut self, offset: usize, bytes: [u8; N]) -> bool;

    /// Moves the frame's start by `delta` bytes, as `bpf_xdp_adjust_head` does. A negative value adds bytes of
    /// unspecified content in front, and a positive one removes bytes. Returns false and changes nothing if there is no
    /// room.
    fn move_head(&mut self, delta: isize) -> bool;

    /// Shortens the frame to `length` bytes. Returns false and changes nothing if the frame is shorter than that.
    fn truncate(&mut self, length: usize) -> bool;

    /// Applies `change` to the TCP or UDP checksum at `offset`. Returns false if the frame is too short.
    ///
    /// A frame whose offload state only the kernel knows overrides this, and ignores `checksum`.
    #[inline(always)]
    fn update_checksum(&mut self, offset: usize, change: ChecksumChange, checksum: Checksum) -> bool {
        let Some(field) = self.read(offset) else { return false };
        self.write(offset, change.applied_to(field, checksum))
    }
}

/// A frame in a user-space buffer, with headroom.
#[derive(Debug)]
pub struct FrameBuf<'a> {
    storage: &'a mut [u8],
    start: usize,
    end: usize,
}

impl<'a> FrameBuf<'a> {
    /// The frame of `length` bytes at `start` in `storage`. The bytes before it are headroom. Returns `None` if
    /// `storage` is too short.
    pub fn new(storage: &'a mut [u8], start: usize, length: usize) -> Option<Self> {
        let end = start.checked_add(length)?;
        if end > storage.len() {
            return None;
        }
        Some(Self { storage, start, end })
    }

    /// The frame's bytes.
    pub fn bytes(&self) -> &[u8] {
        self.storage.get(self.start..self.end).unwrap_or_default()
    }

    /// The frame's bytes, mutably.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        self.storage.get_mut(self.start..self.end).unwrap_or_default()
    }

    /// The offset of the frame's first byte in the storage.
    pub const fn start(&self) -> usize {
        self.start
    }

    /// The offset just past the frame's last byte in the storage.
    pub const fn end(&self) -> usize {
        self.end
    }
}

impl Reader for FrameBuf<'_> {
    #[inline(always)]
    fn len(&self) -> usize {
        self.end.saturating_sub(self.start)
    }

    #[inline(always)]
    fn read<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        self.bytes().read::<N>(offset)
    }
}

impl Frame for FrameBuf<'_> {
    #[inline(always)]
    fn write<const N: usize>(&mut self, offset: usize, bytes: [u8; N]) -> bool {
        match self.bytes_mut().get_mut(offset..).and_then(|rest| rest.first_chunk_mut::<N>()) {
            Some(place) => {
                *place = bytes;
                true
            }
            None => false,
        }
    }

    #[inline(always)]
    fn move_head(&mut self, delta: isize) -> bool {
        match self.start.checked_add_signed(delta) {
            Some(start) if start <= self.end => {
                self.start = start;
                true
            }
            _ => false,
        }
    }

    #[inline(always)]
    fn truncate(&mut self, length: usize) -> bool {
        if length > self.len() {
            return false;
        }
        self.end = self.start.wrapping_add(length);
        true
    }
}
