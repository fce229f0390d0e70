//! Reads the settings of a service that depend on the client's address: affinity, allowed and denied sources, and
//! direct clients.

use std::net::IpAddr;

use ipnet::IpNet;
use phalanx_flow::Method;
use toml::de::DeValue;

use crate::error::ConfigErrorKind as Kind;
use crate::lookalike_characters::shown;
use crate::model::notation::source_text;
use crate::model::service_spec::defaults;
use crate::syntax::keywords::keyword;
use crate::syntax::toml_reader::Section;
use crate::syntax::values::{self, INVALID_ADDRESS, Read};
use crate::{Affinity, method_name};

/// Reads `affinity` and `affinity_prefix`. Returns the prefix length if the service has affinity.
pub(crate) fn affinity(section: &mut Section<'_, '_>, vip: IpAddr) -> Option<u8> {
    let affinity = section.take_or("affinity", Affinity::None, keyword);
    let longest = if vip == INVALID_ADDRESS { 128 } else { defaults::affinity_prefix(vip) };
    let prefix = section.take("affinity_prefix", |value| prefix_length(value, longest));
    if let (Some(prefix), Some(Affinity::None)) = (&prefix, affinity) {
        let message = "applies only with affinity = \"client\": add that, or remove it";
        section.fail(prefix.line, "affinity_prefix", Kind::Conflict, message);
    }
    (affinity == Some(Affinity::Client)).then(|| prefix.map_or(longest, |at| at.value))
}

/// Reads `allowed_sources`.
pub(crate) fn allowed_sources(section: &mut Section<'_, '_>, vip: IpAddr) -> Vec<IpNet> {
    const FIELD: &str = "allowed_sources";
    // A generated list that came out empty must not open the service to everyone.
    let empty = section.take(FIELD, |value| Ok(value.as_array().is_some_and(|list| list.is_empty())));
    if let Some(at) = empty.filter(|at| at.value) {
        let message = "the list is empty: add a source, or remove the field to allow all sources";
        section.fail(at.line, FIELD, Kind::Range, message);
    }
    let sources = section.list(FIELD, |text| source(text, vip)).unwrap_or_default();
    sources.into_iter().map(|at| at.value).collect()
}

/// Reads `denied_sources`.
pub(crate) fn denied_sources(section: &mut Section<'_, '_>, vip: IpAddr) -> Vec<IpNet> {
    const FIELD: &str = "denied_sources";
    let sources = section.list(FIELD, |text| source(text, vip)).unwrap_or_default();
    if let Some(all) = sources.iter().find(|source| source.value.prefix_len() == 0) {
        let message = format!(
            "{} denies every client, even those in allowed_sources: remove it, because allowed_sources alone keeps all \
             others out",
            all.value
        );
        section.fail(all.line, FIELD, Kind::Range, message);
    }
    sources.into_iter().map(|at| at.value).collect()
}

/// Reads `direct_clients`. `method` is `None` if that field is invalid.
pub(crate) fn direct_clients(
    section: &mut Section<'_, '_>,
    vip: IpAddr,
    method: Option<Method>,
) -> Vec<IpNet> {
    const FIELD: &str = "direct_clients";
    let clients = section.list(FIELD, |text| source(text, vip)).unwrap_or_default();
    if let (Some(first), Some(method)) = (clients.first(), method.filter(|method| !method.translates())) {
        let message =
            format!("applies only with method = \"nat\", not \"{}\": remove it", method_name(method));
        section.fail(first.line, FIELD, Kind::Conflict, message);
    } else if let Some(all) = clients.iter().find(|client| client.value.prefix_len() == 0) {
        let message = format!(
            "{} covers every client, so no reply would be translated: list only the hosts that connect to the \
             backends' own addresses",
            all.value
        );
        section.fail(all.line, FIELD, Kind::Range, message);
    }
    clients.into_iter().map(|at| at.value).collect()
}

fn prefix_length(value: &DeValue<'_>, longest: u8) -> Read<u8> {
    let length = values::integer(value, 1..=u32::from(longest)).map_err(|(kind, message)| {
        let text = value.as_str().unwrap_or_default();
        match text.strip_prefix('/').and_then(|length| length.parse().ok()).or_else(|| mask_length(text)) {
            Some(length) => (kind, format!("{message}; write {length}")),
            None => (kind, message),
        }
    })?;
    Ok(u8::try_from(length).unwrap_or(longest))
}

/// Returns the prefix length of a netmask such as `255.255.255.0`.
fn mask_length(text: &str) -> Option<u8> {
    ipnet::ip_mask_to_prefix(text.parse().ok()?).ok()
}

fn source(text: &str, vip: IpAddr) -> Result<IpNet, String> {
    let source = parse_prefix(text)?;
    if values::families_differ(source.addr(), vip) {
        return Err(format!(
            "{} is not in the address family of VIP {vip}, so no client can match it: remove it",
            source_text(&source)
        ));
    }
    Ok(source)
}

pub(super) fn parse_prefix(text: &str) -> Result<IpNet, String> {
    let Some(source) = values::parse_ip(text).map(IpNet::from).or_else(|| text.parse().ok()) else {
        let with_mask = text
            .split_once('/')
            .and_then(|(address, mask)| IpNet::new(address.parse().ok()?, mask_length(mask)?).ok());
        let instead = with_mask.or_else(|| text.trim().parse().ok());
        return Err(format!(
            "expected an address or a prefix like \"10.0.0.0/8\", not \"{}\"{}",
            shown(text),
            instead.map(|source| format!("; write \"{}\"", source.trunc())).unwrap_or_default()
        ));
    };
    if source != source.trunc() {
        return Err(format!(
            "{source} has host bits set: write \"{}\" for the network, or \"{}\" for the host",
            source.trunc(),
            source.addr()
        ));
    }
    Ok(source)
}

/// Parses a client's address or a prefix without host bits. An IPv4-mapped one is returned as IPv4.
pub fn parse_source(text: &str) -> Result<IpNet, String> {
    let source = parse_prefix(text)?;
    Ok(match (source.addr().to_canonical(), source.prefix_len().checked_sub(96)) {
        (address @ IpAddr::V4(_), Some(length)) => IpNet::new(address, length).unwrap_or(source),
        _ => source,
    })
}
