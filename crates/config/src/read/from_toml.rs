//! Builds a [`Config`] from a TOML document, field by field, and checks the constraints between fields.

use std::path::{Path, PathBuf};
use std::time::Duration;

use toml::de::{DeTable, DeValue};

use crate::error::{ConfigError, ConfigErrorKind as Kind};
use crate::host::checks::HostChecks;
use crate::host::environment::{EmptyEnvironment, Environment};
use crate::log_levels::{EXPECTED, Levels};
use crate::lookalike_characters::{describe_stray, shown};
use crate::model::kubernetes::NodeRole;
use crate::read::admin::admin;
use crate::read::bgp;
use crate::read::hash_seed::hash_seed;
use crate::read::hook::hooks;
use crate::read::kubernetes::kubernetes;
use crate::read::member::{MemberContext, member};
use crate::read::purpose::Purpose;
use crate::read::service::services;
use crate::syntax::document;
use crate::syntax::format::{DocumentFormat, TopLevel};
use crate::syntax::suggestions::Schema;
use crate::syntax::toml_reader::{At, Findings, Section, Source};
use crate::syntax::values;
use crate::syntax::values::{MINUTE, MS, Read, SECOND};
use crate::{
    BypassFirewall, ClusterConfig, Config, ForwarderConfig, ForwarderKind, GOSSIP_PORT, HANDOFF_PORT,
    KubernetesConfig, LogConfig, Network, OwnerSite, PinDir, ScoringKind, TRANSFER_PORT,
};

/// All valid fields and sections, as `section.field`. They are collected by reading a document that has every section.
pub(crate) static SCHEMA: Schema = Schema::new(|| {
    let all = "[[bgp.peer]]\n[[kubernetes.pool]]\n[[hook]]\n[[tracker]]\n[[service]]\n[service.health]\n[[service.backend]]";
    build_with_known(Path::new(""), all, &EmptyEnvironment, Purpose::Start).1.known
});

/// Returns all valid fields and sections, as `section.field`.
pub fn field_names() -> impl Iterator<Item = &'static str> {
    SCHEMA.iter().map(String::as_str)
}

/// Returns true for TOML that is not empty and has none of a member's own sections. A syntax error or a misspelled header
/// makes no difference, so that it does not turn into errors about the missing `[member]`.
pub fn has_only_services(text: &str) -> bool {
    let sections: Vec<&str> =
        field_names().filter(|name| !name.contains('.') && *name != "service").collect();
    document::satisfies(text, |table| {
        !table.is_empty() && table.keys().all(|key| !sections.contains(&key.get_ref().as_ref()))
    })
}

/// Returns true for TOML that sets `forwarder.kind`.
pub fn names_forwarder(text: &str) -> bool {
    document::satisfies(text, |table| {
        table.get("forwarder").is_some_and(|section| section.get_ref().get("kind").is_some())
    })
}

pub(crate) fn build(
    file: &Path,
    text: &str,
    environment: &dyn Environment,
    purpose: Purpose<'_>,
) -> Result<Config, Vec<ConfigError>> {
    let (config, Findings { errors, .. }) = build_with_known(file, text, environment, purpose);
    if errors.is_empty() { Ok(config) } else { Err(document::first_errors(errors)) }
}

/// Returns the configuration, even if it is invalid, with its errors and the names of all known fields.
pub(crate) fn build_with_known(
    file: &Path,
    text: &str,
    environment: &dyn Environment,
    purpose: Purpose<'_>,
) -> (Config, Findings) {
    let syntax = (DocumentFormat::Toml, TopLevel::Object);
    let (mut config, mut findings) = document::read(file, text, syntax, &SCHEMA, |source, table| {
        config(source, table, file, environment, purpose)
    });
    config.warnings = std::mem::take(&mut findings.warnings);
    (config, findings)
}

fn config(
    source: &Source<'_>,
    table: &DeTable<'_>,
    file: &Path,
    environment: &dyn Environment,
    purpose: Purpose<'_>,
) -> Config {
    let mut root = Section::root(source, "", table);
    let mut member_section = required(&mut root, "member");
    let mut cluster_section = required(&mut root, "cluster");
    let cluster = cluster(&mut cluster_section, file, environment);
    cluster_section.finish();
    let kubernetes = kubernetes(&mut root, file, environment);
    let is_on_node = kubernetes.as_ref().is_some_and(|kubernetes| kubernetes.node.is_some());
    let node = match purpose {
        _ if !is_on_node || member_section.skip("seeds").is_some() => NodeRole::Unused,
        Purpose::OnNode(defaults) => NodeRole::Known(defaults.clone()),
        Purpose::Reload(running) if running.node_defaults().is_some() => running.node.clone(),
        _ => NodeRole::Awaited,
    };
    let (member, MemberContext { mut host, site_line }) =
        member(&mut member_section, file, (cluster.gossip_port, &node), environment, purpose);
    member_section.finish();
    if cluster.owner_site == OwnerSite::Local {
        host.local_site = Some(member.site.clone());
    }
    let mut forwarder_section = root.section_or_empty("forwarder");
    let mut forwarder = forwarder(&mut forwarder_section, &host, environment, purpose);
    if let Some(kubernetes) = kubernetes.as_ref().filter(|_| is_on_node && !forwarder.interfaces.is_empty())
        && forwarder_section.skip("interfaces").is_none()
    {
        add_node_interfaces(&mut forwarder, kubernetes, environment, purpose);
    }
    forwarder_section.finish();
    let mut admin_section = root.section_or_empty("admin");
    let admin = admin(&mut admin_section, file);
    admin_section.finish();
    let mut log_section = root.section_or_empty("log");
    let log = log(&mut log_section);
    log_section.finish();
    let context = bgp::Context {
        file,
        site: &member.site,
        sites: &cluster.sites,
        has_kubernetes: kubernetes.is_some(),
    };
    let bgp = bgp::bgp(&mut root, context);
    let mut services = services(&mut root, &host);
    for service in &mut services {
        service.select_addresses(&member.site);
    }
    if let Some(bgp) = &bgp {
        bgp::check_services(&root, bgp, &services);
    }
    super::service_sites::check_names(&root, &cluster.sites, &services);
    if services.is_empty() && member.state_dir.is_none() && kubernetes.is_none() {
        let message = "no service is defined: add a [[service]], or use `phalanx apply` and set member.state_dir to \
            store what it applies";
        root.warn(0, "service", message);
    }
    let hooks = hooks(&mut root, environment);
    let trackers = super::tracker::trackers(&mut root, environment);
    root.finish();

    let config = Config {
        file: file.to_owned(),
        member,
        cluster,
        forwarder,
        admin,
        log,
        bgp,
        kubernetes,
        node,
        services,
        hooks,
        trackers,
        warnings: Vec::new(),
    };
    bgp::check_pools(source, &config);
    let ClusterConfig { owner_site, scoring, sites, .. } = &config.cluster;
    if let Some((field, message)) = crate::conflict_with_rows((*owner_site, *scoring), &config.services) {
        source.fail(0, field, Kind::Conflict, message);
    }
    if let Some((field, message)) = config.site_rules().conflict(&config.services) {
        source.fail(0, field, Kind::Conflict, message);
    }
    if let Some((field, message)) = config.shared_hosts().conflict(&config.services) {
        source.fail(0, field, Kind::Conflict, message);
    }
    if let Some((field, message)) = config.conflict_with_owner_site() {
        source.fail(
            if field == "member.site" { site_line } else { 0 },
            field,
            Kind::Conflict,
            message.to_owned(),
        );
    }
    let has_site = config.node != NodeRole::Awaited;
    if *owner_site == OwnerSite::Entry
        && has_site
        && !sites.is_empty()
        && !sites.contains(&config.member.site)
    {
        let message = format!(
            "{} is not in cluster.sites: set this member's site to one of those names",
            shown(&config.member.site)
        );
        source.fail(site_line, "member.site", Kind::Conflict, message);
    }
    config
}

/// Returns a required section of the configuration file.
fn required<'a, 'i>(root: &mut Section<'a, 'i>, key: &'static str) -> Section<'a, 'i> {
    let section = root.section_or_empty(key);
    if section.is_missing() && !root.is_malformed(key) {
        root.fail(1, key, Kind::Missing, format!("the section is missing: add [{key}] and its fields"));
    }
    section
}

fn cluster(section: &mut Section<'_, '_>, file: &Path, environment: &dyn Environment) -> ClusterConfig {
    let name = section.require("name", "\"site-a\"", values::name);
    let key_file = section.require("key_file", "\"cluster.key\"", |value| {
        let written = values::string(value)?;
        if written.trim().is_empty() {
            return Err((Kind::Value, "the path is empty: set it to the key file's path".to_owned()));
        }
        let path = crate::syntax::file::beside(file, Path::new(written));
        match environment.read_keys(&path) {
            Ok(keys) => Ok((path, keys)),
            Err(_) if written.trim() != written => {
                let instead = Some(format!("\"{}\"", shown(written.trim())));
                Err(values::wrong_with_suggestion("the path of a key file".to_owned(), value, instead))
            }
            Err(error) => Err((Kind::Environment, format!("{} {error}", shown(&path.to_string_lossy())))),
        }
    });
    let hash_seed = hash_seed(section, file);
    if let Some(At { value: (_, keys), line }) = &key_file
        && keys.len() > HANDOFF_KEYS
    {
        let message = format!(
            "contains {} keys, but hand-offs accept only the first {HANDOFF_KEYS}: remove the keys that no member uses \
             as its first key",
            keys.len()
        );
        section.warn(*line, "key_file", message);
    }
    let gossip = section.port("gossip_port", GOSSIP_PORT);
    let transfer = section.port("transfer_port", TRANSFER_PORT);
    let handoff = section.port("handoff_port", HANDOFF_PORT);
    for (later, earlier, at) in [
        ("transfer_port", "gossip_port", (&transfer, &gossip)),
        ("handoff_port", "gossip_port", (&handoff, &gossip)),
        ("handoff_port", "transfer_port", (&handoff, &transfer)),
    ] {
        if at.0.value == at.1.value {
            let message =
                format!("port {} is already used by cluster.{earlier}: choose a different port", at.0.value);
            section.fail(at.0.line, later, Kind::Duplicate, message);
        }
    }
    let (key_file, keys) = key_file.map(|at| at.value).unwrap_or_default();
    let scoring = section.keyword("scoring");
    let (owner_site, sites) = sites(section, scoring);
    // A route can move to another site during a handshake, so records must not wait there.
    let replication_interval = if owner_site == OwnerSite::Entry { 2 * MS } else { 50 * MS };
    ClusterConfig {
        name: name.map(|at| at.value).unwrap_or_default(),
        key_file,
        keys,
        hash_seed,
        scoring,
        profile: section.keyword("profile"),
        gossip_port: gossip.value,
        transfer_port: transfer.value,
        handoff_port: handoff.value,
        handoff_fragment: section.optional_boolean("handoff_fragment"),
        backup_site: section.keyword("backup_site"),
        owner_site,
        sites,
        backups: section.integer("backups", 1..=2, 1),
        bootstrap_wait: section.duration("bootstrap_wait", 100 * MS..=10 * MINUTE, 2 * SECOND).value,
        replication: section.boolean("replication", true),
        replicate: section.keyword("replicate"),
        replication_interval: section
            .duration("replication_interval", 2 * MS..=100 * MS, replication_interval)
            .value,
        replicate_after: section
            .duration("replicate_after", Duration::ZERO..=10 * SECOND, Duration::ZERO)
            .value,
        transfer_rate: section.integer("transfer_rate", 100..=100_000_000, 100_000),
        flush_on_leave: section.boolean("flush_on_leave", true),
    }
}

/// The maximum number of sites. A hand-off has four bits for the site number.
const MAX_SITES: usize = 15;

/// Reads the settings `cluster.owner_site` and `cluster.sites`.
fn sites(section: &mut Section<'_, '_>, scoring: ScoringKind) -> (OwnerSite, Vec<String>) {
    let owner_site = section.keyword("owner_site");
    let mut names: Vec<String> = Vec::new();
    let listed = section.short_list("sites", |name| {
        let wrong = || format!("expected names of {}, not \"{}\"", values::NAME, shown(name));
        if values::is_name(name) { Ok(name.to_owned()) } else { Err(wrong()) }
    });
    for At { value: name, line } in listed.unwrap_or_default() {
        if names.contains(&name) {
            section.fail(line, "sites", Kind::Duplicate, format!("site {} is listed twice", shown(&name)));
        }
        names.push(name);
    }
    if owner_site == OwnerSite::Entry {
        if names.is_empty() || names.len() > MAX_SITES {
            let message = format!(
                "owner_site = \"entry\" needs the names of all sites (1 to {MAX_SITES}): [\"..\", \"..\"]"
            );
            section.fail(section.line(), "sites", Kind::Range, message);
        }
        if scoring != ScoringKind::Rendezvous {
            let message =
                "\"entry\" needs scoring = \"rendezvous\": crc8 has too few rows for multiple sites";
            section.fail(section.line(), "owner_site", Kind::Conflict, message);
        }
    }
    (owner_site, names)
}

/// The number of keys that a member accepts on hand-offs: the current one and the previous one
/// (`phalanx_forwarder::Handoff`).
const HANDOFF_KEYS: usize = 2;

fn forwarder(
    section: &mut Section<'_, '_>,
    host: &HostChecks<'_>,
    environment: &dyn Environment,
    purpose: Purpose<'_>,
) -> ForwarderConfig {
    let kinds = [
        ("auto", None),
        ("rawsock", Some(ForwarderKind::Rawsock)),
        ("tc", Some(ForwarderKind::Tc)),
        ("xdp", Some(ForwarderKind::Xdp)),
    ];
    let written = section.take("kind", |value| match values::choice(value, &kinds)? {
        None => Ok(None),
        Some(ForwarderKind::Rawsock) if cfg!(feature = "rawsock") => Ok(Some(ForwarderKind::Rawsock)),
        Some(kind) if kind.is_in_kernel() && cfg!(feature = "xdp") => Ok(Some(kind)),
        _ => Err((
            Kind::Environment,
            format!(
                "this binary was built without the {} forwarder: rebuild it with the default Cargo features, or choose \
                 another kind",
                values::show(value)
            ),
        )),
    });
    let (kind, is_auto) = match (written.map(|at| at.value), purpose) {
        // The choice is made once, at the start.
        (Some(None), Purpose::Reload(running)) if running.forwarder.is_auto => (running.forwarder.kind, true),
        (Some(None), _) => (ForwarderKind::Rawsock, true),
        (named, _) => (named.flatten().unwrap_or_default(), false),
    };
    let mut interfaces: Vec<String> = Vec::new();
    match section.short_list("interfaces", |text| Ok(text.to_owned())) {
        None if section.skip("interfaces").is_some() => {}
        None => interfaces = default_interfaces(section, host, purpose),
        Some(list) if list.is_empty() => section.fail(
            section.line(),
            "interfaces",
            Kind::Range,
            "the list is empty: add at least one interface to receive packets on",
        ),
        Some(list) => {
            for At { value: name, line } in list {
                if interfaces.contains(&name) {
                    let message = format!("interface {} is listed twice: remove one", shown(&name));
                    section.fail(line, "interfaces", Kind::Duplicate, message);
                } else if !environment.interface_exists(&name) {
                    let lookalike = describe_stray(&name).or_else(|| {
                        values::as_items(&name).map(|items| format!("several names: write {items}"))
                    });
                    let lookalike =
                        lookalike.map(|lookalike| format!(" (it contains {lookalike})")).unwrap_or_default();
                    let message = format!(
                        "there is no interface {}{lookalike} on this host (in this network namespace): run `ip link` \
                         to list the interfaces",
                        shown(&name)
                    );
                    host.no_interface(section, line, message);
                } else {
                    host.interface(section, &name, line);
                }
                interfaces.push(name);
            }
        }
    }
    ForwarderConfig {
        kind,
        is_auto,
        interfaces,
        threads: section.integer("threads", 1..=64, 1) as u16,
        max_flows: section.integer("max_flows", 1024..=67_108_864, 1_000_000),
        max_half_open: section.integer("max_half_open", 1024..=16_777_216, 65_536),
        syn_flood_rate: section.integer("syn_flood_rate", 0..=100_000_000, 250_000),
        bypass_firewall: section
            .take("bypass_firewall", bypass_firewall)
            .map_or(BypassFirewall::Services(Vec::new()), |at| at.value),
        pin_dir: match path(section, "pin_dir") {
            None => PinDir::Usual,
            Some(text) if text.as_os_str().is_empty() => PinDir::Off,
            Some(directory) => PinDir::At(directory),
        },
        bpf_object: path(section, "bpf_object"),
    }
}

/// A name need not be that of a service in the file, because it may be an applied one.
fn bypass_firewall(value: &DeValue<'_>) -> Read<BypassFirewall> {
    match value {
        DeValue::Boolean(true) => Ok(BypassFirewall::All),
        DeValue::Boolean(false) => Ok(BypassFirewall::Services(Vec::new())),
        DeValue::Array(items) => items
            .iter()
            .map(|item| values::name(item.get_ref()))
            .collect::<Read<_>>()
            .map(BypassFirewall::Services),
        _ => Err(values::wrong("true, false or a list of service names".to_owned(), value)),
    }
}

/// Returns the interface that has the member's address.
fn default_interfaces(section: &Section<'_, '_>, host: &HostChecks<'_>, purpose: Purpose<'_>) -> Vec<String> {
    let problem = match (host.member_interface(), purpose) {
        (Some(name), _) if name != "lo" => {
            if let Some(message) = host.interface_obstacle(&name) {
                host.no_interface(section, section.line(), format!("the default does not work: {message}"));
            }
            return vec![name];
        }
        (_, Purpose::Reload(running)) => return running.forwarder.interfaces.clone(),
        // The member's address already has an error.
        _ if host.lacks_member() => return Vec::new(),
        (None, Purpose::Check) if host.may_be_other_host() => return Vec::new(),
        (Some(_), _) => "the member's address is on lo",
        (None, _) => "no interface has the member's address",
    };
    let message =
        format!("this field has no default, because {problem}: add it, for example interfaces = [\"eth0\"]");
    section.fail(section.line(), "interfaces", Kind::Missing, message);
    Vec::new()
}

/// Adds the other interfaces on which a node receives by default. A reload may add a pool, but not an interface.
fn add_node_interfaces(
    forwarder: &mut ForwarderConfig,
    kubernetes: &KubernetesConfig,
    environment: &dyn Environment,
    purpose: Purpose<'_>,
) {
    let uplinks = match (purpose, forwarder.kind) {
        (Purpose::Reload(running), _) => running.forwarder.interfaces.clone(),
        (_, ForwarderKind::Rawsock) => environment.network().map(Network::uplinks).unwrap_or_default(),
        // The BPF programs take only eight interfaces, and attaching XDP resets some NICs.
        (_, ForwarderKind::Tc | ForwarderKind::Xdp) => Vec::new(),
    };
    let of_pools = kubernetes.pools.iter().flat_map(|pool| &pool.interfaces);
    for name in uplinks.iter().chain(of_pools.filter(|name| environment.interface_exists(name))) {
        if !forwarder.interfaces.contains(name) {
            forwarder.interfaces.push(name.clone());
        }
    }
}

fn path(section: &mut Section<'_, '_>, field: &'static str) -> Option<PathBuf> {
    let At { value: path, line } = section.take(field, |value| values::string(value).map(PathBuf::from))?;
    section.warn_of_spaces(line, field, &path);
    Some(path)
}

fn log(section: &mut Section<'_, '_>) -> LogConfig {
    let format = section.keyword("format");
    let level = section.take("level", |value| {
        let text = values::string(value)?;
        Levels::parse(text).map_err(|near| {
            values::wrong_with_suggestion(
                EXPECTED.to_owned(),
                value,
                near.map(|near| format!("\"{near}\" if you meant that")),
            )
        })
    });
    if let Some(At { value: levels, line }) = &level {
        for warning in &levels.warnings {
            section.warn(*line, "level", warning.clone());
        }
    }
    LogConfig { format, level: level.map_or_else(|| "info".to_owned(), |at| at.value.filter) }
}
