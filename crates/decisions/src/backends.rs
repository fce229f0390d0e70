//! A member's verdict on each backend, sans-io: whether it takes new connections, loses its open ones, or stays drained.
//!
//! ```text
//!   check results ─► Checks ─► Selection ─► packet path
//!                                  │
//!                                  ├─► failed backends ─► peers' votes ─► resets, drains
//!                                  └─► Outage ─► member::fitness
//! ```
//! [`Verdicts`] has the whole loop. The daemon and the simulator only pass its inputs and outputs.
//! The public modules have the decisions about backends that need no votes.
//!
//! | term | meaning |
//! |---|---|
//! | writer | The one server of a database that may have connections. The members *agree* on it by votes. |
//! | candidate | The server that this member's own checks would make the writer. |
//! | substitute | A backend that gets connections only in place of a failed one: a spare, or a promoted replica. |
//! | withheld | A selected backend gets no new connections yet, because it might be a second writer. |
//! | wavering | A backend's latest check contradicts its health, which may be about to change. |
//! | claim | What this member asks its peers to confirm about a backend, before it resets, drains or undrains it. |
//! | provisional | An automatic drain was set while members were missing, and a peer may still refute it. |
//! | firm | An automatic drain stays, because all members agreed on it, or a substitute has got a connection. |
//! | witness | A member for which a backend kept passing its checks while the author of its drain was out of contact. |
//! | disputed | A firm drain has a witness, so two servers may have taken writes. |
//! | standby | With `on_recovery = "stay"`, a drained backend whose drain the members lift once no other is usable. |

mod checks;
mod doubt;
mod drains;
pub mod health_events;
mod inputs;
mod knowledge;
pub mod missing_replies;
mod outage;
pub mod pins;
mod resets;
mod selection;
pub mod server_roles;
pub mod server_start;
mod server_state;
pub mod sources;
mod verdicts;
mod votes;
mod writers;

pub use checks::{
    BackendCheck, CheckPlan, CheckResult, Checked, Checks, Health, HealthChange, HealthStatusHandle,
    OwnAddress, ReportedHealth, Subscriber, Symptom, silent_vip_causes,
};
pub use doubt::LONG_PAUSE;
pub use drains::provisional::{needs_every_choice, route};
pub use inputs::{Context, LostMember, MemberServices, Paths, PeerViews};
pub use selection::{
    Fallback, HealthTable, InForce, Selection, Usable, expected_failures, expects_vacancy, lacking_roles,
    prefers_site,
};
pub use server_state::ServerState;
pub use verdicts::{FailoverProblem, Output, Verdicts};
pub use votes::{ServiceBackend, Vote};

#[cfg(test)]
mod tests;
