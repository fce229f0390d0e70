//! Sends packets to neighbours, whose MAC addresses a thread reads from the kernel.
//!
//! Reading a neighbour, a link or the rules takes the RTNL lock, which a NIC's reconfiguration may hold for seconds. The
//! sending thread therefore reads only the copies that this thread makes.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::output_path::enlarge_send_buffer;
use crate::{Family, FrameSender, ListedRule, Mac, Netlink, Reachability};

/// An interface index, and an address on that link.
pub(super) type Neighbour = (u32, IpAddr);

/// A MAC address in use is read again after this time, so that packets follow a router's failover.
const REFRESH: Duration = Duration::from_millis(250);
/// A MAC address that no packet has used for this long is forgotten.
const UNUSED: Duration = Duration::from_secs(2);
/// How long packets wait for a neighbour: the kernel's default of three solicitations, a second apart.
const PATIENCE: Duration = Duration::from_secs(3);
/// The shortest interval at which an unresolved neighbour is read. It grows with the time waited.
const POLL: Duration = Duration::from_millis(1);
/// The most queued jobs, and the most packets that wait for all neighbours together.
const MAX_PACKETS: usize = 4096;
/// The most packets that wait for one neighbour, so that a dead one leaves room for the others.
const MAX_PACKETS_EACH: usize = 128;

/// The sending thread's end. The resolver thread ends when this is dropped.
#[derive(Debug)]
pub(super) struct Resolver {
    shared: Arc<Shared>,
    jobs: SyncSender<Job>,
}

#[derive(Debug)]
struct Shared {
    frames: FrameSender,
    neighbours: Mutex<HashMap<Neighbour, Entry>>,
    /// The IPv4 routing rules that select by source address.
    source_rules: Mutex<Vec<ListedRule>>,
}

#[derive(Debug)]
struct Entry {
    mac: Mac,
    /// When the MAC address was last read, or its refresh was requested.
    requested: Instant,
}

#[derive(Debug)]
enum Job {
    Send(Neighbour, Vec<u8>),
    Refresh(Neighbour),
    ReadRules,
}

impl Resolver {
    pub(super) fn start() -> io::Result<Self> {
        let frames = FrameSender::open()?;
        enlarge_send_buffer(&frames)?;
        let shared =
            Arc::new(Shared { frames, neighbours: Mutex::default(), source_rules: Mutex::default() });
        let netlink = Netlink::open().map_err(io::Error::other)?;
        let mut task = Task { shared: Arc::clone(&shared), netlink, waiting: HashMap::new(), packets: 0 };
        task.read_rules();
        let (jobs, inbox) = sync_channel(MAX_PACKETS);
        std::thread::Builder::new().name("client-hops".to_owned()).spawn(move || task.run(&inbox))?;
        Ok(Self { shared, jobs })
    }

    /// A neighbour's MAC address, if the thread has read it recently. Asking keeps it fresh.
    pub(super) fn mac_of(&self, now: Instant, neighbour: Neighbour) -> Option<Mac> {
        lock(&self.shared.neighbours).get_mut(&neighbour).and_then(|entry| {
            let age = now.saturating_duration_since(entry.requested);
            if (REFRESH..UNUSED).contains(&age) {
                entry.requested = now;
                // If the queue is full, a later packet asks again.
                let _ = self.jobs.try_send(Job::Refresh(neighbour));
            }
            (age < UNUSED).then_some(entry.mac)
        })
    }

    /// Sends an IP packet to a neighbour, or queues it until the neighbour is resolved.
    pub(super) fn send(&self, now: Instant, neighbour: Neighbour, packet: &[u8]) -> io::Result<()> {
        match self.mac_of(now, neighbour) {
            Some(mac) => self.shared.frames.send_ip(neighbour.0, mac, packet),
            None => {
                let queued = self.jobs.try_send(Job::Send(neighbour, packet.to_vec()));
                queued.map_err(|_| io::Error::from_raw_os_error(libc::ENOBUFS))
            }
        }
    }

    /// Has the thread read the routing rules again.
    pub(super) fn refresh_rules(&self) {
        let _ = self.jobs.try_send(Job::ReadRules);
    }

    /// Whether the route of an IPv4 packet may depend on its having this source.
    pub(super) fn has_rule_for(&self, source: IpAddr) -> bool {
        lock(&self.shared.source_rules).iter().any(|rule| rule.source_contains(source))
    }

    /// The MAC address and MTU of an interface. Unlike netlink, these ioctls do not take the RTNL lock (`dev_ioctl` in
    /// net/core/dev_ioctl.c).
    pub(super) fn mac_and_mtu(&self, index: u32) -> io::Result<(Mac, u32)> {
        // SAFETY: `ifreq` is plain data, for which all zeros are valid.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        request.ifr_ifru.ifru_ifindex = index.cast_signed();
        let socket = self.shared.frames.as_fd().as_raw_fd();
        let mut ask = |command| {
            // SAFETY: each of the commands reads and writes one `ifreq`, which is live and borrowed for the call.
            let result = unsafe { libc::ioctl(socket, command as _, &raw mut request) };
            if result == 0 { Ok(request.ifr_ifru) } else { Err(io::Error::last_os_error()) }
        };
        ask(libc::SIOCGIFNAME)?;
        // SAFETY: each command has written the field that is read.
        let (address, mtu) =
            unsafe { (ask(libc::SIOCGIFHWADDR)?.ifru_hwaddr, ask(libc::SIOCGIFMTU)?.ifru_mtu) };
        Ok((Mac(std::array::from_fn(|at| address.sa_data[at].to_ne_bytes()[0])), mtu.cast_unsigned()))
    }
}

/// The state of the resolver thread.
struct Task {
    shared: Arc<Shared>,
    netlink: Netlink,
    waiting: HashMap<Neighbour, Waiting>,
    /// The number of packets in `waiting`.
    packets: usize,
}

/// The packets for an unresolved neighbour.
struct Waiting {
    since: Instant,
    read_at: Instant,
    packets: Vec<Vec<u8>>,
}

impl Task {
    fn run(mut self, jobs: &Receiver<Job>) {
        let (mut poll_at, mut prune_at) = (Instant::now(), Instant::now());
        loop {
            let job = if self.waiting.is_empty() {
                jobs.recv().map_err(Into::into)
            } else {
                jobs.recv_timeout(POLL)
            };
            let now = Instant::now();
            match job {
                Ok(Job::Send(neighbour, packet)) => self.send(now, neighbour, packet),
                Ok(Job::Refresh(neighbour)) => _ = self.resolve(now, neighbour),
                Ok(Job::ReadRules) => self.read_rules(),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if now >= poll_at {
                poll_at = now + POLL;
                self.poll_waiting(now);
            }
            if now >= prune_at {
                prune_at = now + UNUSED;
                lock(&self.shared.neighbours).retain(|_, entry| now < entry.requested + UNUSED);
            }
        }
    }

    fn send(&mut self, now: Instant, neighbour: Neighbour, packet: Vec<u8>) {
        if !self.waiting.contains_key(&neighbour) {
            let known = lock(&self.shared.neighbours)
                .get(&neighbour)
                .and_then(|entry| (now < entry.requested + REFRESH).then_some(entry.mac));
            if let Some(mac) = known.or_else(|| self.resolve(now, neighbour)) {
                // The packet is lost as on a congested link.
                let _ = self.shared.frames.send_ip(neighbour.0, mac, &packet);
                return;
            }
        }
        if self.packets < MAX_PACKETS {
            let new = || Waiting { since: now, read_at: now, packets: Vec::new() };
            let waiting = self.waiting.entry(neighbour).or_insert_with(new);
            if waiting.packets.len() < MAX_PACKETS_EACH {
                waiting.packets.push(packet);
                self.packets += 1;
            }
        }
    }

    /// Sends the packets whose neighbour has answered, and drops those that have waited too long.
    fn poll_waiting(&mut self, now: Instant) {
        let due: Vec<_> = self.waiting.extract_if(|_, waiting| waiting.read_at <= now).collect();
        for (neighbour, waiting) in due {
            let waited = now - waiting.since;
            match self.resolve(now, neighbour) {
                None if waited < PATIENCE => {
                    self.waiting.insert(neighbour, Waiting { read_at: now + waited / 4, ..waiting });
                    continue;
                }
                None => {}
                Some(mac) => {
                    for packet in &waiting.packets {
                        let _ = self.shared.frames.send_ip(neighbour.0, mac, packet);
                    }
                }
            }
            self.packets -= waiting.packets.len();
        }
    }

    /// Reads a neighbour's MAC address, and publishes it.
    fn resolve(&mut self, now: Instant, neighbour: Neighbour) -> Option<Mac> {
        let mac = self.read_mac(neighbour);
        let mut neighbours = lock(&self.shared.neighbours);
        match mac {
            Some(mac) => neighbours.insert(neighbour, Entry { mac, requested: now }),
            None => neighbours.remove(&neighbour),
        };
        mac
    }

    fn read_mac(&mut self, (index, address): Neighbour) -> Option<Mac> {
        let entry = self.netlink.neighbour(index, address).ok()?;
        let mac = entry.and_then(|entry| entry.usable_mac());
        let state = entry.map(|entry| entry.state);
        if state == Some(Reachability::Incomplete) {
            return None;
        }
        // A tunnel or a TUN device has no MAC addresses.
        if mac.is_none() && self.netlink.link_by_index(index).ok()?.mac.is_none() {
            return Some(Mac::default());
        }
        // The kernel does not see the packets, so it neither resolves the neighbour nor verifies it by itself.
        if !matches!(state, Some(Reachability::Reachable | Reachability::Permanent | Reachability::NoArp)) {
            let _ = self.netlink.resolve_neighbour(index, address);
        }
        mac
    }

    /// A kernel without policy routing has no rules to read.
    fn read_rules(&mut self) {
        if let Ok(mut rules) = self.netlink.rules(Family::V4) {
            rules.retain(|rule| rule.source.is_some());
            *lock(&self.shared.source_rules) = rules;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
