//! The configuration: one TOML file per member.
//!
//! [`Config::load`] reads the file and reports all errors at once, each with its line number, so later code needs no
//! further validation. The fields are documented here for developers and in `docs/operating/configuration.md` for
//! operators. A test checks that the manual covers every field.
//!
//! `docs/claims.md` introduces the patent application that some fields refer to.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use phalanx_flow::{BackendId, FlowSeed, MemberId, Method};

mod build;
mod characters;
mod digest;
mod environment;
mod error;
mod file;
mod host_checks;
mod reader;
mod service;
mod show;
mod suggestions;
mod syntax;
#[cfg(test)]
pub(crate) mod tests;
mod values;

pub use digest::{ClusterDigests, FieldDigest};
pub use environment::{Environment, Network, RouteInfo, System};
pub use error::{ConfigError, ConfigErrorKind, ConfigWarning};
pub use phalanx_forwarder::ForwarderKind;

pub(crate) use characters::{printable, shown};
pub(crate) use values::{nearest, parse_socket};

pub use crate::keys::ClusterKey;

/// Default UDP port for gossip.
pub const GOSSIP_PORT: u16 = 7946;
/// Default UDP port of the QUIC connections between members.
pub const TRANSFER_PORT: u16 = 7947;
/// Default UDP port for hand-offs: the Geneve port (RFC 8926 §3.3).
pub const HANDOFF_PORT: u16 = 6081;
/// Default UDP port of a GUE decapsulator, as assigned by IANA.
pub const GUE_PORT: u16 = 6080;
/// Default port of the admin API.
pub const ADMIN_PORT: u16 = 7980;
/// Default Unix socket of the admin API, in the directory that phalanx.service creates.
pub const ADMIN_SOCKET: &str = "/run/phalanx/admin.sock";
/// Default weight of a member or backend. It allows reductions in steps of 1 %.
pub const DEFAULT_WEIGHT: u32 = 100;
/// Maximum weight of a member or backend: 16 bits, so that a score multiplied by a weight cannot overflow.
pub const MAX_WEIGHT: u32 = 65_535;

/// Maximum number of seeds. A few are enough to join a cluster.
pub const MAX_SEEDS: usize = 256;

/// A complete, validated configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The path of the configuration file.
    pub file: PathBuf,
    /// Settings of this member.
    pub member: MemberConfig,
    /// Cluster-wide settings.
    pub cluster: ClusterConfig,
    /// The packet path.
    pub forwarder: ForwarderConfig,
    /// The admin API.
    pub admin: AdminConfig,
    /// Logging.
    pub log: LogConfig,
    /// The services, in the order of the file; at least one.
    pub services: Vec<ServiceConfig>,
    /// Settings that are valid but risky, or that cannot work in the host's current state, ordered by line.
    pub warnings: Vec<ConfigWarning>,
}

/// `[member]`: this member.
#[derive(Clone, Debug, PartialEq)]
pub struct MemberConfig {
    /// The member's id: 1 to 4294967294, or an IPv4 address in quotes, which stands for its number (claims 5 and 6). Required.
    /// Unique in the cluster.
    pub id: MemberId,
    /// The address for gossip, hand-offs and QUIC, and the outer source address of tunnels. Required.
    pub address: IpAddr,
    /// The member's share of the flows, relative to the other members: 0 to 65535, default 100. A member with weight 0
    /// is a director: it dispatches packets but never owns a flow.
    pub weight: u32,
    /// The member's site, default empty. Used only with `cluster.backup_site = "other"` or
    /// `cluster.owner_site = "entry"`.
    pub site: String,
    /// The caching policy for other members' flows, default learned. `all` avoids more hand-offs, but costs memory and
    /// replication traffic.
    pub cache: CacheMode,
    /// Members to contact when joining: at most 256, default none. Without seeds the member stays alone until another
    /// one contacts it. The list may include the member's own address.
    pub seeds: Vec<Seed>,
    /// The routing table into which the member writes VIP routes for a routing daemon to advertise: 1 to 4294967295
    /// except 253 and 255. By default it writes no routes.
    pub route_table: Option<u32>,
    /// If true, the member answers ARP requests and neighbour solicitations for a VIP on its segments, provided that it
    /// ranks first among the members that have this setting. Default false.
    pub answer_arp: bool,
    /// Has no effect, because peers now tell a member when its boot number is too low. Accepted for compatibility with
    /// version 0.1.
    pub state_dir: Option<PathBuf>,
}

/// One of `member.seeds`: `"address"`, `"address:port"`, or either with `id@` in front.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seed {
    /// The ID that the member at this address should have. It is checked for duplicates.
    pub id: Option<MemberId>,
    /// The seed's gossip address and port.
    pub address: SocketAddr,
}

/// `member.cache`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CacheMode {
    /// Cache the flows that this member hands off, so that it can forward their later packets itself.
    #[default]
    Learned,
    /// Use no cache, as in Figure 5 of the patent application.
    Off,
    /// Receive the record of every flow in the cluster. This is the patent application's broadcast.
    All,
}

/// `[cluster]`: cluster-wide settings. Fields marked *equal* must be the same on every member. A joining member that
/// differs is refused, and the error names the field.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterConfig {
    /// The cluster's name: 1 to 64 letters, digits, `-`, `_` and `.`; *equal*. Required.
    pub name: String,
    /// The key file, relative to the configuration file. Required. See `phalanx keygen`.
    pub key_file: PathBuf,
    /// The keys in the key file, in order. The first one encrypts, and all are accepted for decryption.
    pub keys: Vec<ClusterKey>,
    /// Seed of the flow hash: 32 hexadecimal digits; *equal*. Required. Changing it moves every flow.
    pub hash_seed: FlowSeed,
    /// The function that ranks members and backends, default rendezvous; *equal*.
    pub scoring: ScoringKind,
    /// Gossip timing, default lan; *equal*, because a member's lease must expire before its peers declare it dead.
    pub profile: Profile,
    /// UDP port for gossip: 1 to 65535, default 7946.
    pub gossip_port: u16,
    /// UDP port of QUIC between members, 1 to 65535, default 7947.
    pub transfer_port: u16,
    /// UDP port of handed-off packets, 1 to 65535, default 6081; *equal*.
    pub handoff_port: u16,
    /// If true, hand-offs that exceed the path MTU are fragmented between members. If false, the client receives an
    /// ICMP error with a smaller MTU. By default they are fragmented once every member runs version 0.2 or later,
    /// because XDP members of 0.1 lose the fragments.
    pub handoff_fragment: Option<bool>,
    /// The site that a flow's backup is chosen from, default any; *equal*.
    pub backup_site: BackupSite,
    /// The site that a flow's owner is chosen from, default any; *equal*.
    pub owner_site: OwnerSite,
    /// The names of all sites, 1 to 15; *equal*. Required with `owner_site = "entry"`, and ignored otherwise.
    pub sites: Vec<String>,
    /// Backups per flow: 1 or 2, default 1; *equal*. With 2, a flow survives the simultaneous loss of any two members.
    /// Each member then stores 50 % more flows and sends each record twice.
    pub backups: u32,
    /// The time for which seeds are tried before the joining member with the lowest ID becomes active alone: 100 ms to
    /// 10 min, default 2 s.
    pub bootstrap_wait: Duration,
    /// If true (the default), flows are replicated to backups. Without replication connections break when a member
    /// dies, so false is meant only for the lab's negative control.
    pub replication: bool,
    /// The point at which a flow's record is sent to the backup, default established.
    pub replicate: Replicate,
    /// Flow records per second that this member sends in transfer tables: 100 to 100000000, default 100000.
    pub transfer_rate: u32,
    /// If true (the default), caches drop the entries of a departed member once its flows have new owners (case \[750\]
    /// of the patent application).
    pub flush_on_leave: bool,
}

/// `cluster.scoring`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ScoringKind {
    /// Keyed SipHash-2-4, weighted logarithmically; 65,536 rows.
    #[default]
    Rendezvous,
    /// The patent application's CRC-8, where the highest score wins; 256 rows. It distributes flows unevenly.
    Crc8Highest,
    /// CRC-8 where the lowest score wins; 256 rows.
    Crc8Lowest,
}

impl ScoringKind {
    /// Number of rows.
    pub const fn rows(self) -> u32 {
        match self {
            Self::Rendezvous => 65_536,
            Self::Crc8Highest | Self::Crc8Lowest => 256,
        }
    }

    /// The name used in the configuration file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Rendezvous => "rendezvous",
            Self::Crc8Highest => "crc8-highest",
            Self::Crc8Lowest => "crc8-lowest",
        }
    }
}

/// `cluster.profile`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Profile {
    /// Round trips of a few milliseconds.
    #[default]
    Lan,
    /// Round trips of up to a few hundred milliseconds.
    Wan,
}

impl Profile {
    /// The name used in the configuration file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Lan => "lan",
            Self::Wan => "wan",
        }
    }
}

/// `cluster.backup_site`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BackupSite {
    /// The second-ranked member, at any site.
    #[default]
    Any,
    /// The best-ranked member outside the owner's site, if there is one.
    Other,
}

/// `cluster.owner_site`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OwnerSite {
    /// The best-ranked member, at any site.
    #[default]
    Any,
    /// The best-ranked member of the site where the connection enters. The backup is the best-ranked member of the
    /// other sites.
    Entry,
}

/// `cluster.replicate`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replicate {
    /// At the client's first packet with ACK and without SYN, so that a SYN flood causes no replication traffic.
    #[default]
    Established,
    /// At the SYN, as in the patent application.
    Syn,
}

/// `[forwarder]`: the packet path.
#[derive(Clone, Debug, PartialEq)]
pub struct ForwarderConfig {
    /// The forwarder to use, default rawsock. It must be compiled in.
    pub kind: ForwarderKind,
    /// The interfaces on which packets are received; at least one. Required.
    pub interfaces: Vec<String>,
    /// Threads of the packet path: 1 to 64, default 1.
    pub threads: u16,
    /// The capacity of the flow table, per address family with XDP: 1024 to 67108864, default 1000000. When it is full,
    /// the member falls back to the hashed backend and increments a counter.
    pub max_flows: u32,
    /// The maximum number of half-open flows: 1024 to 16777216, default 65536. The oldest is evicted first.
    pub max_half_open: u32,
    /// XDP only: the directory where programs and maps are pinned, so that they outlive the process.
    pub pin_dir: PinDir,
    /// XDP only: a BPF object to load instead of the embedded one, default none.
    pub bpf_object: Option<PathBuf>,
}

/// `forwarder.pin_dir`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PinDir {
    /// `/sys/fs/bpf/phalanx/CLUSTER-ID`, if a BPF file system is mounted or can be mounted.
    #[default]
    Usual,
    /// Written as the empty string. Nothing is pinned, so programs and maps are removed when the process exits.
    Off,
    /// The given directory. It is an error if it is not on a BPF file system.
    At(PathBuf),
}

/// `[admin]`: the admin API.
#[derive(Clone, Debug, PartialEq)]
pub struct AdminConfig {
    /// The listen address, default `127.0.0.1:7980`. The API has no authentication, so this must be a loopback address
    /// unless `allow_remote` is set.
    pub listen: SocketAddr,
    /// Allows `listen` to be a non-loopback address, default false.
    pub allow_remote: bool,
    /// The Unix socket, which also accepts actions; default [`ADMIN_SOCKET`], and the empty string disables it. Any
    /// user who can open the socket may run actions. If the default socket cannot be created, the member runs without
    /// it.
    pub socket: Option<PathBuf>,
}

/// `[log]`.
#[derive(Clone, Debug, PartialEq)]
pub struct LogConfig {
    /// Plain text or one JSON object per line, default text.
    pub format: LogFormat,
    /// A log level, or a `tracing-subscriber` filter such as `info,phalanx=debug`. Default `info`.
    pub level: String,
}

/// `log.format`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// `[[service]]`: one VIP, protocol and port. The set of services must be *equal* on all members.
#[derive(Clone, Debug, PartialEq)]
pub struct ServiceConfig {
    /// The name in logs, metrics and the admin API. It must be unique, and has the same syntax as `cluster.name`.
    /// Required.
    pub name: String,
    /// The VIP. Required.
    pub address: IpAddr,
    /// The port: 1 to 65535. Required.
    pub port: u16,
    /// TCP or UDP, default tcp.
    pub protocol: Protocol,
    /// The forwarding method by which packets reach the backends. Required.
    pub method: Method,
    /// UDP port of the backends' GUE decapsulator: 1 to 65535, default 6080. For method gue only.
    pub gue_port: u16,
    /// A flow expires after this time without packets: 1 s to 7 days, default 15 min for TCP and 60 s for UDP. A
    /// connection that is idle for longer still survives as long as the backends are unchanged.
    pub idle_timeout: Duration,
    /// The time for which a flow is kept after its last packet, once a FIN was seen: 1 s to 1 h, default 60 s.
    pub linger: Duration,
    /// The time for which a flow is kept after its last packet, once a RST was seen: 100 ms to 10 min, default 5 s.
    pub reset_linger: Duration,
    /// The time for which a half-open flow is kept: 1 s to 5 min, default 10 s.
    pub half_open_timeout: Duration,
    /// If true, an encapsulated packet that exceeds the path MTU is fragmented at the outer header. If false (the
    /// default), the client receives an ICMP "too big" error.
    pub fragment: bool,
    /// New connections use the backends of their entry site while at least this percentage of them, by weight, is
    /// healthy: 1 to 100, default 50. Below that they use the backends of all sites.
    pub local_percent: u32,
    /// The behaviour when no backend is healthy, default use.
    pub all_down: AllDown,
    /// The health check. By default there is none, and all backends count as healthy.
    pub health: Option<HealthConfig>,
    /// The backends, in the order of the file; at least one.
    pub backends: Vec<BackendConfig>,
}

/// `service.protocol`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
}

impl Protocol {
    /// IP protocol number.
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => phalanx_flow::key::TCP,
            Self::Udp => phalanx_flow::key::UDP,
        }
    }

    /// The name used in the configuration file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

/// `service.all_down`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AllDown {
    /// All backends are used.
    #[default]
    Use,
    /// The route to the VIP is withdrawn, which affects every service on it. Packets that still arrive use all
    /// backends.
    Withdraw,
}

impl AllDown {
    /// The name used in the configuration file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Use => "use",
            Self::Withdraw => "withdraw",
        }
    }
}

/// `[[service.backend]]`.
#[derive(Clone, Debug, PartialEq)]
pub struct BackendConfig {
    /// The backend's own address. Required, and unique within the service.
    pub address: IpAddr,
    /// Share of the flows, relative to the service's other backends: 0 to 65535, default 100. 0 takes no new flows.
    pub weight: u32,
    /// If true, the backend keeps its flows but takes no new ones; default false. This acts like weight 0, but
    /// preserves the configured weight.
    pub drain: bool,
    /// The backend's site, default empty. With `cluster.owner_site = "entry"`, connections that enter at this site
    /// prefer the backend: see [`ServiceConfig::local_percent`].
    pub site: String,
}

impl BackendConfig {
    /// Weight for new flows.
    pub const fn effective_weight(&self) -> u32 {
        if self.drain { 0 } else { self.weight }
    }
}

/// `[service.health]`: checks that every member sends through the forwarding path.
#[derive(Clone, Debug, PartialEq)]
pub struct HealthConfig {
    /// The kind of check and its success criterion.
    pub kind: HealthKind,
    /// The TCP port that is checked: 1 to 65535, default the service's. Required for UDP services.
    pub port: u16,
    /// Time between checks of one backend: 100 ms to 10 min, default 1 s; jittered by up to a tenth.
    pub interval: Duration,
    /// The time limit of a check: 10 ms to 1 min, default the lesser of 1 s and the interval.
    pub timeout: Duration,
    /// Consecutive successful checks after which a backend is healthy again: 1 to 100, default 2.
    pub rise: u32,
    /// Consecutive failed checks after which a backend is unhealthy: 1 to 100, default 3.
    pub fall: u32,
    /// The treatment of an unhealthy backend's existing connections, default keep. New connections always go elsewhere.
    pub on_failure: OnFailure,
}

/// `health.on_failure`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFailure {
    /// Keep the connections, in case the backend recovers before the client gives up.
    #[default]
    Keep,
    /// Answer the client's next packet with a RST, so that it can reconnect at once.
    Reset,
}

/// `health.kind` and the fields that depend on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HealthKind {
    /// The check passes if the backend accepts a TCP connection.
    Tcp,
    /// The check passes if a GET request returns the expected status.
    Http {
        /// True for kind `https`. The certificate is not verified.
        tls: bool,
        /// The request's path and query, default `/`.
        path: String,
        /// The Host header, which also supplies the TLS server name; default the VIP.
        host: Option<String>,
        /// The expected status: 100 to 599, default 200.
        expect_status: u16,
    },
}

impl Config {
    /// Reads and validates `path`, including the interfaces and the key file that it names on this host. Returns all
    /// errors at once.
    pub fn load(path: &Path) -> Result<Self, Vec<ConfigError>> {
        let text = file::read(path).map_err(|error| vec![error])?;
        Self::parse(path, &text, &System::default())
    }

    /// Validates `text`, which was read from `path`, against the host that `environment` describes.
    pub fn parse(path: &Path, text: &str, environment: &dyn Environment) -> Result<Self, Vec<ConfigError>> {
        build::build(path, text, environment)
    }

    /// Logs the warnings that were found while loading the file.
    pub fn log_warnings(&self) {
        for warning in first(self.warnings.iter().map(ToString::to_string)) {
            tracing::warn!("{warning}");
        }
    }

    /// The member's gossip socket.
    pub fn gossip_address(&self) -> SocketAddr {
        SocketAddr::new(self.member.address, self.cluster.gossip_port)
    }

    /// The member's QUIC socket.
    pub fn transfer_address(&self) -> SocketAddr {
        SocketAddr::new(self.member.address, self.cluster.transfer_port)
    }

    /// Returns digests of the settings that must or should be equal on all members.
    pub fn cluster_digests(&self) -> ClusterDigests {
        ClusterDigests::of(self)
    }

    /// Returns the sections in which `new` has changes that a reload (SIGHUP) cannot apply. A reload changes only
    /// services, their backends, the member's weight and the cluster keys.
    pub fn needs_restart(&self, new: &Self) -> Vec<&'static str> {
        let (old_member, new_member) =
            (self.member.clone(), MemberConfig { weight: self.member.weight, ..new.member.clone() });
        let new_cluster = ClusterConfig {
            keys: self.cluster.keys.clone(),
            key_file: self.cluster.key_file.clone(),
            ..new.cluster.clone()
        };
        let mut fields = Vec::new();
        for (same, field) in [
            (old_member == new_member, "[member]"),
            (self.cluster == new_cluster, "[cluster]"),
            (self.forwarder == new.forwarder, "[forwarder]"),
            (self.admin == new.admin, "[admin]"),
            (self.log == new.log, "[log]"),
        ] {
            if !same {
                fields.push(field);
            }
        }
        fields
    }
}

impl ServiceConfig {
    /// Returns the ID that identifies one of the service's backends on the wire.
    pub fn backend_id(&self, backend: &BackendConfig) -> BackendId {
        BackendId::new(backend.address, self.method, self.gue_port)
    }

    /// The VIP and port.
    pub const fn socket(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.port)
    }
}

/// The most warnings that are reported at once. More usually have one repeated cause.
const MAX_WARNINGS: usize = 20;

/// Keeps the first warnings, and replaces the rest with a line that counts them.
pub(crate) fn first(lines: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines: Vec<String> = lines.collect();
    if lines.len() > MAX_WARNINGS {
        let more = lines.len() - MAX_WARNINGS;
        lines.truncate(MAX_WARNINGS);
        lines.push(format!("there are {more} more warnings"));
    }
    lines
}

/// The name of a forwarding method as it is written in the file.
pub const fn method_name(method: Method) -> &'static str {
    match method {
        Method::L2 => "l2",
        Method::IpIp => "ipip",
        Method::Gue => "gue",
    }
}

/// Converts an IPv4 address to the member ID that it stands for.
pub(crate) const fn id_of(address: Ipv4Addr) -> MemberId {
    MemberId(address.to_bits())
}
