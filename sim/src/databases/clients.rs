//! The clients and their connections.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use phalanx_decisions::backends::{needs_every_choice, route};
use phalanx_flow::BackendId;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::Traffic;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::{Planted, World};
use crate::member::index_of;

/// The clients keep this many connections to each server open.
const POOL_SIZE: usize = 12;

/// An open connection.
pub(super) struct Connection {
    /// Decides its owner and its backup.
    hash: u64,
    site: usize,
    pub(super) server: usize,
    /// The start of the last check that the server had passed for the member that chose it.
    pub(super) checked_at: Option<Duration>,
}

/// What becomes of a client's SYN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    /// No reply arrives, so the client will repeat it.
    Ignored,
    /// This member answers with a RST.
    Refused(usize),
    /// This member has chosen this server, which accepts it.
    Connected { member: usize, server: usize },
}

impl World<'_> {
    pub(super) fn run_clients(&mut self) {
        // A connection ends with its server's process.
        self.connections.retain(|connection| self.truth.servers[connection.server].runs);
        for site in
            (0..self.scenario.serving_sites).filter(|site| self.truth.has_clients(*site)).collect::<Vec<_>>()
        {
            let members: Vec<usize> = (0..self.machines.len())
                .filter(|member| {
                    self.truth.hosts[*member].site == site && self.machines[*member].active().is_some()
                })
                .collect();
            if self.rng.random_bool(self.scenario.connect_rate) {
                let reached: Vec<usize> =
                    members.iter().copied().filter(|member| self.truth.reaches_router(*member)).collect();
                let entry = reached.choose(&mut self.rng).copied();
                let attempt = entry.map_or(Attempt::Ignored, |entry| self.connect(entry, false));
                self.observe_attempt(attempt, false);
            }
            for member in members {
                if self.scenario.has_local_clients && self.rng.random_bool(self.scenario.connect_rate) {
                    let attempt = self.connect(member, true);
                    self.observe_attempt(attempt, true);
                }
            }
        }
    }

    /// Sends a SYN to member `entry`, from its link or from a program on its own machine.
    pub(super) fn connect(&mut self, entry: usize, is_local: bool) -> Attempt {
        let hash = self.rng.random();
        let Some(process) = self.machines[entry].process.as_mut() else { return Attempt::Ignored };
        if is_local {
            process.own_packets += 1;
        } else {
            process.link_packets += 1;
        }
        let is_reached =
            |member: &usize| self.machines[*member].active().is_some() && self.truth.reaches(entry, *member);
        let holders = self.holders(entry, hash);
        let Some(owner) = holders.first().copied().filter(is_reached) else { return Attempt::Ignored };
        let backup = holders.get(1).copied().filter(is_reached);

        let Some(process) = self.machines[owner].process.as_mut() else { return Attempt::Ignored };
        if process.is_withheld {
            return Attempt::Ignored;
        }
        let service = &process.decisions.services.served[0];
        let mut usable: Vec<BackendId> =
            process.selection.usable[0].iter().map(|backend| backend.id).collect();
        if usable.is_empty() && self.planted == Some(Planted::SpareUsedAtOnce) {
            let ids = service.backends.iter().map(|backend| service.backend_id(backend));
            usable.extend(ids.filter(|id| process.selection.health.is_withheld(service.key(), *id)));
        }
        if usable.is_empty() {
            return if process.selection.refusing[0] { Attempt::Refused(owner) } else { Attempt::Ignored };
        }
        let chosen = usable[hash as usize % usable.len()];
        let server = self.scenario.server_at(chosen.ip()).expect("a server");
        let route = route(service, &service.backends[server]);
        let last_pass = process
            .decisions
            .verdicts
            .checks()
            .own_result(service.key(), chosen)
            .and_then(|check| check.last_success_at);
        let is_counted = self.planted != Some(Planted::ConnectionsNotCounted);
        if is_counted && needs_every_choice(service) {
            process.decisions.traffic.add_choices(route, 1);
        }
        let sender = backup.filter(|_| self.scenario.has_source_nat).unwrap_or(owner);
        if is_counted && let Some(process) = self.machines[sender].process.as_mut() {
            process.decisions.traffic.add(route, Traffic { connections: 1, ..Traffic::default() });
        }

        let target = &self.truth.servers[server];
        if !target.runs || !self.truth.reaches(sender, target.host) {
            return Attempt::Ignored;
        }
        if self.connections.iter().filter(|open| open.server == server).count() < POOL_SIZE {
            let checked_at = last_pass.map(|began| began - self.epoch);
            self.connections.push(Connection {
                hash,
                site: self.truth.hosts[entry].site,
                server,
                checked_at,
            });
        }
        Attempt::Connected { member: owner, server }
    }

    /// Has a member reset the connections that it holds, if it evicts their server and reaches their clients.
    pub(super) fn reset_connections(&mut self, member: usize) {
        if self.machines[member].active().is_none() || !self.truth.reaches_router(member) {
            return;
        }
        let mut evicted = self.evicted_servers(member);
        let has_server = self.machines[member]
            .active()
            .is_some_and(|process| process.selection.usable.iter().any(|list| !list.is_empty()));
        match self.planted {
            Some(Planted::ResetsNeedSuccessor) if !has_server => return,
            Some(Planted::DrainKeepsConnections) => {
                evicted.retain(|server| !self.is_drained_by_operator(*server))
            }
            _ => {}
        }
        let site = self.truth.hosts[member].site;
        let (reset, kept): (Vec<Connection>, _) =
            std::mem::take(&mut self.connections).into_iter().partition(|open| {
                open.site == site
                    && evicted.contains(&open.server)
                    && self.holders(member, open.hash).iter().take(2).any(|holder| *holder == member)
            });
        self.connections = kept;
        for connection in reset {
            self.observe_reset(member, &connection);
        }
    }

    /// Returns the servers whose connections a member resets.
    pub(super) fn evicted_servers(&self, member: usize) -> Vec<usize> {
        let failed = self.machines[member].process.iter().flat_map(|process| &process.decisions.failed);
        failed
            .flat_map(|failed| &failed.evicted)
            .filter_map(|backend| self.scenario.server_at(backend.ip()))
            .collect()
    }

    /// Returns the members that may hold a connection, best first, as `member` sees them. Suspected members are skipped.
    fn holders(&self, member: usize, hash: u64) -> Vec<usize> {
        let Some(process) = &self.machines[member].process else { return Vec::new() };
        let ranked = process.decisions.peers.view.ranked().map(|(peer, _)| peer);
        let mut holders: Vec<usize> =
            ranked.filter(|peer| peer.liveness == Liveness::Alive).map(|peer| index_of(peer.id)).collect();
        holders.sort_by_key(|holder| {
            let mut hasher = DefaultHasher::new();
            (hash, holder).hash(&mut hasher);
            hasher.finish()
        });
        holders
    }
}
