//! Answers ARP and NDP for the VIPs, so that a LAN needs no ECMP router. This is the job that VRRP usually does.
//!
//! ```text
//!              ── election ──► ┌─────────────────────┐ ◄── ARP, NDP, hellos ──────────────── LAN
//!   Advertiser                 │ thread "neighbours" │ ── replies, announcements, hellos ──► LAN
//!              ◄── links ───── └─────────────────────┘ ◄── link and address events ───────── kernel
//! ```
//! The [`Advertiser`] elects one member for each VIP. That member answers, and hands off the packets that it receives
//! as it would those from a router. The same holds for the floating gateway of NAT backends.
//!
//! A dedicated thread (`worker`) keeps replies from waiting for other work. The protocol logic (`speaker`) is sans-io.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use phalanx_config::Config;
use phalanx_host::{OwnServers, PeerBonds};
use phalanx_linux::{DiscoveryPacket, Family, Waker};
use phalanx_membership::{KeyRing, View};
use phalanx_status::Problems;

use crate::Advertiser;

mod address_probe;
mod arp_queue;
mod conflict_detection;
pub(crate) mod hello_frame;
mod host_settings_check;
mod member_adjacency;
mod own_replies;
mod packets;
mod protocol;
mod reply_paths;
mod responder;
mod router_check;
mod routers;
mod split;
mod vip_interfaces;
mod vip_query;
mod warnings;
mod worker;

pub(crate) use address_probe::{AddressProbe, senders_of_hellos};
pub use host_settings_check::obstacles;
pub use vip_query::VipQuery;
use worker::{ThreadState, Worker};

/// Owns the thread that answers ARP and NDP for the VIPs.
pub struct L2Announcer {
    state: Arc<ThreadState>,
    waker: Waker,
    thread: Option<JoinHandle<()>>,
}

impl L2Announcer {
    /// Starts the thread. Returns `None` unless `member.answer_arp` is set or a service has a gateway.
    pub fn start(
        config: &Config,
        advertiser: &Arc<Advertiser>,
        own_servers: OwnServers,
        peer_bonds: PeerBonds,
        problems: &Problems,
    ) -> anyhow::Result<Option<Self>> {
        if !advertiser.needs_l2_announcer() {
            return Ok(None);
        }
        let state = Arc::<ThreadState>::default();
        let worker = Worker::open(
            config,
            Arc::clone(&state),
            Arc::clone(advertiser),
            own_servers,
            peer_bonds,
            problems.clone(),
        )?;
        let waker = worker.waker();
        let thread = std::thread::Builder::new().name("neighbours".to_owned()).spawn(move || worker.run())?;
        Ok(Some(Self { state, waker, thread: Some(thread) }))
    }

    /// Passes a new membership view to the thread that answers ARP and NDP.
    pub fn set_view(&self, view: Arc<View>) {
        self.state.view.store(view);
        self.waker.wake();
    }

    /// Sets the cluster keys, with which the thread hands off this host's own packets to the forwarder.
    pub fn set_keys(&self, keys: &KeyRing) {
        self.state.cookie.store(keys.cookies().next().unwrap_or_default(), Ordering::Relaxed);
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

/// Parses a received ARP or NDP packet.
fn parse(received: &DiscoveryPacket, packet: &[u8]) -> Option<packets::Parsed> {
    match received.family {
        Family::V4 => packets::parse_arp(packet),
        Family::V6 => packets::parse_ndp(packet, received.from.0),
    }
}
