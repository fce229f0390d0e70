//! Reads the services and their backends.

use std::collections::HashMap;
use std::net::IpAddr;

use phalanx_flow::Method;
use toml::de::DeValue;

use crate::service_rules::{self, Identities, Lines};
use crate::service_spec::defaults;
use crate::{health_check, keepalived_terms};

use super::error::ConfigErrorKind as Kind;
use super::host_checks::HostChecks;
use super::toml_reader::{At, Section};
use super::values::{self, HOUR, INVALID_ADDRESS, MINUTE, MS, SECOND};
use super::{AllDown, BackendSpec, DEFAULT_WEIGHT, GUE_PORT, MAX_WEIGHT, Protocol, ServiceSpec, method_name};

/// Reads the `[[service]]` sections of a document, and checks them against each other.
pub(super) fn services(root: &mut Section<'_, '_>, host: &HostChecks<'_>) -> Vec<ServiceSpec> {
    let (mut identities, mut lines, mut out) = (Identities::default(), Lines::default(), Vec::new());
    for mut section in root.sections("service") {
        let name = section.require("name", "\"web\"", values::name).map(|at| at.value).unwrap_or_default();
        let service = service(&mut section, name, host, &mut lines);
        identities.insert(&section, &service, section.line());
        section.finish();
        out.push(service);
    }
    service_rules::warn_across(root, &out, host, &lines);
    out
}

/// Reads a service's fields except its name, and adds its line numbers to `lines`.
pub(super) fn service(
    section: &mut Section<'_, '_>,
    name: String,
    host: &HostChecks<'_>,
    lines: &mut Lines,
) -> ServiceSpec {
    lines.services.push(section.line());
    let address =
        section.require("address", "\"192.0.2.1\"", |value| one_per_service(value, values::unicast));
    if let Some(address) = &address {
        host.service(section, address);
    }
    let address = address.map_or(INVALID_ADDRESS, |at| at.value);
    let port =
        section.require("port", "80", |value| one_per_service(value, values::port)).map_or(0, |at| at.value);
    let protocol = section.choice("protocol", &[("tcp", Protocol::Tcp), ("udp", Protocol::Udp)]);
    let method = section
        .require("method", "\"ipip\"", |value| {
            values::choice(value, &[("l2", Method::L2), ("ipip", Method::IpIp), ("gue", Method::Gue)])
        })
        .map(|at| at.value);
    let gue_port = section.take("gue_port", values::port);
    if let (Some(at), Some(method)) = (&gue_port, method)
        && method != Method::Gue
    {
        let message =
            format!("applies only with method = \"gue\", not \"{}\": remove it", method_name(method));
        section.fail(at.line, "gue_port", Kind::Conflict, message);
    }
    let idle = section.duration("idle_timeout", SECOND..=7 * 24 * HOUR, defaults::idle_timeout(protocol));
    let linger = section.duration("linger", SECOND..=HOUR, defaults::LINGER);
    let reset_linger = section.duration("reset_linger", 100 * MS..=10 * MINUTE, defaults::RESET_LINGER);
    let half_open = section.duration("half_open_timeout", SECOND..=5 * MINUTE, defaults::HALF_OPEN_TIMEOUT);
    let fragment = section.boolean("fragment", false);
    let local_percent = section.integer("local_percent", 1..=100, defaults::LOCAL_PERCENT);
    let all_down = section.take("all_down", |value| {
        values::choice(value, &[("use", AllDown::Use), ("withdraw", AllDown::Withdraw)])
    });
    let parent = Parent { name: &name, address, port, protocol, method };
    let health = health_check::read(section, &parent, host);
    let backends = backends(section, &parent, host, lines);
    let service = ServiceSpec {
        name,
        address,
        port,
        protocol,
        method: method.unwrap_or(Method::IpIp),
        gue_port: gue_port.map_or(GUE_PORT, |at| at.value),
        idle_timeout: idle.value,
        linger: linger.value,
        reset_linger: reset_linger.value,
        half_open_timeout: half_open.value,
        fragment,
        local_percent,
        all_down: all_down.as_ref().map_or(AllDown::Use, |at| at.value),
        health,
        backends,
    };
    if let Some(At { value: AllDown::Withdraw, line }) = all_down
        && service.health.is_none()
        && service.backends.iter().all(|backend| backend.health.is_none())
    {
        let message = "cannot detect failed backends without health checks: add [service.health]";
        section.warn(line, "all_down", message);
    }
    service
}

/// Reads a service's VIP or port, and explains what to do with several.
fn one_per_service<T>(value: &DeValue<'_>, read: fn(&DeValue<'_>) -> values::Read<T>) -> values::Read<T> {
    read(value).map_err(|(kind, message)| {
        let is_range = value.as_str().and_then(|text| text.split_once('-')).is_some_and(|(low, high)| {
            low.trim().parse::<u16>().is_ok() && high.trim().parse::<u16>().is_ok()
        });
        if is_range || values::is_several(value) {
            let advice = "a service has one VIP and one port, so write a [[service]] for each";
            return (kind, format!("expected one value, not {}: {advice}", values::show(value)));
        }
        (kind, message)
    })
}

/// Reads a backend's address, and explains what to do with several, or with a port.
pub(super) fn backend_address(value: &DeValue<'_>) -> values::Read<IpAddr> {
    values::unicast(value).map_err(|(kind, message)| {
        if value.as_str().and_then(values::address_before_port).is_some() {
            (kind, format!("{message}; {}", keepalived_terms::SAME_PORT))
        } else if values::is_several(value) {
            (
                kind,
                format!(
                    "expected one address, not {}: write a [[service.backend]] for each",
                    values::show(value)
                ),
            )
        } else {
            (kind, message)
        }
    })
}

/// The fields of a service against which its backends and health checks are validated.
pub(super) struct Parent<'a> {
    pub(super) name: &'a str,
    pub(super) address: IpAddr,
    pub(super) port: u16,
    pub(super) protocol: Protocol,
    /// `None` if the field is invalid.
    pub(super) method: Option<Method>,
}

fn backends(
    section: &mut Section<'_, '_>,
    service: &Parent<'_>,
    host: &HostChecks<'_>,
    lines: &mut Lines,
) -> Vec<BackendSpec> {
    let name = service.name;
    let sections = section.sections("backend");
    if sections.is_empty() {
        let message = format!("service {name} has no backends, so its packets are dropped: add one");
        section.warn(section.line(), "backend", message);
    }
    let mut seen: HashMap<IpAddr, usize> = HashMap::new();
    let mut out = Vec::new();
    for mut section in sections {
        let address = section.require("address", "\"10.0.2.21\"", backend_address);
        if let Some(At { value: address, line }) = address {
            if let Some(first) = seen.get(&address) {
                let message = format!(
                    "service {name} has backend {address} twice (also on line {first}): remove one, and add its weight \
                     to the other"
                );
                section.fail(line, "address", Kind::Duplicate, message);
            }
            seen.entry(address).or_insert(line);
            lines.backends.push(At { value: address, line });
        }
        out.push(backend(&mut section, address.as_ref(), service, host));
        section.finish();
    }
    service_rules::check_weights(section, section.line(), name, &out);
    out
}

/// Reads a backend's fields except its address, which is `None` if it is invalid.
pub(super) fn backend(
    section: &mut Section<'_, '_>,
    address: Option<&At<IpAddr>>,
    service: &Parent<'_>,
    host: &HostChecks<'_>,
) -> BackendSpec {
    if let Some(address) = address {
        service_rules::check_backend(section, address, service);
        host.backend(section, address, service.method);
    }
    BackendSpec {
        address: address.map_or(INVALID_ADDRESS, |at| at.value),
        weight: section.integer("weight", 0..=MAX_WEIGHT, DEFAULT_WEIGHT),
        drain: section.boolean("drain", false),
        spare: section.boolean("spare", false),
        site: section.take("site", values::site).map(|at| at.value).unwrap_or_default(),
        health: health_check::read(section, service, host).map(Box::new),
    }
}
