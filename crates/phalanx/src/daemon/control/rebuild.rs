//! Rebuilds the backend tables without holding up the control task.
//!
//! ```text
//!   health, override, reload ─► select backends, draft a plan ─► Forwarder::prepare ─► install the plan
//!                               (control task)                   (worker thread)       (control task)
//! ```
//! One rebuild runs at a time, and changes that arrive meanwhile share the next one. Until a rebuild ends, the control
//! core keeps the previous backends, so a view change installs its plan at once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use phalanx_forwarder::Draft;
use phalanx_health::HealthChange;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use super::ControlDriver;
use super::backends::{Selection, services};
use super::reload::{NewSource, Reload};

/// The rebuild in progress, and what waits for the next one.
#[derive(Default)]
pub(super) struct Rebuilds {
    pub(super) running: JoinSet<Rebuild>,
    /// The number of changes so far, and how many of them are in force.
    requested: u64,
    applied: watch::Sender<u64>,
    /// Changes of health, which are reported when they take effect.
    pub(super) unreported: Vec<HealthChange>,
    reloads: VecDeque<(NewSource, oneshot::Sender<Result<(), String>>)>,
}

/// A rebuild whose tables are prepared.
pub(super) struct Rebuild {
    selection: Selection,
    /// Keeps the prepared tables alive until they are installed.
    draft: Draft,
    includes: u64,
    unreported: Vec<HealthChange>,
    reload: Option<(Reload, oneshot::Sender<Result<(), String>>)>,
}

impl Rebuilds {
    /// Completes when all changes so far are in force.
    pub(super) fn in_force(&self) -> impl Future<Output = ()> + use<> {
        let (mut applied, requested) = (self.applied.subscribe(), self.requested);
        async move { drop(applied.wait_for(|applied| *applied >= requested).await) }
    }
}

impl ControlDriver {
    /// Has the backend tables updated from configuration and health.
    pub(super) fn update_backends(&mut self) {
        self.state.rebuilds.requested += 1;
        self.state.is_health_stale = false;
        self.begin_rebuild();
    }

    /// Has a configuration applied, and replies when it is in force or with the reason why nothing was changed.
    pub(super) fn reload(&mut self, new: NewSource, reply: oneshot::Sender<Result<(), String>>) {
        self.state.rebuilds.reloads.push_back((new, reply));
        self.begin_rebuild();
    }

    fn begin_rebuild(&mut self) {
        while self.state.rebuilds.running.is_empty() {
            let (selection, reload) = match self.state.rebuilds.reloads.pop_front() {
                Some((new, reply)) => {
                    let is_of_file = matches!(new, NewSource::File(_));
                    match self.begin_reload(new) {
                        Ok((reload, selection)) => (selection, Some((reload, reply))),
                        Err(error) => {
                            let _ = reply.send(Err(self.refuse_reload(is_of_file, &error)));
                            continue;
                        }
                    }
                }
                None if *self.state.rebuilds.applied.borrow() == self.state.rebuilds.requested => return,
                None => (self.select_backends(), None),
            };
            let services = reload.as_ref().map(|(reload, _)| services(&reload.config));
            let draft =
                self.core.draft(Instant::now(), services.as_deref(), &selection.usable, &selection.by_site);
            let (forwarder, rebuilds) = (Arc::clone(&self.forwarder), &mut self.state.rebuilds);
            let (includes, unreported) = (rebuilds.requested, std::mem::take(&mut rebuilds.unreported));
            rebuilds.running.spawn_blocking(move || {
                forwarder.prepare(&draft);
                Rebuild { selection, draft, includes, unreported, reload }
            });
        }
    }

    /// Puts a rebuild in force, and begins the next one if anything has changed meanwhile.
    pub(super) fn finish_rebuild(&mut self, rebuild: Rebuild) {
        let Rebuild { selection, draft, includes, unreported, reload } = rebuild;
        unreported.into_iter().for_each(|change| self.report_health(change));
        let (reload, reply) = reload.unzip();
        let result = match reload {
            Some(reload) => {
                let is_of_file = reload.is_of_file;
                self.finish_reload(reload, selection).map_err(|error| self.refuse_reload(is_of_file, &error))
            }
            None => {
                self.apply_backends(selection);
                Ok(())
            }
        };
        drop(draft);
        if result.is_ok() {
            // Publish first, so that a client that reads the status right after its command sees the change.
            self.publish_status(Instant::now());
            self.state.rebuilds.applied.send_replace(includes);
        }
        if let Some(reply) = reply {
            let _ = reply.send(result);
        }
        self.begin_rebuild();
    }
}
