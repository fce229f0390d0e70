//! Batched, in-place transmission with `sendmmsg`, on two packet sockets per egress interface.
//!
//! Merged frames and partial checksums need a virtio header, and a socket that uses such headers needs one on every
//! frame. The kernel copies and parses it separately, which costs a small frame 70 ns, so plain frames have their own
//! socket. Frames keep their order across both sockets.
//!
//! On an interface without Ethernet headers (a TUN device or a tunnel), the header is removed before sending.

use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::packet::{Frame, FrameBuf};
use phalanx_forwarder::Drop as Reason;
use phalanx_forwarder::counters::SharedCounters;
use phalanx_forwarder::engine::Engine;
use phalanx_forwarder::rewrite::{Merged, Offload};
use phalanx_linux::{Framing, LinkAddress, PacketSocket};

/// The most frames per system call. Larger batches gain nothing, and delay their first frames.
const BATCH: usize = 64;

/// The size of the buffer for copied frames. It holds the segments of a 64 kB merged frame, each with its headers.
const ARENA_BYTES: usize = 192 << 10;

/// The size of a socket's send buffer. Sending blocks when it is full.
const SEND_BUFFER_BYTES: i32 = 4 << 20;

/// How long a send blocks on a full buffer before the frame is dropped. This is well below what would look like a
/// paused member.
const SEND_TIMEOUT: Duration = Duration::from_millis(20);

/// The delay before another attempt to open an interface.
const RETRY: Duration = Duration::from_secs(1);

/// Length of an Ethernet header.
const ETHERNET_HEADER: usize = 14;

/// The egress interfaces of one thread.
pub(crate) struct Transmit {
    engine: Arc<Engine>,
    egresses: Vec<Egress>,
    /// Whether packet sockets accept merged UDP datagrams (`virtio_net_hdr_to_skb` in include/linux/virtio_net.h).
    pub(crate) segments_udp: bool,
}

struct Egress {
    interface: u32,
    /// `None` until the sockets have been opened.
    queue: Option<Box<Queue>>,
    /// The time of the next attempt, while the interface is missing or cannot be opened.
    retry: Option<Instant>,
}

/// Frames that wait to be sent on one interface.
struct Queue {
    /// The socket for plain frames.
    plain: PacketSocket,
    /// The socket for frames with a virtio header.
    with_vnet_header: PacketSocket,
    /// Whether the queued frames have virtio headers.
    has_headers: bool,
    /// Whether the interface's packets have no Ethernet header.
    is_bare: bool,
    /// The destination addresses for IPv4 and IPv6, which give the kernel the protocol of a packet without an Ethernet
    /// header.
    addresses: Box<[LinkAddress; 2]>,
    /// Whether the sockets' interface has been removed.
    is_lost: bool,
    /// The memory of each queued frame, including its virtio header.
    vectors: Box<[libc::iovec; BATCH]>,
    messages: Box<[libc::mmsghdr; BATCH]>,
    waiting: usize,
    arena: Box<[u8]>,
    arena_used: usize,
}

// SAFETY: the raw pointers are read only when the queue is sent, and the caller of `push` keeps the frames valid until
// then.
unsafe impl Send for Queue {}

impl Transmit {
    pub(crate) fn new(engine: Arc<Engine>) -> Self {
        Self { engine, egresses: Vec::new(), segments_udp: phalanx_linux::is_kernel_at_least(6, 2) }
    }

    /// Queues a frame without copying it.
    ///
    /// # Safety
    /// The frame's storage must stay valid and unchanged until [`Self::flush`].
    #[inline]
    pub(crate) unsafe fn push(&mut self, interface: u32, frame: &mut FrameBuf<'_>, mut offload: Offload) {
        let counters = &self.engine.counters;
        let Some(queue) = queue(&mut self.egresses, interface) else {
            return counters.count_drop(Reason::Transmit);
        };
        let mut family = Family::InHeader;
        if queue.is_bare {
            family = Family::of(frame.bytes());
            if !frame.move_head(ETHERNET_HEADER as isize) {
                return counters.count_drop(Reason::Malformed);
            }
            offload = without_ethernet(offload);
        }
        let has_header = offload != Offload::NONE;
        if has_header
            && !(frame.move_head(-(Offload::VNET_HEADER as isize)) && frame.write(0, offload.vnet_header()))
        {
            return counters.count_drop(Reason::Malformed);
        }
        let bytes = frame.bytes();
        // SAFETY: the caller keeps the frame valid until the next flush.
        unsafe { queue.push(counters, family, has_header, bytes.as_ptr(), bytes.len()) };
    }

    /// Queues a copy of a frame.
    pub(crate) fn push_copy(&mut self, interface: u32, frame: &[u8]) {
        let counters = &self.engine.counters;
        match queue(&mut self.egresses, interface) {
            Some(queue) => queue.push_copy(counters, frame),
            None => counters.count_drop(Reason::Transmit),
        }
    }

    /// Sends all queued frames.
    pub(crate) fn flush(&mut self) {
        for egress in &mut self.egresses {
            let Some(queue) = &mut egress.queue else { continue };
            queue.flush(&self.engine.counters);
            if queue.is_lost && egress.retry.is_none() {
                egress.retry = Some(Instant::now());
            }
        }
    }
}

#[inline]
fn queue(egresses: &mut Vec<Egress>, interface: u32) -> Option<&mut Queue> {
    let found = egresses.iter().position(|egress| egress.interface == interface);
    let at = found.unwrap_or_else(|| add(egresses, interface));
    let egress = &mut egresses[at];
    if let Some(retry) = egress.retry {
        if Instant::now() < retry {
            return None;
        }
        egress.open();
    }
    if egress.retry.is_none() { egress.queue.as_deref_mut() } else { None }
}

/// Adds an egress for `interface`, and returns its position. It reuses the entry of a removed interface if possible.
/// That bounds the list without closing a socket, which is slow.
#[cold]
fn add(egresses: &mut Vec<Egress>, interface: u32) -> usize {
    let now = Instant::now();
    if let Some(at) = egresses.iter().position(|egress| egress.is_unused(now)) {
        egresses[at].interface = interface;
        egresses[at].retry = Some(now);
        return at;
    }
    egresses.push(Egress { interface, queue: None, retry: Some(now) });
    egresses.len() - 1
}

impl Egress {
    /// Whether the interface has been removed or cannot be opened, and no frame waits for it.
    fn is_unused(&self, now: Instant) -> bool {
        match (self.retry, &self.queue) {
            // An entry whose retry is not due yet was tried recently, so it is still in use.
            (Some(retry), _) => retry <= now,
            // No send fails if the next hops leave an interface as soon as it is removed.
            (None, Some(queue)) => queue.waiting == 0 && queue.plain.bound_address().is_none(),
            (None, None) => true,
        }
    }

    /// Binds the sockets to the interface, and opens them first if necessary.
    #[cold]
    fn open(&mut self) {
        let opened = match &mut self.queue {
            Some(queue) => queue.bind(self.interface),
            None => Queue::open(self.interface).map(|queue| self.queue = Some(Box::new(queue))),
        };
        self.retry = opened.err().map(|error| {
            tracing::warn!(interface = self.interface, %error, "cannot send on the interface");
            Instant::now() + RETRY
        });
    }
}

/// The protocol of an outgoing packet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Family {
    /// The Ethernet header specifies it.
    InHeader,
    V4,
    V6,
}

impl Family {
    /// The IP version of a frame whose Ethernet header is about to be removed.
    fn of(frame: &[u8]) -> Self {
        match frame.get(ETHERNET_HEADER) {
            Some(first) if first >> 4 == 6 => Self::V6,
            _ => Self::V4,
        }
    }
}

/// Adjusts the offsets of `offload` for the removal of the Ethernet header.
fn without_ethernet(offload: Offload) -> Offload {
    let less = |position: u16| position.saturating_sub(ETHERNET_HEADER as u16);
    Offload {
        checksum: offload.checksum.map(|(start, field)| (less(start), field)),
        merged: offload.merged.map(|merged| Merged { header_length: less(merged.header_length), ..merged }),
    }
}

/// Opens a send-only packet socket, with or without virtio headers.
fn sender(has_headers: bool) -> io::Result<PacketSocket> {
    let socket = PacketSocket::open(Framing::WholeFrame)?;
    socket.set_option(libc::PACKET_VNET_HDR, &i32::from(has_headers))?;
    phalanx_linux::set_send_buffer(&socket, SEND_BUFFER_BYTES)?;
    let timeout = libc::timeval { tv_sec: 0, tv_usec: libc::suseconds_t::from(SEND_TIMEOUT.subsec_micros()) };
    phalanx_linux::set_option(&socket, libc::SOL_SOCKET, libc::SO_SNDTIMEO, &timeout)?;
    Ok(socket)
}

/// The destination addresses of IPv4 and IPv6 packets on an interface.
fn destinations(interface: u32) -> [LinkAddress; 2] {
    [libc::ETH_P_IP, libc::ETH_P_IPV6].map(|ethertype| LinkAddress::new(interface, ethertype as u16))
}

impl Queue {
    fn open(interface: u32) -> io::Result<Self> {
        let (plain, with_vnet_header) = (sender(false)?, sender(true)?);
        // SAFETY: all zeros is a valid, empty `iovec`.
        let mut vectors: Box<[libc::iovec; BATCH]> = Box::new(unsafe { std::mem::zeroed() });
        // SAFETY: all zeros is a valid `mmsghdr` without address, data or control messages.
        let mut messages: Box<[libc::mmsghdr; BATCH]> = Box::new(unsafe { std::mem::zeroed() });
        for (message, vector) in messages.iter_mut().zip(vectors.iter_mut()) {
            message.msg_hdr.msg_iov = vector;
            message.msg_hdr.msg_iovlen = 1;
        }
        let arena = vec![0; ARENA_BYTES].into_boxed_slice();
        let addresses = Box::new(destinations(interface));
        let mut queue = Self {
            plain,
            with_vnet_header,
            has_headers: false,
            is_bare: false,
            addresses,
            is_lost: false,
            vectors,
            messages,
            waiting: 0,
            arena,
            arena_used: 0,
        };
        queue.bind(interface)?;
        Ok(queue)
    }

    /// Binds or rebinds the sockets to an interface.
    fn bind(&mut self, interface: u32) -> io::Result<()> {
        for socket in [&self.plain, &self.with_vnet_header] {
            socket.bind(interface, 0)?;
        }
        self.is_bare = !self.plain.bound_address().is_some_and(|address| address.is_ethernet());
        self.is_lost = false;
        *self.addresses = destinations(interface);
        Ok(())
    }

    /// # Safety
    /// The `length` bytes at `start` must stay valid and unchanged until [`Self::flush`].
    #[inline]
    unsafe fn push(
        &mut self,
        counters: &SharedCounters,
        family: Family,
        has_header: bool,
        start: *const u8,
        length: usize,
    ) {
        if self.waiting == BATCH || self.has_headers != has_header {
            // Do not reset the arena here, because the new frame may lie in it.
            self.send(counters);
            self.has_headers = has_header;
        }
        let (name, name_length) = match family {
            Family::InHeader => (std::ptr::null_mut(), 0),
            Family::V4 => (&raw mut self.addresses[0], size_of::<LinkAddress>()),
            Family::V6 => (&raw mut self.addresses[1], size_of::<LinkAddress>()),
        };
        let header = &mut self.messages[self.waiting].msg_hdr;
        (header.msg_name, header.msg_namelen) = (name.cast(), name_length as libc::socklen_t);
        self.vectors[self.waiting] = libc::iovec { iov_base: start.cast_mut().cast(), iov_len: length };
        self.waiting += 1;
    }

    fn push_copy(&mut self, counters: &SharedCounters, frame: &[u8]) {
        let (family, frame) = if self.is_bare {
            (Family::of(frame), frame.get(ETHERNET_HEADER..).unwrap_or_default())
        } else {
            (Family::InHeader, frame)
        };
        if self.arena_used + frame.len() > ARENA_BYTES {
            self.flush(counters);
        }
        let Some(place) = self.arena.get_mut(self.arena_used..self.arena_used + frame.len()) else {
            return counters.count_drop(Reason::Transmit);
        };
        place.copy_from_slice(frame);
        let start = place.as_ptr();
        self.arena_used += frame.len();
        // SAFETY: the arena never moves, and this part of it is overwritten only after a flush.
        unsafe { self.push(counters, family, false, start, frame.len()) };
    }

    fn flush(&mut self, counters: &SharedCounters) {
        self.send(counters);
        self.arena_used = 0;
    }

    fn send(&mut self, counters: &SharedCounters) {
        let socket = if self.has_headers { &self.with_vnet_header } else { &self.plain };
        let mut sent = 0;
        while sent < self.waiting {
            let left = &mut self.messages[sent..self.waiting];
            // SAFETY: every message points to its `iovec`, and every `iovec` to a frame that is still valid.
            let result =
                unsafe { libc::sendmmsg(socket.as_raw_fd(), left.as_mut_ptr(), left.len() as u32, 0) };
            match usize::try_from(result) {
                Ok(0) => break,
                Ok(done) => sent += done,
                Err(_) => {
                    let error = io::Error::last_os_error();
                    if error.kind() == io::ErrorKind::Interrupted {
                        continue;
                    }
                    self.is_lost |= matches!(error.raw_os_error(), Some(libc::ENXIO | libc::ENODEV));
                    // The first remaining frame was refused: it is too long, the buffer is full, or the interface is
                    // down.
                    counters.count_drop(Reason::Transmit);
                    sent += 1;
                }
            }
        }
        self.waiting = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_shift_when_ethernet_header_is_removed() {
        let merged = Merged { kind: 1, size: 1448, header_length: 86 };
        let offload = Offload { checksum: Some((54, 16)), merged: Some(merged) };
        assert_eq!(
            without_ethernet(offload),
            Offload { checksum: Some((40, 16)), merged: Some(Merged { header_length: 72, ..merged }) }
        );
        assert_eq!(without_ethernet(Offload::NONE), Offload::NONE);
    }
}
