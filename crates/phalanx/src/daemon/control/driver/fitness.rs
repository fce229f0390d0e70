//! Makes this member step aside when it cannot serve.
//!
//! `Reachability::judge` decides whether the member is cut off, and whether a peer serves more. This module applies
//! that verdict to the core, the backends, the member's weight and its routes, and sends the next query to the peers.

use std::time::Instant;

use phalanx_decisions::member::fitness::{Isolation, PeerServices};

use crate::daemon::control::ControlDriver;
use crate::daemon::control::inboxes::Finished;
use crate::daemon::control::reachability::{Observer, Reachability};
use crate::daemon::peer_rpc;

impl ControlDriver {
    /// Judges this member by what it observes and what its `peers` report, and puts the verdict in force.
    pub(in crate::daemon::control) fn judge_fitness(&mut self, now: Instant, peers: &PeerServices) {
        let query = self.observe(|reachability, observer| reachability.judge(now, observer, peers));
        let verdict = self.reachability.verdict.clone();
        self.core.set_cut_off(verdict.isolation == Isolation::CutOff);
        self.with_verdicts(now, |verdicts, context| verdicts.handle_fitness(context, &verdict));
        self.state.inputs.own.is_demoted = self.reachability.is_demoted();
        self.advertising.compare_backends(
            now,
            self.state.file(),
            self.state.effective(),
            self.backends.health(),
            &self.cluster,
            &self.reachability,
        );
        if self.reachability.update_yielded_vips() {
            self.state.inputs.observations.advance();
        }
        match query {
            Some((members, query)) if query.clients.is_empty() => {
                self.links.ask(members, peer_rpc::Serves(query.services), Finished::Serves);
            }
            Some((members, query)) => {
                self.links.ask(
                    members,
                    peer_rpc::ServesClients(query.services, query.clients),
                    Finished::Serves,
                );
            }
            None => {}
        }
    }

    /// Calls `read` with an [`Observer`], which borrows all parts of the member that observe anything.
    pub(in crate::daemon::control) fn observe<R>(
        &mut self,
        read: impl FnOnce(&mut Reachability, &Observer<'_>) -> R,
    ) -> R {
        let observer = Observer {
            file: self.state.file(),
            effective: self.state.effective(),
            core: &self.core,
            verdicts: &self.backends.verdicts,
            next_hops: &self.next_hops,
            links: &self.links,
            advertisements: &self.shared.advertiser.current(),
            forwarder: &*self.forwarder,
            bypass: self.forwarder.bypass(),
            lacks_route_to_peers: self.core.observed().misses_members
                && self.known_members.lacks_route_to_peers(),
        };
        read(&mut self.reachability, &observer)
    }
}
