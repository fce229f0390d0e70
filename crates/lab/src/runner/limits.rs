//! Records the facts by which the lab judges a broken connection, and applies the documented limits to them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::super::chaos_report::BrokenReport;
use super::super::draw::{DrawnService, ServiceKind};
use super::super::limits::{self, Connection, Observation, Service, Stage, Timeline};
use super::super::resets::{ResetLog, Sender};
use super::super::services::NAME;
use super::super::topology::SERVICE_PORT;
use super::super::traffic::Broken;
use super::Lab;

/// The longest partitions that break no connection, by the members' profile (docs/reference/limits.md).
const TOLERATED_ON_LAN: Duration = Duration::from_secs(2);
const TOLERATED_ON_WAN: Duration = Duration::from_secs(6);

/// The unhealthy backends, by member and by the service's port.
type Verdicts = BTreeMap<(u32, u16), BTreeSet<String>>;

/// The facts of a chaos run so far.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) timeline: Timeline,
    /// `None` unless the run is chaos.
    pub(super) resets: Option<ResetLog>,
    /// The verdicts of the latest sample.
    verdicts: Verdicts,
}

impl Lab {
    /// Adds what holds now to the timeline.
    pub(super) fn sample_facts(&mut self, now: Instant) {
        let verdicts = self.verdicts();
        let pool = |member: u32| {
            self.options.has_local_sites().then_some(self.world.members[member as usize - 1].site)
        };
        let mut observations = BTreeSet::new();
        for (&(member, port), own) in &verdicts {
            let mut peers =
                verdicts.iter().filter(|((peer, its), _)| *its == port && pool(*peer) == pool(member));
            if peers.any(|(_, other)| other != own) {
                observations.insert(Observation::Disagreement { member, port });
            }
            if self.facts.verdicts.get(&(member, port)).is_some_and(|previous| previous != own) {
                observations.insert(Observation::VerdictChange { port });
            }
        }
        if self.drawn.refusing_server().is_some() {
            observations.insert(Observation::Refusal);
        }
        if self.has_site_with_remote_backends() {
            observations.insert(Observation::RemoteBackends);
        }
        self.facts.timeline.note_sample(now, observations);
        self.facts.verdicts = verdicts;
    }

    /// Returns the verdicts of the members that are ready.
    fn verdicts(&self) -> Verdicts {
        let mut verdicts = Verdicts::new();
        for (index, member) in self.members.iter().enumerate() {
            let Some(unhealthy) = self.scraper.unhealthy_by_service(index) else { continue };
            // A renamed service keeps its first name as a prefix.
            let first =
                unhealthy.iter().find(|(name, _)| name.starts_with(NAME)).map(|(_, backends)| backends);
            verdicts.insert((member.id, SERVICE_PORT), first.cloned().unwrap_or_default());
            for service in &self.options.drawn {
                let backends = unhealthy.get(&service.name());
                verdicts.insert((member.id, service.port), backends.cloned().unwrap_or_default());
            }
        }
        verdicts
    }

    /// Returns true if a site has no usable backend, or fewer than the default `local_percent` of 50.
    fn has_site_with_remote_backends(&self) -> bool {
        let is_short = |site: usize| {
            let own = self.backends.iter().filter(|line| line.site == Some(site));
            let usable =
                own.clone().filter(|line| !line.drain && !self.failing.contains(&line.number)).count();
            usable == 0 || 2 * usable < own.count()
        };
        self.options.has_owners_at_entry() && (0..self.options.sites as usize).any(is_short)
    }

    /// Describes a broken connection of a drawn service, or of the first service if `None`, and names its limit.
    pub(super) fn judge(&self, drawn: Option<DrawnService>, broken: &Broken) -> BrokenReport {
        let mut connection = connection_of(broken);
        if let Some((resets, client)) = self.facts.resets.as_ref().zip(broken.source) {
            let service = drawn.map_or(self.world.target(), |service| service.target(self.options.ipv6));
            connection.reset_by = resets.senders(client, service, &(connection.handshake.start..broken.at));
        }
        let opened = connection.handshake.start;
        let timeline = &self.facts.timeline;
        let waited = connection.waited_from..broken.at;
        let in_force = timeline
            .faults()
            .filter(|fault| fault.is_in_force(&connection.handshake) || fault.is_in_force(&waited));
        let waited_from_s = waited.start.saturating_duration_since(self.start).as_secs_f64();
        let window = self.windows.iter().rfind(|window| window.at_s <= waited_from_s);
        BrokenReport {
            id: broken.id,
            kind: broken.live.map(|live| live.kind.name().to_owned()),
            source: broken.source,
            backend: broken.backend,
            cause: broken.cause.clone(),
            during: window.map(|window| window.what.clone()).unwrap_or_default(),
            service: drawn.as_ref().map(DrawnService::name),
            at_s: broken.at.saturating_duration_since(self.start).as_secs_f64(),
            age_s: (broken.at - opened).as_secs_f64(),
            handshake_s: (connection.handshake.end - opened).as_secs_f64(),
            faults: in_force.map(|fault| fault.action.to_string()).collect(),
            reset_by: connection.reset_by.iter().map(Sender::to_string).collect(),
            limit: limits::explain(&connection, self.service_of(drawn), timeline),
        }
    }

    fn service_of(&self, drawn: Option<DrawnService>) -> Service {
        let options = &self.options;
        let shares_connections = options.sites > 1 && !options.has_local_sites();
        Service {
            port: drawn.map_or(SERVICE_PORT, |service| service.port),
            method: drawn.map_or(options.method(), |service| service.method),
            is_on_members: drawn.is_some_and(|service| service.role == ServiceKind::OnMembers),
            link_delay: if shares_connections { options.site_delay } else { Duration::ZERO },
            tolerated_partition: if options.profile() == "wan" { TOLERATED_ON_WAN } else { TOLERATED_ON_LAN },
        }
    }
}

fn connection_of(broken: &Broken) -> Connection {
    let waited_from = broken.since.unwrap_or(broken.at);
    let (handshake, stage) = match broken.live {
        None => (waited_from..broken.at, Stage::Connecting),
        Some(live) if live.backend.is_none() => (live.since..live.connected, Stage::Connected),
        Some(live) => (live.since..live.connected, Stage::Served),
    };
    Connection {
        handshake,
        stage,
        server: broken.backend,
        reset_by: BTreeSet::new(),
        waited_from,
        broke_at: broken.at,
        error: broken.error,
    }
}
