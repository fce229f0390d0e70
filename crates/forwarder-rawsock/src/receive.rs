//! Receives the frames of one interface for one thread, in batches and in their order of arrival.
//!
//! ```text
//!  kernel ─► ring slot of 2 kB ────────────────────────────► batch
//!         └► a larger frame also enters the socket's queue ──┘ (recvmmsg)
//! ```
//!
//! Neither way has a timer, so a frame waits only for the thread. If the ring stalls, the socket continues with its queue
//! alone; see [`Receiver::collect_drops`].

mod frame;
mod queue;
mod ring;

use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use phalanx_forwarder::Drop as Reason;
use phalanx_forwarder::counters::SharedCounters;
use phalanx_forwarder::engine::{GROUP, Prefetcher};
use phalanx_linux::{BpfInstruction, Framing, PacketSocket};
use rustix::net::sockopt::socket_error;
use rustix::time::{ClockId, Timespec, clock_gettime};

pub(crate) use self::frame::Received;
pub(crate) use self::queue::Buffers;
use self::ring::Ring;

/// The most frames in a batch. They share one reading of the forwarding plan, clock and lease.
pub(crate) const BATCH: usize = 64;

/// A batch from the ring ends at this many bytes. More would leave the CPU's cache before they are sent.
const BATCH_BYTES: usize = 256 << 10;

/// The limit of a socket's queue, as `net.core.rmem_max` counts it. The kernel doubles it (socket(7)), which makes room
/// for 250 merged frames of 64 kB. Only queued frames take memory.
pub(crate) const QUEUE_BYTES: usize = 8 << 20;

/// A packet socket that is bound to an interface.
#[derive(Debug)]
pub(crate) struct Receiver {
    pub(crate) interface: u32,
    pub(crate) socket: Arc<PacketSocket>,
    ring: Option<Ring>,
    /// Whether the ring has delivered a frame since the drops were last collected.
    has_delivered: bool,
}

impl Receiver {
    /// Opens a socket that receives the frames that `filter` accepts. With `ring_bytes` 0 it has no ring.
    pub(crate) fn open(interface: u32, ring_bytes: usize, filter: &[BpfInstruction]) -> io::Result<Self> {
        let socket = PacketSocket::open(Framing::WholeFrame)?;
        socket.set_option(libc::PACKET_VNET_HDR, &1_i32).map_err(|error| {
            io::Error::other(format!(
                "cannot enable PACKET_VNET_HDR, which reports GRO and checksum offload state: {error}"
            ))
        })?;
        socket.set_option(libc::PACKET_AUXDATA, &1_i32)?;
        socket.set_option(libc::PACKET_IGNORE_OUTGOING, &1_i32)?;
        phalanx_linux::set_receive_buffer(&socket, QUEUE_BYTES as libc::c_int)?;
        attach_filter(&socket, filter)?;
        let ring = if ring_bytes > 0 { Some(Ring::create(&socket, ring_bytes)?) } else { None };
        socket.bind(interface, libc::ETH_P_ALL as u16)?;
        Ok(Self { interface, socket: Arc::new(socket), ring, has_delivered: false })
    }

    /// Takes the frames that are waiting, up to a batch.
    pub(crate) fn receive<'r>(
        &'r mut self,
        buffers: &'r mut Buffers,
        counters: &SharedCounters,
    ) -> Batch<'r> {
        let Some(ring) = &self.ring else {
            counters.add_drops(Reason::Malformed, buffers.fill(&self.socket, BATCH));
            return Batch { len: buffers.len(), is_full: buffers.len() == BATCH, receiver: self, buffers };
        };
        let mut len = 0;
        let mut queued = 0;
        let mut bytes = 0;
        let is_full = loop {
            if len == BATCH || bytes >= BATCH_BYTES {
                break true;
            }
            let Some(header) = ring.header(len) else { break false };
            len += 1;
            queued += usize::from(is_queued(&header));
            bytes += header.tp_len as usize;
        };
        if len == 0 {
            // The socket may have woken the thread to report that its interface went down. Reading that clears it.
            let _ = socket_error(&self.socket);
        }
        self.has_delivered |= len > 0;
        // Reading exactly these keeps the queue in step with the ring, also if the batch is then discarded.
        buffers.fill(&self.socket, queued);
        Batch { len, is_full, receiver: self, buffers }
    }

    /// Counts the frames that the kernel has dropped since the last call, and removes a ring that has stalled.
    ///
    /// The kernel drops a frame that a virtio header cannot describe, such as merged UDP datagrams before Linux 6.2. Many
    /// kernels then leave its slot set in `rx_owner_map`, and drop every later frame too (`tpacket_rcv` in
    /// net/packet/af_packet.c). A new ring would stall at the next such frame, but the queue only skips it.
    pub(crate) fn collect_drops(&mut self, counters: &SharedCounters) {
        let drops = self.socket.take_drops();
        counters.add_drops(Reason::RingFull, drops);
        let has_delivered = std::mem::take(&mut self.has_delivered);
        // A ring that was empty all the time cannot have overflowed.
        let has_stalled = |ring: &mut Ring| drops > 0 && !has_delivered && ring.header(0).is_none();
        let Some(ring) = self.ring.take_if(has_stalled) else { return };
        match ring.remove(&self.socket) {
            Ok(()) => tracing::warn!(
                interface = self.interface,
                "receive ring stalled at a merged packet that the kernel cannot deliver; continuing without the ring"
            ),
            Err(error) => tracing::error!(
                interface = self.interface,
                %error,
                "cannot remove a stalled receive ring; restart the member"
            ),
        }
    }
}

/// Atomically replaces the socket's filter. If the filter is too large, the error has the remedy.
pub(crate) fn attach_filter(socket: &impl AsRawFd, program: &[BpfInstruction]) -> io::Result<()> {
    phalanx_linux::attach_filter(socket, program).map_err(|error| {
        if error.kind() != io::ErrorKind::OutOfMemory {
            return error;
        }
        io::Error::new(
            error.kind(),
            format!("not enough socket memory for the filter; raise net.core.optmem_max: {error}"),
        )
    })
}

/// Frames that the thread owns until it drops the batch.
pub(crate) struct Batch<'r> {
    receiver: &'r mut Receiver,
    buffers: &'r mut Buffers,
    len: usize,
    /// Whether more frames may be waiting.
    is_full: bool,
}

impl Batch<'_> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// For how long the batch's newest frame has waited, if the thread has a backlog.
    pub(crate) fn backlog_delay(&self) -> Option<Duration> {
        if !self.is_full {
            return None;
        }
        let arrival = match &self.receiver.ring {
            Some(ring) => {
                let header = ring.header(self.len - 1)?;
                Timespec { tv_sec: header.tp_sec.into(), tv_nsec: header.tp_nsec.into() }
            }
            None => self.receiver.socket.last_arrival()?,
        };
        // The difference is negative if the system's clock was set back.
        clock_gettime(ClockId::Realtime).checked_sub(arrival)?.try_into().ok()
    }

    /// Calls `visit` with each frame, or with the reason why it is lost. `prefetcher` sees the ring's frames one or two
    /// groups earlier.
    pub(crate) fn for_each(
        &mut self,
        prefetcher: &mut Prefetcher<'_>,
        mut visit: impl FnMut(Result<Received<'_>, Reason>),
    ) {
        let mut queued = 0;
        for at in 0..self.len {
            if at % GROUP == 0 {
                self.prefetch(if at == 0 { 0 } else { at + GROUP }, at + 2 * GROUP, prefetcher);
            }
            let header = self.receiver.ring.as_ref().and_then(|ring| ring.header(at));
            visit(match (&mut self.receiver.ring, header) {
                (Some(ring), Some(header)) if header.tp_snaplen == header.tp_len => {
                    ring.frame(at).ok_or(Reason::Malformed)
                }
                // The queue had no room for a frame that exceeds its slot. The kernel does not count that as a drop.
                (_, Some(header)) if !is_queued(&header) => Err(Reason::RingFull),
                _ => {
                    queued += 1;
                    self.buffers.frame(queued - 1).ok_or(Reason::Malformed)
                }
            });
        }
    }

    /// Prefetches the flow entries of the ring's frames from `start` up to `end`.
    #[inline]
    fn prefetch(&self, start: usize, end: usize, prefetcher: &mut Prefetcher<'_>) {
        // A single frame has no other work to overlap its cache misses with.
        let Some(ring) = self.receiver.ring.as_ref().filter(|_| self.len > 1) else { return };
        for first in (start..end.min(self.len)).step_by(GROUP) {
            for at in first..self.len.min(first + GROUP) {
                prefetcher.push(ring.bytes(at));
            }
            prefetcher.fetch();
        }
    }
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        if let Some(ring) = &mut self.receiver.ring {
            ring.release(self.len);
        }
    }
}

/// Whether a slot has only the beginning of its frame, and the socket's queue has all of it.
fn is_queued(header: &libc::tpacket2_hdr) -> bool {
    header.tp_status & libc::TP_STATUS_COPY != 0
}
