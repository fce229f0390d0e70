//! One forwarding thread. It waits for its sockets, and decides, rewrites and sends their frames batch by batch.
//!
//! ```text
//!  packet socket of each interface ──► Receiver ──► rewrite::process ──► Transmit ──► sendmmsg
//!  UDP socket of the hand-off port ──► reassembled hand-offs ──►┘    └─► RoutedSender: ICMP, and NAT replies without a known next hop
//! ```

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use phalanx_flow::packet::{FrameBuf, HEADROOM, Link};
use phalanx_forwarder::engine::{Engine, Prefetcher};
use phalanx_forwarder::rewrite::{self, Offload, Scratch, Sink};
use phalanx_forwarder::{Drop as Reason, NextHop, STALE_AFTER};
use phalanx_linux::{MarkedSender, RoutedLink, RoutedSender};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::firewall::{Asking, Entrance, Next};
use crate::interfaces::NewReceiver;
use crate::offloads::big_tcp::BigTcp;
use crate::receive::{BATCH, Batch, Buffers, Received, Receiver};
use crate::transmit::Transmit;

/// An idle thread wakes at this interval to update its heartbeat and check the stop flag.
const WAKE_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// The interval at which a thread collects its sockets' drops. A stalled ring is noticed within two of them.
const COLLECT_INTERVAL_MS: u64 = 100;

/// A shorter delay never makes a packet stale, however short the lease is.
const STALL: Duration = Duration::from_millis(250);

/// The most frames that are discarded from one socket after a pause. Neither its ring nor its queue holds more, so
/// any others have arrived since.
const MAX_DISCARDED: usize = 32 << 10;

/// The longest time for which a packet may wait. A longer delay makes it stale.
fn max_delay(lease: Duration) -> Duration {
    lease.clamp(STALL, STALE_AFTER)
}

/// The state that the threads share with the forwarder.
#[derive(Debug)]
pub(crate) struct WorkerState {
    pub(crate) engine: Arc<Engine>,
    pub(crate) asking: Asking,
    pub(crate) stop: AtomicBool,
    /// Counts calls of `discard_backlog`.
    pub(crate) discards: AtomicU64,
    /// The time of each thread's last heartbeat, by the forwarding engine's clock.
    pub(crate) heartbeats: Vec<AtomicU64>,
}

impl WorkerState {
    /// Updates a thread's heartbeat. Returns whether the previous one is so old that the thread must have been paused.
    fn beat(&self, thread: usize, now_ms: u64) -> bool {
        let before_ms = self.heartbeats[thread].swap(now_ms, Ordering::Relaxed);
        Duration::from_millis(now_ms.saturating_sub(before_ms)) > max_delay(self.engine.lease_term())
    }
}

/// The state of one forwarding thread.
pub(crate) struct Worker {
    pub(crate) shared: Arc<WorkerState>,
    pub(crate) index: usize,
    pub(crate) receivers: Vec<Receiver>,
    /// `new_receivers` delivers the sockets of recreated interfaces, and `old_receivers` returns the replaced ones to be
    /// closed.
    pub(crate) new_receivers: mpsc::Receiver<NewReceiver>,
    pub(crate) old_receivers: mpsc::Sender<Receiver>,
    /// Receives the hand-offs that the kernel reassembled. Only one thread has this socket.
    pub(crate) reassembled: Option<UdpSocket>,
    pub(crate) clients: RoutedSender,
}

impl Worker {
    /// Forwards packets until the stop flag is set.
    pub(crate) fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let engine = &*shared.engine;
        let mut transmit = Transmit::new(Arc::clone(&shared.engine));
        let mut scratch = Scratch::default();
        let mut to_firewall = None;
        let mut buffers = Buffers::new();
        let mut datagram = vec![0; HEADROOM + usize::from(u16::MAX)];
        let mut discards = shared.discards.load(Ordering::Relaxed);
        let mut readable = Vec::new();
        let mut collect_at_ms = 0;
        while !shared.stop.load(Ordering::Relaxed) {
            while let Ok(NewReceiver { position, receiver }) = self.new_receivers.try_recv() {
                let old = std::mem::replace(&mut self.receivers[position], receiver);
                let _ = self.old_receivers.send(old);
            }
            self.wait(&mut readable);
            let now_ms = engine.now_ms();
            if now_ms >= collect_at_ms {
                collect_at_ms = now_ms + COLLECT_INTERVAL_MS;
                self.receivers.iter_mut().for_each(|receiver| receiver.collect_drops(&engine.counters));
            }
            let was_paused = shared.beat(self.index, now_ms);
            let wanted = shared.discards.load(Ordering::Acquire);
            if was_paused || wanted != discards {
                discards = wanted;
                self.discard(&mut buffers);
                continue;
            }
            let mut output =
                Output { transmit: &mut transmit, clients: &mut self.clients, to_firewall: &mut to_firewall };
            // Each socket gets one batch per turn, so that a busy interface does not starve the others.
            for &position in &readable {
                if let Some(receiver) = self.receivers.get_mut(position) {
                    let entrance = Entrance { index: receiver.interface, position };
                    let frames = receiver.receive(&mut buffers, &engine.counters);
                    process_frames(&shared, frames, entrance, &mut scratch, &mut output);
                } else if let Some(socket) = &self.reassembled {
                    process_datagrams(engine, socket, &mut datagram, &mut scratch, &mut output);
                }
            }
        }
    }

    /// Waits for packets, and lists the positions of the sockets that have some. The socket of the reassembled
    /// hand-offs comes after the interfaces' sockets.
    fn wait(&self, readable: &mut Vec<usize>) {
        let fds = self.receivers.iter().map(|receiver| receiver.socket.as_fd());
        let fds = fds.chain(self.reassembled.iter().map(AsFd::as_fd));
        let mut polled: Vec<_> = fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        let _ = poll(&mut polled, Some(&WAKE_INTERVAL));
        readable.clear();
        // A socket with an error is listed too, because reading from it clears the error.
        readable.extend((0..polled.len()).filter(|position| !polled[*position].revents().is_empty()));
    }

    /// Discards the packets that are already queued.
    fn discard(&mut self, buffers: &mut Buffers) {
        let counters = &self.shared.engine.counters;
        let mut stale = 0;
        for receiver in &mut self.receivers {
            let limit = stale + MAX_DISCARDED;
            while stale < limit {
                match receiver.receive(buffers, counters).len() {
                    0 => break,
                    count => stale += count,
                }
            }
        }
        if let Some(socket) = &self.reassembled {
            stale += (0..MAX_DISCARDED).take_while(|_| socket.recv_from(&mut [0]).is_ok()).count();
        }
        counters.add_drops(Reason::Stale, stale as u64);
    }
}

/// Processes and sends a batch of frames, unless it is stale.
fn process_frames(
    WorkerState { engine, asking, .. }: &WorkerState,
    mut frames: Batch<'_>,
    entrance: Entrance,
    scratch: &mut Scratch,
    output: &mut Output<'_>,
) {
    // A thread with too little CPU time can fall behind without one long pause.
    if frames.backlog_delay().is_some_and(|delay| delay > max_delay(engine.lease_term())) {
        return engine.counters.add_drops(Reason::Stale, frames.len() as u64);
    }
    let batch = engine.batch();
    let mut prefetcher = Prefetcher::new(engine, batch.plan().plan.seed);
    frames.for_each(&mut prefetcher, |received| {
        let Received { mut frame, offload } = match received {
            Ok(received) => received,
            Err(reason) => return engine.counters.count_drop(reason),
        };
        if asking.is_on()
            && asking.screen(&batch, output.to_firewall, entrance, &mut frame, offload) == Next::Firewall
        {
            return;
        }
        let interface = entrance.index;
        match BigTcp::of(&frame, offload) {
            None => rewrite::process(&batch, scratch, &mut frame, Link::Ethernet, interface, offload, output),
            Some(big) => big.split(&mut frame, |part, offload| {
                rewrite::process(&batch, scratch, part, Link::Ethernet, interface, offload, output);
                // The next part's headers overwrite the end of this one.
                output.transmit.flush();
            }),
        }
    });
    drop(batch);
    output.transmit.flush();
}

/// Processes and sends a batch of the hand-offs that the kernel has reassembled.
fn process_datagrams(
    engine: &Engine,
    socket: &UdpSocket,
    datagram: &mut [u8],
    scratch: &mut Scratch,
    output: &mut Output<'_>,
) {
    for _ in 0..BATCH {
        let Ok((length, from)) = socket.recv_from(&mut datagram[HEADROOM..]) else { break };
        if let Some(mut frame) = FrameBuf::new(datagram, HEADROOM, length) {
            rewrite::process_datagram(&engine.batch(), scratch, &mut frame, from.ip(), output);
        }
        output.transmit.flush();
    }
}

/// The [`Sink`] of one thread.
struct Output<'a> {
    transmit: &'a mut Transmit,
    clients: &'a mut RoutedSender,
    /// Opened at its first use.
    to_firewall: &'a mut Option<MarkedSender>,
}

impl Sink for Output<'_> {
    #[inline]
    fn frame(&mut self, interface: u32, frame: &mut FrameBuf<'_>, offload: Offload) {
        // SAFETY: frames lie in a `Batch` or in the datagram buffer, and both are reused only after a flush.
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
            assert_eq!(max_delay(Duration::from_millis(lease_ms)), Duration::from_millis(fresh_ms));
        }
    }
}
