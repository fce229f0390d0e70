//! Reads the `[kubernetes]` section of the configuration file.

use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;
use phalanx_flow::Method;
use toml::de::DeValue;

use crate::Environment;
use crate::error::ConfigErrorKind as Kind;
use crate::lookalike_characters::shown;
use crate::syntax::toml_reader::{At, MAX_SHORT_LIST, Section};
use crate::syntax::values::{self, Read};
use crate::{AddressPool, AddressRange, KubernetesConfig, LabelRequirement};

/// The longest name of a namespace, which is a DNS label (RFC 1123 §2.1).
const MAX_LABEL: usize = 63;
/// The longest name of a Node or a Lease, which is a DNS subdomain.
const MAX_SUBDOMAIN: usize = 253;
/// The longest name of an interface (`IFNAMSIZ` in include/uapi/linux/if.h).
const MAX_INTERFACE: usize = 15;

/// Reads `[kubernetes]`, if the file has it.
pub(crate) fn kubernetes(
    root: &mut Section<'_, '_>,
    file: &Path,
    environment: &dyn Environment,
) -> Option<KubernetesConfig> {
    let mut section = root.section("kubernetes")?;
    if !environment.has_kubernetes() {
        let message = "this binary was built without the Kubernetes controller: use a package or the container image, or \
            rebuild it with `--features kubernetes`";
        root.fail(section.line(), "kubernetes", Kind::Environment, message);
    }
    let kubeconfig = section.take("kubeconfig", |value| match values::string(value)? {
        "" => Err((
            Kind::Value,
            "the path is empty: remove the field to use the pod's service account".to_owned(),
        )),
        path => Ok(crate::syntax::file::beside(file, Path::new(path))),
    });
    let namespace = section.take("namespace", |value| name(value, "a namespace", is_namespace));
    let node = section.take("node", |value| {
        name(value, "the name of a Node", |text| text.is_empty() || is_subdomain(text))
    });
    let methods = [("l2", Method::L2), ("ipip", Method::IpIp), ("gue", Method::Gue)];
    let config = KubernetesConfig {
        class: section
            .take("class", class)
            .map_or_else(|| KubernetesConfig::DEFAULT_CLASS.to_owned(), |at| at.value),
        default_class: section.boolean("default_class", false),
        kubeconfig: kubeconfig.map(|at| at.value),
        namespace: namespace.map(|at| at.value),
        node: node.map(|at| at.value).or_else(|| environment.node_name()).filter(|node| !node.is_empty()),
        method: section
            .take("method", |value| values::choice(value, &methods))
            .map_or(Method::L2, |at| at.value),
        node_health_port: section.integer(
            "node_health_port",
            0..=65_535,
            KubernetesConfig::DEFAULT_HEALTH_PORT.into(),
        ) as u16,
        ignore_exclusion_label: section.boolean("ignore_exclusion_label", false),
        pools: pools(&mut section),
    };
    section.finish();
    Some(config)
}

/// Reads a class. It has the syntax of a label's key, but in lower case, because it also names the Lease.
fn class(value: &DeValue<'_>) -> Read<String> {
    name(value, "a class like \"phalanx\" or \"example.org/phalanx\"", |text| {
        let (domain, name) = text.rsplit_once('/').unwrap_or((text, text));
        is_subdomain(domain) && is_subdomain(name) && name.len() <= MAX_LABEL
    })
}

fn name(value: &DeValue<'_>, what: &str, is_valid: impl Fn(&str) -> bool) -> Read<String> {
    let text = value.as_str().filter(|text| is_valid(text)).map(str::to_owned);
    text.ok_or_else(|| {
        values::wrong(format!("{what}, in lower-case letters, digits and inner hyphens"), value)
    })
}

fn is_namespace(text: &str) -> bool {
    text.len() <= MAX_LABEL && is_label(text)
}

/// Follows `dev_valid_name` in net/core/dev.c. Commas and asterisks are signs of a list or a pattern.
fn is_interface(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"/:,*".contains(&byte);
    (1..=MAX_INTERFACE).contains(&text.len()) && text.bytes().all(is_allowed)
}

fn is_subdomain(text: &str) -> bool {
    text.len() <= MAX_SUBDOMAIN && text.split('.').all(is_label)
}

fn is_label(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    !text.is_empty() && text.trim_matches('-') == text && text.bytes().all(is_allowed)
}

fn pools(kubernetes: &mut Section<'_, '_>) -> Vec<AddressPool> {
    let (mut pools, mut earlier) = (Vec::<AddressPool>::new(), Vec::<At<AddressRange>>::new());
    for mut section in kubernetes.sections("pool") {
        let name = section.require("name", "\"default\"", values::name);
        if let Some(At { value: name, line }) = &name
            && pools.iter().any(|pool| pool.name == *name)
        {
            section.fail(*line, "name", Kind::Duplicate, format!("two pools are named {name}: rename one"));
        }
        section.require("addresses", "[\"192.0.2.100-192.0.2.120\"]", |value| match value.as_array() {
            Some(list) if list.is_empty() => {
                Err((Kind::Range, "the list is empty: add a prefix or a range".to_owned()))
            }
            _ => Ok(()),
        });
        let ranges = section.list("addresses", range).unwrap_or_default();
        if earlier.len() + ranges.len() > MAX_SHORT_LIST {
            let message = format!(
                "all pools together may have at most {MAX_SHORT_LIST} entries: use prefixes or ranges"
            );
            section.fail(section.line(), "addresses", Kind::Range, message);
            return pools;
        }
        for at in &ranges {
            if let Some(other) = earlier.iter().find(|other| overlap(other.value, at.value)) {
                let message = format!(
                    "{} overlaps {} on line {}: list each address once",
                    at.value, other.value, other.line
                );
                section.fail(at.line, "addresses", Kind::Duplicate, message);
            }
            earlier.push(at.clone());
        }
        pools.push(AddressPool {
            name: name.map(|at| at.value).unwrap_or_default(),
            addresses: ranges.into_iter().map(|at| at.value).collect(),
            auto_assign: section.boolean("auto_assign", true),
            namespaces: names(&mut section, "namespaces", "a namespace", is_namespace),
            nodes: names(&mut section, "nodes", "the name of a Node", is_subdomain),
            node_selector: values_of(section.short_list("node_selector", label_requirement)),
            interfaces: names(&mut section, "interfaces", "the name of an interface", is_interface),
            advertise: section.keyword("advertise"),
            peers: values_of(section.short_list("peers", |peer| {
                Ok(peer.parse::<IpAddr>().map_or_else(|_| peer.to_owned(), |address| address.to_string()))
            })),
            bgp: super::bgp::subsection(&mut section),
        });
        section.finish();
    }
    if pools.is_empty() {
        let message = "no pool is defined, so no Service gets an address: add a [[kubernetes.pool]]";
        kubernetes.warn(kubernetes.line(), "pool", message);
    }
    pools
}

fn names(
    section: &mut Section<'_, '_>,
    key: &'static str,
    what: &str,
    is_valid: fn(&str) -> bool,
) -> Vec<String> {
    values_of(section.short_list(key, |text| {
        is_valid(text)
            .then(|| text.to_owned())
            .ok_or_else(|| format!("expected {what}, not \"{}\"", shown(text)))
    }))
}

pub(crate) fn values_of<T>(list: Option<Vec<At<T>>>) -> Vec<T> {
    list.into_iter().flatten().map(|at| at.value).collect()
}

pub(crate) fn label_requirement(text: &str) -> Result<LabelRequirement, String> {
    let (key, value, is_negated) = match text.split_once('=') {
        Some((key, value)) => (key.strip_suffix('!').unwrap_or(key), Some(value), key.ends_with('!')),
        None => (text.strip_prefix('!').unwrap_or(text), None, text.starts_with('!')),
    };
    let is_word =
        |word: &str| word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte));
    if key.is_empty() || !is_word(key) || !value.is_none_or(is_word) {
        return Err(format!(
            "expected a label as \"KEY=VALUE\", \"KEY!=VALUE\", \"KEY\" or \"!KEY\", not \"{}\"",
            shown(text)
        ));
    }
    Ok(LabelRequirement { key: key.to_owned(), value: value.map(str::to_owned), is_negated })
}

/// Parses a prefix, a single address or `FIRST-LAST`.
fn range(text: &str) -> Result<AddressRange, String> {
    let range = match text.split_once('-') {
        Some((first, last)) => values::parse_ip(first.trim())
            .zip(values::parse_ip(last.trim()))
            .map(|(first, last)| AddressRange::Span(first, last)),
        None => {
            values::parse_ip(text).map(IpNet::from).or_else(|| text.parse().ok()).map(AddressRange::Prefix)
        }
    };
    let range = range.ok_or_else(|| {
        format!(
            "expected an address, a prefix like \"192.0.2.0/28\" or a range like \"192.0.2.100-192.0.2.120\", not \"{}\"",
            shown(text)
        )
    })?;
    let (first, last) = range.bounds();
    match range {
        AddressRange::Prefix(prefix) if prefix != prefix.trunc() => Err(format!(
            "{prefix} has host bits set: write \"{}\" for the network, or \"{}\" for the one address",
            prefix.trunc(),
            prefix.addr()
        )),
        _ if first.is_ipv4() != last.is_ipv4() => {
            Err(format!("{range} mixes IPv4 and IPv6: write one range for each"))
        }
        _ if first > last => Err(format!("{range} is in descending order: write \"{last}-{first}\"")),
        _ if has_unusable_address(range) => Err(format!(
            "{range} has loopback, link-local or non-unicast addresses, which cannot be VIPs: correct it"
        )),
        _ => Ok(range),
    }
}

fn has_unusable_address(range: AddressRange) -> bool {
    let blocks =
        ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/4", "255.255.255.255/32", "::/127"];
    let blocks = blocks.into_iter().chain(["::ffff:0:0/96", "fe80::/10", "ff00::/8"]);
    blocks.filter_map(|block| block.parse().ok()).any(|block| overlap(range, AddressRange::Prefix(block)))
}

fn overlap(a: AddressRange, b: AddressRange) -> bool {
    let [a, b]: [(IpAddr, IpAddr); 2] = [a.bounds(), b.bounds()];
    a.0 <= b.1 && b.0 <= a.1
}
