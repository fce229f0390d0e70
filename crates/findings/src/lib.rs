//! What a member finds wrong, and how it words that: a [`Condition`], the outcomes of [`handshakes`], and the members'
//! [`names`] (sans-io).
//!
//! `policy` and the drivers produce these values. The crate `status` keeps and publishes them, and re-exports the types.

mod condition;
pub mod handshakes;
pub mod host_events;
pub mod names;

pub use condition::{About, BRIEF_OUTAGE, Condition, Severity};
pub use names::named;
pub use phalanx_admin::{Code, Subject};

/// A service and one of its backends.
pub type ServiceBackend = (phalanx_forwarder::ServiceKey, phalanx_forwarder::BackendKey);

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "an Instant has no other constructor")]
fn test_epoch() -> std::time::Instant {
    std::time::Instant::now()
}
