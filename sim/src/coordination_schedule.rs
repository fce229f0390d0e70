//! Schedules that exercise what members decide together: overrides, resets, self-demotion and the order of a leave.

use std::fmt;
use std::time::Duration;

use rand::RngExt as _;

use crate::schedule::{CHANGES_FROM, Change, Schedule};
use crate::settings::{Settings, stream};

/// The time for which a member's path stays broken.
const OUTAGE: Duration = Duration::from_secs(7);

/// The time between changes. A demoted member is restored within it.
const PAUSE: Duration = Duration::from_secs(18);

/// An operator's action, or a fault of one member's path to the backends.
#[derive(Clone, Debug, PartialEq)]
pub enum CoordinationChange {
    /// An operator drains a backend through a member, or undrains it.
    Override {
        /// The member that gets the command.
        node: usize,
        /// The backend.
        backend: usize,
        /// False for `undrain`.
        is_drain: bool,
    },
    /// A member reaches all backends but these, from now on.
    Unreachable(usize, Vec<usize>),
}

impl fmt::Display for CoordinationChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Override { node, backend, is_drain } => {
                write!(
                    f,
                    "an operator {} b{backend} on m{}",
                    if *is_drain { "drains" } else { "undrains" },
                    node + 1
                )
            }
            Self::Unreachable(node, backends) if backends.is_empty() => {
                write!(f, "m{} reaches all backends again", node + 1)
            }
            Self::Unreachable(node, backends) => {
                write!(f, "m{} cannot reach the backends {backends:?}", node + 1)
            }
        }
    }
}

/// Generates a random schedule with one fault at a time. Backend 0 always stays in service.
pub fn generate(settings: &Settings) -> Schedule {
    let mut rng = stream(settings.seed, 25);
    let [backends, later] = settings.backends;
    let mut schedule = Schedule::new();
    for step in 0..4 {
        let at = CHANGES_FROM + PAUSE * step;
        let mut add = |after, change| schedule.push((at + after, change));
        let node = rng.random_range(0..settings.members);
        let other = (node + rng.random_range(1..settings.members)) % settings.members;
        let backend = rng.random_range(1..backends);
        match rng.random_range(0..6) {
            kind @ 0..=1 => {
                let lost = if kind == 0 { (0..backends + later).collect() } else { vec![backend] };
                add(Duration::ZERO, Change::Coordination(CoordinationChange::Unreachable(node, lost)));
                add(OUTAGE, Change::Coordination(CoordinationChange::Unreachable(node, Vec::new())));
            }
            2 => add(Duration::ZERO, Change::BackendFail(backend)),
            // Another member misses the command, and must learn of it when it returns.
            kind => {
                add(Duration::ZERO, if kind == 3 { Change::Crash(other) } else { Change::Leave(other) });
                let is_drain = rng.random_bool(0.7);
                add(
                    OUTAGE / 2,
                    Change::Coordination(CoordinationChange::Override { node, backend, is_drain }),
                );
                add(OUTAGE, Change::Start(other));
            }
        }
    }
    schedule
}
