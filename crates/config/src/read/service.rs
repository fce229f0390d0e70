//! Reads the services and their backends.

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use phalanx_flow::Method;
use phalanx_forwarder::BackendKey;
use toml::de::DeValue;

use crate::model::service_spec::defaults;
use crate::read::service_rules::{self, Identities, Lines};
use crate::read::vip_interface;
use crate::read::{client_settings, database_check, gateway, health_check, on_members, takeover};
use crate::syntax::{keepalived_terms, port_range};

use crate::error::ConfigErrorKind as Kind;
use crate::host::checks::HostChecks;
use crate::read::service_fields::{DSR_METHODS, INVALID_PORTS, Parent};
use crate::syntax::toml_reader::{At, Section};
use crate::syntax::values::{self, HOUR, INVALID_ADDRESS, MINUTE, MS, SECOND};
use crate::{
    AllDown, BackendSpec, Balance, DEFAULT_WEIGHT, GUE_PORT, MAX_SERVICES, MAX_WEIGHT, Protocol, ServiceSpec,
    Spares, method_name,
};

/// Reads the `[[service]]` sections of a document, and checks them against each other.
pub(crate) fn services(root: &mut Section<'_, '_>, host: &HostChecks<'_>) -> Vec<ServiceSpec> {
    let (mut identities, mut lines, mut out) = (Identities::default(), Lines::default(), Vec::new());
    for mut section in root.sections("service") {
        if out.len() == MAX_SERVICES {
            let message =
                format!("there are more than {MAX_SERVICES} services, which no member can hold: remove some");
            root.fail(section.line(), "service", Kind::Range, message);
            break;
        }
        let name = section.require("name", "\"web\"", values::name).map(|at| at.value).unwrap_or_default();
        let service = service(&mut section, name, host, &mut lines);
        identities.insert(&section, &service, section.line());
        section.finish();
        out.push(service);
    }
    service_rules::check_across(root, &out, host, &lines);
    out
}

/// Reads a service's fields except its name, and adds its line numbers to `lines`.
pub(crate) fn service(
    section: &mut Section<'_, '_>,
    name: String,
    host: &HostChecks<'_>,
    lines: &mut Lines,
) -> ServiceSpec {
    lines.services.push(section.line());
    let address = section.require("address", "\"192.0.2.1\"", vip);
    if let Some(address) = &address {
        host.service(section, address);
    }
    let address = address.map_or(INVALID_ADDRESS, |at| at.value);
    let ports = section.require("port", "80", port_range::read);
    let protocol = section.choice("protocol", &[("tcp", Protocol::Tcp), ("udp", Protocol::Udp)]);
    let on_members = on_members::read(section);
    let has_default_method = on_members.is_some() && section.skip("method").is_none();
    let method = if has_default_method { Some(Method::L2) } else { method(section, ports.as_ref()) };
    let ports = ports.map_or(INVALID_PORTS, |at| at.value);
    let gateway = gateway::read(section, address, method, host);
    let gateways: Vec<IpAddr> = gateway.values().collect();
    let previous = takeover::read(section, (address, protocol), &gateways, host);
    let gue_port = section.take("gue_port", values::port);
    if let (Some(at), Some(method)) = (&gue_port, method)
        && method != Method::Gue
        && previous.is_none_or(|previous| previous.method != Method::Gue)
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
        values::choice(
            value,
            &[("use", AllDown::Use), ("withdraw", AllDown::Withdraw), ("refuse", AllDown::Refuse)],
        )
    });
    let eject_for = section.take("eject_for", |value| values::duration(value, 5 * SECOND..=HOUR));
    if let Some(at) = eject_for.as_ref().filter(|_| protocol == Protocol::Udp) {
        let message = "applies only with protocol = \"tcp\", because UDP has no handshake: remove it";
        section.fail(at.line, "eject_for", Kind::Conflict, message);
    }
    let is_stateless = section.take("stateless", values::boolean);
    let logs_connections = section.take("log_connections", values::boolean).filter(|at| at.value);
    if let Some(at) = &logs_connections
        && is_stateless.as_ref().is_some_and(|at| at.value)
    {
        section.fail(
            at.line,
            "log_connections",
            Kind::Conflict,
            "a stateless service has no connections: remove this or stateless",
        );
    }
    if let Some(at) = is_stateless.as_ref().filter(|at| at.value && protocol == Protocol::Tcp) {
        let message =
            "applies only with protocol = \"udp\", because a TCP connection must keep its backend: remove it";
        section.fail(at.line, "stateless", Kind::Conflict, message);
    }

    let sites = super::service_sites::read(section);
    let parent = Parent {
        sites: &sites,
        name: &name,
        address,
        ports: ports.clone(),
        protocol,
        method,
        gateways,
        previous: previous.map(|previous| previous.address),
    };
    let health = health_check::read(section, &parent, host);
    let backends = backends(section, &parent, host, lines);
    let mut service = ServiceSpec {
        name,
        address,
        port: *ports.start(),
        last_port: *ports.end(),
        protocol,
        method: method.unwrap_or(Method::IpIp),
        interface: section.take("interface", vip_interface::name).map(|at| at.value),
        sites,
        gue_port: gue_port.map_or(GUE_PORT, |at| at.value),
        gateway: gateway.one,
        site_gateways: gateway.sites,
        source: None,
        site_sources: BTreeMap::new(),
        direct_clients: client_settings::direct_clients(section, address, method),
        affinity: client_settings::affinity(section, address),
        affinity_timeout: None,
        balance: Balance::Hash,
        slow_start: None,
        allowed_sources: client_settings::allowed_sources(section, address),
        denied_sources: client_settings::denied_sources(section, address),
        previous,
        is_stateless: is_stateless.is_some_and(|at| at.value),
        idle_timeout: idle.value,
        linger: linger.value,
        reset_linger: reset_linger.value,
        half_open_timeout: half_open.value,
        fragment,
        local_percent,
        all_down: all_down.as_ref().map_or(AllDown::Use, |at| at.value),
        spares: section.choice("spares", &[("all", Spares::All), ("first", Spares::First)]),
        retries: None,
        logs_connections: logs_connections.is_some(),
        eject_for: eject_for.map(|at| at.value),
        bgp: super::bgp::subsection(section),
        health,
        role: None,
        single_primary: false,
        on_members,
        backends,
    };
    service.single_primary = database_check::single_primary(section, &service);
    service.role = database_check::role(section, &service);
    super::balance::read(section, &mut service);
    let source = super::source_prefix::read(section, &service, host);
    service.source = source.one;
    service.site_sources = source.sites;
    super::service_sites::follow_addresses(section, &mut service);
    service.retries = super::source_prefix::retries(section, &service);
    if service.on_members.is_some() && method.is_some() {
        on_members::check(section, &service);
    }
    if let Some(At { value: AllDown::Withdraw | AllDown::Refuse, line }) = all_down
        && service.checks().next().is_none()
    {
        let message = "cannot detect failed backends without health checks: add [service.health]";
        section.warn(line, "all_down", message);
    }
    service
}

/// Reads a service's VIP, and explains what to do with several.
fn vip(value: &DeValue<'_>) -> values::Read<IpAddr> {
    values::unicast(value).map_err(|(kind, message)| {
        if values::is_several(value) {
            let advice = "a service has one VIP, so write a [[service]] for each";
            return (kind, format!("expected one value, not {}: {advice}", values::show(value)));
        }
        (kind, message)
    })
}

/// Reads a service's method. Returns `None` if it is invalid or does not fit the service's ports.
fn method(section: &mut Section<'_, '_>, ports: Option<&At<RangeInclusive<u16>>>) -> Option<Method> {
    let [l2, ipip, gue] = DSR_METHODS;
    let read = |value| values::choice(value, &[l2, ipip, gue, ("nat", Method::Nat), ("snat", Method::Snat)]);
    let method = section.require("method", "\"ipip\"", read)?.value;
    if let Some(ports) = ports.filter(|ports| method.translates() && ports.value.len() > 1) {
        let message = format!(
            "method \"{}\" needs a single port: write a [[service]] for each port, or use another method",
            method_name(method)
        );
        section.fail(ports.line, "port", Kind::Conflict, message);
        return None;
    }
    Some(method)
}

/// Splits `HOST:PORT`.
fn host_with_port(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.split_once(':')?;
    crate::HostName::parse(host)?;
    Some((host, port.parse().ok()?))
}

/// Reads a backend's address, and explains what to do with several, or with a port. `method` is the service's.
pub(crate) fn backend_address(value: &DeValue<'_>, method: Option<Method>) -> values::Read<IpAddr> {
    values::unicast(value).map_err(|(kind, message)| {
        if let Some(socket) = value.as_str().and_then(values::address_with_port) {
            match method {
                Some(Method::Nat | Method::Snat) => {
                    (kind, format!("{message}, and port = {}", socket.port()))
                }
                _ => (kind, format!("{message}; {}", keepalived_terms::SAME_PORT)),
            }
        } else if let Some((host, port)) = value.as_str().and_then(host_with_port) {
            let advice = match method {
                Some(Method::Nat | Method::Snat) => format!(" and port = {port}"),
                _ => format!("; {}", keepalived_terms::SAME_PORT),
            };
            (kind, format!("an address has no port: write address = \"{host}\"{advice}"))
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

fn backends(
    section: &mut Section<'_, '_>,
    service: &Parent<'_>,
    host: &HostChecks<'_>,
    lines: &mut Lines,
) -> Vec<BackendSpec> {
    let name = service.name;
    let mut sections = section.sections("backend").peekable();
    if sections.peek().is_none() && section.skip("backends").is_none() {
        let message = format!("service {name} has no backends, so its packets are dropped: add one");
        section.warn(section.line(), "backend", message);
    }
    let mut seen: HashMap<BackendKey, usize> = HashMap::new();
    let (mut out, mut names) = (Vec::new(), HashMap::new());
    for mut section in sections {
        let address =
            section.require("address", "\"10.0.2.21\"", |value| backend_address(value, service.method));
        let port = section.take("port", values::port);
        // Without a valid method or port, the backend's identity is unknown.
        let has_key = section.skip("port").is_none() || port.is_some() && service.method.is_some();
        let backend = backend(&mut section, address.as_ref(), port, service, host);
        if !backend.name.is_empty()
            && *names.entry(backend.name.clone()).or_insert(backend.address) != backend.address
        {
            let message = format!("service {name} has two backends named {}: rename one", backend.name);
            section.fail(section.line(), "name", Kind::Duplicate, message);
        }
        if let Some(address) = address {
            if has_key && let Some(first) = seen.insert(backend.key(), address.line) {
                let message = format!(
                    "service {name} has backend {} twice (also on line {first}): remove one, and add its weight to \
                     the other",
                    backend.key()
                );
                section.fail(address.line, "address", Kind::Duplicate, message);
            }
            lines.backends.push(address);
        }
        out.push(backend);
        section.finish();
    }
    service_rules::check_weights(section, section.line(), name, &out);
    out
}

/// Reads a backend's fields except its address and port, which are `None` if they are absent or invalid.
pub(crate) fn backend(
    section: &mut Section<'_, '_>,
    address: Option<&At<IpAddr>>,
    port: Option<At<u16>>,
    service: &Parent<'_>,
    host: &HostChecks<'_>,
) -> BackendSpec {
    let site = section.take("site", values::site).map(|at| at.value);
    if let Some(address) = address {
        service_rules::check_backend(section, address, service);
        let used_at = if service.sites.len() == 1 { service.sites } else { site.as_slice() };
        host.backend(section, address, service.method, used_at);
    }
    let is_nat = service.method.is_some_and(Method::translates);
    if let Some(port) = port.as_ref().filter(|_| service.method.is_some() && !is_nat) {
        let message = format!(
            "{}; the service's port belongs in [[service]], and a port for checks in [service.health]",
            keepalived_terms::SAME_PORT
        );
        section.fail(port.line, "port", Kind::Conflict, message);
    }
    BackendSpec {
        address: address.map_or(INVALID_ADDRESS, |at| at.value),
        port: is_nat.then(|| port.map_or(*service.ports.start(), |at| at.value)),
        name: section.take("name", values::label).map(|at| at.value).unwrap_or_default(),
        weight: section.integer("weight", 0..=MAX_WEIGHT, DEFAULT_WEIGHT),
        drain: section.boolean("drain", false),
        spare: section.boolean("spare", false),
        site: site.unwrap_or_default(),
        health: health_check::read(section, service, host).map(Box::new),
        member: None,
    }
}
