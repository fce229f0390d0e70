//! An announce-only BGP speaker, and BFD (docs/contributing/design/bgp.md).
//!
//! A [`Session`] is the BGP state machine of one TCP connection, and [`Backoff`] says when to open the next one. [`Bfd`]
//! watches the path to the same router.
//!
//! Invariants: sans-io, so time and randomness are arguments. Of the received routes, only the presence of a default
//! route is stored, so no input makes a session grow.

mod attributes;
mod backoff;
mod bfd;
mod bfd_gate;
mod decode;
mod default_route;
mod encode;
mod notification_text;
mod role;
mod session;

pub use attributes::{Attributes, Routes, Shutdown};
pub use backoff::Backoff;
pub use bfd::{BFD_MULTIHOP_PORT, BFD_PORT, Bfd, BfdSettings};
pub use bfd_gate::BfdGate;
pub use default_route::{DefaultRoute, DefaultRoutes};
pub use role::Role;
pub use session::{Cease, Families, Session, SessionSettings, State};

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests need one instant to count from")]
fn test_epoch() -> std::time::Instant {
    std::time::Instant::now()
}
