//! A packet socket with a `TPACKET_V3` receive ring (packet(7), Documentation/networking/packet_mmap.rst).
//!
//! The kernel fills blocks of frames and passes them to user space one by one. Dropping a [`Block`] returns it. Frames
//! are rewritten in place, in the headroom that `PACKET_RESERVE` provides.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use libc::{c_int, c_void, socklen_t};
use phalanx_flow::packet::{FrameBuf, HEADROOM};
use phalanx_forwarder::engine::{GROUP, Prefetcher};
use phalanx_forwarder::rewrite::{Merged, Offload};
use phalanx_netlink::BpfInstruction;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

/// The size of a block of the receive ring. It holds several merged frames of 64 kB.
const BLOCK_BYTES: usize = 256 << 10;

/// The kernel releases a partly filled block after this time, which is the latency added to an isolated packet. Kernels
/// before 6.18 round it up to their timer tick.
const BLOCK_TIMEOUT_MS: u32 = 1;

/// The headroom of a frame, for the encapsulation and the virtio header that precedes it when it is sent.
const RESERVE: usize = HEADROOM + 32;

const VNET_HEADER: usize = Offload::VNET_HEADER;

/// The length of a VLAN tag (IEEE 802.1Q), which follows the two MAC addresses.
const VLAN_TAG: usize = 4;
const MAC_ADDRESSES: usize = 12;

/// The length of the `TPACKET_V3` header that precedes each frame's headroom.
const FRAME_HEADER: usize = size_of::<libc::tpacket3_hdr>();

/// A packet socket and its receive ring.
#[derive(Debug)]
pub(crate) struct Ring {
    socket: Arc<OwnedFd>,
    memory: NonNull<u8>,
    blocks: usize,
    next: usize,
}

// SAFETY: the ring owns its mapping exclusively, and holds no thread-local state.
unsafe impl Send for Ring {}

impl Ring {
    /// Opens a socket that receives the frames that `filter` accepts, into a receive ring of at least `bytes`.
    pub(crate) fn open(interface: u32, bytes: usize, filter: &[BpfInstruction]) -> io::Result<Self> {
        let socket = packet_socket()?;
        let blocks = bytes.div_ceil(BLOCK_BYTES).max(4);
        set_option(&socket, libc::PACKET_VERSION, &(libc::tpacket_versions::TPACKET_V3 as c_int))?;
        set_option(&socket, libc::PACKET_VNET_HDR, &1_i32).map_err(|error| {
            io::Error::other(format!(
                "cannot enable PACKET_VNET_HDR, which reports GRO and checksum offload state: {error}"
            ))
        })?;
        set_option(&socket, libc::PACKET_RESERVE, &(RESERVE as u32))?;
        set_option(&socket, libc::PACKET_IGNORE_OUTGOING, &1_i32)?;
        attach_filter(&socket, filter)?;
        // `TPACKET_V3` validates the frame size, but does not use it.
        let frame_size = 2048;
        let request = libc::tpacket_req3 {
            tp_block_size: BLOCK_BYTES as u32,
            tp_block_nr: blocks as u32,
            tp_frame_size: frame_size,
            tp_frame_nr: (BLOCK_BYTES / frame_size as usize * blocks) as u32,
            tp_retire_blk_tov: BLOCK_TIMEOUT_MS,
            tp_sizeof_priv: 0,
            tp_feature_req_word: 0,
        };
        set_option(&socket, libc::PACKET_RX_RING, &request)?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: this creates a new shared mapping of the ring at an address that the kernel chooses.
        let memory = unsafe {
            mmap(std::ptr::null_mut(), BLOCK_BYTES * blocks, access, MapFlags::SHARED, &socket, 0)
        }?;
        let memory = NonNull::new(memory.cast()).ok_or_else(|| io::Error::other("mapped at address 0"))?;
        let ring = Self { socket: Arc::new(socket), memory, blocks, next: 0 };
        bind(&ring.socket, interface, libc::ETH_P_ALL as u16)?;
        Ok(ring)
    }

    /// The socket, for its filter and statistics.
    pub(crate) fn socket(&self) -> &Arc<OwnedFd> {
        &self.socket
    }

    /// The number of blocks in the receive ring.
    pub(crate) fn blocks(&self) -> usize {
        self.blocks
    }

    /// The next block, if the kernel has released it.
    pub(crate) fn next_block(&mut self) -> Option<Block<'_>> {
        // SAFETY: `next` is below the number of blocks in the mapping.
        let start = unsafe { self.memory.add(self.next * BLOCK_BYTES) };
        let block = Block { start, ring: std::marker::PhantomData };
        if block.status().load(Ordering::Acquire) & libc::TP_STATUS_USER == 0 {
            // The kernel still owns the block, so `Drop` must not write its status.
            std::mem::forget(block);
            return None;
        }
        self.next = (self.next + 1) % self.blocks;
        Some(block)
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // SAFETY: `open` created the mapping with this length, and no `Block` outlives its ring.
        let _ = unsafe { munmap(self.memory.as_ptr().cast(), BLOCK_BYTES * self.blocks) };
    }
}

/// A block of frames that user space owns until it is dropped.
#[derive(Debug)]
pub(crate) struct Block<'r> {
    start: NonNull<u8>,
    ring: std::marker::PhantomData<&'r mut Ring>,
}

/// A frame in a block of the receive ring.
pub(crate) struct Received<'b> {
    pub(crate) frame: FrameBuf<'b>,
    pub(crate) offload: Offload,
}

impl Block<'_> {
    fn header(&self) -> *mut libc::tpacket_hdr_v1 {
        let block = self.start.as_ptr().cast::<libc::tpacket_block_desc>();
        // SAFETY: every block starts with a descriptor, whose union has only this variant.
        unsafe { &raw mut (*block).hdr.bh1 }
    }

    fn status(&self) -> &AtomicU32 {
        // SAFETY: the status is an aligned 32-bit word of the mapping, which the kernel and this thread access only
        // atomically.
        unsafe { AtomicU32::from_ptr(&raw mut (*self.header()).block_status) }
    }

    /// The number of frames in the block.
    pub(crate) fn len(&self) -> usize {
        // SAFETY: user space owns the block, so the kernel does not write to it.
        unsafe { (*self.header()).num_pkts as usize }
    }

    /// Calls `visit` for every frame in arrival order, with `None` for a truncated one. `prefetcher` sees each frame
    /// one or two groups earlier.
    pub(crate) fn for_each(
        &mut self,
        prefetcher: &mut Prefetcher<'_>,
        mut visit: impl FnMut(Option<Received<'_>>),
    ) {
        // SAFETY: user space owns the block, so the kernel does not write to it.
        let mut offset = unsafe { (*self.header()).offset_to_first_pkt as usize };
        let mut next_group = self.prefetch_group(Some(offset), prefetcher);
        for at in 0..self.len() {
            if at % GROUP == 0 {
                next_group = self.prefetch_group(next_group, prefetcher);
            }
            if offset + FRAME_HEADER > BLOCK_BYTES {
                return;
            }
            // SAFETY: the header lies within the block, which user space owns, and the kernel aligns it to 16 bytes.
            let header = unsafe { self.start.add(offset).cast::<libc::tpacket3_hdr>().read() };
            let mac = usize::from(header.tp_mac);
            let end = offset + mac + header.tp_snaplen as usize;
            if end > BLOCK_BYTES || mac < FRAME_HEADER + VNET_HEADER {
                return;
            }
            // Everything between the header and the frame becomes headroom. The kernel's `sockaddr_ll` there is not
            // needed.
            // SAFETY: the range lies within the block, which user space owns. Frames do not overlap, so this is the
            // only reference to it.
            let storage = unsafe {
                std::slice::from_raw_parts_mut(
                    self.start.add(offset + FRAME_HEADER).as_ptr(),
                    end - offset - FRAME_HEADER,
                )
            };
            let mut start = mac - FRAME_HEADER;
            let mut offload =
                storage[start - VNET_HEADER..].first_chunk::<VNET_HEADER>().map(Offload::from_vnet_header);
            if header.tp_status & libc::TP_STATUS_VLAN_VALID != 0 {
                restore_vlan_tag(storage, &mut start, &mut offload, &header);
            }
            let whole = header.tp_snaplen == header.tp_len;
            let length = storage.len() - start;
            match (FrameBuf::new(storage, start, length), offload) {
                (Some(frame), Some(offload)) if whole => visit(Some(Received { frame, offload })),
                _ => visit(None),
            }
            if header.tp_next_offset == 0 {
                return;
            }
            offset += header.tp_next_offset as usize;
        }
    }
}

impl Block<'_> {
    /// Prefetches for the group of frames that starts at `offset`. Returns the offset of the next group.
    #[inline]
    fn prefetch_group(&self, offset: Option<usize>, prefetcher: &mut Prefetcher<'_>) -> Option<usize> {
        let mut next = offset;
        for _ in 0..GROUP {
            let Some(offset) = next else { break };
            next = self.prefetch_frame(offset, prefetcher);
        }
        prefetcher.fetch();
        next
    }

    /// Adds the frame at `offset` to the prefetcher's group. Returns the offset of the next frame.
    #[inline]
    fn prefetch_frame(&self, offset: usize, prefetcher: &mut Prefetcher<'_>) -> Option<usize> {
        if offset + FRAME_HEADER > BLOCK_BYTES {
            return None;
        }
        // SAFETY: the header lies within the block, which user space owns, and the kernel aligns it to 16 bytes.
        let header = unsafe { self.start.add(offset).cast::<libc::tpacket3_hdr>().read() };
        let start = offset + usize::from(header.tp_mac);
        let length = header.tp_snaplen as usize;
        if start + length > BLOCK_BYTES {
            return None;
        }
        // SAFETY: the frame lies within the block, which user space owns, and no mutable reference to it exists yet.
        prefetcher.push(unsafe { std::slice::from_raw_parts(self.start.add(start).as_ptr(), length) });
        (header.tp_next_offset != 0).then(|| offset + header.tp_next_offset as usize)
    }
}

impl Drop for Block<'_> {
    fn drop(&mut self) {
        self.status().store(libc::TP_STATUS_KERNEL, Ordering::Release);
    }
}

/// Reinserts the VLAN tag that the kernel moved into the frame's metadata. A reply to the frame must carry the tag.
#[cold]
fn restore_vlan_tag(
    storage: &mut [u8],
    start: &mut usize,
    offload: &mut Option<Offload>,
    header: &libc::tpacket3_hdr,
) {
    let Some(head) = start.checked_sub(VLAN_TAG) else { return };
    let Some(addresses) = storage.get_mut(head..*start + MAC_ADDRESSES) else { return };
    addresses.copy_within(VLAN_TAG.., 0);
    let known = header.tp_status & libc::TP_STATUS_VLAN_TPID_VALID != 0;
    let tpid = if known { header.hv1.tp_vlan_tpid } else { libc::ETH_P_8021Q as u16 };
    addresses[MAC_ADDRESSES..][..2].copy_from_slice(&tpid.to_be_bytes());
    addresses[MAC_ADDRESSES + 2..].copy_from_slice(&(header.hv1.tp_vlan_tci as u16).to_be_bytes());
    *start = head;
    if let Some(offload) = offload {
        let behind = VLAN_TAG as u16;
        offload.checksum = offload.checksum.map(|(from, field)| (from.saturating_add(behind), field));
        offload.merged = offload
            .merged
            .map(|merged| Merged { header_length: merged.header_length.saturating_add(behind), ..merged });
    }
}

/// Opens an unbound packet socket, which receives nothing yet.
pub(crate) fn packet_socket() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC, None)?)
}

/// Binds a packet socket to an interface. With protocol 0 it receives nothing.
pub(crate) fn bind(socket: &OwnedFd, interface: u32, protocol: u16) -> io::Result<()> {
    // SAFETY: all-zero is a valid `sockaddr_ll`.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = protocol.to_be();
    address.sll_ifindex = interface.cast_signed();
    // SAFETY: the pointer and length are those of `address`.
    let result = unsafe {
        libc::bind(socket.as_raw_fd(), (&raw const address).cast(), size_of_val(&address) as socklen_t)
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The address that a packet socket is bound to. `None` once its interface has been removed, even if it was recreated.
fn address_of(socket: &OwnedFd) -> Option<libc::sockaddr_ll> {
    // SAFETY: all-zero is a valid `sockaddr_ll`.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&address) as socklen_t;
    // SAFETY: the pointer and length are those of `address`.
    let result = unsafe { libc::getsockname(socket.as_raw_fd(), (&raw mut address).cast(), &raw mut length) };
    (result == 0 && address.sll_ifindex > 0).then_some(address)
}

/// The interface that a packet socket is bound to.
pub(crate) fn interface_of(socket: &OwnedFd) -> Option<u32> {
    address_of(socket).map(|address| address.sll_ifindex.cast_unsigned())
}

/// Whether the frames of the interface that a packet socket is bound to start with an Ethernet header.
pub(crate) fn is_ethernet(socket: &OwnedFd) -> bool {
    address_of(socket)
        .is_some_and(|address| matches!(address.sll_hatype, libc::ARPHRD_ETHER | libc::ARPHRD_LOOPBACK))
}

/// Sets a `SOL_PACKET` option.
pub(crate) fn set_option<T>(socket: &OwnedFd, name: c_int, value: &T) -> io::Result<()> {
    phalanx_netlink::set_option(socket, libc::SOL_PACKET, name, value)
}

/// Reads a `SOL_PACKET` option.
fn get_option<T: Copy>(socket: &OwnedFd, name: c_int, mut value: T) -> io::Result<T> {
    let mut length = size_of::<T>() as socklen_t;
    // SAFETY: the pointer and length are those of `value`, a plain C structure.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            name,
            (&raw mut value).cast::<c_void>(),
            &raw mut length,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(value) }
}

/// Atomically replaces the socket's filter.
pub(crate) fn attach_filter(socket: &OwnedFd, program: &[BpfInstruction]) -> io::Result<()> {
    let mut program: Vec<libc::sock_filter> =
        program.iter().map(|i| libc::sock_filter { code: i.code, jt: i.jt, jf: i.jf, k: i.k }).collect();
    let length = u16::try_from(program.len()).map_err(io::Error::other)?;
    let program = libc::sock_fprog { len: length, filter: program.as_mut_ptr() };
    phalanx_netlink::set_option(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program).map_err(|error| {
        if error.kind() != io::ErrorKind::OutOfMemory {
            return error;
        }
        io::Error::new(
            error.kind(),
            format!("not enough socket memory for the filter; raise net.core.optmem_max: {error}"),
        )
    })
}

/// Joins the receive rings of one interface into a fanout group, which delivers each flow to one of them.
pub(crate) fn fan_out(rings: &[Ring]) -> io::Result<()> {
    let [first, others @ ..] = rings else { return Ok(()) };
    if others.is_empty() {
        return Ok(());
    }
    let flags = libc::PACKET_FANOUT_HASH | libc::PACKET_FANOUT_FLAG_IGNORE_OUTGOING;
    // The kernel chooses an unused group ID.
    set_option(&first.socket, libc::PACKET_FANOUT, &((flags | libc::PACKET_FANOUT_FLAG_UNIQUEID) << 16))?;
    let group = get_option(&first.socket, libc::PACKET_FANOUT, 0_u32)? & 0xffff;
    for ring in others {
        set_option(&ring.socket, libc::PACKET_FANOUT, &(flags << 16 | group))?;
    }
    Ok(())
}

/// The number of frames dropped because the receive ring was full, since the last call.
pub(crate) fn take_drops(socket: &OwnedFd) -> u64 {
    // SAFETY: all-zero is a valid `tpacket_stats_v3`.
    let mut statistics: libc::tpacket_stats_v3 = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&statistics) as socklen_t;
    // SAFETY: the pointer and length are those of `statistics`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_STATISTICS,
            (&raw mut statistics).cast::<c_void>(),
            &raw mut length,
        )
    };
    if result < 0 { 0 } else { u64::from(statistics.tp_drops) }
}
