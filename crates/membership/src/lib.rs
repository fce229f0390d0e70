//! Cluster membership and failure detection: SWIM, built on foca, sans-io.
//!
//! [`Membership`] is the state machine, and [`View`] is its result. Time, randomness, datagrams and streams are inputs
//! and outputs. The `phalanx` crate drives it with real sockets, and `phalanx_testkit::harness` drives it in virtual time.
//!
//! Invariants:
//! - This crate never reads a clock, never opens a socket, and knows nothing about flows.
//! - No network input causes a panic, and unauthenticated input never changes the view.
#![forbid(unsafe_code)]

pub mod cluster_signs;
pub mod cluster_view;
pub mod config;
pub mod crypto;
pub mod digest;
pub mod echo_history;
mod echoes;
pub mod event;
pub mod identity;
pub mod incompatible_peers;
pub mod item;
pub mod membership;
pub mod release;
#[cfg(test)]
mod released_tests;
pub mod view;
pub mod wire;

pub use cluster_signs::Sign;
pub use cluster_view::ClusterView;
pub use config::{Config, ConfigError, SharedField, SharedSettings, Timing};
pub use crypto::{KeyError, KeyRing};
pub use digest::Digest;
pub use echoes::Echoes;
pub use event::{Counters, DownReason, Event, Transmit, Warning};
pub use identity::{Identity, start_time};
pub use incompatible_peers::{Incompatibility, IncompatiblePeer};
pub use item::{
    CatalogSummary, ChangeRequest, MAX_EXCEPTIONS, MAX_VERSION_BYTES, MemberState, Metadata, OfferSummary,
    Pause,
};
pub use membership::{Directory, DirectoryEvent, GossipPath, Input, JoinWait, Membership};
pub use release::Release;
pub use view::{MemberView, View};
pub use wire::{JoinRefusal, PushPullError};
