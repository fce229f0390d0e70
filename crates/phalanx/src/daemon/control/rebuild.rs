//! Rebuilds the backend tables without holding up the control task.
//!
//! ```text
//!   health, override, reload ─► select backends, draft a plan ─► Forwarder::prepare ─► install the plan
//!                               (control task)                   (worker thread)       (control task)
//! ```
//! One rebuild runs at a time, and changes that arrive meanwhile share the next one. Until a rebuild ends, the control
//! core keeps the previous backends, so a view change installs its plan at once.

use std::collections::VecDeque;

use phalanx_forwarder::Draft;
use phalanx_health::HealthChange;
use tokio::sync::{oneshot, watch};

use super::backends::Selection;
use super::reload::{NewSource, Reload};

/// Receives `Ok` when a reload is in force, or else the reason why nothing was changed.
type ReloadReply = oneshot::Sender<Result<(), String>>;

/// The queue of rebuilds.
#[derive(Default)]
pub(crate) struct Rebuilds {
    is_running: bool,
    /// The number of changes so far, and how many of them are in force.
    requested: u64,
    applied: watch::Sender<u64>,
    reloads: VecDeque<(NewSource, ReloadReply)>,
}

/// What the next rebuild is for.
pub(super) enum Job {
    /// A change of health or of the overrides.
    Backends,
    /// A reload, which includes such changes too.
    Reload(NewSource, ReloadReply),
}

/// A rebuild in progress.
pub(crate) struct Rebuild {
    pub(super) selection: Selection,
    /// Keeps the prepared tables alive until they are installed.
    pub(super) draft: Draft,
    /// The number of changes that are in force afterwards.
    pub(super) includes: u64,
    pub(super) unreported: Vec<HealthChange>,
    pub(super) reload: Option<(Reload, ReloadReply)>,
}

impl Rebuilds {
    /// Completes when all changes so far are in force.
    pub(super) fn in_force(&self) -> impl Future<Output = ()> + use<> {
        let (mut applied, requested) = (self.applied.subscribe(), self.requested);
        async move { drop(applied.wait_for(|applied| *applied >= requested).await) }
    }

    /// Notes a change of health or of the overrides.
    pub(super) const fn request(&mut self) {
        self.requested += 1;
    }

    pub(super) fn queue_reload(&mut self, new: NewSource, reply: ReloadReply) {
        self.reloads.push_back((new, reply));
    }

    /// Returns the next job, unless a rebuild is running. [`Self::begin`] must follow, except for a refused reload.
    pub(super) fn poll_job(&mut self) -> Option<Job> {
        if self.is_running {
            return None;
        }
        let reload = self.reloads.pop_front().map(|(new, reply)| Job::Reload(new, reply));
        reload.or_else(|| (*self.applied.borrow() != self.requested).then_some(Job::Backends))
    }

    /// Begins a rebuild that includes all changes so far. [`Self::finish`] must follow.
    pub(super) const fn begin(
        &mut self,
        selection: Selection,
        draft: Draft,
        unreported: Vec<HealthChange>,
        reload: Option<(Reload, ReloadReply)>,
    ) -> Rebuild {
        self.is_running = true;
        Rebuild { selection, draft, includes: self.requested, unreported, reload }
    }

    /// Ends the running rebuild. `includes` is its [`Rebuild::includes`], or `None` if the forwarder refused it.
    pub(super) fn finish(&mut self, includes: Option<u64>) {
        self.is_running = false;
        if let Some(includes) = includes {
            self.applied.send_replace(includes);
        }
    }
}
