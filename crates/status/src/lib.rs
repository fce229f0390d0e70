//! The state that a member's drivers share about the member itself: its [`Readiness`], its current problems
//! ([`Problems`]), the [`EventHistory`] of events, and its share of the cluster's connections ([`ClusterTotals`], [`Lister`]).
//!
//! Drivers write these values, and the admin API, the service manager and VIP advertisement read them. The crate knows
//! neither side, so none of them has to import another.

mod cluster_totals;
mod connection_list;
pub mod failover;
mod flow_index;
pub mod history;
mod impediments;
mod lease;
mod member_reports;
mod overload;
pub mod overview;
mod packet_loss;
mod pause_monitor;
pub mod problems;
mod readiness;
mod service_directory;
pub mod sources;
mod syn_flood;
mod table_full;
mod takeover;
mod takeover_observation;
mod ticks;
mod traffic_history;

pub use cluster_totals::{ClusterTotals, FlowCounts, FlowGroup, MemberTotals, WireRates, WireUsage};
pub use connection_list::{
    ConnectionFilter, Flow, FlowTimes, Grouping, Lister, PrefixTally, ScanContext, Scanner, Share,
    connection_state, top_clients,
};
pub use flow_index::FlowIndex;
pub use history::EventHistory;
pub use impediments::{Impediment, Impediments};
pub use lease::Lease;
pub use member_reports::{Holders, MemberReplies, OtherSites};
pub use overload::OverloadMonitor;
pub use packet_loss::PacketLossMonitor;
pub use pause_monitor::PauseMonitor;
pub use phalanx_admin::{ChangeLevel, Code, EventKind, Subject};
pub use phalanx_decisions::backends::ServiceBackend;
pub use phalanx_decisions::condition;
pub use phalanx_decisions::problems::{host_events, named, names};
pub use problems::{About, Condition, Problems, Reporter, Severity};
pub use readiness::{FORWARDER_DEAD, Readiness, ReadinessState, state_name};
pub use service_directory::ServiceDirectory;
pub use syn_flood::SynFloodMonitor;
pub use table_full::{HalfOpenMonitor, HalfOpenNeed, TableFullMonitor, TableLosses};
pub use takeover::{TakeoverMonitor, TakeoverSample, TakeoverSpec};
pub use takeover_observation::{Observation, TakeoverObservations};
pub use ticks::next_tick;
pub use traffic_history::{ClusterTrend, Trend};

/// Locks a mutex. The daemon aborts on a panic, so a poisoned lock needs no handling.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Returns the number of messages that wait in a channel.
pub fn queue_length<T>(sender: &tokio::sync::mpsc::Sender<T>) -> usize {
    sender.max_capacity() - sender.capacity()
}
