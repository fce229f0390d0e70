//! The configuration: one TOML file, which all members can share.
//!
//! [`Config::load`] reads the file and reports all errors at once, each with its line number, so later code needs no
//! further validation. The doc comments of the sections' fields are written for operators: `cargo xtask reference` checks
//! them against the reader, and writes `docs/reference/configuration.md` from them.
//!
//! `docs/claims.md` introduces the patent application that some fields refer to.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use phalanx_flow::MemberId;

use crate::model::settings_digest;
use crate::read::from_toml;
use crate::read::purpose::Purpose;
use crate::syntax::{file, toml_reader};

mod error;
mod escaping;
mod host;
mod model;
mod read;
mod syntax;
// The unit tests compile the testkit's fixtures themselves. The testkit crate links another copy of this crate, whose
// types would not match.
#[cfg(test)]
extern crate self as phalanx_config;
#[cfg(test)]
#[path = "../../../testkit/src/config.rs"]
#[allow(unreachable_pub, reason = "the file is public in the testkit")]
mod fixtures;
pub mod init;
pub mod keys;
pub mod log_levels;
mod lookalike_characters;
#[cfg(test)]
mod tests;

pub use error::{ConfigError, ConfigErrorKind, ConfigWarning};
pub use escaping::{printable_json, printable_lines, printable_toml};
pub use host::accounts::Account;
pub use host::environment::{Environment, Network, RouteInfo, System};
pub use host::request_file::RequestFile;
pub use host::source_address;
pub use keys::ClusterKey;
pub use lookalike_characters::{counted, describe_non_ascii, lookalike, printable, shown};
pub use model::address_role::AddressRole;
pub use model::arp_limit::{arp_limit, count_ipv4_addresses, unlimited_arp_note};
pub use model::backend_settings::{BackendDefinition, BackendSpec};
pub use model::backend_sites::BackendSites;
pub use model::balance::{Balance, Spares};
pub use model::bgp::{
    BgpConfig, BgpPeer, BgpRole, Community, Password, PeerAddress, PeerAsn, RouteAttributes,
};
pub use model::check_load::CheckKey;
pub use model::check_settings::{HealthDefinition, HealthSpec};
pub use model::claims::Claims;
pub use model::common_name::{name_at_site, services_named};
pub use model::definition::{
    Affinity, CheckProtocol, ForwardingMethod, ReplyLength, ServiceDefinitions, ServicePorts, StatusList,
    StatusRange,
};
pub use model::dns_query::{DnsQuery, RecordType};
pub use model::effective_services::EffectiveServices;
pub use model::exchange::{BytePattern, Exchange, ExpectedReply, Payload, SecretBytes};
pub use model::expected_response::{ExpectedResponse, Statuses};
pub use model::forwarder_limits::check_limits;
pub use model::hook::HookConfig;
pub use model::http_method::HttpMethod;
pub use model::kubernetes::{
    AddressPool, AddressRange, KubernetesConfig, NodeDefaults, NodeRole, PoolAdvertising,
};
pub use model::notation::duration_text;
pub use model::old_members::unsupported_setting;
pub use model::on_members::{Active, BackendSource, OnMembers, OnMove, Priority};
pub use model::one_writer::{CheckOrigins, ServiceOrigins};
pub use model::placement::{LabelRequirement, Labels, Placement, Placements, Restriction};
pub use model::restart_required::is_reloadable;
pub use model::role_check::PATRONI_PORT;
pub use model::row_rules::conflict_with_rows;
pub use model::run_as::RunAs;
pub use model::secrets::{
    NOT_SHOWN, REQUEST_FIELDS, has_credentials, may_be_secret, shown_program, without_repeated,
};
pub use model::server_name::server_name;
pub use model::service_settings::{ServiceDefinition, ServiceSpec};
pub use model::service_spec::{
    AllDown, CheckTarget, DatabaseRole, HealthKind, OnFailure, OnRecovery, Previous, Protocol, method_name,
};
pub use model::settings::{
    AdminConfig, AdminTls, BackupSite, BypassFirewall, CacheMode, ClusterConfig, ForwarderConfig, LogConfig,
    LogFormat, MemberConfig, OwnerSite, PinDir, Profile, Replicate, ScoringKind, Seed,
};
pub use model::settings_digest::{ClusterDigests, FieldDigest, backends_digest};
pub use model::shared_hosts::SharedHosts;
pub use model::site_rules::SiteRules;
pub use model::tracker::TrackerConfig;
pub use phalanx_forwarder::ForwarderKind;
pub use read::client_settings::parse_source;
pub use read::from_toml::{field_names, has_only_services, names_forwarder};
pub use read::validator::{Validated, Validator};
pub use syntax::file::{read as read_text, read_from as read_text_from};
pub use syntax::format::DocumentFormat;
pub use syntax::host_names::{HostName, ResolvedDocument, resolve_host_names};
pub use syntax::values::{nearest, parse_socket};

/// Default UDP port for gossip.
pub const GOSSIP_PORT: u16 = 7946;
/// Default UDP port of the QUIC connections between members.
pub const TRANSFER_PORT: u16 = 7947;
/// Default UDP port for hand-offs: the Geneve port (RFC 8926 §3.3).
pub const HANDOFF_PORT: u16 = 6081;
/// Default UDP port of a GUE decapsulator, as assigned by IANA.
pub const GUE_PORT: u16 = 6080;
/// Default TCP port of a BGP peer.
pub const BGP_PORT: u16 = 179;
/// Default port of the admin API.
pub const ADMIN_PORT: u16 = 7980;
/// Default Unix socket of the admin API, in the directory that phalanx.service creates.
pub const ADMIN_SOCKET: &str = "/run/phalanx/admin.sock";
/// Default path of the configuration file.
pub const CONFIG_FILE: &str = "/etc/phalanx/phalanx.toml";
/// Default weight of a member or backend. It allows reductions in steps of 1 %.
pub const DEFAULT_WEIGHT: u32 = 100;
/// Maximum weight of a member or backend: 16 bits, so that a score multiplied by a weight cannot overflow.
pub const MAX_WEIGHT: u32 = 65_535;

/// The longest `affinity_timeout`, which is also the limit of Kubernetes.
pub const MAX_AFFINITY_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(24 * 3_600);

/// Maximum number of seeds. A few are enough to join a cluster.
pub const MAX_SEEDS: usize = 256;

/// Maximum number of services in a document: sixteen times XDP's limit. Their slot tables alone would take gigabytes.
pub const MAX_SERVICES: usize = 32_768;

/// A complete, validated configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The path of the configuration file.
    pub file: PathBuf,
    /// Settings of this member.
    pub member: MemberConfig,
    /// Cluster-wide settings.
    pub cluster: ClusterConfig,
    /// Settings of the packet forwarder.
    pub forwarder: ForwarderConfig,
    /// Settings of the admin API.
    pub admin: AdminConfig,
    /// Settings of the daemon's log.
    pub log: LogConfig,
    /// Settings of the BGP speaker, if the file has the section.
    pub bgp: Option<BgpConfig>,
    /// Settings of the Kubernetes controller, if the file has the section.
    pub kubernetes: Option<KubernetesConfig>,
    /// What the member's Kubernetes Node contributes to `member`.
    pub node: NodeRole,
    /// The services, in the order of the configuration file.
    pub services: Vec<ServiceSpec>,
    /// The hooks, in the order of the configuration file.
    pub hooks: Vec<HookConfig>,
    /// The trackers, in the order of the configuration file.
    pub trackers: Vec<TrackerConfig>,
    /// Settings that are valid but risky, or that cannot work in the host's current state, ordered by line.
    pub warnings: Vec<ConfigWarning>,
}

impl Config {
    /// Reads and validates `path`, including the interfaces and the key file that it names on this host. Returns all
    /// errors at once.
    pub fn load(path: &Path) -> Result<Self, Vec<ConfigError>> {
        Self::load_for(path, Purpose::Start)
    }

    /// Like [`Self::load`] for the file's `text`, but also accepts it on a host that cannot be a member, with a warning.
    pub fn check(path: &Path, text: &str) -> Result<Self, Vec<ConfigError>> {
        from_toml::build(path, text, &System::default(), Purpose::Check)
    }

    /// Reads the file of this running configuration again. A derived address or interface that the host has lost keeps
    /// its value.
    pub fn reload(&self) -> Result<Self, Vec<ConfigError>> {
        Self::load_for(&self.file, Purpose::Reload(self))
    }

    /// Like [`Self::reload`], with `text` in place of the file's contents.
    pub fn reload_from(&self, text: &str) -> Result<Self, Vec<ConfigError>> {
        from_toml::build(&self.file, text, &System::default(), Purpose::Reload(self))
    }

    /// Returns the Node whose settings this configuration still lacks. [`Self::on_node`] adds them.
    pub fn awaited_node(&self) -> Option<&str> {
        self.node_name().filter(|_| self.node == NodeRole::Awaited)
    }

    /// Reads the file again, with the settings of the member's Node.
    pub fn on_node(&self, defaults: &NodeDefaults) -> Result<Self, Vec<ConfigError>> {
        Self::load_for(&self.file, Purpose::OnNode(defaults))
    }

    /// Like [`Self::on_node`], with `text` in place of the file's contents.
    pub fn on_node_from(&self, text: &str, defaults: &NodeDefaults) -> Result<Self, Vec<ConfigError>> {
        from_toml::build(&self.file, text, &System::default(), Purpose::OnNode(defaults))
    }

    /// Returns the settings that the member's Node has supplied.
    pub const fn node_defaults(&self) -> Option<&NodeDefaults> {
        self.node.defaults()
    }

    fn load_for(path: &Path, purpose: Purpose<'_>) -> Result<Self, Vec<ConfigError>> {
        let text = file::read(path).map_err(|error| vec![error])?;
        from_toml::build(path, &text, &System::default(), purpose)
    }

    /// Validates `text`, which was read from `path`, against the host that `environment` describes.
    pub fn parse(path: &Path, text: &str, environment: &dyn Environment) -> Result<Self, Vec<ConfigError>> {
        from_toml::build(path, text, environment, Purpose::Start)
    }

    /// Logs the warnings that were found while loading the file.
    pub fn log_warnings(&self) {
        for warning in first(self.warnings.iter().map(ToString::to_string)) {
            tracing::warn!(detail = %warning, "configuration warning");
        }
    }

    /// The address and port on which the member gossips.
    pub fn gossip_address(&self) -> SocketAddr {
        SocketAddr::new(self.member.address, self.cluster.gossip_port)
    }

    /// The address and port on which the member accepts QUIC connections from peers.
    pub fn transfer_address(&self) -> SocketAddr {
        SocketAddr::new(self.member.address, self.cluster.transfer_port)
    }

    /// Returns digests of the settings that must or should be equal on all members.
    pub fn cluster_digests(&self) -> ClusterDigests {
        ClusterDigests::of(self)
    }

    /// Returns the digests that gossip compares: see [`ClusterDigests::shared`].
    pub fn shared_settings(&self) -> phalanx_membership::SharedSettings {
        settings_digest::shared(&settings_digest::must_match(self))
    }
}

/// The most warnings that are reported at once. More usually have one repeated cause.
const MAX_WARNINGS: usize = 20;

/// Keeps the first warnings, and replaces the rest with a line that counts them.
pub fn first<T: From<String>>(lines: impl Iterator<Item = T>) -> Vec<T> {
    let mut lines: Vec<T> = lines.collect();
    if lines.len() > MAX_WARNINGS {
        let (at_least, more) = (toml_reader::at_least(lines.len()), lines.len() - MAX_WARNINGS);
        lines.truncate(MAX_WARNINGS);
        lines.push(format!("{at_least}{more} more warnings not shown").into());
    }
    lines
}

/// Converts an IPv4 address to the member ID that it stands for.
pub(crate) const fn id_of(address: Ipv4Addr) -> MemberId {
    MemberId(address.to_bits())
}
