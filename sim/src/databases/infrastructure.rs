//! The true state of the hosts, the network and the database. Members learn of it only through their checks and messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use super::scenario::{Change, Database, Filter, Scenario};

/// A primary that cannot renew its lease steps down after this time.
const STEPS_DOWN_AFTER: Duration = Duration::from_secs(8);

/// The other servers then elect a new primary after this time.
const LEASE: Duration = Duration::from_secs(10);

pub(super) struct Infrastructure {
    pub(super) hosts: Vec<Host>,
    pub(super) servers: Vec<Server>,
    /// The share of the members' messages that is lost.
    pub(super) loss: f64,
    has_roles: bool,
    sites: usize,
    routers_down: BTreeSet<usize>,
    cuts: BTreeSet<(usize, usize)>,
    apart: Option<usize>,
    resting_clients: BTreeSet<usize>,
    /// By member and server.
    filters: BTreeMap<(usize, usize), Filter>,
    /// The server that holds the database cluster's lease, and when it last renewed it.
    leader: Option<(usize, Duration)>,
    /// No election takes place before this time, and this server does not stand in it.
    switchover: Option<(Duration, usize)>,
}

pub(super) struct Host {
    pub(super) site: usize,
    pub(super) has_power: bool,
    pub(super) has_link: bool,
}

#[derive(Default)]
pub(super) struct Server {
    pub(super) host: usize,
    pub(super) runs: bool,
    pub(super) is_frozen: bool,
    /// How long it takes to answer a check.
    pub(super) delay: Duration,
    /// It has been elected, and has not stepped down.
    is_primary: bool,
    /// It passes the primary's check without having been elected.
    is_false_primary: bool,
}

impl Infrastructure {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let server = |(index, host): (usize, &usize)| Server {
            host: *host,
            runs: true,
            is_primary: index == 0,
            ..Server::default()
        };
        Self {
            hosts: scenario
                .host_sites
                .iter()
                .map(|site| Host { site: *site, has_power: true, has_link: true })
                .collect(),
            servers: scenario.server_hosts.iter().enumerate().map(server).collect(),
            loss: 0.0,
            has_roles: scenario.database != Database::Spares,
            sites: scenario.sites(),
            routers_down: BTreeSet::new(),
            cuts: BTreeSet::new(),
            apart: None,
            resting_clients: BTreeSet::new(),
            filters: BTreeMap::new(),
            leader: Some((0, Duration::ZERO)),
            switchover: None,
        }
    }

    pub(super) fn apply(&mut self, now: Duration, change: &Change) {
        match *change {
            Change::Power(host, has_power) => {
                self.hosts[host].has_power = has_power;
                for server in self.servers.iter_mut().filter(|server| server.host == host && !has_power) {
                    server.stop();
                }
            }
            Change::Link(host, has_link) => self.hosts[host].has_link = has_link,
            Change::Router(site, true) => _ = self.routers_down.remove(&site),
            Change::Router(site, false) => _ = self.routers_down.insert(site),
            Change::Cut(one, other) => self.cuts.extend([(one, other), (other, one)]),
            Change::Apart(site) => self.apart = Some(site),
            Change::Heal => {
                self.cuts.clear();
                self.apart = None;
            }
            Change::Loss(share) => self.loss = share,
            Change::Pause(..) | Change::Drain(..) | Change::Undrain(..) => {}
            Change::Run(server, true) => self.servers[server].runs = true,
            Change::Run(server, false) => self.servers[server].stop(),
            Change::Freeze(server, is_frozen) => self.servers[server].is_frozen = is_frozen,
            Change::Slow(server, delay) => self.servers[server].delay = delay,
            Change::Switchover(gap) => {
                if let Some((leader, _)) = self.leader.take() {
                    self.servers[leader].is_primary = false;
                    self.switchover = Some((now + gap, leader));
                }
            }
            Change::FalsePrimary(server, claims) => self.servers[server].is_false_primary = claims,
            Change::Filter { member, server, filter } => _ = self.filters.insert((member, server), filter),
            Change::Clients(site, true) => _ = self.resting_clients.remove(&site),
            Change::Clients(site, false) => _ = self.resting_clients.insert(site),
        }
    }

    /// Renews the primary's lease or elects a new primary, as Patroni does. Returns what has happened, for the log.
    pub(super) fn manage_cluster(&mut self, now: Duration, rng: &mut StdRng) -> Vec<String> {
        let mut events = Vec::new();
        if !self.has_roles {
            return events;
        }
        if let Some((leader, renewed_at)) = self.leader {
            if self.has_quorum(leader) {
                self.leader = Some((leader, now));
                self.servers[leader].is_primary = true;
            } else if now >= renewed_at + LEASE {
                self.leader = None;
            } else if now >= renewed_at + STEPS_DOWN_AFTER
                && std::mem::take(&mut self.servers[leader].is_primary)
            {
                events.push(format!("s{} steps down", leader + 1));
            }
        }
        if self.leader.is_none() && self.switchover.is_none_or(|(until, _)| now >= until) {
            let former = self.switchover.take().map(|(_, former)| former);
            let candidates: Vec<usize> = (0..self.servers.len())
                .filter(|server| self.has_quorum(*server) && Some(*server) != former)
                .collect();
            if let Some(&elected) = candidates.choose(rng) {
                self.leader = Some((elected, now));
                self.servers[elected].is_primary = true;
                events.push(format!("s{} is promoted", elected + 1));
            }
        }
        events
    }

    /// Returns true if packets pass between two hosts.
    pub(super) fn reaches(&self, one: usize, other: usize) -> bool {
        if one == other {
            return self.hosts[one].has_power;
        }
        self.is_online(one)
            && self.is_online(other)
            && self.links_sites(self.hosts[one].site, self.hosts[other].site)
    }

    /// Returns true if gossip and requests pass between two members' machines.
    pub(super) fn links_members(&self, one: usize, other: usize) -> bool {
        let is_apart = |host: usize| Some(self.hosts[host].site) == self.apart;
        self.reaches(one, other) && is_apart(one) == is_apart(other)
    }

    /// Returns true if the host exchanges packets with its site's router, and so with the clients.
    pub(super) fn reaches_router(&self, host: usize) -> bool {
        self.is_online(host) && !self.routers_down.contains(&self.hosts[host].site)
    }

    /// Returns true if a router or a link between sites is down.
    pub(super) fn is_partitioned(&self) -> bool {
        !self.cuts.is_empty() || self.apart.is_some() || !self.routers_down.is_empty()
    }

    pub(super) fn is_online(&self, host: usize) -> bool {
        self.hosts[host].has_power && self.hosts[host].has_link
    }

    pub(super) fn has_clients(&self, site: usize) -> bool {
        !self.resting_clients.contains(&site)
    }

    pub(super) fn filter(&self, member: usize, server: usize) -> Filter {
        self.filters.get(&(member, server)).copied().unwrap_or(Filter::Accepts)
    }

    /// Returns true if the server responds, and acts as the writer. Without roles, every server does.
    pub(super) fn takes_writes(&self, server: usize) -> bool {
        let server = &self.servers[server];
        server.runs && !server.is_frozen && (!self.has_roles || server.is_primary || server.is_false_primary)
    }

    /// Returns true if the server takes writes without having been elected.
    pub(super) fn is_false_primary(&self, server: usize) -> bool {
        self.has_roles && self.takes_writes(server) && !self.servers[server].is_primary
    }

    /// Returns true if the member's checks get to the server.
    pub(super) fn has_check_path(&self, member: usize, server: usize) -> bool {
        self.reaches(member, self.servers[server].host) && self.filter(member, server) == Filter::Accepts
    }

    /// Returns true if the server would pass a check of the member.
    pub(super) fn passes_for(&self, member: usize, server: usize) -> bool {
        self.takes_writes(server) && self.has_check_path(member, server)
    }

    fn links_sites(&self, one: usize, other: usize) -> bool {
        one == other
            || !self.cuts.contains(&(one, other))
                && !self.routers_down.contains(&one)
                && !self.routers_down.contains(&other)
    }

    /// Returns true if the server can write to the cluster's store, which spans the sites.
    fn has_quorum(&self, server: usize) -> bool {
        let Server { host, runs, is_frozen, .. } = self.servers[server];
        let reached = (0..self.sites).filter(|site| self.links_sites(self.hosts[host].site, *site)).count();
        runs && !is_frozen && self.is_online(host) && reached * 2 > self.sites
    }
}

impl Server {
    const fn stop(&mut self) {
        self.runs = false;
        self.is_primary = false;
    }
}
