//! The health of the members' own servers. Each member checks only its own, and takes its peers' reports for theirs.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::SystemTime;

use phalanx_config::ServiceSpec;
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;

use super::state_machine::Tracker;
use super::{BackendCheck, Health, HealthChange};

/// The health of a member's server that is not the result of this member's checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedHealth {
    /// The service that the server belongs to.
    pub service: ServiceKey,
    /// The member's address.
    pub address: IpAddr,
    /// The server's health.
    pub health: Health,
    /// See [`BackendCheck::is_wavering`].
    pub is_wavering: bool,
    /// The reason for it, or empty.
    pub reason: String,
}

/// A backend of a service on the members.
pub(crate) type Server = (ServiceKey, BackendId);

/// The current reports, each with the time since which its health applies. Some are for servers that are not in force.
#[derive(Debug, Default)]
pub(crate) struct Reported(HashMap<(ServiceKey, IpAddr), (ReportedHealth, SystemTime)>);

impl Reported {
    /// Replaces the reports, and returns the changes of `servers`. A server without a report is usable.
    pub(crate) fn replace(
        &mut self,
        wall_clock: SystemTime,
        reports: Vec<ReportedHealth>,
        servers: &[Server],
    ) -> Vec<HealthChange> {
        let earlier = Self(std::mem::take(&mut self.0));
        for report in reports {
            let key = (report.service, report.address);
            let same = earlier.0.get(&key).filter(|(old, _)| old.health == report.health);
            self.0.insert(key, (report, same.map_or(wall_clock, |(_, since)| *since)));
        }
        let change = |server @ &(service, backend): &Server| {
            let [old, new] = [earlier.get(server), self.get(server)];
            let [before, after] = [&old, &new]
                .map(|check| check.as_ref().map_or(Health::Unknown { in_use: true }, BackendCheck::health));
            let reason = new.map(|check| check.last_bad).unwrap_or_default();
            (before != after).then_some(HealthChange { service, backend, before, after, reason })
        };
        servers.iter().filter_map(change).collect()
    }

    pub(crate) fn report(&self, (service, backend): &Server) -> Option<&ReportedHealth> {
        self.0.get(&(*service, backend.ip())).map(|(report, _)| report)
    }

    pub(crate) fn get(&self, &(service, backend): &Server) -> Option<BackendCheck> {
        let (report, since) = self.0.get(&(service, backend.ip()))?;
        Some(BackendCheck {
            last_bad: report.reason.clone(),
            down_since: (report.health == Health::Unhealthy).then_some(*since),
            ..BackendCheck::new(service, backend, Tracker::new(report.health))
        })
    }
}

/// Lists the backends of the services on the members.
pub(crate) fn servers(services: &[ServiceSpec]) -> Vec<Server> {
    let on_members = services.iter().filter(|service| service.on_members.is_some());
    on_members
        .flat_map(|service| service.backends.iter().map(|server| (service.key(), service.backend_id(server))))
        .collect()
}
