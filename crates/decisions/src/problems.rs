//! What a member finds wrong, and how it words that.
//!
//! Decisions and drivers produce [`Condition`]s. The crate `status` keeps and publishes them, and re-exports their types.

mod condition;
pub mod host_events;
pub mod names;
pub mod status_problems;

pub use condition::{About, BRIEF_OUTAGE, Condition, Severity};
pub use names::named;
pub use phalanx_admin::{Code, Subject};
