//! Sends the first packet of a flow to the host's firewall, and recognises it when it comes back.
//!
//! ```text
//!  socket ─► egress of lo ─► the interface's ingress ─► firewall ─► egress of lo ─► the interface's ingress ─► socket
//! ```
//! On the way there, the frame's mark lets it pass the socket's filter and the drop filter. It comes back with the MAC
//! addresses of `lo`, which are zero. The socket receives no such frame from the wire, because it is not for this host.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError, RwLock};

use phalanx_flow::decide::Outcome;
use phalanx_flow::flow_hash;
use phalanx_flow::key::{TCP, UDP, octets};
use phalanx_flow::packet::{Fragment, FrameBuf, Link, Packet, PacketKind, parse};
use phalanx_forwarder::engine::{Batch, CompiledPlan};
use phalanx_forwarder::firewall::{Answers, Marks, Refusals};
use phalanx_forwarder::rewrite::Offload;
use phalanx_forwarder::{Counters, Drop as Reason, ServiceKey};
use phalanx_linux::{LOOPBACK, MarkedSender, restore_duplicate};

use crate::lock;

/// How long the firewall's answer holds for a UDP flow.
const PERMIT_MS: u32 = 1_000;

/// The number of permits. Flows that share one are only asked about more often.
const PERMITS: usize = 1 << 16;

/// The lengths of an Ethernet header, and of its two addresses.
const ETHERNET: usize = 14;
const MAC_ADDRESSES: usize = 12;

/// The state that all threads share.
#[derive(Debug, Default)]
pub(crate) struct Asking {
    is_on: AtomicBool,
    host_addresses: RwLock<HashSet<[u8; 16]>>,
    /// Each has the upper half of its flow's hash, and the time at which it was granted.
    permits: OnceLock<Box<[AtomicU64]>>,
    answers: Mutex<HashMap<ServiceKey, Answers>>,
    asked: AtomicU64,
    admitted: AtomicU64,
    refusals: Refusals,
}

/// The interface on which a frame has arrived.
#[derive(Clone, Copy)]
pub(crate) struct Entrance {
    pub(crate) index: u32,
    /// The position in `forwarder.interfaces`.
    pub(crate) position: usize,
}

/// Where a frame goes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Decision,
    Firewall,
}

impl Asking {
    pub(crate) fn start(&self) {
        self.is_on.store(true, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    pub(crate) fn set_host_addresses(&self, addresses: &[IpAddr]) {
        *self.host_addresses.write().unwrap_or_else(PoisonError::into_inner) =
            addresses.iter().map(|own| octets(*own).0).collect();
    }

    pub(crate) fn answers(&self, service: ServiceKey) -> Answers {
        lock(&self.answers).get(&service).copied().unwrap_or_default()
    }

    /// Adds the packets that the firewall has refused to `counters`.
    pub(crate) fn count_refusals(&self, counters: &mut Counters) {
        let refused =
            self.refusals.update(self.asked.load(Ordering::Relaxed), self.admitted.load(Ordering::Relaxed));
        counters.drops[Reason::Firewall as usize] += refused;
        counters.outcomes[Outcome::Dropped as usize] += refused;
    }

    /// Sends the frame to the firewall if it needs an answer, and restores one that has come back.
    pub(crate) fn screen(
        &self,
        batch: &Batch<'_>,
        sender: &mut Option<MarkedSender>,
        entrance: Entrance,
        frame: &mut FrameBuf<'_>,
        offload: Offload,
    ) -> Next {
        if entrance.index == LOOPBACK {
            return Next::Decision;
        }
        let Ok(packet) = parse(frame, Link::Ethernet) else { return Next::Decision };
        if !is_first(&packet) {
            return Next::Decision;
        }
        let (plan, now_ms) = (batch.plan(), batch.now_ms());
        if frame.bytes().starts_with(&[0; MAC_ADDRESSES]) {
            let had_df = !Permit::to_fragment(self, plan, &packet).is_valid(now_ms);
            restore_duplicate(frame.bytes_mut().get_mut(ETHERNET..).unwrap_or_default(), had_df);
            self.handle_admitted(plan, &packet, now_ms);
            return Next::Decision;
        }
        let next = self.handle_first(plan, &packet, now_ms);
        if next == Next::Firewall {
            if !packet.dont_fragment {
                Permit::to_fragment(self, plan, &packet).grant(now_ms);
            }
            // A frame that cannot be sent counts as refused.
            *sender = sender.take().or_else(|| MarkedSender::open().ok());
            if let Some((sender, position)) = sender.as_mut().zip(u8::try_from(entrance.position).ok()) {
                let mark = Marks::of(plan.plan.handoff.port).injected(position);
                let _ = sender.send(mark, offload.vnet_header(), frame.bytes());
            }
        }
        next
    }

    fn handle_first(&self, plan: &CompiledPlan, packet: &Packet, now_ms: u64) -> Next {
        let key = &packet.key;
        let is_own =
            || self.host_addresses.read().unwrap_or_else(PoisonError::into_inner).contains(&key.source);
        let permit = Permit::of(self, plan, packet);
        if packet.kind == PacketKind::LaterFragment {
            let is_asked = plan.asks_firewall_at(&key.destination) && !permit.is_valid(now_ms) && !is_own();
            return if is_asked { Next::Firewall } else { Next::Decision };
        }
        if is_whole_datagram(packet) && permit.is_valid(now_ms) {
            return Next::Decision;
        }
        let Some(service) = plan.service_of(key) else { return Next::Decision };
        // The kernel would drop a packet from its own address.
        if !service.asks_firewall || is_own() {
            if packet.fragment != Fragment::Whole {
                permit.grant(now_ms);
            }
            return Next::Decision;
        }
        if plan.refuses_source(key) {
            return Next::Decision;
        }
        self.asked.fetch_add(1, Ordering::Relaxed);
        lock(&self.answers).entry(service.key()).or_default().refused += 1;
        Next::Firewall
    }

    fn handle_admitted(&self, plan: &CompiledPlan, packet: &Packet, now_ms: u64) {
        if packet.kind == PacketKind::LaterFragment {
            return;
        }
        if is_whole_datagram(packet) {
            Permit::of(self, plan, packet).grant(now_ms);
        }
        self.admitted.fetch_add(1, Ordering::Relaxed);
        if let Some(service) = plan.service_of(&packet.key)
            && let Some(answers) = lock(&self.answers).get_mut(&service.key())
        {
            answers.refused = answers.refused.saturating_sub(1);
            answers.admitted = Some(packet.key.source_address());
        }
    }
}

/// The place of a packet's permit. Later fragments have no ports, and share the permit that their first one has got.
struct Permit<'a> {
    word: &'a AtomicU64,
    tag: u64,
}

impl<'a> Permit<'a> {
    fn of(asking: &'a Asking, plan: &CompiledPlan, packet: &Packet) -> Self {
        Self::at(asking, flow_hash(plan.plan.seed, &packet.fragment_key().unwrap_or(packet.key)))
    }

    /// Records that a flow's packet had no DF, because it comes back with one.
    fn to_fragment(asking: &'a Asking, plan: &CompiledPlan, packet: &Packet) -> Self {
        Self::at(asking, !flow_hash(plan.plan.seed, &packet.key))
    }

    fn at(asking: &'a Asking, hash: u64) -> Self {
        let permits = asking.permits.get_or_init(|| (0..PERMITS).map(|_| AtomicU64::new(0)).collect());
        Self { word: &permits[hash as usize % PERMITS], tag: hash >> 32 }
    }

    fn grant(&self, now_ms: u64) {
        self.word.store(self.tag << 32 | u64::from(now_ms as u32), Ordering::Relaxed);
    }

    fn is_valid(&self, now_ms: u64) -> bool {
        let word = self.word.load(Ordering::Relaxed);
        word >> 32 == self.tag && (now_ms as u32).wrapping_sub(word as u32) < PERMIT_MS
    }
}

/// Returns true for a SYN, a datagram, and a fragment of TCP or UDP.
fn is_first(packet: &Packet) -> bool {
    match packet.kind {
        PacketKind::TcpSyn | PacketKind::Datagram => true,
        PacketKind::Tcp { .. } => packet.fragment != Fragment::Whole,
        PacketKind::LaterFragment => matches!(packet.key.protocol, TCP | UDP),
        _ => false,
    }
}

fn is_whole_datagram(packet: &Packet) -> bool {
    packet.kind == PacketKind::Datagram && packet.fragment == Fragment::Whole
}
