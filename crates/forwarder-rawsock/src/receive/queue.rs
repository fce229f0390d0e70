//! Reads frames from a packet socket's queue with `recvmmsg`.

use std::io;
use std::os::fd::AsRawFd;

use phalanx_forwarder::rewrite::Offload;
use phalanx_linux::PacketSocket;
use rustix::mm::{Advice, madvise};

use super::BATCH;
use super::frame::{RESERVE, Received, Tag};

/// The room for a frame. It holds the largest merged frame of BIG TCP (`GRO_MAX_SIZE` in include/linux/netdevice.h).
const FRAME_BYTES: usize = 512 << 10;

/// The distance between two frames. It is no multiple of a page, so their headers fall into different cache sets.
const STRIDE: usize = RESERVE + FRAME_BYTES;

/// The largest page size of the supported platforms.
const PAGE: usize = 64 << 10;

/// Room for a batch of frames. A thread uses the same for all its sockets.
pub(crate) struct Buffers {
    /// One stride for each frame. Only the pages that frames have reached take memory.
    memory: Box<[u8]>,
    vectors: Box<[libc::iovec; BATCH]>,
    metadata: Box<[Metadata; BATCH]>,
    messages: Box<[libc::mmsghdr; BATCH]>,
    count: usize,
}

/// The control message of `PACKET_AUXDATA`, which is the only one that the sockets deliver.
#[derive(Clone, Copy)]
#[repr(C)]
struct Metadata {
    header: libc::cmsghdr,
    data: libc::tpacket_auxdata,
}

impl Buffers {
    pub(crate) fn new() -> Self {
        let mut memory = vec![0; BATCH * STRIDE].into_boxed_slice();
        avoid_huge_pages(&mut memory);
        Self {
            memory,
            // SAFETY: all zeros is a valid, empty `iovec`.
            vectors: Box::new(unsafe { std::mem::zeroed() }),
            // SAFETY: `Metadata` consists of integers.
            metadata: Box::new(unsafe { std::mem::zeroed() }),
            // SAFETY: all zeros is a valid `mmsghdr` without address, data or control messages.
            messages: Box::new(unsafe { std::mem::zeroed() }),
            count: 0,
        }
    }

    /// Replaces the contents by up to `wanted` frames of `socket`, without waiting. Returns the number of frames that
    /// the kernel dropped instead, because a virtio header cannot describe them.
    pub(super) fn fill(&mut self, socket: &PacketSocket, wanted: usize) -> u64 {
        self.count = 0;
        let mut malformed = 0;
        // The attempts are bounded, so that a flood of such frames cannot hold the thread.
        for _ in 0..BATCH {
            if self.count == wanted {
                break;
            }
            match self.read(socket, wanted) {
                Ok(count) => self.count += count,
                // `packet_rcv_vnet` in net/packet/af_packet.c.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => malformed += 1,
                // The socket reports this once, before the frames that it still has.
                Err(error) if error.kind() == io::ErrorKind::NetworkDown => {}
                Err(_) => break,
            }
        }
        malformed
    }

    /// Reads into the buffers from `count` up to `end`.
    fn read(&mut self, socket: &PacketSocket, end: usize) -> io::Result<usize> {
        let buffers = self.memory.chunks_exact_mut(STRIDE).zip(&mut *self.vectors).zip(&mut *self.metadata);
        let messages = &mut self.messages[self.count..end];
        for (message, ((stride, vector), metadata)) in messages.iter_mut().zip(buffers.skip(self.count)) {
            let buffer = &mut stride[RESERVE - Offload::VNET_HEADER..];
            *vector = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
            message.msg_hdr.msg_iov = vector;
            message.msg_hdr.msg_iovlen = 1;
            message.msg_hdr.msg_control = std::ptr::from_mut(metadata).cast();
            message.msg_hdr.msg_controllen = size_of::<Metadata>() as _;
        }
        // SAFETY: each message points to buffers of `self`, with their lengths.
        let result = unsafe {
            libc::recvmmsg(
                socket.as_raw_fd(),
                messages.as_mut_ptr(),
                messages.len() as u32,
                libc::MSG_DONTWAIT as _,
                std::ptr::null_mut(),
            )
        };
        usize::try_from(result).map_err(|_| io::Error::last_os_error())
    }

    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// The frame at this position, unless it is missing or truncated.
    #[inline]
    pub(super) fn frame(&mut self, at: usize) -> Option<Received<'_>> {
        let message = self.messages[..self.count].get(at)?;
        if message.msg_hdr.msg_flags & libc::MSG_TRUNC != 0 {
            return None;
        }
        let length = (message.msg_len as usize).checked_sub(Offload::VNET_HEADER)?;
        let metadata = self.metadata[at].data;
        let tag = Tag { status: metadata.tp_status, tpid: metadata.tp_vlan_tpid, tci: metadata.tp_vlan_tci };
        Received::new(&mut self.memory[at * STRIDE..][..RESERVE + length], RESERVE, tag)
    }
}

/// With transparent huge pages, the first small frames would make the whole of `memory` resident.
fn avoid_huge_pages(memory: &mut [u8]) {
    let unaligned = memory.as_ptr().align_offset(PAGE);
    let pages = &mut memory[unaligned..];
    // SAFETY: the range lies within `memory`, and this advice does not change its contents.
    let _ = unsafe { madvise(pages.as_mut_ptr().cast(), pages.len() / PAGE * PAGE, Advice::LinuxNoHugepage) };
}
