//! Replication of flow records and transfer tables between members, sans-io.
//!
//! Modules, top down:
//! - [`Replicator`] is the state machine that a daemon drives. It takes the forwarder's events and bytes from peers,
//!   updates the forwarder's tables, and produces bytes for peers. Its documentation has the state diagrams and the
//!   calling order.
//! - [`transfer`] has pure functions that decide which records move when the row table changes.
//! - [`digest`] finds the rows in which two holders differ.
//! - [`codec`] is the wire format, and [`hybrid_logical_clock`] is the clock that assigns creation times.
//!
//! ```text
//!   membership: a view ──► Change ──changed_rows──► the driver visits its flow table
//!                            │                                  │ records
//!                            └──────────────► plan ◄────────────┘
//!                                              │ TransferPlan
//!                     Replicator::begin_transfer ──► chunks, paced, acknowledged when applied
//! ```
//!
//! Invariants:
//! - The crate has no clocks, sockets or threads. `now` is an argument, and deadlines are returned.
//! - The crate sees a view only as rankings and sets of members, and never sees packets.
//! - Input from a peer never causes a panic or an allocation larger than a frame.

pub mod codec;
pub mod digest;
mod flow_map;
pub mod flow_table_trait;
pub mod hybrid_logical_clock;
pub mod ranking;
mod rate_limit;
pub mod replicator;
pub mod transfer;

#[cfg(test)]
mod testing;

pub use codec::Digests;
pub use digest::{RowDigest, differing_rows, row_digests};
pub use flow_map::FlowMap;
pub use flow_table_trait::{FlowVersion, Flows};
pub use ranking::{Holders, MAX_HOLDERS, Ranking, Survivors};
pub use rate_limit::RateLimit;
pub use replicator::{
    Config, Counters, Event, PeerError, Policy, Replicator, TransferProgress, ViewInput, aged,
};
pub use transfer::{
    Ahead, LocalAction, RowTableChange, TransferPlan, cache_entries_of_departed, changed_rows, plan,
    plan_cache_offers,
};
