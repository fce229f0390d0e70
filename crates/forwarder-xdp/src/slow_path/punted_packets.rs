//! Handles the packets that the programs punt to user space: packets that exceed the MTU or whose TTL has expired,
//! handed-off pings, fragments that arrived before the first one, and packets whose next hop is unresolved or
//! unreachable with XDP. NAT adds ICMP errors, and tc the merged packets that a tunnel cannot take.
//!
//! ```text
//!  PUNTS, LARGE_PUNTS ──► PuntHandler ──► rewrite::execute ──► segment if merged ──► packet socket
//!                          └─► waits for a next hop, or for a first fragment ──► Reinjector
//!  UDP socket: reassembled hand-offs ────────────────────────────────────────────►┘
//! ```

use std::collections::VecDeque;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use aya::maps::{MapData, RingBuf};
use phalanx_flow::decide::HandOff;
use phalanx_flow::packet::{FrameBuf, HEADROOM, Link, parse};
use phalanx_flow::source_nat::SourceKey;
use phalanx_flow::{
    Arrival, BackendIndex, Decision, FlowKey, MemberId, MemberSlot, Requester, Verdict, WireVersion,
    flow_hash,
};
use phalanx_forwarder::Drop as Reason;
use phalanx_forwarder::engine::{Engine, HeldFrame, WaitingFrames};
use phalanx_forwarder::rewrite::{self, Merged, Offload, Punted, Scratch};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::abi::{PuntHeader, punt};
use crate::attach::bypass::BypassWatch;
use crate::attach::interfaces::Interfaces;
use crate::maps::plan::writer::Names;
use crate::maps::{Maps, now_ms};
use crate::slow_path::reinject::Reinjector;
use crate::slow_path::sender::Sender;

/// The poll timeout while packets are queued. Otherwise there is none.
const BUSY_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 5_000_000 };
/// The maximum number of packets taken from one source before the others get a turn.
const BATCH: usize = 256;

/// The number of packets that may wait for a next hop, and for how long. Neighbours reply within milliseconds, and
/// clients retransmit.
const MAX_WAITING: usize = 256;
const WAITING_MS: u64 = 1_000;

/// The thread that carries out the decisions that the programs could not.
pub(crate) struct Worker {
    /// `PUNTS` and `LARGE_PUNTS`.
    pub(crate) rings: [RingBuf<MapData>; 2],
    /// The ring of [`crate::slow_path::wake_ups`], which this thread passes on.
    pub(crate) wake_ups: RingBuf<MapData>,
    /// Receives the hand-offs that the kernel reassembled from fragments.
    pub(crate) hand_offs: UdpSocket,
    pub(crate) bypass: Arc<Mutex<BypassWatch>>,
    pub(crate) reinjector: Reinjector,
    pub(crate) maps: Arc<Maps>,
    pub(crate) engine: Arc<Engine>,
    pub(crate) names: Arc<RwLock<Names>>,
    pub(crate) links: Arc<Mutex<Interfaces>>,
    pub(crate) sender: Sender,
    /// The thread ends when the other end of this socket is shut down.
    pub(crate) stop: UnixStream,
}

impl Worker {
    pub(crate) fn run(self) {
        let Self {
            mut rings,
            mut wake_ups,
            hand_offs,
            bypass,
            reinjector,
            maps,
            engine,
            names,
            links,
            sender,
            stop,
        } = self;
        let mut handler = PuntHandler {
            bypass,
            reinjector,
            maps,
            engine,
            names,
            links,
            sender,
            scratch: Scratch::default(),
            fragments: WaitingFrames::default(),
            packets: VecDeque::new(),
        };
        let mut datagram = vec![0; usize::from(u16::MAX)];
        loop {
            let idle = handler.packets.is_empty() && handler.fragments.waiting().next().is_none();
            let woken = wake_ups.as_fd();
            let sources = [rings[0].as_fd(), rings[1].as_fd(), woken, hand_offs.as_fd(), stop.as_fd()];
            let mut ready = sources.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
            let _ = poll(&mut ready, (!idle).then_some(&BUSY_WAIT));
            let [.., stopped] = ready;
            if !stopped.revents().is_empty() {
                return;
            }
            while wake_ups.next().is_some() {
                handler.maps.wake_ups.wake();
            }
            for ring in &mut rings {
                for _ in 0..BATCH {
                    let Some(item) = ring.next() else { break };
                    if let Some((head, frame)) = PuntHeader::from_bytes(&item) {
                        handler.take(head, frame);
                    }
                }
            }
            for _ in 0..BATCH {
                let Ok((length, from)) = hand_offs.recv_from(&mut datagram) else { break };
                handler.take_reassembled(&datagram[..length], from.ip());
            }
            handler.release_fragments();
            handler.release_packets();
        }
    }
}

/// Processes punted packets, and queues those that must wait.
struct PuntHandler {
    bypass: Arc<Mutex<BypassWatch>>,
    reinjector: Reinjector,
    maps: Arc<Maps>,
    engine: Arc<Engine>,
    names: Arc<RwLock<Names>>,
    links: Arc<Mutex<Interfaces>>,
    sender: Sender,
    scratch: Scratch,
    /// Later fragments that wait for the first one.
    fragments: WaitingFrames,
    /// Packets that wait for a next hop, oldest first, each with its deadline.
    packets: VecDeque<(u64, PuntHeader, Vec<u8>)>,
}

impl PuntHandler {
    /// Processes or queues one packet.
    fn take(&mut self, head: PuntHeader, frame: &[u8]) {
        match head.why {
            punt::HOLD => return self.hold(&head, frame),
            punt::NEIGHBOUR_IN_USE => return self.verify_neighbour(head.ingress, frame),
            _ => {}
        }
        let whole = self.reinjector.whole(frame);
        let frame = whole.as_deref().unwrap_or(frame);
        if self.is_reachable(&head) {
            return self.execute(&head, frame);
        }
        if self.packets.len() >= MAX_WAITING {
            self.packets.pop_front();
            self.engine.counters.count_drop(Reason::NoNextHop);
        }
        self.packets.push_back((now_ms() + WAITING_MS, head, frame.to_vec()));
    }

    /// Processes a hand-off that the kernel reassembled. The program is not needed to answer a padded echo.
    fn take_reassembled(&mut self, datagram: &[u8], from: IpAddr) {
        if !self.reinjector.hand_off(datagram, from) {
            crate::lock(&self.bypass).handle_echo(datagram.len());
            let mut bytes = [&[0; HEADROOM], datagram].concat();
            if let Some(mut frame) = FrameBuf::new(&mut bytes, HEADROOM, datagram.len()) {
                let batch = self.engine.batch();
                rewrite::process_datagram(&batch, &mut self.scratch, &mut frame, from, &mut self.sender);
            }
        }
    }

    /// Sends the queued packets whose next hop is now known, and drops those that have expired.
    fn release_packets(&mut self) {
        for (until_ms, head, frame) in std::mem::take(&mut self.packets) {
            if self.is_reachable(&head) {
                self.execute(&head, &frame);
            } else if now_ms() < until_ms {
                self.packets.push_back((until_ms, head, frame));
            } else {
                self.engine.counters.count_drop(Reason::NoNextHop);
            }
        }
    }

    /// Reinjects the fragments whose first fragment has arrived.
    fn release_fragments(&mut self) {
        let now_ms = now_ms();
        self.engine.counters.add_drops(Reason::Fragment, self.fragments.expire(now_ms));
        let mut keys: Vec<FlowKey> = self.fragments.waiting().copied().collect();
        keys.dedup();
        for key in keys {
            let known = self.maps.fragments.get(&key).ok().flatten();
            let Some(ports) = known.filter(|ports| now_ms < ports.until_ms) else { continue };
            for held in self.fragments.release(&key) {
                self.reinjector.fragment(&held, ports.ports, &mut self.sender);
            }
        }
    }

    fn hold(&mut self, head: &PuntHeader, frame: &[u8]) {
        let key = parse(frame, link(head)).ok().and_then(|packet| packet.fragment_key());
        let Some(fragment) = key else { return self.engine.counters.count_drop(Reason::Malformed) };
        let arrival = Arrival {
            hops: head.hops,
            bypassed: (head.rows_or_bypassed != 0).then_some(MemberId(head.rows_or_bypassed)),
            known: head.known != 0,
            wire_version: WireVersion(head.wire_version),
            meta: head.meta,
            rows: 0,
            ports: None,
            requester: Requester::NONE,
        };
        let held = HeldFrame {
            fragment,
            until_ms: 0,
            bytes: frame.to_vec(),
            link: link(head),
            ingress: head.ingress,
            arrival,
        };
        let abandoned = self.fragments.push(held, now_ms());
        self.engine.counters.add_drops(Reason::Fragment, abandoned);
    }

    fn verify_neighbour(&self, interface: u32, address: &[u8]) {
        let v4 = <[u8; 4]>::try_from(address).map(IpAddr::from);
        if let Ok(address) = v4.or_else(|_| <[u8; 16]>::try_from(address).map(IpAddr::from))
            && let Err(error) = crate::lock(&self.links).verify_neighbour(interface, address)
        {
            tracing::debug!(%error, %address, "cannot verify neighbour");
        }
    }

    /// Translates the packet's backend from the kernel's index to that of the daemon's forwarding plan.
    fn backend_of(&self, head: &PuntHeader) -> Option<BackendIndex> {
        let names = self.names.read().unwrap_or_else(PoisonError::into_inner);
        self.engine.plan().backend_index(&names.name(BackendIndex(head.backend))?)
    }

    /// Returns false if the packet should wait for its next hop. Any other packet is sent or dropped immediately.
    fn is_reachable(&self, head: &PuntHeader) -> bool {
        if head.why != punt::NO_NEXT_HOP {
            return true;
        }
        let next_hops = self.engine.next_hops();
        let hop = if head.member == u16::MAX {
            let Some(index) = self.backend_of(head) else { return true };
            next_hops.backends.get(index.0 as usize)
        } else {
            next_hops.members.get(usize::from(head.member))
        };
        hop.is_some_and(Option::is_some)
    }

    /// Finds the flow of a reply to a source address. The punt has only the flow's hash.
    fn client_of(&self, head: &PuntHeader, frame: &[u8]) -> Option<FlowKey> {
        let (reply, plan) = (parse(frame, link(head)).ok()?.key, self.engine.plan());
        let source = SourceKey::of_reply(&reply, plan.pool_size(&reply.destination))?;
        self.maps.source_index.get(&source).ok()?.filter(|key| flow_hash(plan.plan.seed, key) == head.hash)
    }

    fn execute(&mut self, head: &PuntHeader, frame: &[u8]) {
        let ports = (head.has_ports != 0).then_some(head.ports);
        let mut key = FlowKey::NONE;
        let verdict = match head.why {
            punt::TO_CLIENT => {
                let Some(client) = self.client_of(head, frame) else {
                    return self.engine.counters.count_drop(Reason::NoService);
                };
                key = client;
                Verdict::ToClient
            }
            punt::ECHO => Verdict::EchoReply,
            punt::RESET => Verdict::Reset(self.backend_of(head).unwrap_or(BackendIndex::NONE)),
            punt::REFUSE | punt::NO_ROOM => {
                if let Ok(packet) = parse(frame, link(head)) {
                    self.engine.note_unserved_client(&packet);
                }
                if head.why == punt::NO_ROOM {
                    return;
                }
                Verdict::Drop(phalanx_flow::decide::DropReason::NoBackend)
            }
            // Replies need no decision.
            punt::NAT_REPLY => Verdict::Pass,
            _ if head.member != u16::MAX => Verdict::HandOff(HandOff {
                to: MemberSlot(head.member),
                hops: head.hops,
                bypassed: MemberSlot(head.bypassed),
                known: head.known != 0,
                wire_version: WireVersion(head.wire_version),
                meta: head.meta,
                rows: head.rows_or_bypassed,
                ports,
                token: head.token,
            }),
            _ => match self.backend_of(head) {
                Some(index) => Verdict::Forward(index),
                None => return self.engine.counters.count_drop(Reason::NoNextHop),
            },
        };
        let decision = Decision {
            verdict,
            key,
            hash: head.hash,
            service: head.service,
            source: head.source,
            ..Decision::PASS
        };
        let link = link(head);
        let merged = match head.sizes.segment_size() {
            0 => None,
            size => parse(frame, link).ok().map(|packet| Merged::of(&packet, size)),
        };
        let mut bytes = [&[0; HEADROOM], frame].concat();
        let Some(mut frame) = FrameBuf::new(&mut bytes, HEADROOM, frame.len()) else { return };
        // Each segment of a merged packet gets a new checksum anyway.
        if merged.is_none() {
            rewrite::finish_partial_checksum(frame.bytes_mut(), link);
        }
        let punted =
            Punted { frame, link, ingress: head.ingress, offload: Offload { checksum: None, merged } };
        let batch = self.engine.batch();
        if head.why == punt::NAT_REPLY {
            rewrite::execute_nat_reply(&batch, &mut self.scratch, punted, ports, &mut self.sender);
        } else {
            rewrite::execute(&batch, &mut self.scratch, punted, &decision, &mut self.sender);
        }
    }
}

/// Returns the kind of header with which the frame starts.
fn link(head: &PuntHeader) -> Link {
    if head.bare != 0 { Link::Ip } else { Link::Ethernet }
}
