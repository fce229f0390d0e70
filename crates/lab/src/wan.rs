//! Simulates the WAN links between sites. They delay packets, can drop them, and count those of clients.
//!
//! ```text
//!   site 1's router          relay          site 2's router
//!   ┌──────────────┐   ┌──────────────┐   ┌──────────────┐
//!   │ site2 (TUN)  │══►│ waits 20 ms  │══►│ site1 (TUN)  │   and the same for each other pair
//!   └──────────────┘   └──────────────┘   └──────────────┘
//! ```
//! The lab relays the packets in user space, because many kernels lack `netem`.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Result;
use phalanx_flow::encap::{GENEVE_LENGTH, GENEVE_PORT};
use phalanx_flow::key::{TCP, UDP};
use phalanx_flow::packet::{Link, PacketKind, parse};
use phalanx_linux::Tun;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::chaos::SplitMix64;
use super::netns::Netns;
use super::topology::GUE_PORT;

/// The number of packets that a link queues while the relay waits for a CPU.
pub(crate) const QUEUE: u32 = 10_000;
/// The maximum number of packets read from one link before moving to the next.
const READ_BATCH: usize = 64;
/// How often the thread that relays WAN packets checks whether it should stop.
const STOP_POLL_PERIOD: Duration = Duration::from_millis(100);

const IP_IN_IP: [u8; 2] = [4, 41];
/// The minimum UDP length of a hand-off that carries a packet: UDP and Geneve headers, plus IP and TCP without options.
/// Probes are shorter.
const MIN_HAND_OFF_LENGTH: usize = 8 + GENEVE_LENGTH + 40;

/// The thread that relays packets over the simulated WAN links. It stops on drop.
#[derive(Debug)]
pub struct Wan {
    shared: Arc<RelayState>,
    relay: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct RelayState {
    stop: AtomicBool,
    /// A bitmask of the sites whose outgoing packets are dropped.
    mute: AtomicU64,
    /// A bitmask of the sites whose incoming packets are dropped.
    deaf: AtomicU64,
    crossed: AtomicU64,
    syns_crossed: AtomicU64,
    bytes: AtomicU64,
    qualities: Mutex<BTreeMap<(usize, usize), Quality>>,
}

impl RelayState {
    fn qualities(&self) -> MutexGuard<'_, BTreeMap<(usize, usize), Quality>> {
        self.qualities.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one direction of a link does to packets.
#[derive(Clone, Copy, Debug)]
pub struct Quality {
    /// The one-way delay.
    pub delay: Duration,
    /// The packet loss, in percent.
    pub loss: u32,
    /// Packets of more bytes are dropped without an ICMP error.
    pub largest: usize,
}

/// One end of a link: the device through which site `from` sends to site `to`. Both are site indexes.
#[derive(Debug)]
pub struct End {
    from: usize,
    to: usize,
    device: Tun,
}

impl End {
    /// Creates the interface `name` on the router of site `from`.
    pub fn new(router: &Netns, name: &str, from: usize, to: usize) -> Result<Self> {
        Ok(Self { from, to, device: router.enter(|| Tun::open(name))?? })
    }
}

impl Wan {
    /// Starts relaying packets from each end to its opposite. `client_packet` returns the client's packet that a packet is or
    /// carries, for the counters.
    pub fn start(
        ends: Vec<End>,
        quality: Quality,
        client_packet: impl Fn(&[u8]) -> Option<&[u8]> + Send + 'static,
    ) -> Result<Self> {
        let qualities = Mutex::new(ends.iter().map(|end| ((end.from, end.to), quality)).collect());
        let shared = Arc::new(RelayState { qualities, ..RelayState::default() });
        let own = Arc::clone(&shared);
        let relay = thread::Builder::new()
            .name("lab-wan".to_owned())
            .spawn(move || relay(&ends, client_packet, &own))?;
        Ok(Self { shared, relay: Some(relay) })
    }

    /// Sets the quality of each direction of each link, from the indexes of the sending and the receiving site.
    pub fn set_qualities(&self, quality: impl Fn(usize, usize) -> Quality) {
        for ((from, to), current) in self.shared.qualities().iter_mut() {
            *current = quality(*from, *to);
        }
    }

    /// The number of bytes of any kind sent between sites.
    pub fn bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::Relaxed)
    }

    /// Drops the packets from the sites in `mute` and to the sites in `deaf`. Both hold site indexes.
    pub(crate) fn cut(&self, mute: impl Iterator<Item = usize>, deaf: impl Iterator<Item = usize>) {
        let bits = |sites: &mut dyn Iterator<Item = usize>| sites.fold(0, |bits, site| bits | 1 << site);
        self.shared.mute.store(bits(&mut { mute }), Ordering::Relaxed);
        self.shared.deaf.store(bits(&mut { deaf }), Ordering::Relaxed);
    }

    /// The number of client packets sent between sites, including lost ones. A packet that crosses twice counts twice.
    pub fn crossed(&self) -> u64 {
        self.shared.crossed.load(Ordering::Relaxed)
    }

    /// The number of client SYNs sent between sites.
    pub fn syns_crossed(&self) -> u64 {
        self.shared.syns_crossed.load(Ordering::Relaxed)
    }
}

impl Drop for Wan {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(relay) = self.relay.take() {
            let _ = relay.join();
        }
    }
}

fn relay(ends: &[End], client_packet: impl Fn(&[u8]) -> Option<&[u8]>, shared: &RelayState) {
    let others: Vec<usize> = ends
        .iter()
        .map(|end| {
            ends.iter().position(|other| (other.from, other.to) == (end.to, end.from)).unwrap_or_default()
        })
        .collect();
    // The queue is ordered by due time.
    let mut waiting: VecDeque<(Instant, usize, Vec<u8>)> = VecDeque::new();
    let mut buffer = vec![0; usize::from(u16::MAX)];
    let mut rng = SplitMix64(0);
    while !shared.stop.load(Ordering::Relaxed) {
        while let Some((_, to, packet)) = waiting.pop_front_if(|(due, ..)| *due <= Instant::now()) {
            // A full link drops the packet.
            let _ = ends[to].device.send(&packet);
        }
        let next = waiting.front().map(|(due, ..)| due.saturating_duration_since(Instant::now()));
        wait(ends, next.unwrap_or(STOP_POLL_PERIOD).min(STOP_POLL_PERIOD));
        for (place, end) in ends.iter().enumerate() {
            for _ in 0..READ_BATCH {
                let Ok(length) = end.device.receive(&mut buffer) else { break };
                shared.bytes.fetch_add(length as u64, Ordering::Relaxed);
                if let Some(packet) = client_packet(&buffer[..length]) {
                    shared.syns_crossed.fetch_add(is_syn(packet).into(), Ordering::Relaxed);
                    shared.crossed.fetch_add(1, Ordering::Relaxed);
                }
                let cut = shared.mute.load(Ordering::Relaxed) >> end.from
                    | shared.deaf.load(Ordering::Relaxed) >> end.to;
                let Quality { delay, loss, largest } = shared.qualities()[&(end.from, end.to)];
                if cut & 1 != 0 || length > largest || rng.between(1, 100) <= loss.into() {
                    continue;
                }
                let due = Instant::now() + delay;
                let position = waiting.partition_point(|(earlier, ..)| *earlier <= due);
                waiting.insert(position, (due, others[place], buffer[..length].to_vec()));
            }
        }
    }
}

/// Waits up to `length` for a packet.
fn wait(ends: &[End], length: Duration) {
    let mut ends: Vec<_> = ends.iter().map(|end| PollFd::new(&end.device, PollFlags::IN)).collect();
    let _ = poll(&mut ends, Timespec::try_from(length).as_ref().ok());
}

/// Returns the client packet that `packet` is or encapsulates, if any.
pub(crate) fn client_packet(packet: &[u8], service: IpAddr) -> Option<&[u8]> {
    let (protocol, destination, length) = match packet.first().map(|byte| byte >> 4) {
        Some(4) if packet.len() >= 20 => (packet[9], &packet[16..20], usize::from(packet[0] & 15) * 4),
        Some(6) if packet.len() >= 40 => (packet[6], &packet[24..40], 40),
        _ => return None,
    };
    let is_service = match service {
        IpAddr::V4(address) => destination == address.octets(),
        IpAddr::V6(address) => destination == address.octets(),
    };
    if is_service {
        // A starting member pings the VIP, which leads to another site until its own has a member.
        return matches!(protocol, TCP | UDP).then_some(packet);
    }
    if IP_IN_IP.contains(&protocol) {
        return packet.get(length..);
    }
    let (&[_, _, a, b, c, d, ..], inner) = packet.get(length..)?.split_first_chunk::<8>()?;
    match (protocol, u16::from_be_bytes([a, b])) {
        (UDP, GUE_PORT) => Some(inner),
        (UDP, GENEVE_PORT) if usize::from(u16::from_be_bytes([c, d])) >= MIN_HAND_OFF_LENGTH => {
            inner.get(GENEVE_LENGTH..)
        }
        _ => None,
    }
}

fn is_syn(packet: &[u8]) -> bool {
    parse(packet, Link::Ip).is_ok_and(|packet| packet.kind == PacketKind::TcpSyn)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_packets_are_distinguished_from_other_traffic() {
        let service: IpAddr = "192.0.2.1".parse().unwrap();
        let packet = |protocol: u8, destination: [u8; 4], port: u16, length: u16| {
            let mut packet = vec![0; 128];
            (packet[0], packet[9]) = (0x45, protocol);
            packet[16..20].copy_from_slice(&destination);
            packet[22..24].copy_from_slice(&port.to_be_bytes());
            packet[24..26].copy_from_slice(&length.to_be_bytes());
            packet
        };
        let member = [10, 1, 2, 2];
        for (protocol, destination, port, length, expected) in [
            (6, [192, 0, 2, 1], 80, 0, true),
            (1, [192, 0, 2, 1], 0, 0, false),
            (4, member, 0, 0, true),
            (UDP, member, GUE_PORT, 60, true),
            (UDP, member, GENEVE_PORT, 88, true),
            (UDP, member, GENEVE_PORT, 56, false),
            (UDP, member, 7946, 1000, false),
            (6, [198, 18, 0, 2], 80, 0, false),
        ] {
            assert_eq!(
                client_packet(&packet(protocol, destination, port, length), service).is_some(),
                expected,
                "{port}"
            );
        }
        assert!(client_packet(&[], service).is_none() && client_packet(&[0x45; 12], service).is_none());
    }
}
