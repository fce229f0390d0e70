//! The sections of the configuration other than the services.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use phalanx_flow::{FlowSeed, MemberId};
use phalanx_forwarder::ForwarderKind;
use phalanx_membership::Timing;

use crate::keys::ClusterKey;

/// The `[member]` section: the settings of this member.
#[derive(Clone, Debug, PartialEq)]
pub struct MemberConfig {
    /// The member's id: 1 to 4294967294, or an IPv4 address in quotes, which stands for its number (claims 5 and 6).
    /// Unique in the cluster. By default it follows from the address.
    pub id: MemberId,
    /// The address for gossip, hand-offs and QUIC, and the outer source address of tunnels. By default it is the seed
    /// that the host has, or else the host's source address towards the seeds.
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
    /// If false, the member checks backends and forwards, but advertises no VIP and no gateway. Default true.
    pub advertise: bool,
    /// The directory that stores applied services and overrides, default `$STATE_DIRECTORY`. A relative path is already
    /// resolved against the file's directory. With `None`, written as the empty string, nothing is stored.
    pub state_dir: Option<PathBuf>,
}

/// One of `member.seeds`: `"address"`, `"address:port"`, or either with `id@` in front.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seed {
    /// The ID that the member at this address should have. It is checked for duplicates.
    pub id: Option<MemberId>,
    /// The gossip address and port of the seed, a member that is contacted to join the cluster.
    pub address: SocketAddr,
}

/// The values of `member.cache`: which of other members' flow records this member caches.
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
    /// Seed of the flow hash: 32 hexadecimal digits; *equal*. Required, as `hash_seed` or in the
    /// `hash_seed_file`. Changing it moves every flow.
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
    /// The interval at which records that are not urgent are sent in one batch: 2 ms to 100 ms. The default is
    /// 50 ms, or 2 ms with `owner_site = "entry"`.
    pub replication_interval: Duration,
    /// A connection on its hashed backend is replicated only if it lasts this long: up to 10 s, default zero.
    pub replicate_after: Duration,
    /// Flow records per second that this member sends in transfer tables: 100 to 100000000, default 100000.
    pub transfer_rate: u32,
    /// If true (the default), caches drop the entries of a departed member once its flows have new owners (case \[750\]
    /// of the patent application).
    pub flush_on_leave: bool,
}

/// The values of `cluster.scoring`: the function that ranks the members for a flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ScoringKind {
    /// Members are ranked by keyed SipHash-2-4, weighted logarithmically, in 65,536 rows.
    #[default]
    Rendezvous,
    /// The patent application's CRC-8, where the highest score wins; 256 rows. It distributes flows unevenly.
    Crc8Highest,
    /// Members are ranked by CRC-8, where the lowest score wins, in 256 rows.
    Crc8Lowest,
}

impl ScoringKind {
    /// The number of rows (hash buckets of flows) with this scoring function.
    pub const fn rows(self) -> u32 {
        match self {
            Self::Rendezvous => 65_536,
            Self::Crc8Highest | Self::Crc8Lowest => 256,
        }
    }

    /// The scoring function's name in the configuration file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Rendezvous => "rendezvous",
            Self::Crc8Highest => "crc8-highest",
            Self::Crc8Lowest => "crc8-lowest",
        }
    }
}

/// The values of `cluster.profile`, which selects the gossip timers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Profile {
    /// Round trips of a few milliseconds.
    #[default]
    Lan,
    /// Round trips of up to a few hundred milliseconds.
    Wan,
}

impl Profile {
    /// The gossip timers of this profile.
    pub fn timing(self) -> Timing {
        match self {
            Self::Lan => Timing::lan(),
            Self::Wan => Timing::wan(),
        }
    }

    /// The gossip profile's name in the configuration file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Lan => "lan",
            Self::Wan => "wan",
        }
    }
}

/// The values of `cluster.backup_site`: the site in which a flow's backup is placed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BackupSite {
    /// A flow's backup is its second-ranked member, at any site.
    #[default]
    Any,
    /// A flow's backup is the best-ranked member outside its owner's site, if there is one.
    Other,
}

/// The values of `cluster.owner_site`: the site in which a flow's owner is placed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OwnerSite {
    /// A flow's owner is its best-ranked member, at any site.
    #[default]
    Any,
    /// The best-ranked member of the site where the connection enters. The backup is the best-ranked member of the
    /// other sites.
    Entry,
}

/// The values of `cluster.replicate`, which controls the replication of flow records to their backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replicate {
    /// At the client's first packet with ACK and without SYN, so that a SYN flood causes no replication traffic.
    #[default]
    Established,
    /// At the SYN, as in the patent application.
    Syn,
}

/// The `[forwarder]` section: the settings of the packet forwarder.
#[derive(Clone, Debug, PartialEq)]
pub struct ForwarderConfig {
    /// The forwarder to use, default rawsock. It must be compiled in.
    pub kind: ForwarderKind,
    /// The interfaces on which packets are received; at least one. By default the one with the member's address.
    pub interfaces: Vec<String>,
    /// Threads of the packet path: 1 to 64, default 1.
    pub threads: u16,
    /// The capacity of the flow table, per address family with XDP: 1024 to 67108864, default 1000000. When it is full,
    /// the member falls back to the hashed backend and increments a counter.
    pub max_flows: u32,
    /// The maximum number of half-open flows: 1024 to 16777216, default 65536. The oldest is evicted first.
    pub max_half_open: u32,
    /// The new TCP connections per second above which SYNs are forwarded without a record: 0 (never) to 100000000,
    /// default 250000. That is five times the rate that a member can replicate. Reloadable.
    pub syn_flood_rate: u32,
    /// XDP only: the directory where programs and maps are pinned, so that they outlive the process.
    pub pin_dir: PinDir,
    /// XDP only: a BPF object to load instead of the embedded one, default none.
    pub bpf_object: Option<PathBuf>,
}

/// The values of `forwarder.pin_dir`: where the XDP forwarder pins its programs and maps.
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

/// The `[admin]` section: the settings of the admin API.
#[derive(Clone, Debug, PartialEq)]
pub struct AdminConfig {
    /// The listen address, default `127.0.0.1:7980`. It must be a loopback address unless there is a token file or
    /// `allow_remote` is set.
    pub listen: SocketAddr,
    /// Allows `listen` to be a non-loopback address without a token file, default false.
    pub allow_remote: bool,
    /// Further names that a request's `Host` header may have on loopback and on the socket, default none. IP addresses,
    /// `localhost` and the machine's host name are always accepted.
    pub allowed_hosts: Vec<String>,
    /// The Unix socket, which also accepts actions; default [`ADMIN_SOCKET`](crate::ADMIN_SOCKET), and the empty string disables it. Any
    /// user who can open the socket may run actions. If the default socket cannot be created, the member runs without
    /// it.
    pub socket: Option<PathBuf>,
    /// The files with which `listen` serves HTTPS instead of HTTP, default none.
    pub tls: Option<AdminTls>,
}

/// The files that secure the admin API's TCP listener. Relative paths are already resolved against the configuration
/// file's directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminTls {
    /// `admin.tls_cert`: the certificate chain, as PEM.
    pub cert: PathBuf,
    /// `admin.tls_key`: the private key, as PEM.
    pub key: PathBuf,
    /// `admin.token_file`: the bearer tokens. Without it the listener is read-only and has no authentication.
    pub token_file: Option<PathBuf>,
}

/// The `[log]` section: the settings of the daemon's log.
#[derive(Clone, Debug, PartialEq)]
pub struct LogConfig {
    /// The log format: plain text (the default) or one JSON object per line.
    pub format: LogFormat,
    /// A log level, or a `tracing-subscriber` filter such as `info,phalanx=debug`. Default `info`.
    pub level: String,
}

/// The values of `log.format`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Log lines are human-readable text.
    #[default]
    Text,
    /// Each log line is one JSON object.
    Json,
}
