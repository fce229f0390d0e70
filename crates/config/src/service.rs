//! Reads the services, their health checks and their backends.

use std::collections::HashMap;
use std::net::IpAddr;

use phalanx_flow::Method;
use toml::de::DeValue;

use crate::definition::CheckProtocol;
use crate::service_rules::{self, Identities, Lines};
use crate::service_spec::defaults;
use crate::{http_check, keepalived_terms, server_name};

use super::error::ConfigErrorKind as Kind;
use super::host_checks::HostChecks;
use super::toml_reader::{At, Section};
use super::values::{self, HOUR, INVALID_ADDRESS, MINUTE, MS, SECOND};
use super::{
    AllDown, BackendSpec, DEFAULT_WEIGHT, GUE_PORT, HealthKind, HealthSpec, MAX_WEIGHT, OnFailure, Protocol,
    ServiceSpec, method_name,
};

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
    let health = section.section("health").map(|mut inner| {
        let health = health(&mut inner, protocol, port);
        inner.finish();
        health
    });
    if let Some(At { value: AllDown::Withdraw, line }) = all_down
        && health.is_none()
    {
        let message = "cannot detect failed backends without health checks: add [service.health]";
        section.warn(line, "all_down", message);
    }
    let backends = backends(section, &Parent { name: &name, address, method }, host, lines);
    ServiceSpec {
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
        all_down: all_down.map_or(AllDown::Use, |at| at.value),
        health,
        backends,
    }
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

/// The fields of a service against which its backends are checked.
pub(super) struct Parent<'a> {
    pub(super) name: &'a str,
    pub(super) address: IpAddr,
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
        site: section.take("site", values::site).map(|at| at.value).unwrap_or_default(),
    }
}

/// Reads `[service.health]`. The checked port defaults to `service_port`.
fn health(section: &mut Section<'_, '_>, protocol: Protocol, service_port: u16) -> HealthSpec {
    let kind = section.require("kind", "\"tcp\"", |value| {
        values::choice(
            value,
            &[("tcp", CheckProtocol::Tcp), ("http", CheckProtocol::Http), ("https", CheckProtocol::Https)],
        )
    });
    let http = kind.as_ref().is_some_and(|at| at.value != CheckProtocol::Tcp);
    let tls = kind.as_ref().is_some_and(|at| at.value == CheckProtocol::Https);
    let port = section.take("port", values::port);
    if let Some(at) = &kind
        && protocol == Protocol::Udp
        && port.is_none()
    {
        let message = "health checks use TCP, but this service is UDP: set a TCP port that its backends also listen \
            on, such as port = 53, or remove [service.health]";
        section.fail(at.line, "kind", Kind::Conflict, message);
    }
    let path = section.take("path", http_check::path);
    let host = section.take("host", http_check::host);
    let expect_status = section.take("expect_status", |value| values::integer(value, 100..=599));
    if kind.is_some() && !http {
        for (key, line) in [
            ("path", path.as_ref().map(|at| at.line)),
            ("host", host.as_ref().map(|at| at.line)),
            ("expect_status", expect_status.as_ref().map(|at| at.line)),
        ] {
            if let Some(line) = line {
                let message = "applies only with kind = \"http\" or \"https\": remove it or change the kind";
                section.fail(line, key, Kind::Conflict, message);
            }
        }
    }
    if let Some(At { value: host, line }) = &host {
        let url = http_check::host_is_url(host);
        if tls && server_name(host).is_none() {
            let message =
                "this is not a valid TLS server name (SNI): use a host name such as www.example.org";
            section.fail(*line, "host", Kind::Value, url.unwrap_or_else(|| message.to_owned()));
        } else if let Some(message) = url {
            section.warn(*line, "host", message);
        }
    }
    http_check::warn_of_request(section, path.as_ref(), expect_status.as_ref());
    if let Some(kind) = kind.as_ref().filter(|_| http) {
        http_check::warn_of_port(section, kind.line, tls, port.as_ref().map_or(service_port, |at| at.value));
    }
    let interval = section.duration("interval", 100 * MS..=10 * MINUTE, defaults::CHECK_INTERVAL);
    let timeout = section.duration("timeout", 10 * MS..=MINUTE, defaults::check_timeout(interval.value));
    HealthSpec {
        kind: if http {
            HealthKind::Http {
                tls,
                path: path.map_or_else(|| defaults::CHECK_PATH.to_owned(), |at| at.value),
                host: host.map(|at| at.value),
                expect_status: expect_status.map_or(defaults::EXPECT_STATUS, |at| at.value as u16),
            }
        } else {
            HealthKind::Tcp
        },
        port: port.map_or(service_port, |at| at.value),
        interval: interval.value,
        timeout: timeout.value,
        rise: section.integer("rise", 1..=100, defaults::RISE),
        fall: section.integer("fall", 1..=100, defaults::FALL),
        on_failure: section
            .take("on_failure", |value| {
                values::choice(value, &[("keep", OnFailure::Keep), ("reset", OnFailure::Reset)])
            })
            .map_or(OnFailure::Keep, |at| at.value),
    }
}
