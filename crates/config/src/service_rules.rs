//! The rules between services, and between a service and its backends.

use std::collections::HashMap;
use std::net::IpAddr;

use phalanx_flow::Method;

use crate::error::ConfigErrorKind as Kind;
use crate::host_checks::HostChecks;
use crate::service::Parent;
use crate::toml_reader::{At, Section};
use crate::values::INVALID_ADDRESS;
use crate::{BackendSpec, Protocol, ServiceSpec, check_load};

/// The line numbers of a document's services and backends, in their order. They are 0 if there is no document.
#[derive(Default)]
pub(super) struct Lines {
    pub(super) services: Vec<usize>,
    pub(super) backends: Vec<At<IpAddr>>,
}

/// The names and identities of the services so far, which must be unique, with their line numbers.
#[derive(Default)]
pub(super) struct Identities {
    names: HashMap<String, usize>,
    sockets: HashMap<(IpAddr, u16, Protocol), (String, usize)>,
}

impl Identities {
    /// Adds a service, and reports what it shares with an earlier one.
    pub(super) fn insert(&mut self, section: &Section<'_, '_>, service: &ServiceSpec, line: usize) {
        let place = |words: &str, first: usize| {
            if first == 0 { String::new() } else { format!(" ({words} {first})") }
        };
        if let Some(first) = self.names.get(&service.name).filter(|_| !service.name.is_empty()) {
            let message = format!(
                "two services are named {}{}: rename one",
                service.name,
                place("also on line", *first)
            );
            section.fail(line, "name", Kind::Duplicate, message);
        }
        self.names.entry(service.name.clone()).or_insert(line);
        if service.address == INVALID_ADDRESS || service.port == 0 {
            return;
        }
        let key = (service.address, service.port, service.protocol);
        if let Some((other, first)) = self.sockets.get(&key) {
            let message = format!(
                "{} port {} over {} is already service {other}{}: merge their backends or change one",
                service.address,
                service.port,
                service.protocol.as_str(),
                place("line", *first)
            );
            section.fail(line, "address", Kind::Duplicate, message);
        }
        self.sockets.entry(key).or_insert((service.name.clone(), line));
    }
}

/// Checks a backend's address against its service.
pub(super) fn check_backend(section: &Section<'_, '_>, address: &At<IpAddr>, service: &Parent<'_>) {
    let (address, line, vip) = (address.value, address.line, service.address);
    if address == vip {
        let message = format!("this is the VIP of service {}: use the backend's own address", service.name);
        section.fail(line, "address", Kind::Conflict, message);
    }
    let families_differ = vip != INVALID_ADDRESS && address.is_ipv4() != vip.is_ipv4();
    if service.method == Some(Method::L2) && families_differ {
        let message = format!(
            "method \"l2\" needs service {vip} and backend {address} in the same family: use an address of the \
             other family, or method \"ipip\" or \"gue\""
        );
        section.fail(line, "address", Kind::Conflict, message);
    }
}

/// Rejects a service whose backends all have weight 0 without being drained.
pub(super) fn check_weights(section: &Section<'_, '_>, line: usize, name: &str, backends: &[BackendSpec]) {
    if !backends.is_empty() && backends.iter().all(|backend| backend.weight == 0 && !backend.drain) {
        let message =
            format!("every backend of service {name} has weight 0: set a positive weight on at least one");
        section.fail(line, "backend", Kind::Conflict, message);
    }
}

/// Warns about loops, missing source addresses, ineffective spares and the CPU time of health checks.
pub(super) fn warn_across(
    root: &Section<'_, '_>,
    services: &[ServiceSpec],
    host: &HostChecks<'_>,
    lines: &Lines,
) {
    HostChecks::check_loops(root, services, &lines.backends);
    host.sources(root, services, &lines.backends);
    for (service, line) in services.iter().zip(&lines.services) {
        let is_always_usable = |backend: &BackendSpec| {
            !backend.spare && backend.weight > 0 && service.health_of(backend).is_none()
        };
        if service.backends.iter().any(|backend| backend.spare)
            && service.backends.iter().any(is_always_usable)
        {
            let message = format!(
                "service {} has regular backends without a health check, so its spares are used only while those are \
                 drained: add [service.health]",
                service.name
            );
            root.warn(*line, "service.backend.spare", message);
        }
    }
    if let Some((service, message)) = check_load::excess(services) {
        root.warn(lines.services[service], "service.health.interval", message);
    }
}
