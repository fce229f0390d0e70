//! Digests of the settings that must be equal on all members.

use std::fmt::Write as _;
use std::hash::Hasher;

use phalanx_flow::FlowSeed;
use phalanx_membership::{Digest, SharedSettings};
use siphasher::sip::SipHasher24;

use crate::{AllDown, BackupSite, Config, OwnerSite, Previous, ServiceSpec, method_name};

/// The digests of a configuration, which members exchange by gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterDigests {
    /// Fields that must be equal on all members. A joining member that differs is refused, and the error names the
    /// field.
    pub must_match: Vec<FieldDigest>,
    /// The digest of all services and their backend lists. A mismatch is only a warning.
    pub backends: u64,
}

/// The digest of one configuration field that must be equal on all members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldDigest {
    /// The field's name in the configuration file.
    pub name: &'static str,
    /// A digest that is the same on every platform and in every version.
    pub digest: u64,
}

impl ClusterDigests {
    pub(crate) fn of(config: &Config) -> Self {
        Self { must_match: must_match(config), backends: backends_digest(&config.services) }
    }

    /// Returns the digests that the gossip protocol compares. It checks the cluster name and the profile by other
    /// means: the name is mixed into the keys, and the profile is part of the timing digest.
    pub fn shared(&self) -> SharedSettings {
        shared(&self.must_match)
    }
}

/// Returns [`ClusterDigests::must_match`].
pub(crate) fn must_match(config: &Config) -> Vec<FieldDigest> {
    let cluster = &config.cluster;
    let rows = cluster.scoring.rows().to_string();
    let seed = seed_text(&cluster.hash_seed);
    let sites = format!("entry {}", cluster.sites.join(" "));
    // This keeps the members of other sites out of a site's gossip pool.
    let own_site = format!("local {}", config.member.site);
    let site = match (cluster.owner_site, cluster.backup_site) {
        (OwnerSite::Local, _) => own_site.as_str(),
        (OwnerSite::Entry, _) => sites.as_str(),
        (OwnerSite::Any, BackupSite::Any) => "any",
        (OwnerSite::Any, BackupSite::Other) => "other",
    };
    let backups = cluster.backups.to_string();
    let handoff = cluster.handoff_port.to_string();
    [
        ("cluster.name", cluster.name.as_str()),
        ("cluster.hash_seed", seed.as_str()),
        ("cluster.scoring", cluster.scoring.as_str()),
        ("rows", rows.as_str()),
        ("cluster.backup_site", site),
        ("cluster.backups", backups.as_str()),
        ("cluster.profile", cluster.profile.as_str()),
        ("cluster.handoff_port", handoff.as_str()),
    ]
    .into_iter()
    .map(|(name, value)| FieldDigest { name, digest: digest(name, value) })
    .collect()
}

/// Returns the digest of `cluster.hash_seed` in [`must_match`].
pub(crate) fn seed_digest(seed: &FlowSeed) -> u64 {
    digest("cluster.hash_seed", &seed_text(seed))
}

fn seed_text(seed: &FlowSeed) -> String {
    format!("{:016x}{:016x}", seed.0[0], seed.0[1])
}

/// Returns [`ClusterDigests::shared`] without the digest of the backends, which takes by far the longest.
pub(crate) fn shared(must_match: &[FieldDigest]) -> SharedSettings {
    let field = |name| {
        let found = must_match.iter().find(|field| field.name == name);
        found.map_or(Digest::default(), |field| Digest(field.digest))
    };
    SharedSettings {
        hash_seed: field("cluster.hash_seed"),
        scoring: field("cluster.scoring"),
        rows: field("rows"),
        backup_site: field("cluster.backup_site"),
        backups: field("cluster.backups"),
        handoff_port: field("cluster.handoff_port"),
    }
}

/// Returns [`ClusterDigests::backends`] for these services.
pub fn backends_digest(services: &[ServiceSpec]) -> u64 {
    // This hashes the sorted lines of all backends. Each begins with its service's text, so services are sorted first.
    let mut services: Vec<(String, &ServiceSpec)> = services.iter().map(|of| (service(of), of)).collect();
    services.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    let mut hasher = hasher_of("backends");
    let mut separator = "";
    let mut endings: Vec<String> = Vec::new();
    for (service, of) in services {
        // The strings keep their memory from one service to the next.
        endings.resize_with(of.backends.len().max(1), String::new);
        endings.iter_mut().for_each(String::clear);
        for (ending, backend) in endings.iter_mut().zip(&of.backends) {
            let port = u16::from_be_bytes(of.backend_id(backend).port);
            let weight = backend.effective_weight();
            let spare = if backend.spare { " spare" } else { "" };
            let _ =
                write!(ending, " {} {} {port:04x} {weight}{spare}", backend.address, method_name(of.method));
        }
        endings.sort_unstable();
        for ending in &endings {
            for part in [std::mem::replace(&mut separator, "\n"), &service, ending] {
                hasher.write(part.as_bytes());
            }
        }
    }
    hasher.finish()
}

/// Describes a service without its backends. Peers of the previous release compare its digest, so the text must not change
/// for their settings. A new setting needs a part only if members must agree on it.
fn service(service: &ServiceSpec) -> String {
    let sources = lines(service.allowed_sources.iter().map(ToString::to_string));
    let denied = lines(service.denied_sources.iter().map(ToString::to_string));
    let direct = lines(service.direct_clients.iter().map(ToString::to_string));
    let spares: Vec<String> = service.ordered_spares().map(|spare| spare.key().to_string()).collect();
    let parts = [
        Some(format!("{} {}", service.protocol.as_str(), service.socket_text())),
        service.method.translates().then(|| method_name(service.method).to_owned()),
        service.gateway.map(|gateway| format!("gateway {gateway}")),
        service.affinity.map(|prefix| format!("affinity {prefix}")),
        // The list may be long, and this text is repeated for each backend.
        (!sources.is_empty()).then(|| format!("sources {:016x}", digest("sources", &sources))),
        service.backends.iter().any(|backend| backend.spare).then(|| "spares".to_owned()),
        service.previous.map(|Previous { address, method }| {
            format!("previous {address} {} {}", method_name(method), service.gue_port)
        }),
        (!direct.is_empty()).then(|| format!("direct {:016x}", digest("direct", &direct))),
        (service.all_down == AllDown::Refuse).then(|| "refuse".to_owned()),
        service.has_manual_recovery().then(|| "manual".to_owned()),
        service.stays_on_substitute().then(|| "stay".to_owned()),
        service.eject_for.map(|_| "eject".to_owned()),
        service.resets_on_move().then(|| "reset on move".to_owned()),
        // Priorities may differ between the files.
        service.on_members.as_ref().map(|own| {
            let active = own.active.as_str();
            format!(
                "members {active} {} {}",
                method_name(service.method),
                own.group.as_deref().unwrap_or_default()
            )
        }),
        (!denied.is_empty()).then(|| format!("denied {:016x}", digest("denied", &denied))),
        service.is_stateless.then(|| "stateless".to_owned()),
        service.source.map(|prefix| format!("source {prefix}")),
        (!spares.is_empty()).then(|| format!("first spare {:016x}", digest("spares", &spares.join(" ")))),
        // One member without it would give both primaries connections.
        service.single_primary.then(|| "single primary".to_owned()),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// Sorts and joins lines, so that their order in the file does not affect the digest.
fn lines(lines: impl Iterator<Item = String>) -> String {
    let mut lines: Vec<String> = lines.collect();
    lines.sort_unstable();
    lines.join("\n")
}

fn digest(name: &str, value: &str) -> u64 {
    let mut hasher = hasher_of(name);
    hasher.write(value.as_bytes());
    hasher.finish()
}

fn hasher_of(name: &str) -> SipHasher24 {
    let mut hasher = SipHasher24::new_with_keys(0, 0);
    hasher.write(name.as_bytes());
    hasher.write_u8(0);
    hasher
}
