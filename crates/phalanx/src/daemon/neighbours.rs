//! Answers neighbours on a LAN who ask for a service's address, so that no router has to spread packets: VRRP's job.
//!
//! ```text
//!   control ── view ──► ┌────────────────────────┐ ◄── ARP, neighbour discovery ── segment
//!           ◄─ offer ── │ thread "neighbours"    │
//!   status ── leads ──► │  Candidates: who       │ ── answers, announcements ────► segment
//!                       │  Duty: what, and when  │
//!                       └────────────────────────┘
//! ```
//! Every member says for which addresses it can answer (its *offer*, in the gossip), and all come to the same ranking. The first one answers;
//! what comes to it is handed to the others as from any router.
//! A thread of its own, since neighbours wait for nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use arc_swap::ArcSwap;
use phalanx_admin::ChangeLevel;
use phalanx_flow::MemberId;
use phalanx_membership::View;
use phalanx_netlink::{DiscoverySocket, Family, FrameSender, Heard, Netlink, Waker};

use super::leads::{Judge, LOOK_EVERY, Leads};
use super::notices::{Notices, Weight};
use super::status::{Shared, Source};
use crate::config::Config;

mod candidates;
mod duty;
mod offer;
mod packets;
mod rivals;
mod segments;

pub(super) use candidates::Candidates;
use duty::{Duty, Whose};
pub(crate) use offer::obstacles;
use offer::{apart_sentence, offer};
use rivals::Rivals;
use segments::Segment;

/// Interfaces, their addresses and the groups they are in are looked at this often.
const SEGMENTS_EVERY: Duration = Duration::from_secs(5);

/// Packets that are handled in one go, so that a flood does not keep the thread from the rest.
const PACKETS_AT_ONCE: usize = 256;
/// The same for announcements, and the pause after them: whoever takes many addresses at once must not flood the segment.
const ANNOUNCEMENTS_AT_ONCE: usize = 64;
const BREATH: Duration = Duration::from_millis(5);

/// The longest packet of interest is a solicitation with options.
const PACKET_BYTES: usize = 512;

const TOPIC: &str = "member.answer_arp";
const GROUPS: &str = "multicast groups";
const RIVALS: &str = "other hosts that answer ARP";

/// The driver: owns the thread.
pub struct NeighbourDriver {
    desk: Arc<Desk>,
    waker: Waker,
    thread: Option<JoinHandle<()>>,
}

/// What control task and thread tell each other.
#[derive(Default)]
struct Desk {
    view: ArcSwap<View>,
    /// See [`phalanx_membership::Metadata::answers`].
    offer: Mutex<Option<Vec<u32>>>,
    /// It has an address.
    holds: AtomicBool,
    leaves: AtomicBool,
    stop: AtomicBool,
}

impl NeighbourDriver {
    /// Starts to answer; `None` if the configuration does not want that.
    pub(super) fn start(
        config: &Config,
        source: Arc<Source>,
        shared: Arc<Shared>,
    ) -> anyhow::Result<Option<Self>> {
        if !config.member.answer_arp {
            return Ok(None);
        }
        let socket = DiscoverySocket::open().context("open sockets for ARP and neighbour discovery")?;
        let waker = socket.waker();
        let desk = Arc::<Desk>::default();
        let mut worker = Worker {
            local: config.member.id,
            interfaces: config.forwarder.interfaces.clone(),
            desk: Arc::clone(&desk),
            notices: shared.notices.clone(),
            socket,
            sender: FrameSender::open().context("open a packet socket")?,
            netlink: Netlink::open()?,
            addresses: BTreeSet::new(),
            segments: BTreeMap::new(),
            view: Arc::default(),
            candidates: Candidates::default(),
            duty: Duty::default(),
            rivals: Rivals::new(Instant::now()),
        };
        let thread = std::thread::Builder::new()
            .name("neighbours".to_owned())
            .spawn(move || worker.run(&source, &shared))?;
        Ok(Some(Self { desk, waker, thread: Some(thread) }))
    }

    /// The members are these now.
    pub(super) fn see(&self, view: Arc<View>) {
        self.desk.view.store(view);
        self.waker.wake();
    }

    /// For which addresses this member can answer, as the others are to know it.
    pub(super) fn offer(&self) -> Option<Vec<u32>> {
        self.desk.offer.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Offers nothing any more, so that others take over; whether there is something to take.
    pub(super) fn give_up(&self) -> bool {
        self.desk.leaves.store(true, Ordering::Relaxed);
        self.desk.set_offer(None);
        self.desk.holds.load(Ordering::Relaxed)
    }
}

impl Drop for NeighbourDriver {
    fn drop(&mut self) {
        self.desk.stop.store(true, Ordering::Relaxed);
        self.waker.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Desk {
    fn set_offer(&self, offer: Option<Vec<u32>>) {
        let offer = offer.filter(|_| !self.leaves.load(Ordering::Relaxed));
        *self.offer.lock().unwrap_or_else(PoisonError::into_inner) = offer;
    }
}

struct Worker {
    local: MemberId,
    interfaces: Vec<String>,
    desk: Arc<Desk>,
    notices: Notices,
    socket: DiscoverySocket,
    sender: FrameSender,
    netlink: Netlink,
    /// Of all services.
    addresses: BTreeSet<IpAddr>,
    segments: BTreeMap<IpAddr, Segment>,
    /// The view that the candidates are of.
    view: Arc<View>,
    candidates: Candidates,
    duty: Duty,
    rivals: Rivals,
}

impl Worker {
    fn run(&mut self, source: &Source, shared: &Shared) {
        let mut judge = Judge::default();
        let mut look_at = Instant::now();
        let mut segments_at = look_at;
        while !self.desk.stop.load(Ordering::Relaxed) {
            let now = Instant::now();
            if look_at <= now {
                look_at = now + LOOK_EVERY;
                let leads = judge.look(source, shared);
                let is_new = !leads.keys().eq(&self.addresses);
                if is_new || segments_at <= now {
                    segments_at = now + SEGMENTS_EVERY;
                    self.look_at_segments(now, leads, is_new);
                }
                self.desk.set_offer(offer(leads, &self.segments));
                if is_new {
                    self.assign(now);
                }
                self.look_for_rivals(now);
            }
            self.look_at_members(now);
            self.hear(now);
            let is_busy = self.announce(now);
            let due = self.duty.poll_timeout().unwrap_or(look_at).min(look_at);
            let rest = if is_busy { BREATH } else { due.saturating_duration_since(Instant::now()) };
            if let Err(error) = self.socket.wait(rest) {
                tracing::warn!("waiting for neighbours: {error}");
                std::thread::sleep(LOOK_EVERY);
            }
        }
    }

    /// Learns where the addresses belong, and listens there.
    fn look_at_segments(&mut self, now: Instant, leads: &Leads, is_new: bool) {
        if is_new {
            self.addresses = leads.keys().copied().collect();
            if let Err(error) = self.socket.select(&self.addresses) {
                tracing::error!("neighbours who ask for the services' addresses are not heard: {error}");
            }
        }
        let found = match segments::find(&mut self.netlink, &self.interfaces, &self.addresses) {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!("the members' interfaces: {error}");
                return;
            }
        };
        let ipv6 = found.iter().filter_map(|(address, segment)| match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some((segment.index, *address)),
        });
        match self.socket.set_groups(ipv6) {
            Ok(()) => self.notices.clear(GROUPS),
            Err(error) => {
                let sentence = format!(
                    "member.answer_arp: cannot join the multicast groups of all IPv6 VIPs, so neighbour solicitations may be missed: {error}"
                );
                self.notices.set(GROUPS, Weight::Warning, &sentence);
            }
        }
        if found != self.segments {
            self.segments = found;
            // They may be at another hardware address.
            self.duty.renew(now);
        }
        match apart_sentence(&self.addresses, &self.segments) {
            Some(sentence) => self.notices.set(TOPIC, Weight::Warning, &sentence),
            None => self.notices.clear(TOPIC),
        }
    }

    fn look_at_members(&mut self, now: Instant) {
        let view = self.desk.view.load_full();
        if Arc::ptr_eq(&view, &self.view) {
            return;
        }
        let candidates = Candidates::of(&view);
        self.view = view;
        if candidates == self.candidates {
            return;
        }
        if candidates.has_newcomers(&self.candidates) {
            self.duty.renew(now);
        }
        self.candidates = candidates;
        self.assign(now);
    }

    /// Takes and gives away addresses as members and services come and go.
    fn assign(&mut self, now: Instant) {
        let former = self.duty.addresses().into_iter().filter(|address| !self.addresses.contains(address));
        let all: Vec<IpAddr> = former.chain(self.addresses.iter().copied()).collect();
        for address in all {
            let first = self.candidates.first(address).filter(|_| self.addresses.contains(&address));
            let whose = match first {
                Some(first) if first == self.local => Whose::Ours,
                Some(_) => Whose::Anothers,
                None => Whose::Nobodys,
            };
            let Some(is_taken) = self.duty.assign(now, address, whose) else { continue };
            // Whoever had it answers for a moment more.
            self.rivals = Rivals::new(now);
            let sentence = match first {
                _ if is_taken => format!("neighbours who ask for {address} are told this member"),
                Some(first) => format!("neighbours who ask for {address} are told member {first}"),
                None => format!("neighbours who ask for {address} get no answer any more"),
            };
            tracing::info!("{sentence}");
            self.notices.history().add(ChangeLevel::Info, &sentence);
        }
        self.desk.holds.store(self.duty.holds(None), Ordering::Relaxed);
    }

    fn hear(&mut self, now: Instant) {
        let mut buffer = [0; PACKET_BYTES];
        for _ in 0..PACKETS_AT_ONCE {
            let Some(heard) = self.socket.receive(&mut buffer) else { return };
            self.handle(now, &heard, &buffer[..heard.length.min(PACKET_BYTES)]);
        }
    }

    fn handle(&mut self, now: Instant, heard: &Heard, packet: &[u8]) {
        let said = match heard.family {
            Family::V4 => packets::read_arp(packet),
            Family::V6 => packets::read_ipv6(packet, heard.from.0),
        };
        let Some(said) = said else { return };
        let here = |address: &IpAddr| self.segments.get(address).filter(|own| own.index == heard.index);
        if let Some(address) = said.claim
            && here(&address).is_some_and(|own| own.mac != heard.from.0)
        {
            if said.is_probed {
                self.rivals.handle_answer(address, heard.from.0);
            } else {
                self.duty.handle_claim(now, address);
            }
        }
        if let Some(question) = said.question
            && let Some(segment) = here(&question.address)
            && self.duty.answers(now, question.address)
        {
            self.send(segment, &packets::answer(&question, segment.mac));
        }
    }

    fn look_for_rivals(&mut self, now: Instant) {
        if self.rivals.poll_question(now) {
            for (address, segment) in &self.segments {
                if let IpAddr::V4(v4) = address
                    && self.duty.holds(Some(*address))
                {
                    self.send(segment, &packets::probe(*v4, segment.mac));
                }
            }
        }
        match self.rivals.poll_verdict(now) {
            Some(Err(sentence)) => self.notices.set(RIVALS, Weight::Warning, &sentence),
            Some(Ok(())) => self.notices.clear(RIVALS),
            None => {}
        }
    }

    /// Says whose the addresses are, where that is due; whether there is more to say.
    fn announce(&mut self, now: Instant) -> bool {
        for _ in 0..ANNOUNCEMENTS_AT_ONCE {
            let Some(address) = self.duty.poll_announcement(now) else { return false };
            if let Some(segment) = self.segments.get(&address) {
                self.send(segment, &packets::announcement(address, segment.mac));
            }
        }
        true
    }

    fn send(&self, segment: &Segment, frame: &[u8]) {
        // Who asked asks again, and announcements are repeated.
        if let Err(error) = self.sender.send(segment.index, frame) {
            tracing::debug!("a frame to neighbours: {error}");
        }
    }
}
