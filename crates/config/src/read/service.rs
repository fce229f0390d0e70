//! Reads the services and their backends.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use phalanx_flow::Method;
use phalanx_forwarder::BackendKey;
use toml::de::DeValue;

use crate::read::service_rules::{self, Identities, Lines};
use crate::read::{client_settings, database_check, gateway, health_check, on_members, takeover};
use crate::syntax::{keepalived_terms, port_range};

use crate::error::ConfigErrorKind as Kind;
use crate::host::checks::HostChecks;
use crate::model::one_writer::Origin;
use crate::read::service_fields::{DSR_METHODS, INVALID_PORTS, Parent};
use crate::read::site_addresses::{self, Site, SiteAddresses};
use crate::syntax::toml_reader::{At, Section};
use crate::syntax::values::{self, INVALID_ADDRESS};
use crate::{
    AllDown, BackendSpec, MAX_SERVICES, Protocol, ServiceOrigins, ServiceSpec, method_name, name_at_site,
};

/// Reads the `[[service]]` sections of a document, and checks them against each other.
pub(crate) fn services(root: &mut Section<'_, '_>, host: &HostChecks<'_>) -> Vec<ServiceSpec> {
    services_of_site(root, host, None)
}

/// Like [`services`]. With a `site`, the result lacks the other sites' services that `site_addresses` stands for.
pub(crate) fn services_of_site(
    root: &mut Section<'_, '_>,
    host: &HostChecks<'_>,
    site: Option<&str>,
) -> Vec<ServiceSpec> {
    let mut of_other_sites = HashSet::new();
    let (mut identities, mut lines, mut out) = (Identities::default(), Lines::default(), Vec::new());
    for mut section in root.sections("service") {
        if out.len() >= MAX_SERVICES {
            let message =
                format!("there are more than {MAX_SERVICES} services, which no member can hold: remove some");
            root.fail(section.line(), "service", Kind::Range, message);
            break;
        }
        let name = section.require("name", "\"web\"", values::name).map(|at| at.value).unwrap_or_default();
        let first = out.len();
        if let Some(addresses) = SiteAddresses::read(&mut section, &name, host) {
            section.read_repeatedly(|section| {
                for one in addresses.sites() {
                    let name = name_at_site(&name, one.name);
                    if site.is_some_and(|site| site != one.name) {
                        of_other_sites.insert(name.clone());
                    }
                    out.push(service(section, name, Some(one), host, &mut lines));
                }
            });
        } else {
            out.push(service(&mut section, name, None, host, &mut lines));
        }
        for service in &out[first..] {
            identities.insert(&section, service, section.line());
        }
        section.finish();
    }
    service_rules::check_across(root, &out, host, &lines);
    out.retain(|service| !of_other_sites.contains(&service.name));
    out
}

/// Reads a service's fields except its name, and adds its line numbers to `lines`. `site` is one of its `site_addresses`.
pub(crate) fn service(
    section: &mut Section<'_, '_>,
    name: String,
    site: Option<Site<'_>>,
    host: &HostChecks<'_>,
    lines: &mut Lines,
) -> ServiceSpec {
    lines.services.push(section.line());
    let address = if section.skip(site_addresses::FIELD).is_some() {
        section.skip("address");
        site.map(Site::address)
    } else {
        section.require("address", "\"192.0.2.1\"", vip)
    };
    if let Some(address) = &address {
        host.service(section, address);
    }
    let address = address.map_or(INVALID_ADDRESS, |at| at.value);
    let ports = section.require("port", "80", port_range::read);
    let protocol = section.keyword("protocol");
    let on_members = on_members::read(section);
    let has_default_method = on_members.is_some() && section.skip("method").is_none();
    let method = if has_default_method { Some(Method::L2) } else { method(section, ports.as_ref()) };
    let ports = ports.map_or(INVALID_PORTS, |at| at.value);
    let gateway = gateway::read(section, address, method, host);
    let gateways: Vec<IpAddr> = gateway.values().collect();
    let previous = takeover::read(section, (address, protocol), &gateways, host);
    let sites = site.map_or_else(|| super::service_sites::read(section), |site| vec![site.name.to_owned()]);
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
    let mut service = ServiceSpec {
        name: name.clone(),
        address,
        port: *ports.start(),
        last_port: *ports.end(),
        protocol,
        method: method.unwrap_or(Method::IpIp),
        sites: sites.clone(),
        gateway: gateway.one,
        site_gateways: gateway.sites,
        previous,
        is_stateless: section.boolean("stateless", false),
        logs_connections: section.boolean("log_connections", false),
        health: health_check::read(section, &parent, host),
        backends: backends(section, &parent, site, host, lines),
        direct_clients: client_settings::direct_clients(section, address, method),
        affinity: client_settings::affinity(section, address),
        allowed_sources: client_settings::allowed_sources(section, address),
        denied_sources: client_settings::denied_sources(section, address),
        bgp: super::bgp::subsection(section),
        on_members,
        origins: ServiceOrigins {
            primary_only: Origin::of(section.skip("primary_only")),
            all_down: Origin::of(section.skip("all_down")),
            spares: Origin::of(section.skip("spares")),
            on_move: Origin::of(section.skip("on_move")),
            single_primary: Origin::of(section.skip("single_primary")),
        },
        ..ServiceSpec::blank()
    }
    .with_plain_settings(section);
    check_conflicts(section, &service, method);
    service.role = database_check::role(section, &service);
    service.imply_role();
    // Version 0.9 rejects this value here, so it counts as the default, which records omit.
    if service.has_all_members_active() && service.has_one_writer() && service.resets_on_move() {
        service.origins.on_move = Origin::General;
    }
    service.apply_writer_defaults();
    check_default_timeouts(section, &service);
    database_check::check_single_primary(section, &service);
    super::balance::check(section, &service);
    let source = super::source_prefix::read(section, &service, host);
    service.source = source.one;
    service.site_sources = source.sites;
    match site {
        Some(site) => site.finish(section, &mut service),
        None => super::service_sites::follow_addresses(section, &mut service),
    }
    service.retries = super::source_prefix::retries(section, &service);
    if method.is_some_and(|method| method != Method::Snat) {
        let message =
            "applies only with method = \"snat\", because members see both directions only there: remove it";
        section.conflict("mss", message);
    }
    if service.on_members.is_some() && method.is_some() {
        on_members::check(section, &service);
    }
    let default = if service.has_one_writer() { AllDown::Refuse } else { AllDown::Use };
    if ![AllDown::Use, default].contains(&service.all_down)
        && service.checks().next().is_none()
        && let Some(line) = section.skip("all_down")
    {
        let message = "cannot detect failed backends without health checks: add [service.health]";
        section.warn(line, "all_down", message);
    }
    service
}

/// See [`health_check::check_default_timeout`].
fn check_default_timeouts(section: &mut Section<'_, '_>, service: &ServiceSpec) {
    if service.checks().all(|check| check.connect_timeout <= check.timeout) {
        return;
    }
    if let Some(check) = &service.health {
        health_check::check_default_timeout(section, check);
    }
    for (backend, mut section) in service.backends.iter().zip(section.sections("backend")) {
        if let Some(check) = &backend.health {
            health_check::check_default_timeout(&mut section, check);
        }
    }
}

/// Rejects settings that do not apply to the service. `method` is `None` if that field is invalid.
fn check_conflicts(section: &mut Section<'_, '_>, service: &ServiceSpec, method: Option<Method>) {
    if let Some(method) = method.filter(|_| !service.uses_gue()) {
        let message =
            format!("applies only with method = \"gue\", not \"{}\": remove it", method_name(method));
        section.conflict("gue_port", message);
    }
    if service.protocol == Protocol::Udp {
        let message = "applies only with protocol = \"tcp\", because UDP has no handshake: remove it";
        section.conflict("eject_for", message);
    }
    if service.is_stateless && service.logs_connections {
        section
            .conflict("log_connections", "a stateless service has no connections: remove this or stateless");
    }
    if service.is_stateless && service.protocol == Protocol::Tcp {
        let message =
            "applies only with protocol = \"udp\", because a TCP connection must keep its backend: remove it";
        section.conflict("stateless", message);
    }
}

/// Reads a service's VIP, and explains what to do with several.
fn vip(value: &DeValue<'_>) -> values::Read<IpAddr> {
    values::unicast(value).map_err(|(kind, message)| {
        if value.is_table() {
            return (kind, "expected one value: for a VIP at each site, write site_addresses".to_owned());
        }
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
    site: Option<Site<'_>>,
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
        if site.is_some_and(|site| site.excludes_backend(&mut section, service.method)) {
            continue;
        }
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
    let is_nat = service.method.is_some_and(Method::translates);
    let mut backend = BackendSpec::blank().with_plain_settings(section);
    if let Some(address) = address {
        backend.address = address.value;
        service_rules::check_backend(section, address, service);
        let has_site = section.skip("site").is_some() && !section.is_invalid("site");
        let own_site = if has_site { std::slice::from_ref(&backend.site) } else { &[] };
        let used_at = if service.sites.len() == 1 { service.sites } else { own_site };
        host.backend(section, address, service.method, used_at);
    }
    if let Some(port) = port.as_ref().filter(|_| service.method.is_some() && !is_nat) {
        let message = format!(
            "{}; the service's port belongs in [[service]], and a port for checks in [service.health]",
            keepalived_terms::SAME_PORT
        );
        section.fail(port.line, "port", Kind::Conflict, message);
    }
    if is_nat {
        backend.port = Some(port.map_or(*service.ports.start(), |at| at.value));
    }
    backend.health = health_check::read(section, service, host).map(Box::new);
    backend
}
