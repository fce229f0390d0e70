//! An announce-only BGP speaker, and single-hop BFD (docs/contributing/design/bgp.md).
//!
//! A [`Session`] is the BGP state machine of one TCP connection, and [`Backoff`] says when to open the next one. [`Bfd`]
//! watches the path to the same router.
//!
//! Invariants: sans-io, so time and randomness are arguments. Received routes are never stored, so no input makes a
//! session grow.

mod attributes;
mod backoff;
mod bfd;
mod decode;
mod encode;
mod notification_text;
mod session;

pub use attributes::{Attributes, Routes};
pub use backoff::Backoff;
pub use bfd::{BFD_PORT, Bfd, BfdSettings};
pub use session::{Cease, Families, Session, Settings, State};

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests need one instant to count from")]
fn test_epoch() -> std::time::Instant {
    std::time::Instant::now()
}
