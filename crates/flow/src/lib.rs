//! The packet path: parsing, the forwarding decision and encapsulation.
//!
//! The crate is `no_std` and has no dependencies, no `unsafe` and no path that panics, so the same code runs on the
//! host, in the simulator and in the kernel. A forwarder parses a frame ([`packet`]), passes the result to [`rules`],
//! applies the returned [`Decision`] to its flow table, and rewrites the frame ([`encap`]).
//!
//! Invariant: this crate never reads a clock or a configuration, and never allocates on the packet path.
//!
//! Comments that cite "the patent", a claim or a figure refer to the patent application that `docs/claims.md`
//! describes.
#![no_std]
#![forbid(unsafe_code)]
#![cfg_attr(
    test,
    allow(
        clippy::arithmetic_side_effects,
        clippy::expect_used,
        clippy::float_arithmetic,
        clippy::indexing_slicing,
        clippy::panic,
        clippy::unwrap_used,
        reason = "tests run on the host and may fail loudly"
    )
)]

#[cfg(feature = "alloc")]
extern crate alloc;
#[cfg(test)]
extern crate std;

mod affinity;
mod backend;
#[cfg(feature = "alloc")]
pub mod backend_slots;
pub mod cache_fill;
pub mod checksum;
pub mod crc8;
pub mod decide;
pub mod encap;
pub mod entry;
mod flow_record;
mod forwarder_event;
mod handshake;
pub mod hash;
pub mod key;
pub mod member;
pub mod microflow_cache;
pub mod nat;
pub mod packet;
pub mod position;
#[cfg(feature = "alloc")]
mod rendezvous_ranking;
pub mod row;
#[cfg(feature = "alloc")]
pub mod row_table;
pub mod rules;
#[cfg(feature = "alloc")]
pub mod score;
#[cfg(feature = "alloc")]
pub mod segmentation_offload;
#[cfg(feature = "alloc")]
pub mod siphash;
pub mod source_nat;
pub mod syn_flood;
mod wire_version;

pub use affinity::{Affinity, slot_bits};
pub use backend::{BackendId, BackendIndex, Method};
#[cfg(feature = "alloc")]
pub use backend_slots::{BackendList, BackendTable, RankedBackend};
pub use cache_fill::Requester;
pub use decide::{Arrival, Decision, Verdict};
pub use entry::{FlowEntry, FlowFlags, FlowState, TIMESTAMP_MS_BITS};
pub use flow_record::{Record, Upserted, Version};
pub use forwarder_event::{FlowEvent, FlowEventKind};
pub use handshake::Handshake;
pub use hash::{FlowSeed, RowFunction, flow_hash};
pub use key::FlowKey;
pub use member::{MemberId, MemberSlot};
pub use row::Row;
#[cfg(feature = "alloc")]
pub use row_table::{RankedMember, RankingError, RowTable, SiteRule};
pub use rules::{decide, decide_into};
#[cfg(feature = "alloc")]
pub use score::{Best, Score, Scoring};
pub use wire_version::WireVersion;
