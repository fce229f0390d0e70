//! Builds the parts of a [`ServiceDefinition`] that all formats need.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use phalanx_config::{
    AllDown, BackendDefinition, ForwardingMethod, HealthDefinition, Protocol, ServiceDefinition,
    ServicePorts, StatusList, StatusRange,
};

use crate::ipvs::IpvsPorts;

/// The note for a service with one regular backend and spares.
pub(crate) const ONE_WRITER: &str = "a single server with spares may be a database, so a change of the server in use resets \
    the connections of the others: set on_move = \"keep\" if two servers may have connections";

/// Returns `template` for these packets. Its name is unique, because it consists of the protocol, the VIP and the ports.
pub(crate) fn for_ports(
    protocol: Protocol,
    ports: IpvsPorts,
    template: ServiceDefinition,
) -> ServiceDefinition {
    ServiceDefinition {
        name: Some(format!("{}-{}-{ports}", protocol.as_str(), template.address).replace(':', "_")),
        port: ports.single().map_or_else(|| ServicePorts::Several(ports.to_string()), ServicePorts::One),
        protocol: (protocol == Protocol::Udp).then_some(protocol),
        ..template
    }
}

/// Returns a service whose name and ports are yet to be set.
pub(crate) fn template(address: IpAddr, method: ForwardingMethod) -> ServiceDefinition {
    ServiceDefinition::new(address, ServicePorts::One(0), method)
}

/// Returns true for the name of a site that leaves room for those of its services.
pub(crate) fn is_site_name(site: &str) -> bool {
    (1..=32).contains(&site.len())
        && site.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Makes a service that of one site, under the name that `site_addresses` would give it.
pub(crate) fn keep_to_site(service: &mut ServiceDefinition, site: Option<&str>) {
    if let Some(site) = site {
        service.name = service.name.as_deref().map(|name| phalanx_config::name_at_site(name, site));
        service.sites = vec![site.to_owned()];
    }
}

/// Gives a service its backends, and makes their most common check the service's.
pub(crate) fn set_backends(service: &mut ServiceDefinition, mut backends: Vec<BackendDefinition>) {
    // IPVS and HAProxy refuse new connections while all servers fail their checks.
    service.all_down = backends.iter().any(|backend| backend.health.is_some()).then_some(AllDown::Refuse);
    service.health = shared_check(&backends).cloned();
    // The reader takes a service whose weights are all 0 for a mistake, unless the backends are drained.
    let is_drained = backends.iter().all(|backend| backend.weight == Some(0));
    for backend in &mut backends {
        if is_drained {
            backend.drain = Some(true);
        }
        if backend.health == service.health {
            backend.health = None;
        }
    }
    service.backend = backends;
}

/// Returns the most common check, unless a backend has none: it would inherit the service's.
fn shared_check(backends: &[BackendDefinition]) -> Option<&HealthDefinition> {
    let checks: Vec<_> = backends.iter().map(|backend| backend.health.as_ref()).collect::<Option<_>>()?;
    let mut counts: HashMap<&HealthDefinition, usize> = HashMap::new();
    for check in &checks {
        *counts.entry(check).or_default() += 1;
    }
    checks.into_iter().rev().max_by_key(|check| counts[check])
}

/// Iterates over the checks of a service and of its backends.
pub(crate) fn checks(service: &ServiceDefinition) -> impl Iterator<Item = &HealthDefinition> {
    service.health.iter().chain(service.backend.iter().filter_map(|backend| backend.health.as_ref()))
}

/// Returns the approximate bytes that a copy of a check allocates.
pub(crate) fn size(check: &HealthDefinition) -> usize {
    let HealthDefinition {
        path,
        host,
        expect_body,
        send,
        send_hex,
        expect,
        expect_hex,
        query_name,
        user,
        ..
    } = check;
    let texts =
        [path, host, expect_body, send, send_hex, expect, expect_hex, query_name, user].into_iter().flatten();
    let words = check.command.iter().flatten();
    let statuses = match &check.expect_status {
        Some(StatusList::Several(list)) => size_of_val(&list[..]),
        _ => 0,
    };
    statuses + texts.chain(words).map(|text| size_of::<String>() + text.len()).sum::<usize>()
}

/// `ranges` has the first and the last status of each range.
pub(crate) fn statuses(ranges: &[(u16, u16)]) -> StatusList {
    let range = |&(first, last): &(u16, u16)| {
        if first == last { StatusRange::Status(first) } else { StatusRange::Range(format!("{first}-{last}")) }
    };
    match ranges {
        [only] => StatusList::One(range(only)),
        several => StatusList::Several(several.iter().map(range).collect()),
    }
}

pub(crate) fn duration(value: Duration) -> String {
    humantime::format_duration(value).to_string()
}
