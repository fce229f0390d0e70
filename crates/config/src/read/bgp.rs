//! Reads the `[bgp]` section of the configuration file, and the route attributes of services and pools.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use toml::de::DeValue;

use crate::Config;
use crate::error::ConfigErrorKind as Kind;
use crate::lookalike_characters::shown;
use crate::read::kubernetes::{label_requirement, values_of};
use crate::read::vip_interface;
use crate::syntax::file;
use crate::syntax::keywords::keyword;
use crate::syntax::toml_reader::{Section, Source};
use crate::syntax::values::{self, HOUR, INVALID_ADDRESS, MS, Read, SECOND};
use crate::{
    BGP_PORT, BgpConfig, BgpPeer, Community, Password, PeerAddress, PeerAsn, RouteAttributes, ServiceSpec,
};

/// The most peers in a file: two routers for each of many racks.
const MAX_PEERS: usize = 1024;
/// The most communities in one list. A route combines four lists, and has room for 100.
const MAX_COMMUNITIES: usize = 25;
/// Some routers drop much longer paths.
const MAX_PREPEND: u32 = 10;
/// `TCP_MD5SIG_MAXKEYLEN` in include/uapi/linux/tcp.h.
const MAX_PASSWORD: usize = 80;

/// What the peers are checked against.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) file: &'a Path,
    /// `member.site`.
    pub(crate) site: &'a str,
    /// `cluster.sites`.
    pub(crate) sites: &'a [String],
    pub(crate) has_kubernetes: bool,
}

/// Reads `[bgp]`, if the file has it.
pub(crate) fn bgp(root: &mut Section<'_, '_>, context: Context<'_>) -> Option<BgpConfig> {
    let mut section = root.section("bgp")?;
    let asn = section.require("asn", "65001", asn).map_or(0, |at| at.value);
    let router_id = section.take("router_id", |value| {
        let id =
            value.as_str().and_then(|text| text.parse::<Ipv4Addr>().ok()).filter(|id| !id.is_unspecified());
        id.ok_or_else(|| values::wrong("an IPv4 address other than 0.0.0.0".to_owned(), value))
    });
    let mut config = BgpConfig {
        asn,
        router_id: router_id.map(|at| at.value),
        install_default_route: section.boolean("install_default_route", false),
        advertise_address: section.boolean("advertise_address", false),
        attributes: attributes(&mut section),
        peers: Vec::new(),
    };
    for mut entry in section.sections("peer") {
        if config.peers.len() == MAX_PEERS {
            let message = format!("there are more than {MAX_PEERS} peers: use address = \"gateway\"");
            section.fail(entry.line(), "peer", Kind::Range, message);
            break;
        }
        let peer = peer(&mut entry, context);
        check_peer(&entry, &config, &peer);
        entry.finish();
        config.peers.push(peer);
    }
    if config.peers.is_empty() {
        section.warn(
            section.line(),
            "peer",
            "no peer is defined, so no router learns a VIP: add a [[bgp.peer]]",
        );
    }
    if let Some((key, message)) = config.unused_attribute(&config.attributes, &config.peers) {
        section.warn(section.line(), key, message);
    }
    section.finish();
    Some(config)
}

/// Checks a peer against `[bgp]` and the earlier peers.
fn check_peer(entry: &Section<'_, '_>, config: &BgpConfig, peer: &BgpPeer) {
    let is_same = |other: &BgpPeer| {
        other.is_same_router(peer)
            && (&other.sites, &other.node_selector) == (&peer.sites, &peer.node_selector)
    };
    if peer.address != Some(PeerAddress::Fixed(INVALID_ADDRESS)) && config.peers.iter().any(is_same) {
        let message = format!("peer {} is listed twice: remove one", peer.name());
        entry.fail(entry.line(), "address", Kind::Duplicate, message);
    }
    if peer.role.is_some() && config.is_internal(peer) {
        entry.fail(entry.line(), "role", Kind::Conflict, "applies only to eBGP: remove it");
    }
    if config.install_default_route
        && matches!(peer.address, Some(PeerAddress::Gateway | PeerAddress::Gateway6))
    {
        let message = "needs a default route other than the one that bgp.install_default_route installs: name the \
            peer by its interface or its address instead";
        entry.warn(entry.line(), "address", message);
    }
    if let Some((key, message)) = config.unused_attribute(&peer.attributes, std::slice::from_ref(peer)) {
        entry.warn(entry.line(), key, message);
    }
}

/// Rejects the pools that would not be advertised as they ask.
pub(crate) fn check_pools(source: &Source<'_>, config: &Config) {
    for pool in config.kubernetes.iter().flat_map(|kubernetes| &kubernetes.pools) {
        if let Some((key, message)) = pool.conflict_with(config) {
            let message = format!("pool {} {message}", pool.name);
            source.fail(0, &format!("kubernetes.pool.{key}"), Kind::Conflict, message);
        }
    }
}

/// Warns of the services' attributes that no peer gets.
pub(crate) fn check_services(root: &Section<'_, '_>, config: &BgpConfig, services: &[ServiceSpec]) {
    for service in services {
        if let Some((key, message)) = config.unused_attribute(&service.bgp, &config.peers) {
            root.warn(0, &format!("service.bgp.{key}"), format!("in service {}, it {message}", service.name));
        }
    }
}

/// Reads the subsection `bgp` of a service or a pool.
pub(crate) fn subsection(parent: &mut Section<'_, '_>) -> RouteAttributes {
    let Some(mut section) = parent.section("bgp") else { return RouteAttributes::default() };
    let attributes = attributes(&mut section);
    section.finish();
    attributes
}

fn attributes(section: &mut Section<'_, '_>) -> RouteAttributes {
    let communities = section.short_list("communities", |text| Community::try_from(text.to_owned()));
    if let Some(excess) = communities.as_ref().and_then(|list| list.get(MAX_COMMUNITIES)) {
        section.fail(
            excess.line,
            "communities",
            Kind::Range,
            format!("list at most {MAX_COMMUNITIES} communities"),
        );
    }
    let mut number = |key, max| section.take(key, |value| values::integer(value, 0..=max)).map(|at| at.value);
    RouteAttributes {
        communities: values_of(communities),
        local_pref: number("local_pref", u32::MAX),
        med: number("med", u32::MAX),
        prepend: number("prepend", MAX_PREPEND).map(|count| count as u8),
    }
}

fn peer(section: &mut Section<'_, '_>, context: Context<'_>) -> BgpPeer {
    let interface = section.take("interface", vip_interface::name);
    let address = if interface.is_some() {
        section.take("address", address)
    } else {
        section.require("address", "\"10.0.1.1\"", address)
    };
    let address = address.map(|at| at.value);
    if let (Some(interface), Some(_)) = (&interface, address) {
        section.fail(
            interface.line,
            "interface",
            Kind::Conflict,
            "names the router instead of address: remove one",
        );
    }
    let source = section.take("source", values::unicast);
    if let (Some(source), Some(address)) = (&source, address) {
        let is_ipv6 = matches!(address, PeerAddress::Gateway6 | PeerAddress::Fixed(IpAddr::V6(_)));
        if source.value.is_ipv6() != is_ipv6 {
            let message =
                format!("{} is not in the address family of peer {address}: correct one", source.value);
            section.fail(source.line, "source", Kind::Conflict, message);
        }
    }
    let sites = values_of(section.short_list("sites", |name| {
        if !values::is_name(name) {
            Err(format!("expected names of {}, not \"{}\"", values::NAME, shown(name)))
        } else if BgpPeer::serves(context.sites, name) {
            Ok(name.to_owned())
        } else {
            Err(format!("site {name} is not in cluster.sites: correct the name"))
        }
    }));
    let node_selector = section.short_list("node_selector", label_requirement);
    if let Some(first) = node_selector.iter().flatten().next().filter(|_| !context.has_kubernetes) {
        let message = "applies only with [kubernetes]: choose the members by `sites` instead";
        section.fail(first.line, "node_selector", Kind::Conflict, message);
    }
    let password = section.take("password_file", |value| {
        let path = file::beside(context.file, Path::new(values::string(value)?));
        let password = BgpPeer::serves(&sites, context.site).then(|| password(&path)).transpose()?;
        Ok((path, password))
    });
    let (password_file, password) = password.map(|at| at.value).unzip();
    BgpPeer {
        address: address.or_else(|| interface.is_none().then_some(PeerAddress::Fixed(INVALID_ADDRESS))),
        interface: interface.map(|at| at.value),
        asn: section.require("asn", "65000", peer_asn).map_or(PeerAsn::External, |at| at.value),
        local_asn: section.take("local_asn", asn).map(|at| at.value),
        port: section.port("port", BGP_PORT).value,
        source: source.map(|at| at.value),
        password_file,
        password: password.flatten(),
        ttl_security: section
            .take("ttl_security", |value| values::integer(value, 1..=254))
            .map(|at| at.value as u8),
        role: section.take("role", keyword).map(|at| at.value),
        hold_time: section.duration("hold_time", 3 * SECOND..=HOUR, 30 * SECOND).value,
        bfd: section.boolean("bfd", false),
        bfd_interval: section.duration("bfd_interval", 50 * MS..=10 * SECOND, 200 * MS).value,
        bfd_multiplier: section.integer("bfd_multiplier", 2..=255, 3) as u8,
        sites,
        node_selector: values_of(node_selector),
        attributes: attributes(section),
    }
}

fn address(value: &DeValue<'_>) -> Read<PeerAddress> {
    match (value.as_str(), values::unicast(value)) {
        (Some("gateway"), _) => Ok(PeerAddress::Gateway),
        (Some("gateway6"), _) => Ok(PeerAddress::Gateway6),
        (_, Ok(IpAddr::V6(v6))) if v6.is_unicast_link_local() => Err((
            Kind::Value,
            "a link-local address is ambiguous without its interface: write `interface` instead, or use \"gateway6\"".to_owned(),
        )),
        (_, Ok(address)) => Ok(PeerAddress::Fixed(address)),
        (_, Err(_)) => Err(values::wrong("a router's IP address, \"gateway\" or \"gateway6\"".to_owned(), value)),
    }
}

fn peer_asn(value: &DeValue<'_>) -> Read<PeerAsn> {
    match value.as_str() {
        Some("external") => Ok(PeerAsn::External),
        Some(text) if values::whole_number(text).is_none() => {
            Err(values::wrong("an AS number or \"external\"".to_owned(), value))
        }
        _ => asn(value).map(PeerAsn::Number),
    }
}

fn asn(value: &DeValue<'_>) -> Read<u32> {
    match values::integer(value, 1..=u32::MAX - 1)? {
        // RFC 6793 §9.
        23_456 => {
            Err((Kind::Value, "AS 23456 only stands in for a four-byte number: write that number".to_owned()))
        }
        asn => Ok(asn),
    }
}

/// Reads a password. No error quotes it.
fn password(path: &Path) -> Read<Password> {
    let fail = |kind, message: &str| (kind, format!("{}: {message}", shown(&path.to_string_lossy())));
    let text = file::read(path).map_err(|error| fail(Kind::Environment, &error.message))?;
    let line = text.trim_end_matches(['\r', '\n']);
    if line.is_empty() || line.len() > MAX_PASSWORD || line.contains('\n') {
        return Err(fail(Kind::Value, &format!("expected one line of 1 to {MAX_PASSWORD} bytes")));
    }
    Ok(Password(line.into()))
}
