//! Carries out the member's decisions on its backends: which take new connections, and which are reset or drained.
//!
//! [`Verdicts`] takes those decisions, but does no I/O. This module tells it about the peers and the host's paths, and
//! starts the health checks and the requests to peers that it asks for.

use std::sync::Arc;
use std::time::Instant;

use phalanx_control::Control;
use phalanx_decisions::backends::{Context, Output, Paths, PeerViews, Verdicts};
use phalanx_forwarder::engine::wall_ms;
use phalanx_host::{DestinationKind, Obstacle};
use phalanx_membership::View;

use crate::daemon::control::ControlDriver;
use crate::daemon::control::backends::Backends;
use crate::daemon::control::inboxes::Finished;
use crate::daemon::peer_rpc;

impl ControlDriver {
    /// Calls `input` on the [`Verdicts`], and then carries out all their pending outputs.
    pub(in crate::daemon::control) fn with_verdicts(
        &mut self,
        now: Instant,
        input: impl FnOnce(&mut Verdicts, &mut Context<'_>),
    ) {
        self.with_backends(now, |backends, context, _| input(&mut backends.verdicts, context));
    }

    /// Like [`Self::with_verdicts`], for an input that also changes the packet path.
    pub(super) fn with_backends(
        &mut self,
        now: Instant,
        input: impl FnOnce(&mut Backends, &mut Context<'_>, &mut Control),
    ) {
        let traffic = || self.forwarder.traffic();
        let mut context =
            Context { now, wall_ms: wall_ms(), overrides: &mut self.overrides.exchange, traffic: &traffic };
        input(&mut self.backends, &mut context, &mut self.core);
        while let Some(output) = self.backends.verdicts.poll_output() {
            match output {
                Output::Reselect => self.state.inputs.health.advance(),
                Output::EndEvictions(failed) => self.core.end_evictions(&failed),
                Output::Withhold(services) => self.core.withhold(now, &services),
                Output::Changed(change) => self.backends.unreported.push(change),
                Output::CheckNow(key) => self.backends.checks.check_now(&key),
                Output::RestartChecks => self.backends.checks.restart(),
                Output::AskVotes(peer, backends) => {
                    self.links.ask(vec![peer], peer_rpc::Votes(backends), Finished::Votes)
                }
                Output::WithdrawVotes(peers, backends) => {
                    self.links.notify(peers, peer_rpc::WithdrawVotes(backends))
                }
                Output::AskResults(peer) => {
                    self.links.ask(vec![peer], peer_rpc::CheckResults(), Finished::CheckResults)
                }
            }
        }
    }

    /// Tells the verdicts who the members are. `view` has those that share this member's row table.
    pub(in crate::daemon::control) fn update_peers(&mut self, view: Arc<View>) {
        let peers =
            PeerViews { view, cluster: Arc::clone(&self.cluster), lost: self.known_members.lost_members() };
        self.with_verdicts(Instant::now(), |verdicts, context| verdicts.handle_peers(context, peers));
    }

    /// Does the periodic work on the backends.
    ///
    /// Tells the [`Verdicts`] which addresses this host cannot reach, and for which VIPs of the members' own servers a
    /// router answers. They then run their timers, which can change the backends in use, or reset or drain one.
    /// Finally, reports the resulting events and problems to the operator.
    pub(in crate::daemon::control) fn tick_verdicts(&mut self, now: Instant) {
        let mut paths = Paths::default();
        for destination in self.next_hops.unreachable() {
            paths.unreachable.insert(destination.address);
            if destination.role == DestinationKind::Backend && destination.why != Obstacle::Resolving {
                paths.failed_backends.insert(destination.address);
            }
            if matches!(destination.why, Obstacle::NoReply(_)) {
                paths.silent.insert(destination.address);
            }
        }
        let advertisements = self.shared.advertiser.current();
        let on_members =
            self.state.effective().services.iter().filter(|service| service.on_members.is_some());
        paths.vips_with_router = on_members
            .map(|service| service.address)
            .filter(|vip| advertisements.hears_router(*vip))
            .collect();
        self.with_verdicts(now, |verdicts, context| verdicts.handle_timeout(context, paths));
        self.backends.handle_timeout(now, self.overrides.current());
        if self.core.view().has_joined(self.state.file().member.id) {
            self.backends.handle_joined(now, &self.state.effective().services, self.overrides.current());
        }
    }
}
