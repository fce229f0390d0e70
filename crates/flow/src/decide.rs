//! What a packet decision reads and says. [`crate::rules`] makes it: one pure function for every forwarder, the simulator and `phalanx explain`.
//!
//! In: the packet, how it came ([`Arrival`]), and the tables ([`Tables`]).
//! Out: a [`Decision`]: a verdict, and what to record. The caller carries it out; nothing is written here.

mod decision;
mod inputs;
mod short;

pub use decision::{Action, Decision, DropReason, HandOff, OUTCOMES, Outcome, Verdict};
pub use inputs::{Arrival, Began, Choice, Local, Service, ServiceMatch, Tables};
pub(crate) use inputs::{is_gone, is_unreported};
pub use short::{Hit, NewFlow, hit, new_flow};
