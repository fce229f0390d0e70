//! Runs the traffic of the drawn services, and watches the members' problems and resources meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Result;
use phalanx_admin::Subject;
use phalanx_flow::Method;

use super::super::draw::{
    Disturbances, DrawnService, LONG_RUNNING, Refusals, Scope, ServiceKind, ServiceReport, Stop, Usage,
    growth, is_lost_with_its_server,
};
use super::super::environment::Observer;
use super::super::fault_injection::LinkFault;
use super::super::member::{BackendLine, ProcessState};
use super::super::network::client_address;
use super::super::report::Report;
use super::super::traffic::{Broken, LabTraffic, TrafficOptions};
use super::Lab;

/// Each drawn service has this fraction of the first service's traffic.
const TRAFFIC_DIVISOR: u32 = 4;
/// The number of client addresses with one site, so that affinity spreads the connections.
const CLIENTS: u16 = 40;
/// How often the resources are measured.
const MEASURE_PERIOD: Duration = Duration::from_secs(5);
/// A process this young has just been restarted.
const RESTARTED_WITHIN: Duration = Duration::from_secs(1);

/// The drawn services' traffic, and what has been observed so far.
#[derive(Debug, Default)]
pub(super) struct State {
    traffic: Vec<(DrawnService, LabTraffic)>,
    refusals: Option<Refusals>,
    observer: Option<Observer>,
    disturbances: Disturbances,
    stops: Vec<Stop>,
    false_problems: BTreeSet<(String, Subject)>,
    /// The connections that have broken although their server was in the cluster.
    broken: Vec<(DrawnService, Broken)>,
    /// The number of connections that ended because their member's server was stopped or cut off.
    lost: u64,
    /// The service's port and the ID of each connection in `broken` or `lost`.
    failed: BTreeSet<(u16, u64)>,
    usage: BTreeMap<u32, Vec<Usage>>,
    measured: Option<Instant>,
}

impl State {
    pub(super) fn stop(&self) {
        self.traffic.iter().for_each(|(_, traffic)| traffic.stop());
    }

    pub(super) fn is_finished(&self) -> bool {
        self.traffic.iter().all(|(_, traffic)| traffic.is_finished())
    }

    pub(super) fn broken(&self) -> impl Iterator<Item = (DrawnService, Broken)> {
        self.broken.iter().cloned()
    }

    /// Returns the server of the service with source NAT that refuses connections now.
    pub(super) fn refusing_server(&self) -> Option<SocketAddr> {
        self.refusals.as_ref()?.server()
    }

    fn collect_failures(&mut self) {
        let known = |port| self.failed.range((port, 0)..=(port, u64::MAX)).count() as u64;
        let grown =
            self.traffic.iter().filter(|(it, traffic)| traffic.ledger().counts().broken > known(it.port));
        let failures =
            grown.flat_map(|(it, traffic)| traffic.ledger().broken().into_iter().map(|one| (*it, one)));
        for (service, broken) in failures.collect::<Vec<_>>() {
            if !self.failed.insert((service.port, broken.id)) {
                continue;
            }
            if service.role == ServiceKind::OnMembers && is_lost_with_its_server(&broken, &self.stops) {
                self.lost += 1;
            } else {
                self.broken.push((service, broken));
            }
        }
    }

    /// Collects all failures anew, because a client's report replaces the earlier one of its server.
    fn collect_final_failures(&mut self) {
        (self.broken, self.lost, self.failed) = Default::default();
        self.collect_failures();
    }

    pub(super) fn set_failing_checks(&self, backend: u32, fails: bool) {
        for (_, traffic) in self.traffic.iter().filter(|(service, _)| service.role == ServiceKind::Tcp) {
            traffic.set_failing_checks(backend, fails);
        }
    }
}

impl Lab {
    pub(super) fn start_drawn_servers(&mut self) -> Result<()> {
        if self.options.drawn.is_empty() {
            return Ok(());
        }
        self.world.raise_backend_mtu()?;
        self.world
            .add_client_addresses((1..=CLIENTS).map(|number| client_address(self.options.ipv6, number)))?;
        for service in &self.options.drawn {
            let traffic = match service.role {
                ServiceKind::Tcp => {
                    let listeners = self.world.backend_listeners(service)?;
                    if service.method == Method::Snat {
                        self.drawn.refusals = Some(Refusals::start(&listeners)?);
                    }
                    LabTraffic::new(listeners)
                }
                ServiceKind::OnMembers => LabTraffic::new(self.world.member_listeners(service.port)?),
                ServiceKind::StatelessUdp => {
                    LabTraffic::with_datagrams(self.world.datagram_sockets(service.port)?)
                }
            };
            self.drawn.traffic.push((*service, traffic?));
        }
        Ok(())
    }

    /// Starts the clients, given the traffic of the first service.
    pub(super) fn start_drawn_clients(&mut self, first: TrafficOptions) -> Result<()> {
        let sites = self.options.sites;
        for (service, traffic) in &mut self.drawn.traffic {
            let mut options = TrafficOptions {
                target: service.target(self.options.ipv6),
                addresses: if sites == 1 { CLIENTS } else { 0 },
                reopens: true,
                ..first.share(0, TRAFFIC_DIVISOR)
            };
            if service.role == ServiceKind::StatelessUdp {
                options = TrafficOptions { connections: 0, uploads: 0, idle: 0, half_closed: 0, ..options };
            }
            for (place, client) in (0..sites).zip(self.world.clients()) {
                traffic.start_clients(client, options.share(place, sites))?;
            }
        }
        if !self.drawn.traffic.is_empty() {
            self.drawn.observer = Some(Observer::start(&self.world.members)?);
        }
        Ok(())
    }

    /// Renders the `[[service]]` sections of the drawn services.
    pub(super) fn drawn_services_toml(&self) -> String {
        let render = |service: &DrawnService| {
            let line = |line: &BackendLine| BackendLine {
                address: self.backend_address_for(line.number, service.method),
                ..*line
            };
            service.to_toml(
                &self.options,
                &self.services,
                &self.backends.iter().map(line).collect::<Vec<_>>(),
            )
        };
        self.options.drawn.iter().map(render).collect()
    }

    pub(super) fn poll_drawn(&mut self, now: Instant) {
        let Some(observer) = &self.drawn.observer else { return };
        let reported = observer.take();
        for scope in self.disturbed() {
            self.drawn.disturbances.note(scope, now);
        }
        for problem in reported {
            if !self.drawn.disturbances.explain(self.world.options.topology, &problem, now)
                && self.drawn.false_problems.insert((problem.code.clone(), problem.subject.clone()))
            {
                let sentence = format!(
                    "{} on members {:?} has no cause, after {}: {}",
                    problem.code,
                    problem.seen_by,
                    self.last_change(),
                    problem.detail
                );
                self.print_progress(&sentence);
                self.problems.push(sentence);
            }
        }
        self.note_stops(now);
        self.drawn.collect_failures();
        if self.drawn.measured.is_none_or(|at| now - at >= MEASURE_PERIOD) {
            self.drawn.measured = Some(now);
            for member in self.members.iter().filter(|member| member.id <= LONG_RUNNING) {
                let usage = member.pid().and_then(|pid| Usage::measure(pid, &member.state_dir()));
                self.drawn.usage.entry(member.id).or_default().extend(usage);
            }
        }
    }

    /// Returns the parts of the lab that chaos disturbs now.
    fn disturbed(&self) -> Vec<Scope> {
        let stopped = self.members.iter().filter(|member| {
            member.uptime().is_some_and(|uptime| !member.is_running() || uptime < RESTARTED_WITHIN)
        });
        let members: Vec<u32> = stopped
            .map(|member| member.id)
            .chain(self.mistakes.iter().map(|active| active.member))
            .chain(self.link_faults.iter().filter_map(|active| active.member))
            .collect();
        let servers = self.world.members.iter().filter(|host| members.contains(&host.number));
        let servers =
            servers.chain(self.world.backends.iter().filter(|host| self.failing.contains(&host.number)));
        let mut scopes: Vec<Scope> =
            servers.flat_map(|host| [host.v4, host.v6]).map(Scope::Backend).collect();
        scopes.extend(members.into_iter().map(Scope::Member));
        scopes.extend(self.drawn.refusing_server().map(Scope::Server));
        if self.link_faults.iter().any(|active| active.member.is_none()) {
            scopes.push(Scope::Loss);
        }
        if !self.site_faults.is_empty() {
            scopes.push(Scope::Sites);
        }
        scopes
    }

    fn note_stops(&mut self, now: Instant) {
        for member in &self.members {
            let is_cut_off =
                self.link_faults.iter().any(|it| it.fault == LinkFault::Cut && it.member == Some(member.id));
            let is_stopped =
                is_cut_off || matches!(member.process_state, ProcessState::Down | ProcessState::Leaving(_));
            let stops = &mut self.drawn.stops;
            match stops.iter_mut().rfind(|stop| stop.member == member.id).filter(|stop| stop.until.is_none())
            {
                None if is_stopped => {
                    stops.push(Stop { member: member.id, from: now, until: None, is_partition: is_cut_off });
                }
                Some(stop) if !is_stopped => stop.until = Some(now),
                _ => {}
            }
        }
    }

    /// Adds the drawn services' connections and the members' resources to the report.
    pub(super) fn report_drawn(&mut self, report: &mut Report, duration: Duration) {
        self.drawn.collect_final_failures();
        for (service, broken) in &self.drawn.broken {
            *report.broken_causes.entry(format!("{}: {}", service.name(), broken.cause)).or_default() += 1;
        }
        for (service, traffic) in &self.drawn.traffic {
            let broken = self.drawn.broken.iter().filter(|(other, _)| other == service).count() as u64;
            let counts = traffic.ledger().counts();
            report.attempted += counts.attempted;
            report.opened += counts.opened;
            report.completed += counts.completed;
            report.bytes += counts.bytes;
            report.broken += broken;
            report.drawn_services.push(ServiceReport {
                name: service.name(),
                attempted: counts.attempted,
                broken,
                lost_with_server: if service.role == ServiceKind::OnMembers { self.drawn.lost } else { 0 },
            });
        }
        if let Some(Err(error)) = self.drawn.refusals.take().map(Refusals::finish) {
            report.problems.push(format!("cannot make a server refuse connections: {error}"));
        }
        report.resources = self.drawn.usage.iter().flat_map(|(id, samples)| growth(*id, samples)).collect();
        let growing = report.resources.iter().filter(|resource| resource.keeps_growing(duration));
        report.problems.extend(growing.map(|resource| format!("does not level off: {resource}")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn final_report_has_the_clients_view_of_a_failure_that_the_server_saw_first() {
        let service = DrawnService {
            role: ServiceKind::Tcp,
            method: Method::Snat,
            port: 85,
            retries: 0,
            first_balance: 0,
        };
        let traffic = LabTraffic::new(Vec::new()).unwrap();
        let ledger = traffic.ledger().clone();
        let mut state = State { traffic: vec![(service, traffic)], ..State::default() };
        ledger.note_broken(Broken::new(7, "server: connection reset".to_owned(), true, Some(2)));
        state.collect_failures();
        ledger.note_broken(Broken::new(7, "client: wrong byte".to_owned(), false, Some(2)));
        state.collect_final_failures();
        let causes: Vec<String> = state.broken().map(|(_, broken)| broken.cause).collect();
        assert_eq!(causes, ["client: wrong byte"]);
    }
}
