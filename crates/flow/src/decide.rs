//! The inputs and outputs of the packet decision, and its fast paths.
//!
//! [`crate::rules`] implements the decision as one pure function, which the forwarders, the simulator and
//! `phalanx explain` share. It reads the packet, its [`Arrival`] and the [`Tables`], and returns a [`Decision`]: a
//! verdict and the changes to record. The caller applies them.

mod decision;
mod fast_path;
mod inputs;

pub use decision::{Action, Decision, DropReason, HandOff, OUTCOMES, Outcome, Verdict};
pub use fast_path::{Hit, NewFlow, hit, new_flow, reply_hit};
pub use inputs::{Admission, Arrival, Began, Choice, Local, Service, ServiceMatch, SourceTables, Tables};
pub(crate) use inputs::{is_unreported, must_evict};
