//! The [`Forwarder`] trait, the [`Plan`] that it executes, its counters, and the user-space code that all forwarders
//! share.
//!
//! A forwarder moves bytes and counts. It never decides where a packet goes: [`phalanx_flow::decide()`] does. The
//! forwarder has the only copy of the flow table. The daemon reads it with [`FlowTable::visit`], changes it with
//! [`FlowTable::upsert`] and related methods, and receives changes from [`Forwarder::poll_events`].
//!
//! Invariant: this crate does not depend on boots, membership views, peer connections or sockets.

pub mod conformance;
pub mod counters;
pub mod engine;
mod forwarder_kind;
pub mod in_memory;
mod interface_problems;
pub mod plan;
pub mod rewrite;
mod service_key;
pub mod traffic;

use std::collections::HashSet;
use std::time::Duration;

pub use phalanx_flow::Upserted;
use phalanx_flow::{BackendId, FlowEvent, FlowKey, MemberSlot, Record};

pub use counters::{Counters, Drop};
pub use engine::FlowSnapshot;
pub use forwarder_kind::{ForwarderKind, MAX_VIPS, MAX_XDP_SERVICES};
pub use interface_problems::{FaultCause, InterfaceFault, SlowInterface};
pub use plan::{
    Draft, Handoff, NextHop, NextHops, Plan, PlanBackend, PlanMember, PlanService, SlotSet, Slots,
};
pub use service_key::ServiceKey;
pub use traffic::{Route, Totals, Traffic};

/// After a longer pause, other members may have taken over. The member then marks its records as stale and discards
/// queued packets, because a queued SYN or first datagram would start its flow a second time, with a later timestamp.
pub const STALE_AFTER: Duration = Duration::from_millis(800);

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
    /// The socket returned an error.
    #[error("cannot send: {0}")]
    Io(#[from] std::io::Error),
}

/// Rows of the current table, for [`FlowTable::visit`].
#[derive(Clone, Debug)]
pub enum RowSet {
    /// Every row (hash bucket).
    All,
    /// A bitmap with one bit per row (hash bucket), starting with row 0.
    Some(Vec<u64>),
}

impl RowSet {
    /// The set of `rows`.
    pub fn from_rows(rows: impl IntoIterator<Item = u32>) -> Self {
        let mut bits = Vec::new();
        for row in rows {
            let word = row as usize / 64;
            if bits.len() <= word {
                bits.resize(word + 1, 0_u64);
            }
            bits[word] |= 1 << (row % 64);
        }
        Self::Some(bits)
    }

    /// Whether `row` is in the set.
    pub fn contains(&self, row: u32) -> bool {
        match self {
            Self::All => true,
            Self::Some(bits) => bits.get(row as usize / 64).is_some_and(|word| word & (1 << (row % 64)) != 0),
        }
    }
}

/// The flow table and the cache of one member, in user space or in the kernel.
///
/// - Commands: [`upsert`](Self::upsert), [`remove`](Self::remove), [`stamp`](Self::stamp), [`protect`](Self::protect),
///   [`touch`](Self::touch), [`set_stale`](Self::set_stale), and the cache's.
/// - Queries: [`get`](Self::get), [`visit`](Self::visit), [`cached`](Self::cached), [`referenced_backends`](Self::referenced_backends).
pub trait FlowTable: Send + Sync {
    /// Writes records from other members or from the daemon to the flow table, unless it has newer ones.
    ///
    /// Returns one result per record, in order. If a backend is unknown, the daemon adds it to the forwarding plan and
    /// retries.
    fn upsert(&self, records: &[Record]) -> Vec<Upserted>;

    /// The creation time that a new connection would get now.
    fn timestamp(&self) -> u64;

    /// Ensures that new connections get a later creation time than `created_at`, as an [`upsert`](Self::upsert) of such
    /// a record does.
    fn follow_timestamp(&self, created_at: u64);

    /// Hints that this many records may arrive soon, so that a growable table can preallocate memory.
    /// [`is_preallocated`](Self::is_preallocated) reports when that has finished.
    fn preallocate(&self, _records: usize) {}

    /// Whether all requested preallocation has finished.
    fn is_preallocated(&self) -> bool {
        true
    }

    /// Removes a flow if it has this creation time (0 matches any) and has been idle for `min_idle`. Returns whether it
    /// did.
    fn remove(&self, key: &FlowKey, created_at: u64, min_idle: Duration) -> bool;

    /// Sets the creation time of an entry that has none. Returns whether it did.
    fn stamp(&self, key: &FlowKey, created_at: u64) -> bool;

    /// Marks the entry as acknowledged by the backup, if it still has this creation time and update number.
    fn protect(&self, key: &FlowKey, created_at: u64, update: u32);

    /// Sets or clears [`STALE`](phalanx_flow::FlowFlags::STALE) in the flows' entries. Any upsert clears it too, even
    /// that of an older record.
    fn set_stale(&self, keys: &[FlowKey], stale: bool);

    /// Refreshes flow table entries with the idle times, in milliseconds, that another owner or backup reports. An
    /// entry's idle time never grows.
    fn touch(&self, flows: &[(FlowKey, u32)]);

    /// Writes records to the flow cache, unless the flow table has the flow or the cache has a newer record.
    fn upsert_cache(&self, records: &[Record]);

    /// Applies cache fills ([`phalanx_flow::cache_fill`]). Each record is stored only if the flow's entry in the flow
    /// cache still has its token.
    fn fill_cache(&self, fills: &[(Record, u16)]);

    /// Removes flows from the flow cache.
    fn remove_cache(&self, keys: &[FlowKey]);

    /// The records in the flow cache.
    fn cached(&self) -> Vec<Record>;

    /// Empties the flow cache and returns its records.
    fn flush_cache(&self) -> Vec<Record>;

    /// The flow table's record of a flow.
    fn get(&self, key: &FlowKey) -> Option<Record>;

    /// The backends that the flow table or the flow cache refers to. The forwarding plan may reuse the indexes of all
    /// others.
    fn referenced_backends(&self) -> HashSet<BackendId>;

    /// Calls `visitor` for every flow of the given rows (hash buckets), including half-open ones, in no particular order.
    fn visit(&self, rows: &RowSet, visitor: &mut dyn FnMut(&Record));
}

/// Forwards packets according to a [`Plan`], and owns a [`FlowTable`].
///
/// - Commands: [`install`](Self::install), [`set_next_hops`](Self::set_next_hops), [`follow_interfaces`](Self::follow_interfaces),
///   [`renew_lease`](Self::renew_lease), [`set_lease_grace`](Self::set_lease_grace), [`save_checkpoint`](Self::save_checkpoint),
///   [`set_syn_flood_rate`](Self::set_syn_flood_rate).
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

    /// Sends an echo request through the hand-off tunnel. The other member's packet path replies with the same token.
    fn send_echo(&self, to: MemberSlot, token: u64) -> Result<(), SendError>;

    /// Appends the tokens of the echo replies that have arrived.
    fn poll_echoes(&self, tokens: &mut Vec<u64>);

    /// Sends one of the daemon's IP packets to a backend, over the same path as client traffic.
    fn send_probe(&self, backend: &BackendId, ip_packet: &[u8]) -> Result<(), SendError>;

    /// Sets the MAC addresses of the members that use this host as a layer 2 backend. Their frames are already
    /// balanced, so the forwarder leaves them to the kernel.
    ///
    /// Returns false if the forwarder cannot distinguish such frames from a router's.
    fn set_peer_macs(&self, peer_macs: &[[u8; 6]]) -> bool {
        peer_macs.is_empty()
    }

    /// Checks for other programs on the interfaces that could pass the forwarder's packets to the kernel as well, and
    /// repairs what it can. Returns a description of each remaining conflict. The daemon calls this periodically.
    fn repair_ingress_filters(&self) -> Vec<String> {
        Vec::new()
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
