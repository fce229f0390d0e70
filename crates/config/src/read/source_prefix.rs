//! Reads the settings of source NAT: `service.source`, the addresses from which backends are reached, and `retries`.

use std::collections::HashMap;
use std::net::IpAddr;

use ipnet::IpNet;
use phalanx_flow::Method;
use phalanx_forwarder::source_addresses;
use toml::de::DeValue;

use crate::error::ConfigErrorKind as Kind;
use crate::host::checks::HostChecks;
use crate::read::client_settings::parse_prefix;
use crate::read::service_sites::BySite;
use crate::syntax::toml_reader::{At, Section};
use crate::syntax::values::{self, Read};
use crate::{Protocol, ServiceSpec};

const FIELD: &str = "source";
const TABLE: &str = "site_sources";

const NEEDS_TCP: &str = "source NAT needs TCP, because only a handshake shows that a port is free";
const UDP_METHODS: &str =
    "use another method, such as \"l2\", and set the backends up for it; docs/set-up/dns.md has a recipe";

/// Returns the prefix if the service has a valid one. All other fields of `service` have been read.
pub(crate) fn read(
    section: &mut Section<'_, '_>,
    service: &ServiceSpec,
    host: &HostChecks<'_>,
) -> BySite<IpNet> {
    let is_absent = section.skip(FIELD).or(section.skip(TABLE)).is_none();
    if is_absent && service.method == Method::Snat && service.on_members.is_none() {
        let example = if service.address.is_ipv4() { "\"10.0.2.224/28\"" } else { "\"2001:db8:2::e0/124\"" };
        if service.protocol == Protocol::Udp {
            section.conflict("method", format!("{NEEDS_TCP}: {UDP_METHODS}"));
        } else {
            section.require(FIELD, example, prefix);
        }
    }
    let Some((field, At { value: prefixes, line })) = BySite::read(section, FIELD, TABLE, prefix) else {
        return BySite::NONE;
    };
    if let Some(message) = prefixes.values().find_map(|prefix| conflict(prefix, service, host)) {
        section.fail(line, field, Kind::Conflict, message);
        return BySite::NONE;
    }
    prefixes
}

fn conflict(prefix: IpNet, service: &ServiceSpec, host: &HostChecks<'_>) -> Option<String> {
    let vip = service.address;
    let message = if service.protocol == Protocol::Udp {
        format!("{NEEDS_TCP}: remove source, {UDP_METHODS}")
    } else if service.previous.is_some() {
        "source NAT cannot be combined with previous, because it resets connections that have no record: remove \
         source, and finish the takeover with another method first"
            .to_owned()
    } else if service.on_members.is_some() {
        "does not apply with backends = \"members\": remove it".to_owned()
    } else if values::families_differ(prefix.addr(), vip) {
        format!("{prefix} is not in the address family of VIP {vip}: use a prefix of the other family")
    } else if let Some((address, role)) =
        source_addresses(Some(prefix)).find_map(|address| Some((address, host.role_of(address)?)))
    {
        format!("{prefix} contains {address}, which is {role}: use a prefix in which all addresses are spare")
    } else {
        return None;
    };
    Some(message)
}

/// Reads `retries`, which only source NAT has. Returns `None` for the default. `source` has been read.
pub(crate) fn retries(section: &mut Section<'_, '_>, service: &ServiceSpec) -> Option<u32> {
    let At { value, line } = section.take("retries", |value| values::integer(value, 0..=10))?;
    if service.method != Method::Snat && service.sources().next().is_none() {
        let message = "needs method \"snat\", because members see a backend's refusal only there: remove it";
        section.fail(line, "retries", Kind::Conflict, message);
    }
    (value != service.default_retries()).then_some(value)
}

fn prefix(value: &DeValue<'_>) -> Read<IpNet> {
    const EXPECTED: &str = "a prefix of 8 or 16 addresses (/29 or /28, and for IPv6 /125 or /124)";
    let text = value.as_str().ok_or_else(|| values::wrong(EXPECTED.to_owned(), value))?;
    let written: Option<IpNet> = text.parse().ok();
    let has_size = |prefix: &IpNet| matches!(prefix.max_prefix_len() - prefix.prefix_len(), 3 | 4);
    if !written.as_ref().is_some_and(has_size) {
        return Err((Kind::Range, format!("expected {EXPECTED}, not {}", values::show(value))));
    }
    let prefix = parse_prefix(text).map_err(|_| {
        let aligned = written.map(|prefix| prefix.trunc().to_string()).unwrap_or_default();
        (
            Kind::Range,
            format!("{text} has host bits set: write \"{aligned}\", if all of its addresses are spare"),
        )
    })?;
    let first = prefix.addr();
    let is_link_local = matches!(first, IpAddr::V6(v6) if v6.is_unicast_link_local());
    if first.is_unspecified() || first.is_loopback() || first.is_multicast() || is_link_local {
        return Err((Kind::Range, format!("backends cannot reply to {prefix}: use spare unicast addresses")));
    }
    Ok(prefix)
}

/// Rejects a prefix with an address that has another role, or that is in a different prefix too.
pub(crate) fn check_across(root: &Section<'_, '_>, services: &[ServiceSpec], lines: &[usize]) {
    let mut sources: HashMap<IpAddr, (IpNet, usize)> = HashMap::new();
    let fail = |line, message| root.fail(line, "service.source", Kind::Conflict, message);
    let prefixes = services
        .iter()
        .enumerate()
        .flat_map(|(index, service)| service.sources().map(move |prefix| (index, prefix)));
    for (index, prefix) in prefixes {
        let mut earlier =
            source_addresses(Some(prefix)).map(|address| *sources.entry(address).or_insert((prefix, index)));
        if let Some((other, at)) = earlier.find(|(other, _)| *other != prefix) {
            let name = &services[at].name;
            fail(
                lines[index],
                format!(
                    "{prefix} overlaps {other} of service {name}: use the same prefix, or a separate one"
                ),
            );
        }
    }
    for service in services.iter().filter(|_| !sources.is_empty()) {
        let backends = service.backends.iter().map(|backend| (backend.address, "a backend"));
        let gateway = service.gateways().map(|gateway| (gateway, "the gateway"));
        let previous = service.previous.map(|previous| (previous.address, "the previous load balancer"));
        let mut roles =
            [(service.address, "the VIP")].into_iter().chain(backends).chain(gateway).chain(previous);
        if let Some((address, role, (prefix, at))) =
            roles.find_map(|(address, role)| Some((address, role, *sources.get(&address)?)))
        {
            let message = format!(
                "{prefix} contains {address}, which is {role} of service {}: use a prefix in which all addresses are spare",
                service.name
            );
            fail(lines[at], message);
        }
    }
}
