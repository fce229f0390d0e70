//! Turns the members' own servers into the backends of the services with `backends = "members"`.
//!
//! ```text
//!   own check, host setup ─► this member's offer ─► peers
//!   peers' offers, view ─► OfferedServers ─┬─► which backends exist (a reload)
//!                                          ├─► their health (reports)
//!                                          └─► which are leaving or on standby (effective services)
//! ```
//! A peer is a backend of a service once its offer says so.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_advertise::{Advertisements, OwnServer, ServerOffer, ServerState};
use phalanx_config::{Active, AllDown, BackendSpec, Config, EffectiveServices, OnMembers, ServiceSpec};
use phalanx_decisions::backends::server_roles::Roles;
use phalanx_decisions::backends::server_start::{ServerStart, UnprovenServer};
use phalanx_decisions::backends::{BackendCheck, Checks, Health, HealthTable, ReportedHealth};
use phalanx_flow::member::Liveness;
use phalanx_flow::{MemberId, Method};
use phalanx_host::own_server::{self, Needs};
use phalanx_linux::AddressPorts;
use phalanx_membership::{MemberState, View};
use phalanx_services::PeerServers;
use phalanx_status::named;

use crate::daemon::reconcile::OfferedServers;

/// How long the server of a failed member stays listed, which is as long as the member does.
const DOWN_KEPT: Duration = Duration::from_secs(24 * 3600);

/// This member's host, and what the member knows of its peers' servers.
pub(crate) struct MemberServers {
    host: own_server::OwnServerSetup,
    /// Authenticates the hand-offs of the host's own packets.
    cookie: u64,
    /// The host's addresses at the start, by which a listed backend is recognised as its own server.
    addresses: BTreeSet<IpAddr>,
    /// See [`Needs::bypassed`].
    bypassed: BTreeSet<IpAddr>,
    peers: BTreeMap<MemberId, Peer>,
    /// The result of the last [`Self::update_from_offers`].
    reports: Vec<ReportedHealth>,
    start: ServerStart,
}

/// A peer that has servers.
struct Peer {
    server: BackendSpec,
    /// Its last offer. A restarted peer keeps it until the new one is fetched.
    offer: ServerOffer,
    presence: Presence,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Joining,
    Active,
    Leaving,
    Suspected,
    Down { since: Instant },
}

impl MemberServers {
    /// Sets the host up for `services`.
    pub(crate) fn start(
        file: &Config,
        services: &EffectiveServices,
        problems: &phalanx_status::Problems,
        cookie: u64,
    ) -> anyhow::Result<Self> {
        let host = own_server::OwnServerSetup::new(file, problems)?;
        let mut servers = Self {
            addresses: host.addresses(),
            bypassed: BTreeSet::new(),
            host,
            cookie,
            peers: BTreeMap::new(),
            reports: Vec::new(),
            start: ServerStart::default(),
        };
        servers.prepare_host(file, services, &View::default());
        Ok(servers)
    }

    pub(super) const fn set_cookie(&mut self, cookie: u64) {
        self.cookie = cookie;
    }

    /// Drops the server of a member that will not return.
    pub(super) fn forget(&mut self, id: MemberId) {
        self.peers.remove(&id);
    }

    /// Finds the VIPs whose services list this host's server as a backend, while that server is unhealthy or drained.
    ///
    /// The host's own connections to such a VIP are balanced from then on, instead of going to its own server. That
    /// continues after the server has recovered, because some connections have gone to other backends.
    pub(super) fn bypass_failed_server(&mut self, services: &[ServiceSpec], health: &HealthTable) {
        let before = std::mem::take(&mut self.bypassed);
        for service in services.iter().filter(|service| !service.method.translates()) {
            let mut own =
                service.listed_backends().iter().filter(|backend| self.addresses.contains(&backend.address));
            let is_bypassed = own.any(|backend| {
                before.contains(&service.address)
                    || backend.effective_weight() == 0
                    || health.is_unhealthy(service.key(), service.backend_id(backend))
            });
            self.bypassed.extend(is_bypassed.then_some(service.address));
        }
    }

    /// Tells the host's setup what its own servers need: the VIPs, which of them are on standby, and the members that
    /// may send through a tunnel.
    pub(super) fn prepare_host(&mut self, file: &Config, services: &EffectiveServices, view: &View) {
        let has_tunnels = on_members(services).any(|(service, _)| service.method == Method::Gue);
        let members = view.members.iter().map(|member| member.address.ip()).chain([file.member.address]);
        self.host.set_needs(Needs {
            vips: on_members(services).map(|(service, _)| service.address).collect(),
            exclusive: on_members(services)
                .filter_map(|(service, settings)| (settings.active == Active::One).then_some(service.address))
                .collect(),
            standby: on_members(services)
                .filter(|(service, _)| service.server_of(file.member.id).is_some_and(|own| own.spare))
                .map(|(service, _)| service.address)
                .collect(),
            bypassed: self.bypassed.clone(),
            tunnel_senders: has_tunnels.then(|| members.collect()),
            has_joined: view.has_joined(file.member.id),
            cookie: self.cookie,
        });
    }

    /// Lists the ports of the services that have a server on this host. A joining member lists none, because it does
    /// not yet know all the members that send to that server.
    pub(super) fn served_ports(
        &self,
        file: &Config,
        services: &[ServiceSpec],
        view: &View,
    ) -> Vec<AddressPorts> {
        // A Kubernetes node's own proxy serves a packet that bypasses the forwarder.
        if !view.has_joined(file.member.id) || file.node_name().is_some() {
            return Vec::new();
        }
        let is_own = |backend: &BackendSpec| self.addresses.contains(&backend.address);
        let served = services
            .iter()
            .filter(|service| !service.method.translates() && service.backends.iter().any(is_own));
        served
            .map(|service| AddressPorts {
                address: service.address,
                protocol: service.key().protocol,
                range: service.ports(),
            })
            .collect()
    }

    /// Describes this member's own servers, by the latest results of its checks. `yielded` has the VIPs whose clients it
    /// has left to a peer.
    pub(super) fn own(
        &self,
        file: &Config,
        services: &EffectiveServices,
        checks: &Checks,
        yielded: &BTreeSet<IpAddr>,
    ) -> Vec<OwnServer> {
        let describe = |(service, settings): (&ServiceSpec, &OnMembers)| {
            let server = service.server_of(file.member.id)?;
            let check = checks.own_result(service.key(), service.backend_id(server));
            let is_wavering = check.as_ref().is_some_and(BackendCheck::is_wavering);
            let state = check.map_or(ServerState::Unchecked, |check| match check.health() {
                Health::Healthy => ServerState::Healthy,
                Health::Unhealthy => ServerState::Unhealthy(check.reason().unwrap_or_default()),
                undecided => ServerState::Undecided { in_use: undecided.is_usable() },
            });
            let obstacle = self.host.obstacle(service.address).or_else(|| {
                yielded
                    .contains(&service.address)
                    .then(|| "its host has no working route to the clients".to_owned())
            });
            Some(OwnServer {
                service: service.key(),
                state: obstacle.map_or(state, ServerState::Unreachable),
                is_wavering,
                is_drained: server.effective_weight() == 0,
                is_exclusive: settings.active == Active::One,
                must_pass: service.is_primary_only()
                    || settings.active == Active::One && service.all_down == AllDown::Withdraw,
                priority: settings.priority.of(&file.member.name, file.member.address),
                preempt: settings.preempt,
                group: settings.group.clone(),
                takeover_delay: service.takeover_delay(&file.hooks),
            })
        };
        on_members(services).filter_map(describe).collect()
    }

    /// Returns the name of a service whose own server has yet to pass its check after this member's start.
    pub(super) fn awaited_server(
        &mut self,
        now: Instant,
        local: MemberId,
        services: &[ServiceSpec],
        checks: &Checks,
        is_ready: impl FnOnce() -> bool,
    ) -> Option<String> {
        if self.start.is_over(now) {
            return None;
        }
        let mut unproven = Vec::new();
        for (service, _) in on_members(services).filter(|(service, _)| !service.is_primary_only()) {
            let server = service.server_of(local).filter(|server| server.effective_weight() > 0);
            let check =
                server.and_then(|server| checks.own_result(service.key(), service.backend_id(server)));
            if let Some(check) = check.filter(|check| check.health() != Health::Healthy) {
                let failed_at = check.last_failure_at.filter(|_| check.failing_since.is_some());
                unproven.push(UnprovenServer { service: &service.name, failed_at });
            }
        }
        self.start.update(now, is_ready(), &unproven).map(str::to_owned)
    }

    /// Updates `offered_servers` from the view and the offers. Returns the health of the servers, if it has changed.
    pub(super) fn update_from_offers(
        &mut self,
        now: Instant,
        file: &Config,
        services: &EffectiveServices,
        view: &View,
        offers: &Advertisements,
        offered_servers: &mut OfferedServers,
    ) -> Option<Vec<ReportedHealth>> {
        self.update_peers(now, file.member.id, view, offers);
        let mut servers = PeerServers::new();
        let mut reports = Vec::new();
        let mut roles = Roles::default();
        // Until `takeover_delay` has passed, the server of a holder that is silent or has lost its link stays the active one.
        let exclusive = on_members(services).filter(|(_, settings)| settings.active == Active::One);
        let presumed_holders: BTreeMap<_, _> = exclusive
            .filter_map(|(service, _)| Some((service.key(), offers.presumed_holder(service.address)?)))
            .collect();
        for (id, peer) in &self.peers {
            for (service, state) in &peer.offer.states {
                servers.entry(*service).or_default().push(peer.server.clone());
                let report = |(health, reason)| ReportedHealth {
                    service: *service,
                    address: peer.server.address,
                    health,
                    is_wavering: peer.presence == Presence::Active && offers.is_wavering(*id, *service),
                    reason,
                };
                // The presumed holder's server must not fail for its silence or its lost link, or a standby would get
                // its connections early.
                let is_holder = presumed_holders.get(service) == Some(id);
                let presence = match peer.presence {
                    Presence::Suspected | Presence::Down { .. } if is_holder => Presence::Active,
                    presence => presence,
                };
                let state = match state {
                    ServerState::Unreachable(_) if is_holder => &ServerState::Undecided { in_use: true },
                    state => state,
                };
                reports.extend(presence.health(*id, state).map(report));
            }
            if peer.presence == Presence::Leaving {
                roles.leaving.insert(*id);
            }
        }
        // This member's own server may pass its check although clients cannot reach it, so that state is reported too.
        let own = offers.own_servers();
        for (service, state) in &own.states {
            if let ServerState::Unreachable(reason) = state
                && presumed_holders.get(service) != Some(&file.member.id)
            {
                reports.push(ReportedHealth {
                    service: *service,
                    address: file.member.address,
                    health: Health::Unhealthy,
                    is_wavering: false,
                    reason: reason.clone(),
                });
            }
        }
        if own.is_leaving {
            roles.leaving.insert(file.member.id);
        }
        // The order of preference is that of the VIP's election, with usable servers first, and the presumed holder
        // before all.
        for (service, _) in on_members(services).filter(|(_, settings)| settings.active == Active::One) {
            let mut members = offers.preference(service.address);
            let state = |id: &MemberId| offers.servers(*id)?.states.get(&service.key());
            members.sort_by_key(|id| !state(id).is_some_and(ServerState::is_usable));
            members.splice(..0, presumed_holders.get(&service.key()).copied());
            roles.preference.insert(service.key(), members);
        }
        if *offered_servers.servers != servers {
            offered_servers.servers = Arc::new(servers);
        }
        if *offered_servers.roles != roles {
            offered_servers.roles = Arc::new(roles);
        }
        offered_servers.awaits_offers = offers.awaits_offers();
        if self.reports == reports {
            return None;
        }
        self.reports.clone_from(&reports);
        Some(reports)
    }

    /// Updates each peer's server, offer and presence from the view and the offers.
    fn update_peers(&mut self, now: Instant, local: MemberId, view: &View, offers: &Advertisements) {
        for member in view.members.iter().filter(|member| member.id != local) {
            let known = self.peers.remove(&member.id).map(|peer| peer.offer);
            let offer = offers.servers(member.id).cloned().or(known).filter(|offer| !offer.states.is_empty());
            let Some(offer) = offer else { continue };
            let presence = match member.state {
                MemberState::Joining => Presence::Joining,
                MemberState::Leaving => Presence::Leaving,
                MemberState::Active if member.liveness != Liveness::Alive => Presence::Suspected,
                MemberState::Active if offer.is_leaving => Presence::Leaving,
                MemberState::Active => Presence::Active,
            };
            let metadata = &member.metadata;
            let server =
                BackendSpec::of_member(member.id, member.address.ip(), &metadata.name, &metadata.site);
            self.peers.insert(member.id, Peer { server, offer, presence });
        }
        // A failed member's server stays listed as down, unless another member has taken its address. The server of a
        // member that has left is removed, and its connections continue, as those of any removed backend do.
        self.peers.retain(|id, peer| match peer.presence {
            _ if view.get(*id).is_some() => true,
            _ if view.members.iter().any(|member| member.address.ip() == peer.server.address) => false,
            Presence::Leaving => false,
            Presence::Down { since } => now.saturating_duration_since(since) < DOWN_KEPT,
            Presence::Joining | Presence::Active | Presence::Suspected => {
                peer.presence = Presence::Down { since: now };
                true
            }
        });
    }
}

impl Presence {
    /// Returns the health of a server of member `id` and the reason for it, or `None` if it is usable without a check.
    fn health(self, id: MemberId, state: &ServerState) -> Option<(Health, String)> {
        Some(match (self, state) {
            (Presence::Suspected, _) => {
                (Health::Unhealthy, format!("member {} is not responding", named(id)))
            }
            (Presence::Down { .. }, _) => (Health::Unhealthy, format!("member {} is down", named(id))),
            (Presence::Joining, _) => (Health::Unknown { in_use: false }, String::new()),
            (_, ServerState::Unhealthy(reason) | ServerState::Unreachable(reason)) => {
                (Health::Unhealthy, reason.clone())
            }
            (_, ServerState::Undecided { in_use }) => (Health::Unknown { in_use: *in_use }, String::new()),
            (_, ServerState::Healthy) => (Health::Healthy, "health check passed".to_owned()),
            (_, ServerState::Unchecked) => return None,
        })
    }
}

fn on_members(services: &[ServiceSpec]) -> impl Iterator<Item = (&ServiceSpec, &OnMembers)> {
    services.iter().filter_map(|service| Some((service, service.on_members.as_ref()?)))
}
