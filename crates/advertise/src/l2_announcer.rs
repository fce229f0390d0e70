//! Answers ARP and NDP for the VIPs, so that a LAN needs no ECMP router. This is the job that VRRP usually does.
//!
//! ```text
//!              ── election ──► ┌────────────────────────┐ ◄── ARP, NDP ────────────── segment
//!   Advertiser                 │ thread "neighbours"    │
//!              ◄── links ───── │  Responder: VIP states │ ── replies, announcements ► segment
//!                              └────────────────────────┘
//! ```
//! The [`Advertiser`] elects one member for each VIP. That member answers, and hands off the packets that it receives
//! as it would those from a router.
//!
//! A dedicated thread keeps replies from waiting for other work.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use arc_swap::ArcSwap;
use phalanx_flow::MemberId;
use phalanx_membership::View;
use phalanx_netlink::{DiscoveryPacket, DiscoverySocket, Family, FrameSender, Netlink, Waker};
use phalanx_status::ChangeLevel;

use crate::advertiser::{POLL_INTERVAL, UNUSED_VIP};
use crate::{Advertisements, Advertiser, Link};
use phalanx_config::Config;
use phalanx_status::{Notices, Severity, notice};

mod conflict_detection;
mod offer;
mod packets;
mod responder;
mod segments;

use conflict_detection::ConflictDetector;
pub use offer::obstacles;
use offer::off_link_warning;
use responder::{Election, Responder};
use segments::Segment;

/// The interval at which interfaces, their addresses and their multicast groups are refreshed.
const SEGMENTS_EVERY: Duration = Duration::from_secs(5);

/// The most packets handled per round, so that a flood cannot starve the thread's other work.
const PACKETS_AT_ONCE: usize = 256;
/// The most announcements sent per round, and the pause between rounds. A member that takes over many VIPs must not
/// flood the segment.
const ANNOUNCEMENTS_AT_ONCE: usize = 64;
const ANNOUNCEMENT_PAUSE: Duration = Duration::from_millis(5);

/// The longest packet of interest is a solicitation with options.
const PACKET_BYTES: usize = 512;

const TOPIC: &str = "member.answer_arp";
const GROUPS_TOPIC: &str = "multicast groups";
const CONFLICT_TOPIC: &str = "ARP conflict";

/// Owns the announcer thread.
pub struct L2Announcer {
    state: Arc<ThreadState>,
    waker: Waker,
    thread: Option<JoinHandle<()>>,
}

/// The state shared by the control task and the announcer thread.
#[derive(Default)]
struct ThreadState {
    view: ArcSwap<View>,
    stop: AtomicBool,
}

impl L2Announcer {
    /// Starts the thread. Returns `None` unless `member.answer_arp` is set.
    pub fn start(
        config: &Config,
        advertiser: Arc<Advertiser>,
        notices: Notices,
    ) -> anyhow::Result<Option<Self>> {
        if !config.member.answer_arp {
            return Ok(None);
        }
        let socket = DiscoverySocket::open().context("cannot open the ARP and NDP sockets")?;
        let waker = socket.waker();
        advertiser.wake_on_change(socket.waker());
        let state = Arc::<ThreadState>::default();
        let mut worker = Worker {
            local: config.member.id,
            interfaces: config.forwarder.interfaces.clone(),
            state: Arc::clone(&state),
            notices,
            socket,
            sender: FrameSender::open().context("cannot open a packet socket")?,
            netlink: Netlink::open()?,
            addresses: BTreeSet::new(),
            segments: BTreeMap::new(),
            advertiser,
            advertisements: Arc::default(),
            responder: Responder::default(),
            conflicts: ConflictDetector::new(Instant::now()),
        };
        let thread = std::thread::Builder::new().name("neighbours".to_owned()).spawn(move || worker.run())?;
        Ok(Some(Self { state, waker, thread: Some(thread) }))
    }

    /// Passes a new membership view to the thread.
    pub fn set_view(&self, view: Arc<View>) {
        self.state.view.store(view);
        self.waker.wake();
    }
}

impl Drop for L2Announcer {
    fn drop(&mut self) {
        self.state.stop.store(true, Ordering::Relaxed);
        self.waker.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Worker {
    local: MemberId,
    interfaces: Vec<String>,
    state: Arc<ThreadState>,
    notices: Notices,
    socket: DiscoverySocket,
    sender: FrameSender,
    netlink: Netlink,
    /// The VIPs of all services.
    addresses: BTreeSet<IpAddr>,
    segments: BTreeMap<IpAddr, Segment>,
    advertiser: Arc<Advertiser>,
    /// The election that `responder` follows.
    advertisements: Arc<Advertisements>,
    responder: Responder,
    conflicts: ConflictDetector,
}

impl Worker {
    fn run(&mut self) {
        let mut poll_at = Instant::now();
        let mut segments_at = poll_at;
        while !self.state.stop.load(Ordering::Relaxed) {
            let now = Instant::now();
            if poll_at <= now {
                poll_at = now + POLL_INTERVAL;
                self.advertiser.poll(now);
                if segments_at <= now {
                    segments_at = now + SEGMENTS_EVERY;
                    self.refresh_segments(now);
                }
                self.detect_conflicts(now);
            }
            self.follow_election(now);
            self.receive_packets(now);
            let is_busy = self.announce(now);
            let due = self.responder.poll_timeout().unwrap_or(poll_at).min(poll_at);
            let timeout =
                if is_busy { ANNOUNCEMENT_PAUSE } else { due.saturating_duration_since(Instant::now()) };
            if let Err(error) = self.socket.wait(timeout) {
                tracing::warn!(%error, "cannot poll the ARP and NDP sockets");
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Finds the segment of each VIP, and updates the socket's multicast groups.
    fn refresh_segments(&mut self, now: Instant) {
        let found = match segments::find(&mut self.netlink, &self.interfaces, &self.addresses) {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!(%error, "cannot read interfaces and their addresses");
                return;
            }
        };
        let ipv6 = found.iter().filter_map(|(address, segment)| match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some((segment.index, *address)),
        });
        match self.socket.set_groups(ipv6) {
            Ok(()) => self.notices.clear(GROUPS_TOPIC),
            Err(error) => {
                let detail = format!(
                    "member.answer_arp: cannot join the multicast groups of all IPv6 VIPs, so neighbour solicitations may be missed: {error}"
                );
                notice!(self.notices, GROUPS_TOPIC, Severity::Warning, "cannot join multicast groups", &detail, %error);
            }
        }
        if found != self.segments {
            self.segments = found;
            // The VIPs may now have a different MAC address.
            self.responder.reannounce(now);
        }
        self.advertiser.set_links(self.links());
        match off_link_warning(&self.addresses, &self.segments) {
            Some(detail) => {
                notice!(self.notices, TOPIC, Severity::Warning, "VIP is not on a local subnet", &detail)
            }
            None => self.notices.clear(TOPIC),
        }
    }

    fn links(&self) -> BTreeMap<IpAddr, Link> {
        self.segments.keys().map(|address| (*address, Link::Up { unheard: BTreeSet::new() })).collect()
    }

    fn follow_election(&mut self, now: Instant) {
        let advertisements = self.advertiser.current();
        if Arc::ptr_eq(&advertisements, &self.advertisements) {
            return;
        }
        if !advertisements.vips().eq(self.addresses.iter().copied()) {
            self.addresses = advertisements.vips().collect();
            if let Err(error) = self.socket.select(&self.addresses) {
                tracing::error!(%error, "cannot set the socket filter; ARP and NDP requests for VIPs may be missed");
            }
            self.refresh_segments(now);
        }
        if advertisements.has_newcomers(&self.advertisements) {
            self.responder.reannounce(now);
        }
        self.advertisements = advertisements;
        self.assign(now);
    }

    /// Acquires and releases VIPs after a change of members or services.
    fn assign(&mut self, now: Instant) {
        let removed =
            self.responder.addresses().into_iter().filter(|address| !self.addresses.contains(address));
        let all: Vec<IpAddr> = removed.chain(self.addresses.iter().copied()).collect();
        for address in all {
            let elected = self.advertisements.elected(address);
            let election = match elected {
                Some(elected) if elected == self.local => Election::Local,
                Some(_) => Election::Peer,
                None => Election::Vacant,
            };
            let Some(is_taken) = self.responder.assign(now, address, election) else { continue };
            // Restart conflict detection, because the previous holder still answers for a moment.
            self.conflicts = ConflictDetector::new(now);
            self.log_assignment(address, if is_taken { Some(self.local) } else { elected });
        }
    }

    /// Logs that `holder` now answers for `vip`, or that no member does, and adds the change to the history.
    fn log_assignment(&self, vip: IpAddr, holder: Option<MemberId>) {
        let (via, protocol) = if vip.is_ipv4() { ("arp", "ARP") } else { ("ndp", "NDP") };
        let change = if let Some(member) = holder {
            tracing::info!(%vip, %member, via, "VIP advertised");
            format!("VIP {vip} is advertised by member {member} via {protocol}")
        } else {
            let reason =
                if self.addresses.contains(&vip) { "no member can advertise it" } else { UNUSED_VIP };
            tracing::info!(%vip, member = %self.local, via, reason, "VIP withdrawn");
            format!("VIP {vip} is no longer advertised via {protocol}: {reason}")
        };
        self.notices.history().add(ChangeLevel::Info, &change);
    }

    fn receive_packets(&mut self, now: Instant) {
        let mut buffer = [0; PACKET_BYTES];
        for _ in 0..PACKETS_AT_ONCE {
            let Some(received) = self.socket.receive(&mut buffer) else { return };
            self.handle(now, &received, &buffer[..received.length.min(PACKET_BYTES)]);
        }
    }

    fn handle(&mut self, now: Instant, received: &DiscoveryPacket, packet: &[u8]) {
        let parsed = match received.family {
            Family::V4 => packets::parse_arp(packet),
            Family::V6 => packets::parse_ndp(packet, received.from.0),
        };
        let Some(parsed) = parsed else { return };
        let here = |address: &IpAddr| self.segments.get(address).filter(|own| own.index == received.index);
        if let Some(address) = parsed.claim
            && here(&address).is_some_and(|own| own.mac != received.from.0)
        {
            if parsed.is_probe_reply {
                self.conflicts.handle_reply(address, received.from.0);
            } else {
                self.responder.handle_claim(now, address);
            }
        }
        if let Some(query) = parsed.query
            && let Some(segment) = here(&query.address)
            && self.responder.answers(now, query.address)
        {
            self.send(segment, &packets::reply(&query, segment.mac));
        }
    }

    fn detect_conflicts(&mut self, now: Instant) {
        if self.conflicts.poll_probe(now) {
            for (address, segment) in &self.segments {
                if let IpAddr::V4(v4) = address
                    && self.responder.holds(Some(*address))
                {
                    self.send(segment, &packets::probe(*v4, segment.mac));
                }
            }
        }
        match self.conflicts.poll_verdict(now) {
            Some(Err(detail)) => {
                notice!(
                    self.notices,
                    CONFLICT_TOPIC,
                    Severity::Warning,
                    "another host answers ARP for a VIP",
                    &detail
                );
            }
            Some(Ok(())) => self.notices.clear(CONFLICT_TOPIC),
            None => {}
        }
    }

    /// Sends a batch of due announcements. Returns true if more may be due.
    fn announce(&mut self, now: Instant) -> bool {
        for _ in 0..ANNOUNCEMENTS_AT_ONCE {
            let Some(address) = self.responder.poll_announcement(now) else { return false };
            if let Some(segment) = self.segments.get(&address) {
                self.send(segment, &packets::announcement(address, segment.mac));
            }
        }
        true
    }

    fn send(&self, segment: &Segment, frame: &[u8]) {
        // A lost frame is harmless: requests are retried, and announcements are repeated.
        if let Err(error) = self.sender.send(segment.index, frame) {
            tracing::debug!(index = segment.index, %error, "cannot send ARP or NDP frame");
        }
    }
}
