//! Rebuilds the backend tables without holding up the control task. A reload applies completely or not at all.
//!
//! ```text
//!   health, override, reload ─► derive, draft a plan ─► Forwarder::prepare ─► install the plan
//!                               (control task)          (worker thread)       (control task)
//! ```
//! One rebuild runs at a time, and changes that arrive meanwhile share the next one. Until a rebuild ends, the control
//! core keeps the previous backends, so a view change installs its plan at once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use phalanx_decisions::backends::Verdicts;
use phalanx_services::PeerServers;
use tokio::sync::oneshot;

use super::{Change, Desired, Inputs, NewSource, Reconciler, Selection, Sources, derive};

/// Receives `Ok` when a change is in force, or else the reason why nothing was changed.
type Reply = oneshot::Sender<Result<(), String>>;

/// The end of a reload of the file. The other sources report their changes themselves.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::daemon) enum ReloadOutcome {
    /// The file is in force, except for the changes in these sections, which need a restart.
    Applied(Vec<&'static str>),
    /// Nothing has changed, for this reason.
    Refused(String),
}

/// The rebuild in progress, and those who wait for one.
#[derive(Default)]
pub(super) struct Rebuilds {
    running: Option<Rebuild>,
    reloads: VecDeque<(NewSource, Reply)>,
    /// The clients that wait for overrides which no rebuild includes yet.
    waiting: Vec<Reply>,
    /// The peers' servers that the forwarder has refused. Only the next reload tries them again.
    refused_servers: Option<Arc<PeerServers>>,
    /// The value of [`Sources::has_previous_release`] in that refused rebuild.
    refused_release: bool,
    outcomes: VecDeque<ReloadOutcome>,
    replies: Vec<(Reply, Result<(), String>)>,
}

struct Rebuild {
    /// What is desired once the tables are installed.
    target: Desired,
    cause: Cause,
    is_prepared: bool,
    /// The clients that wait for the overrides of `target`.
    waiting: Vec<Reply>,
}

/// Why a rebuild runs. Each also includes the latest health and overrides, and each reload the peers' servers.
enum Cause {
    Backends,
    /// The peers' servers, or their release.
    Peers,
    /// The catalog, Kubernetes or a suspension.
    Services(Reply),
    File {
        reply: Reply,
        needs_restart: Vec<&'static str>,
    },
}

impl Reconciler {
    /// Has one source replaced, after the reloads that wait already.
    pub(in crate::daemon) fn queue_reload(&mut self, new: NewSource, reply: Reply) {
        self.rebuilds.reloads.push_back((new, reply));
    }

    /// Returns a receiver that completes when the current [`Inputs::overrides`] are in force.
    pub(in crate::daemon) fn overrides_in_force(&mut self) -> oneshot::Receiver<Result<(), String>> {
        let (reply, in_force) = oneshot::channel();
        let includes =
            |desired: &Desired| Arc::ptr_eq(&desired.selection.overlay.overrides, &self.inputs.overrides);
        // The reply waits for the first rebuild that includes the overrides: a finished one, the running one, or the
        // next.
        match &mut self.rebuilds.running {
            _ if includes(&self.desired) => self.rebuilds.replies.push((reply, Ok(()))),
            Some(running) if includes(&running.target) => running.waiting.push(reply),
            _ => self.rebuilds.waiting.push(reply),
        }
        in_force
    }

    /// Notes that the tables of the last [`Change::Prepare`] are ready.
    pub(in crate::daemon) fn handle_prepared(&mut self) {
        if let Some(running) = &mut self.rebuilds.running {
            running.is_prepared = true;
        }
    }

    /// Ends the running rebuild. After an error, the sources and the selection stay as they were.
    pub(in crate::daemon) fn finish_rebuild(&mut self, result: Result<(), String>) {
        let Some(Rebuild { target, cause, waiting, .. }) = self.rebuilds.running.take() else { return };
        let sources = Arc::clone(&target.configuration().sources);
        if result.is_ok() {
            self.inputs.sources = sources;
            self.desired = target;
            self.rebuilds.replies.extend(waiting.into_iter().map(|reply| (reply, Ok(()))));
        } else {
            // The same servers would otherwise start another rebuild at once.
            if matches!(cause, Cause::Peers) {
                self.rebuilds.refused_servers = Some(Arc::clone(&sources.peer_servers));
                self.rebuilds.refused_release = sources.has_previous_release;
            }
            // The overrides are not in force yet, so their clients wait for the next rebuild.
            self.rebuilds.waiting.extend(waiting);
        }
        self.rebuilds.conclude(cause, result);
    }

    /// Returns the selection of a prepared reload, whose plan the caller must install, and which the forwarder may
    /// still refuse. A prepared rebuild that only changes backends ends here instead.
    pub(super) fn poll_install(&mut self) -> Option<Arc<Selection>> {
        let prepared = self.rebuilds.running.as_ref().filter(|running| running.is_prepared)?;
        if matches!(prepared.cause, Cause::Backends) {
            self.finish_rebuild(Ok(()));
            return None;
        }
        Some(Arc::clone(&prepared.target.selection))
    }

    /// Begins the next rebuild, if none is running and one is needed: for a queued reload, for new servers of the
    /// peers, or because the selected backends are outdated. An invalid reload is refused here, and changes nothing.
    pub(super) fn begin_rebuild(&mut self, now: Instant, verdicts: &Verdicts) -> Option<Change> {
        if self.rebuilds.running.is_some() {
            return None;
        }
        // Reloads come first, because each includes the latest servers, health and overrides too.
        let (cause, sources) = if let Some((new, reply)) = self.rebuilds.reloads.pop_front() {
            let cause = match &new {
                NewSource::File(new) => Cause::File { reply, needs_restart: self.file().needs_restart(new) },
                NewSource::Applied(_) | NewSource::Kubernetes(_) | NewSource::Suspended(_) => {
                    Cause::Services(reply)
                }
            };
            match self.inputs.sources.with(new, &self.inputs.view) {
                Ok(sources) => (cause, self.with_latest_of_peers(sources)),
                Err(error) => {
                    self.rebuilds.conclude(cause, Err(format!("{error:#}")));
                    // The refusal must be reported, and another reload may be waiting.
                    return self.poll_change(now, verdicts);
                }
            }
        } else if self.has_untried_change_of_peers() {
            (Cause::Peers, self.with_latest_of_peers(Sources::clone(&self.inputs.sources)))
        } else if self.desired.selection.is_outdated(now, &self.desired.overlay, &self.inputs) {
            (Cause::Backends, Arc::clone(&self.inputs.sources))
        } else {
            return None;
        };
        let inputs = Inputs { sources, ..self.inputs.clone() };
        let target = derive(now, &inputs, Some(&self.desired), Some(verdicts));
        let prepare = Change::Prepare {
            selection: Arc::clone(&target.selection),
            is_reload: !matches!(cause, Cause::Backends),
        };
        let waiting = std::mem::take(&mut self.rebuilds.waiting);
        self.rebuilds.running = Some(Rebuild { target, cause, is_prepared: false, waiting });
        Some(prepare)
    }

    /// Whether the peers' servers or defaults differ from those in force, and the forwarder has not refused them yet.
    fn has_untried_change_of_peers(&self) -> bool {
        let refused = self.rebuilds.refused_servers.as_ref();
        let is_refused = refused
            .is_some_and(|refused| Arc::ptr_eq(refused, &self.inputs.offered_servers.servers))
            && self.rebuilds.refused_release == self.inputs.has_previous_release;
        (self.inputs.has_new_servers() || self.inputs.has_other_defaults()) && !is_refused
    }

    fn with_latest_of_peers(&self, sources: Sources) -> Arc<Sources> {
        Arc::new(Sources {
            peer_servers: Arc::clone(&self.inputs.offered_servers.servers),
            has_previous_release: self.inputs.has_previous_release,
            ..sources
        })
    }
}

impl Rebuilds {
    pub(super) fn poll_outcome(&mut self) -> Option<ReloadOutcome> {
        self.outcomes.pop_front()
    }

    /// Replies to the clients whose changes have been put in force or refused.
    pub(super) fn send_replies(&mut self) {
        for (reply, result) in self.replies.drain(..) {
            // The client may have given up.
            let _ = reply.send(result);
        }
    }

    /// Queues the report and the reply for the end of a rebuild.
    fn conclude(&mut self, cause: Cause, result: Result<(), String>) {
        match cause {
            Cause::Backends | Cause::Peers => {}
            Cause::Services(reply) => self.replies.push((reply, result)),
            Cause::File { reply, needs_restart } => {
                self.outcomes.push_back(match &result {
                    Ok(()) => ReloadOutcome::Applied(needs_restart),
                    Err(error) => ReloadOutcome::Refused(error.clone()),
                });
                self.replies.push((reply, result));
            }
        }
    }
}
