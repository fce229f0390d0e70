//! The [`Forwarder`] trait, the [`Plan`] that it executes, its counters, and the user-space code that all forwarders
//! share.
//!
//! A forwarder moves bytes and counts. It never decides where a packet goes: [`phalanx_flow::decide()`] does. The
//! forwarder has the only copy of the flow table. The daemon reads it with [`FlowTable::visit`], changes it with
//! [`FlowTable::upsert`] and related methods, and receives changes from [`Forwarder::poll_events`].
//!
//! Invariant: this crate does not depend on boots, membership views, peer connections or sockets.

mod backend_key;
pub mod counters;
pub mod engine;
pub mod firewall;
mod flow_class;
mod flow_table_trait;
mod forwarder_kind;
mod interface_problems;
pub mod plan;
pub mod rewrite;
mod service_key;
mod service_lookup;
pub mod traffic;
mod wake_up;

// The unit tests compile the testkit's fixtures themselves. The testkit crate links another copy of this crate, whose
// types would not match.
#[cfg(test)]
extern crate self as phalanx_forwarder;
#[cfg(test)]
#[path = "../../../testkit/src/conformance"]
#[allow(dead_code, unreachable_pub, reason = "other crates use the rest")]
mod conformance {
    pub(crate) mod frames;
    pub(crate) mod world;
}

use std::net::IpAddr;
use std::task::{Poll, Waker};
use std::time::Duration;

use phalanx_flow::encap::BareSegment;
use phalanx_flow::{BackendId, FlowEvent, FlowKey, MemberSlot, Record};

pub use backend_key::BackendKey;
pub use counters::{Counters, Drop};
pub use engine::{FlowSnapshot, UnservedClient};
pub use flow_class::{Counted, FlowClass};
pub use flow_table_trait::{FlowTable, FlowVersion, RowSet, ScanCursor, eviction_threshold};
pub use forwarder_kind::{
    ForwarderKind, MAX_VIPS, MAX_XDP_BACKENDS, MAX_XDP_SERVICES, SLOT_BYTES_PER_PAGE, slot_pages,
};
pub use interface_problems::{Bypass, FaultCause, InterfaceFault, SlowInterface};
pub use phalanx_flow::Upserted;
pub use plan::{
    Block, Draft, Handoff, NatReply, NextHop, NextHopGroup, NextHops, Plan, PlanBackend, PlanMember,
    PlanService, ServiceSettings, SlotSet, Slots, source_addresses, source_capacity,
};
pub use service_key::ServiceKey;
pub use service_lookup::ServiceLookup;
pub use traffic::{Totals, Traffic, TrafficKey, TwoWayTraffic};
pub use wake_up::{Sleeper, WakeOn};

/// After a longer pause, other members may have taken over. The member then marks its records as stale and discards
/// queued packets, because a queued SYN or first datagram would start its flow a second time, with a later timestamp.
pub const STALE_AFTER: Duration = Duration::from_millis(800);

/// The most picks in a service's list. It bounds the connections that a SYN flood can take off their hashed backend.
pub const MAX_PICKS: usize = 256;

/// The reason why a forwarding plan was refused. The previous plan stays in force.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// The forwarding plan is inconsistent, which is a bug in the daemon.
    #[error("inconsistent forwarding plan: {0}")]
    Inconsistent(String),
    /// The forwarding plan exceeds a limit of the forwarder, which the message names.
    #[error("{0}")]
    Limit(String),
    /// The kernel refused a BPF map. The message gives the reason.
    #[error("the kernel rejected an update to {table}: {source}")]
    Kernel {
        /// The name of the BPF map.
        table: &'static str,
        /// The kernel's error.
        source: std::io::Error,
    },
}

/// The reason why a probe or an echo could not be sent.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    /// The backend or member is not in the forwarding plan.
    #[error("the destination is not in the forwarding plan")]
    Unknown,
    /// The next hop is not resolved yet; try again.
    #[error("the next hop is not resolved yet")]
    NoNextHop,
    /// The packet exceeds the path MTU.
    #[error("the packet exceeds the path MTU")]
    TooBig,
    /// The backend uses NAT. Its replies to a member are not translated, so a probe of the VIP could never succeed.
    #[error("a NAT backend can be checked only at its own address")]
    Nat,
    /// The socket returned an error.
    #[error("cannot send: {0}")]
    Io(#[from] std::io::Error),
}

/// Forwards packets according to a [`Plan`], and owns a [`FlowTable`].
///
/// - Commands: [`install`](Self::install), [`set_next_hops`](Self::set_next_hops), [`follow_interfaces`](Self::follow_interfaces),
///   [`renew_lease`](Self::renew_lease), [`set_lease_grace`](Self::set_lease_grace), [`save_checkpoint`](Self::save_checkpoint),
///   [`follow_routes`](Self::follow_routes), [`set_syn_flood_rate`](Self::set_syn_flood_rate), [`set_picks`](Self::set_picks).
/// - Queries: [`read`](Self::read), [`counters`](Self::counters), [`traffic`](Self::traffic).
/// - Outputs: [`poll_events`](Self::poll_events), [`poll_echoes`](Self::poll_echoes).
///
/// All methods take `&self`, because forwarding continues while the daemon calls them. Each packet sees exactly one
/// plan.
pub trait Forwarder: FlowTable {
    /// Does the slow part of installing new services or backends ahead of time, so that [`install`](Self::install) is
    /// quick. It may take seconds, changes nothing for packets, and delays no other method that is called meanwhile.
    ///
    /// Calling it is optional: `install` does whatever is left, and reports the errors.
    fn prepare(&self, _draft: &Draft) {}

    /// Installs a forwarding plan. The change is atomic for each packet.
    fn install(&self, plan: Plan) -> Result<(), InstallError>;

    /// Sets the next hops of the members and backends, by their indexes in the installed forwarding plan.
    fn set_next_hops(&self, next_hops: NextHops);

    /// Rebinds to ingress interfaces that were recreated, and returns those on which the forwarder cannot receive.
    ///
    /// The daemon calls this after every link change and periodically, in the network namespace in which the forwarder
    /// was started.
    fn follow_interfaces(&self) -> Vec<InterfaceFault> {
        Vec::new()
    }

    /// Rereads the host's routes, if the forwarder keeps a copy of them.
    ///
    /// The daemon calls this after every change of routes or backends, and periodically, in the same network namespace.
    fn follow_routes(&self) {}

    /// The receiving interfaces, each with the hook at which its BPF program runs. Empty for a forwarder in user space.
    fn hooks(&self) -> Vec<(String, ForwarderKind)> {
        Vec::new()
    }

    /// The packets that the receiving interfaces have got from their links, if that is known. The host's own programs and
    /// servers send the forwarder packets too, which are not among these.
    fn link_packets(&self) -> Option<u64> {
        None
    }

    /// The interfaces that forward packets more slowly than they could.
    fn slow_interfaces(&self) -> Vec<SlowInterface> {
        Vec::new()
    }

    /// Lets the local member own flows for `term` from now. Zero ends the lease at once.
    fn renew_lease(&self, term: Duration);

    /// For `term` from now, lets the member decide without a lease where no other member can (rule 10).
    fn set_lease_grace(&self, term: Duration);

    /// Sets the rate of new TCP connections above which the SYN flood guard ([`phalanx_flow::syn_flood`]) is active, and
    /// restarts its measurement. Zero disables the guard, which is how a forwarder starts.
    fn set_syn_flood_rate(&self, per_second: u32);

    /// Sets the age up to which connections may stay [young](phalanx_flow::FlowFlags::YOUNG). A forwarder starts with
    /// zero, which lets none.
    fn set_replicate_after(&self, age: Duration);

    /// Replaces the backends of the next new connections to the service at this position of the installed forwarding plan.
    /// There are at most [`MAX_PICKS`]. Each is used once, and the next plan discards the rest.
    fn set_picks(&self, service: u32, picks: &[BackendId]);

    /// The number of the service's picks that are unused, or `None` if the list was discarded.
    fn picks_left(&self, service: u32) -> Option<usize>;

    /// Stores the daemon's opaque checkpoint for as long as the flow table exists, replacing the previous one. Does
    /// nothing if the table ends with the process.
    fn save_checkpoint(&self, _checkpoint: &[u8]) {}

    /// A snapshot of everything that [`phalanx_flow::decide()`] reads for this flow, so that the daemon can predict a
    /// decision without a packet.
    fn read(&self, key: &FlowKey) -> FlowSnapshot;

    /// Appends at most `limit` pending events, and returns whether more are waiting.
    ///
    /// An entry whose idle timeout or linger time has passed is reported as [`phalanx_flow::FlowEventKind::Expired`].
    /// The event repeats until the daemon removes or refreshes the entry.
    fn poll_events(&self, events: &mut Vec<FlowEvent>, limit: usize) -> bool;

    /// Is ready if one of these events is pending. Otherwise the next one wakes `waker`, once. Only the latest call
    /// counts. Expired entries are found by [`poll_events`](Self::poll_events), and wake nobody.
    fn poll_ready(&self, on: WakeOn, waker: &Waker) -> Poll<()>;

    /// Sends an echo request through the hand-off tunnel. The other member's packet path replies with the same token.
    fn send_echo(&self, to: MemberSlot, token: u64) -> Result<(), SendError>;

    /// Appends the tokens of the echo replies that have arrived.
    fn poll_echoes(&self, tokens: &mut Vec<u64>);

    /// Sends one of the daemon's IP packets to a backend, over the same path as client traffic.
    fn send_probe(&self, backend: &BackendId, ip_packet: &[u8]) -> Result<(), SendError>;

    /// Sends a segment from a VIP to a client, by the host's routes.
    fn send_to_client(&self, segment: &BareSegment) -> std::io::Result<()>;

    /// Sends the server of a flow with source NAT a [probe](rewrite::server_probe_frame) from the flow's source.
    fn probe_server(&self, flow: &Record, sequence: u32) -> Result<(), SendError>;

    /// Decides on the flow's SYN again, as if the client had retransmitted it. Returns false if the forwarder has no
    /// [copy](phalanx_flow::Decision::needs_syn_copy) of a SYN with this sequence number.
    fn repeat_syn(&self, key: &FlowKey, sequence: u32) -> bool;

    /// The flows whose clients were reset `within` this time, because no member had their record.
    fn lost_flows(&self, _within: Duration) -> Vec<FlowKey> {
        Vec::new()
    }

    /// The tuples of some of the translated replies since the last call that had no route to their client.
    fn take_unrouted_replies(&self) -> Vec<FlowKey> {
        Vec::new()
    }

    /// Sets the services for [`take_unserved_clients`](Self::take_unserved_clients). [`install`](Self::install) must follow.
    fn collect_unserved_clients(&self, _services: &[ServiceKey]) {}

    /// The SYNs and datagrams to those services that have found no backend since the last call.
    fn take_unserved_clients(&self) -> Vec<UnservedClient> {
        Vec::new()
    }

    /// Sets the MAC addresses of the members that use this host as a layer 2 backend. Their frames are already
    /// balanced, so the forwarder leaves them to the kernel. Those to `remote_vips`, which have no backend on this host,
    /// come from programs on those members, and are balanced like any client's.
    ///
    /// Returns false if the forwarder cannot distinguish such frames from a router's.
    fn set_peer_macs(&self, peer_macs: &[[u8; 6]], _remote_vips: &[IpAddr]) -> bool {
        peer_macs.is_empty()
    }

    /// From now on, passes the first packets of the services that [ask the host's firewall](ServiceSettings::asks_firewall)
    /// to the kernel, and takes them back with their [mark](firewall::Marks::admitted). Returns the tc program for the egress
    /// of `lo` that does so. Without one, they must be redirected to the ingress of their interface.
    fn ask_firewall(&self) -> std::io::Result<Option<std::os::fd::OwnedFd>> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    /// Sets the addresses of this host. The firewall is not asked about packets from them.
    fn set_host_addresses(&self, _addresses: &[IpAddr]) {}

    /// What the firewall has said about a service's clients.
    fn firewall_answers(&self, _service: ServiceKey) -> firewall::Answers {
        firewall::Answers::default()
    }

    /// Checks for other programs on the interfaces that could pass the forwarder's packets to the kernel as well, and
    /// repairs what it can. Returns a description of each remaining conflict. The daemon calls this periodically.
    fn repair_ingress_filters(&self) -> Vec<String> {
        Vec::new()
    }

    /// Says whether another tc program has recently taken the forwarder's packets.
    fn bypass(&self) -> Option<Bypass> {
        None
    }

    /// Discards packets that were received but not yet processed. Used after the process was paused.
    fn discard_backlog(&self);

    /// The time since the packet path's last heartbeat.
    fn idle_for(&self) -> Duration;

    /// The current counter values.
    fn counters(&self) -> Counters;

    /// The traffic of each service and backend since the start.
    fn traffic(&self) -> Totals {
        Totals::default()
    }
}
