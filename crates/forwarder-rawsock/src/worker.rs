//! One forwarding thread. It polls the rings, and decides, rewrites and sends their frames block by block.
//!
//! ```text
//!  ring of each interface ──► blocks ──► 64 frames a batch: rewrite::process ──► Transmit ──► sendmmsg
//!  UDP socket of the hand-off port ──► hand-offs that the kernel reassembled ──►┘         └─► RoutedSender: ICMP, and NAT replies without a known next hop
//! ```

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender};
use std::time::Duration;

use phalanx_flow::packet::{FrameBuf, HEADROOM, Link};
use phalanx_forwarder::engine::{Engine, Prefetcher};
use phalanx_forwarder::rewrite::{self, Offload, Scratch, Sink};
use phalanx_forwarder::{Drop as Reason, NextHop, STALE_AFTER};
use phalanx_netlink::{RoutedLink, RoutedSender};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::socket_error;

use crate::interfaces::NewRing;
use crate::offloads::big_tcp::BigTcp;
use crate::receive_ring::{Block, Ring};
use crate::transmit::Transmit;

/// An idle thread wakes at this interval to update its heartbeat and check the stop flag.
const WAKE_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// The number of frames that share one reading of the forwarding plan, clock and lease.
const BATCH: usize = 64;

/// A shorter delay never counts as a pause, however short the lease is.
const STALL: Duration = Duration::from_millis(250);

/// Whether a thread's queued packets are stale after it has not run for `pause`.
fn is_stale(pause: Duration, lease: Duration) -> bool {
    pause > lease.clamp(STALL, STALE_AFTER)
}

/// The state that the threads share with the forwarder.
#[derive(Debug)]
pub(crate) struct WorkerState {
    pub(crate) engine: Arc<Engine>,
    pub(crate) stop: AtomicBool,
    /// Counts calls of `discard_backlog`.
    pub(crate) discards: AtomicU64,
    /// The time of each thread's last heartbeat, by the forwarding engine's clock.
    pub(crate) heartbeats: Vec<AtomicU64>,
}

impl WorkerState {
    /// Updates a thread's heartbeat. Returns whether the previous one is so old that the thread must have been paused.
    fn beat(&self, thread: usize) -> bool {
        let now_ms = self.engine.now_ms();
        let before_ms = self.heartbeats[thread].swap(now_ms, Ordering::Relaxed);
        is_stale(Duration::from_millis(now_ms.saturating_sub(before_ms)), self.engine.lease_term())
    }
}

/// The state of one forwarding thread.
pub(crate) struct Worker {
    pub(crate) shared: Arc<WorkerState>,
    pub(crate) index: usize,
    pub(crate) rings: Vec<(u32, Ring)>,
    /// `new_rings` delivers the receive rings of recreated interfaces, and `old_rings` returns the replaced ones to be
    /// closed.
    pub(crate) new_rings: Receiver<NewRing>,
    pub(crate) old_rings: Sender<Ring>,
    /// Receives the hand-offs that the kernel reassembled. Only one thread has this socket.
    pub(crate) reassembled: Option<UdpSocket>,
    pub(crate) clients: RoutedSender,
}

impl Worker {
    /// Forwards packets until the stop flag is set.
    pub(crate) fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let mut transmit = Transmit::new(Arc::clone(&shared.engine));
        let mut scratch = Scratch::default();
        let mut discards = shared.discards.load(Ordering::Relaxed);
        let mut datagram = vec![0; HEADROOM + usize::from(u16::MAX)];
        let (mut stalled, mut may_have_datagrams) = (false, true);
        while !shared.stop.load(Ordering::Relaxed) {
            stalled |= shared.beat(self.index);
            let wanted = shared.discards.load(Ordering::Acquire);
            if wanted != discards || std::mem::take(&mut stalled) {
                discards = wanted;
                self.discard();
            }
            while let Ok(NewRing { position, interface, ring }) = self.new_rings.try_recv() {
                let (_, old) = std::mem::replace(&mut self.rings[position], (interface, ring));
                let _ = self.old_rings.send(old);
            }
            let mut idle = true;
            'rings: for (interface, ring) in &mut self.rings {
                // Limit the blocks per turn, so that other interfaces are not starved.
                for _ in 0..8 {
                    let Some(mut block) = ring.next_block() else { break };
                    idle = false;
                    let output = Output { transmit: &mut transmit, clients: &mut self.clients };
                    process_block(&shared.engine, &mut block, *interface, &mut scratch, output);
                    transmit.flush();
                    // Check after each block, so that a long backlog is not mistaken for a pause.
                    stalled |= shared.beat(self.index);
                    if stalled {
                        break 'rings;
                    }
                }
            }
            if let Some(socket) = self.reassembled.as_ref().filter(|_| may_have_datagrams) {
                for _ in 0..BATCH {
                    let Ok((length, from)) = socket.recv_from(&mut datagram[HEADROOM..]) else { break };
                    idle = false;
                    let mut output = Output { transmit: &mut transmit, clients: &mut self.clients };
                    if let Some(mut frame) = FrameBuf::new(&mut datagram, HEADROOM, length) {
                        let batch = shared.engine.batch();
                        rewrite::process_datagram(&batch, &mut scratch, &mut frame, from.ip(), &mut output);
                    }
                    transmit.flush();
                }
            }
            // A system call that finds nothing is a large part of the cost of an isolated frame.
            may_have_datagrams = !idle || self.wait();
        }
    }

    /// Discards the packets that are already queued.
    fn discard(&mut self) {
        let mut stale = 0;
        for (_, ring) in &mut self.rings {
            // Discard at most one receive ring's worth. Anything beyond that arrived after the pause.
            for _ in 0..ring.blocks() {
                match ring.next_block() {
                    Some(block) => stale += block.len() as u64,
                    None => break,
                }
            }
        }
        if let Some(socket) = &self.reassembled {
            while socket.recv_from(&mut [0]).is_ok() {
                stale += 1;
            }
        }
        self.shared.engine.counters.add_drops(Reason::Stale, stale);
    }

    /// Waits for frames or datagrams. Returns whether the socket of the reassembled hand-offs is readable.
    fn wait(&self) -> bool {
        let fds = self.rings.iter().map(|(_, ring)| ring.socket().as_fd());
        let fds = fds.chain(self.reassembled.iter().map(AsFd::as_fd));
        let mut polled: Vec<_> = fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        let _ = poll(&mut polled, Some(&WAKE_INTERVAL));
        if polled.iter().any(|fd| fd.revents().intersects(PollFlags::ERR | PollFlags::NVAL)) {
            // An interface that went down reports an error once, but a removed one does so for ever. Sleep to avoid a
            // busy loop.
            for fd in &polled {
                // Reading the pending error clears it.
                let _ = socket_error(fd);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        polled.get(self.rings.len()).is_some_and(|fd| !fd.revents().is_empty())
    }
}

/// Processes all frames of a block. They are sent in place, so the caller must keep the block until it has flushed.
fn process_block(
    engine: &Engine,
    block: &mut Block<'_>,
    interface: u32,
    scratch: &mut Scratch,
    mut output: Output<'_>,
) {
    let mut batch = engine.batch();
    // The seed never changes, so the prefetcher stays valid across batches.
    let mut prefetcher = Prefetcher::new(engine, batch.plan().plan.seed);
    let mut processed = 0;
    block.for_each(&mut prefetcher, |received| {
        if processed == BATCH {
            batch = engine.batch();
            processed = 0;
        }
        processed += 1;
        match received {
            Some(mut received) => match BigTcp::of(&received.frame, received.offload) {
                None => rewrite::process(
                    &batch,
                    scratch,
                    &mut received.frame,
                    Link::Ethernet,
                    interface,
                    received.offload,
                    &mut output,
                ),
                Some(big) => big.split(&mut received.frame, |part, offload| {
                    rewrite::process(&batch, scratch, part, Link::Ethernet, interface, offload, &mut output);
                    // The next part's headers overwrite the end of this one.
                    output.transmit.flush();
                }),
            },
            None => engine.counters.count_drop(Reason::Malformed),
        }
    });
}

/// The [`Sink`] of one thread.
struct Output<'a> {
    transmit: &'a mut Transmit,
    clients: &'a mut RoutedSender,
}

impl Sink for Output<'_> {
    #[inline]
    fn frame(&mut self, interface: u32, frame: &mut FrameBuf<'_>, offload: Offload) {
        // SAFETY: frames lie in a ring's block or in the datagram buffer, and both are reused only after a flush.
        unsafe { self.transmit.push(interface, frame, offload) };
    }

    fn copy(&mut self, interface: u32, frame: &[u8]) {
        self.transmit.push_copy(interface, frame);
    }

    fn to_client(&mut self, ip_packet: &[u8]) -> io::Result<()> {
        self.clients.send(ip_packet)
    }

    fn path_mtu(&mut self, ip_packet: &[u8]) -> io::Result<u16> {
        self.clients.path_mtu(ip_packet)
    }

    fn client_hop(&mut self, source: IpAddr, client: IpAddr) -> Option<NextHop> {
        let RoutedLink { interface, source, destination, mtu } = self.clients.link(source, client)?;
        Some(NextHop { interface, source_mac: source.0, destination_mac: destination.0, mtu, group: 0 })
    }

    fn segments_udp(&self) -> bool {
        self.transmit.segments_udp
    }

    fn send_now(&mut self, interface: u32, frame: &mut FrameBuf<'_>, offload: Offload) {
        // SAFETY: the flush follows at once.
        unsafe { self.transmit.push(interface, frame, offload) };
        self.transmit.flush();
    }

    fn pass(&mut self) {
        // The socket received a copy. The kernel has the original, unless tc dropped it for a VIP that was being added or removed.
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staleness_threshold_is_the_clamped_lease() {
        for (lease_ms, fresh_ms) in [(0, 250), (600, 600), (4_500, 800)] {
            let is_stale = |ms| is_stale(Duration::from_millis(ms), Duration::from_millis(lease_ms));
            assert!(!is_stale(fresh_ms) && is_stale(fresh_ms + 1), "a lease of {lease_ms} ms");
        }
    }
}
