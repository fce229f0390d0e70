//! The links between sites, each with a delay: packets may be lost there, and those of clients are counted.
//!
//! ```text
//!   site 1's router          relay          site 2's router
//!   ┌──────────────┐   ┌──────────────┐   ┌──────────────┐
//!   │ site2 (TUN)  │══►│ waits 20 ms  │══►│ site1 (TUN)  │   and the same for each other pair
//!   └──────────────┘   └──────────────┘   └──────────────┘
//! ```
//! A relay of the lab's own, because many kernels lack `netem`.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Result;
use phalanx_flow::encap::{GENEVE_LENGTH, GENEVE_PORT};
use phalanx_flow::key::UDP;
use phalanx_flow::packet::{Link, PacketKind, parse};
use phalanx_netlink::Tun;

use super::chaos::Dice;
use super::netns::Netns;
use super::site::GUE_PORT;

/// Packets that a link holds while the relay has no processor.
pub(crate) const QUEUE: u32 = 10_000;
/// What is read from one link before the others have their turn.
const TURN: usize = 64;
/// The relay looks this often whether it should end.
const LOOK: Duration = Duration::from_millis(100);

const IP_IN_IP: [u8; 2] = [4, 41];
/// A hand-off of a whole packet is as long as this in UDP: its headers, and IP and TCP without options. One that only probes is shorter.
const LEAST_HAND_OFF: usize = 8 + GENEVE_LENGTH + 40;

/// The relay. It ends when this is dropped.
#[derive(Debug)]
pub struct Wan {
    shared: Arc<Shared>,
    relay: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    /// A bit for each site whose packets do not reach others.
    mute: AtomicU64,
    /// A bit for each site that others' packets do not reach.
    deaf: AtomicU64,
    crossed: AtomicU64,
    syns_crossed: AtomicU64,
}

/// One end of a link: what the router of site `from` sends to site `to`, by their places.
#[derive(Debug)]
pub(crate) struct End {
    from: usize,
    to: usize,
    device: Tun,
}

impl End {
    /// Makes the interface `name` on the router of site `from`.
    pub(crate) fn new(router: &Netns, name: &str, from: usize, to: usize) -> Result<Self> {
        Ok(Self { from, to, device: router.enter(|| Tun::open(name))?? })
    }
}

impl Wan {
    /// Carries packets from each end to its other one, after `delay`; `loss` of 100 never arrive.
    pub(crate) fn start(ends: Vec<End>, service: IpAddr, delay: Duration, loss: u32) -> Result<Self> {
        let shared = Arc::new(Shared::default());
        let own = Arc::clone(&shared);
        let relay = thread::Builder::new()
            .name("lab-wan".to_owned())
            .spawn(move || relay(&ends, service, delay, loss, &own))?;
        Ok(Self { shared, relay: Some(relay) })
    }

    /// Says which sites' packets do not reach others, and which ones others' packets do not reach; by their places.
    pub(crate) fn cut(&self, mute: impl Iterator<Item = usize>, deaf: impl Iterator<Item = usize>) {
        let bits = |sites: &mut dyn Iterator<Item = usize>| sites.fold(0, |bits, site| bits | 1 << site);
        self.shared.mute.store(bits(&mut { mute }), Ordering::Relaxed);
        self.shared.deaf.store(bits(&mut { deaf }), Ordering::Relaxed);
    }

    /// Clients' packets that went from one site to another; those that went twice count twice.
    pub fn crossed(&self) -> u64 {
        self.shared.crossed.load(Ordering::Relaxed)
    }

    /// Of these, the ones that begin a connection.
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

fn relay(ends: &[End], service: IpAddr, delay: Duration, loss: u32, shared: &Shared) {
    let others: Vec<usize> = ends
        .iter()
        .map(|end| {
            ends.iter().position(|other| (other.from, other.to) == (end.to, end.from)).unwrap_or_default()
        })
        .collect();
    // All wait equally long: what came first goes first.
    let mut waiting: VecDeque<(Instant, usize, Vec<u8>)> = VecDeque::new();
    let mut buffer = vec![0; usize::from(u16::MAX)];
    let mut dice = Dice(0);
    while !shared.stop.load(Ordering::Relaxed) {
        while let Some((_, to, packet)) = waiting.pop_front_if(|(due, ..)| *due <= Instant::now()) {
            // A link that is full loses packets.
            let _ = ends[to].device.send(&packet);
        }
        let next = waiting.front().map(|(due, ..)| due.saturating_duration_since(Instant::now()));
        wait(ends, next.unwrap_or(LOOK).min(LOOK));
        for (place, end) in ends.iter().enumerate() {
            for _ in 0..TURN {
                let Ok(length) = end.device.receive(&mut buffer) else { break };
                let (mute, deaf) = (shared.mute.load(Ordering::Relaxed), shared.deaf.load(Ordering::Relaxed));
                if (mute >> end.from | deaf >> end.to) & 1 != 0 || dice.between(1, 100) <= loss.into() {
                    continue;
                }
                if let Some(packet) = clients(&buffer[..length], service) {
                    shared.syns_crossed.fetch_add(is_syn(packet).into(), Ordering::Relaxed);
                    shared.crossed.fetch_add(1, Ordering::Relaxed);
                }
                waiting.push_back((Instant::now() + delay, others[place], buffer[..length].to_vec()));
            }
        }
    }
}

/// Waits until a packet comes, for this long at the most.
fn wait(ends: &[End], length: Duration) {
    let end =
        |end: &End| libc::pollfd { fd: end.device.as_fd().as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let mut ends: Vec<libc::pollfd> = ends.iter().map(end).collect();
    let length = libc::timespec { tv_sec: 0, tv_nsec: length.as_nanos() as libc::c_long };
    // SAFETY: as many descriptors as are said; all that is pointed to lives through the call.
    unsafe {
        libc::ppoll(ends.as_mut_ptr(), ends.len() as libc::nfds_t, &raw const length, std::ptr::null())
    };
}

/// The client's packet that an IP packet is or carries, on its way to a member or a backend.
fn clients(packet: &[u8], service: IpAddr) -> Option<&[u8]> {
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
        return Some(packet);
    }
    if IP_IN_IP.contains(&protocol) {
        return packet.get(length..);
    }
    let (&[_, _, a, b, c, d, ..], inner) = packet.get(length..)?.split_first_chunk::<8>()?;
    match (protocol, u16::from_be_bytes([a, b])) {
        (UDP, GUE_PORT) => Some(inner),
        (UDP, GENEVE_PORT) if usize::from(u16::from_be_bytes([c, d])) >= LEAST_HAND_OFF => {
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
    fn packets_of_clients_are_told_from_what_members_and_servers_say() {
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
            (4, member, 0, 0, true),
            (UDP, member, GUE_PORT, 60, true),
            (UDP, member, GENEVE_PORT, 88, true),
            (UDP, member, GENEVE_PORT, 56, false),
            (UDP, member, 7946, 1000, false),
            (6, [198, 18, 0, 2], 80, 0, false),
        ] {
            assert_eq!(
                clients(&packet(protocol, destination, port, length), service).is_some(),
                expected,
                "{port}"
            );
        }
        assert!(clients(&[], service).is_none() && clients(&[0x45; 12], service).is_none());
    }
}
