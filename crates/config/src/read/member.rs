//! Reads the `[member]` section of the configuration file.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use phalanx_flow::MemberId;

use crate::error::ConfigErrorKind as Kind;
use crate::host::checks::{HostChecks, Origin};
use crate::host::member_identity::{self, Derived, Underived};
use crate::lookalike_characters::{describe_stray, shown};
use crate::model::arp_limit::MIN_ARP_RATE_LIMIT;
use crate::model::kubernetes::NodeRole;
use crate::read::purpose::Purpose;
use crate::syntax::toml_reader::{At, Section};
use crate::syntax::url;
use crate::syntax::values::{self, INVALID_ADDRESS};
use crate::{DEFAULT_WEIGHT, Environment, MAX_SEEDS, MAX_WEIGHT, MemberConfig, Seed, id_of};

/// Details of `[member]` that later sections are checked against.
pub(crate) struct MemberContext<'a> {
    pub(crate) host: HostChecks<'a>,
    /// The line of `member.site`, or of the section header if the field is absent.
    pub(crate) site_line: usize,
}

pub(crate) fn member<'a>(
    section: &mut Section<'_, '_>,
    file: &Path,
    (gossip_port, node): (u16, &NodeRole),
    environment: &'a dyn Environment,
    purpose: Purpose<'_>,
) -> (MemberConfig, MemberContext<'a>) {
    let weight = section.integer("weight", 0..=MAX_WEIGHT, DEFAULT_WEIGHT);
    let (defaults, line) = (node.defaults(), section.line());
    let site =
        section.take("site", values::site).or_else(|| Some(At { value: defaults?.site.clone(), line }));
    let cache = section.keyword("cache");
    let seeds = section.short_list("seeds", |text| seed(text, gossip_port)).unwrap_or_else(|| {
        let seed = |address: &IpAddr| Seed { id: None, address: SocketAddr::new(*address, gossip_port) };
        defaults
            .iter()
            .flat_map(|node| &node.seeds)
            .map(|address| At { value: seed(address), line })
            .collect()
    });
    if seeds.len() > MAX_SEEDS {
        let message = format!("too many seeds ({}): list at most {MAX_SEEDS}", seeds.len());
        section.fail(section.line(), "seeds", Kind::Range, message);
    }
    let remote_seeds = section.short_list("remote_seeds", |text| seed(text, gossip_port)).unwrap_or_default();
    if !remote_seeds.is_empty() && seeds.len() + remote_seeds.len() > MAX_SEEDS {
        let message = format!("too many seeds: list at most {MAX_SEEDS} in seeds and remote_seeds together");
        section.fail(section.line(), "remote_seeds", Kind::Range, message);
    }
    let route_table = section.take("route_table", |value| {
        let table = values::integer(value, 1..=u32::MAX)?;
        if RESERVED_TABLES.contains(&table) {
            return Err((
                Kind::Value,
                format!("table {table} is reserved by the kernel: use another, such as 100"),
            ));
        }
        Ok(table)
    });
    let answer_arp = section.boolean("answer_arp", false);
    let arp_rate_limit = arp_rate_limit(section);
    let advertise = section.boolean("advertise", true);
    let state_dir = state_dir(section, file, environment);

    let seed_list: Vec<Seed> = seeds.iter().map(|at| at.value).collect();
    let written_id = section.take("id", values::member_id).map(|at| at.value);
    let (address, origin) = match (section.skip("address"), node) {
        (Some(_), _) => (section.take("address", values::unicast), Origin::Named),
        (None, NodeRole::Known(node)) => (Some(At { value: node.address, line }), Origin::Named),
        (None, NodeRole::Awaited) => (None, Origin::Assumed),
        (None, NodeRole::Unused) => derive_address(section, &seed_list, written_id, environment, purpose),
    };
    let socket = address.as_ref().map(|at| SocketAddr::new(at.value, gossip_port));
    let own_id = written_id.or_else(|| Some(member_identity::id(&seed_list, socket?)));

    let mut ids: HashMap<MemberId, IpAddr> = HashMap::new();
    if let (Some(id), Some(address)) = (own_id, &address) {
        ids.insert(id, address.value);
    }
    let all_seeds = seeds
        .iter()
        .map(|seed| ("seeds", seed))
        .chain(remote_seeds.iter().map(|seed| ("remote_seeds", seed)));
    for (field, At { value: seed, line }) in all_seeds {
        if let Some(address) = &address
            && seed.address.is_ipv4() != address.value.is_ipv4()
        {
            let message = format!(
                "seed {} and member.address {} are in different address families: use IPv4 for both or IPv6 for both",
                seed.address.ip(),
                address.value
            );
            section.fail(*line, field, Kind::Conflict, message);
        }
        if let Some(id) = seed.id {
            let first = *ids.entry(id).or_insert(seed.address.ip());
            if first != seed.address.ip() {
                let message = format!(
                    "ID {id} is used for both {first} and {}: member IDs must be unique, so change one",
                    seed.address.ip()
                );
                section.fail(*line, field, Kind::Duplicate, message);
            }
            if let Some(own) = own_id.filter(|own| *own != id && Some(seed.address) == socket) {
                let message = format!(
                    "{id}@{} has this member's address, but member.id is {own}: if the file was copied from another \
                     member, set member.id to {id}, because each member needs a unique ID",
                    seed.address.ip()
                );
                section.warn(*line, field, message);
            }
        }
    }
    if let Some(address) = &address {
        loopback(section, address, &seeds);
        if matches!(address.value, IpAddr::V6(v6) if v6.is_unicast_link_local()) {
            let message = "a link-local address is ambiguous without its interface: use a routable address";
            section.fail(address.line, "address", Kind::Conflict, message);
        }
    }
    let others =
        seeds.iter().chain(&remote_seeds).take(MAX_SEEDS).map(|seed| seed.value.address.ip()).collect();
    let host = HostChecks::new(section, address.as_ref(), origin, others, environment);
    for At { value: seed, line } in &seeds {
        host.warn_if_reserved(section, "seeds", seed.address.ip(), *line);
    }
    let context = MemberContext { host, site_line: site.as_ref().map_or(section.line(), |site| site.line) };
    let member = MemberConfig {
        id: own_id.unwrap_or(MemberId(0)),
        name: name(section, environment),
        address: address.map_or(INVALID_ADDRESS, |at| at.value),
        has_routed_address: origin == Origin::Route,
        weight,
        site: site.map(|at| at.value).unwrap_or_default(),
        cache,
        seeds: seed_list,
        remote_seeds: remote_seeds.iter().map(|at| at.value).collect(),
        route_table: route_table.map(|at| at.value),
        answer_arp,
        arp_rate_limit,
        advertise,
        state_dir,
    };
    (member, context)
}

fn arp_rate_limit(section: &mut Section<'_, '_>) -> Option<u32> {
    let limit = section.take("arp_rate_limit", |value| match values::integer(value, 0..=100_000)? {
        1..MIN_ARP_RATE_LIMIT => Err((
            Kind::Range,
            format!(
                "a member needs {MIN_ARP_RATE_LIMIT} ARP packets per second: use that or more, or 0 for no limit"
            ),
        )),
        limit => Ok(limit),
    });
    limit.map(|at| at.value)
}

/// Reads `member.name`. A host name that is no valid name leaves the member without one.
fn name(section: &mut Section<'_, '_>, environment: &dyn Environment) -> String {
    let default =
        || environment.node_name().or_else(|| environment.host_name()).filter(|name| values::is_label(name));
    section.take("name", values::label).map(|at| at.value).or_else(default).unwrap_or_default()
}

/// Finds the address of a member whose file has none.
fn derive_address(
    section: &mut Section<'_, '_>,
    seeds: &[Seed],
    id: Option<MemberId>,
    environment: &dyn Environment,
    purpose: Purpose<'_>,
) -> (Option<At<IpAddr>>, Origin) {
    let seeds_line = section.skip("seeds");
    let line = seeds_line.unwrap_or(section.line());
    let (address, origin) = match (member_identity::address(seeds, id, environment.network()), purpose) {
        (Ok(Derived::Seed(address)), _) => (Some(address), Origin::Named),
        (Ok(Derived::Route(address)), _) => (Some(address), Origin::Route),
        // A missing section and invalid seeds have their own errors.
        (Err(Underived::NoSeeds), _) if section.is_missing() || section.is_malformed("seeds") => {
            (None, Origin::Assumed)
        }
        (Err(why @ Underived::NoSeeds), _) => {
            section.fail(line, "address", Kind::Missing, why.to_string());
            (None, Origin::Assumed)
        }
        (Err(why), Purpose::Reload(running)) => {
            section.warn(line, "address", format!("the member could not restart now, because {why}"));
            (Some(running.member.address), Origin::Assumed)
        }
        (Err(Underived::NoRoute), Purpose::Check) => {
            let seed = seeds.iter().find(|seed| seed.id == id).unwrap_or(&seeds[0]).address.ip();
            let message = format!(
                "this host has no route to a seed, so it cannot be a member now and the file is checked for {seed}: \
                 also run the check on a member"
            );
            section.warn(line, "address", message);
            (Some(seed), Origin::Assumed)
        }
        (Err(why), _) => {
            section.fail(line, "address", Kind::Environment, why.to_string());
            (None, Origin::Assumed)
        }
    };
    (address.map(|value| At { value, line }), origin)
}

/// Reads `member.state_dir`. An unusable directory is only a warning, because a member can run without one.
fn state_dir(section: &mut Section<'_, '_>, file: &Path, environment: &dyn Environment) -> Option<PathBuf> {
    let Some(At { value: written, line }) = section.take("state_dir", values::string) else {
        return environment.state_directory();
    };
    if written.is_empty() {
        return None;
    }
    section.warn_of_spaces(line, "state_dir", Path::new(written));
    let path = crate::syntax::file::beside(file, Path::new(written));
    if let Err(error) = environment.check_directory(&path) {
        let message = format!(
            "cannot write to {} ({error}), so applied services and overrides are not stored: create the directory \
             or correct the path",
            shown(&path.to_string_lossy())
        );
        section.warn(line, "state_dir", message);
    }
    Some(path)
}

/// The kernel's `default` and `local` routing tables (`/etc/iproute2/rt_tables`).
const RESERVED_TABLES: [u32; 2] = [253, 255];

/// Rejects or warns about a loopback `member.address`, which other hosts cannot reach.
fn loopback(section: &Section<'_, '_>, address: &At<IpAddr>, seeds: &[At<Seed>]) {
    if !address.value.is_loopback() {
        return;
    }
    let reach = "use an address that the other members and the backends can reach";
    match seeds.iter().find(|seed| !seed.value.address.ip().is_loopback()) {
        Some(seed) => {
            let message = format!(
                "{} is a loopback address, so the member at {} cannot reach it: {reach}",
                address.value,
                seed.value.address.ip()
            );
            section.fail(address.line, "address", Kind::Conflict, message);
        }
        None => {
            let message =
                format!("{} is a loopback address, suitable only for testing: {reach}", address.value);
            section.warn(address.line, "address", message);
        }
    }
}

/// Parses `[id@]address[:port]`.
fn seed(text: &str, default_port: u16) -> Result<Seed, String> {
    let expected = || {
        let lookalike = describe_stray(text).map(|lookalike| format!("; it contains {lookalike}"));
        let in_url = values::parse_socket(url::split(text).0).filter(|_| text.contains("://"));
        let instead = in_url.map(|socket| format!("\"{socket}\"")).or_else(|| values::suggest_address(text));
        let lookalike = lookalike.or_else(|| Some(format!("; write {}", instead?)));
        let lookalike = lookalike.unwrap_or_default();
        format!(
            "expected a seed as \"address\", \"address:port\" or \"id@address\", not \"{}\"{lookalike}",
            shown(text)
        )
    };
    let (id, rest) = match text.split_once('@') {
        Some((id, rest)) => {
            let id = match id.parse::<Ipv4Addr>() {
                Ok(address) => id_of(address),
                Err(_) => MemberId(id.parse().map_err(|_| expected())?),
            };
            (Some(values::usable_id(id)?), rest)
        }
        None => (None, text),
    };
    let address = match (values::parse_socket(rest), values::parse_ip(rest)) {
        (_, Some(address)) => SocketAddr::new(address, default_port),
        (Some(socket), _) if socket.port() != 0 => socket,
        _ => return Err(expected()),
    };
    if !values::is_unicast(address.ip()) {
        return Err(format!(
            "seed {} is not a unicast address: use the address of a single host",
            address.ip()
        ));
    }
    Ok(Seed { id, address })
}
