//! The sections of the configuration other than the services.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use phalanx_flow::{FlowSeed, MemberId};
use phalanx_forwarder::ForwarderKind;
use phalanx_membership::Timing;
use serde::{Deserialize, Serialize};

use crate::keys::ClusterKey;
use crate::model::show;

/// The `[member]` section: the settings of this member.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MemberConfig {
    /// Identifies the member, and must be unique in the cluster. It is an input to the ranking, so a new id owns
    /// different flows.
    ///
    /// Value: 1 to 4294967294, or that number written as an IPv4 address in quotes. Default: the id in front of this
    /// member's seed; otherwise its IPv4 address read as a number, or a hash of its IPv6 address.
    #[serde(serialize_with = "show::member_id")]
    pub id: MemberId,
    /// The name under which the member appears in output, and by which commands accept it. Members that share a name
    /// appear with their ids.
    ///
    /// Value: a name that is not a number or an address. Default: the Kubernetes node's name, or else the host's.
    pub name: String,
    /// The address for gossip, hand-offs and QUIC, and the source of tunnels to backends of the same family. All
    /// members must use the same family.
    ///
    /// Value: an IPv4 or IPv6 address of this host. Default: the seed whose address this host has; on any other host,
    /// the source address of its routes to the seeds.
    pub address: IpAddr,
    /// Not a setting: the address is the source of the routes to the seeds.
    #[serde(skip)]
    pub has_routed_address: bool,
    /// The member's relative share of the flows. 0 makes it a director, which hands packets off and owns no flows
    /// unless all members have weight 0.
    ///
    /// Default: `100`.
    pub weight: u32,
    /// The member's site, for `owner_site = "entry"` or `"local"`, and for `backup_site = "other"`.
    ///
    /// Value: a name. Default: `""`.
    pub site: String,
    /// Which flows of other members it caches, to forward them without a hand-off. `learned`: flows whose packets it
    /// has handed off for 0.1 s. `all`: every flow in the cluster, which costs memory and replication traffic. `off`:
    /// none.
    ///
    /// Default: `"learned"`.
    pub cache: CacheMode,
    /// The members to contact in order to join. The member skips its own address, so all can use one list. An id
    /// becomes that member's default `id`, and lets `phalanx check` detect a copied file that kept another member's id.
    /// Without seeds, the member is alone until another one contacts it.
    ///
    /// Value: a list of up to 256 of `"ADDRESS"` or `"ADDRESS:PORT"`, each with an optional prefix `ID@`.
    /// Default: none.
    #[serde(serialize_with = "show::texts")]
    pub seeds: Vec<Seed>,
    /// With `cluster.owner_site = "local"`: members of other sites, through which this site finds all others. It is
    /// enough that one site of two lists the other.
    ///
    /// Value: as for `seeds`. Default: none.
    #[serde(serialize_with = "show::texts")]
    pub remote_seeds: Vec<Seed>,
    /// The kernel routing table in which the member keeps a route for each VIP that it can serve, for BIRD or FRR to
    /// advertise. Needs `/dev/net/tun`.
    ///
    /// Value: 1 to 4294967295, except 253 and 255. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route_table: Option<u32>,
    /// If true, the member advertises VIPs by ARP and NDP. For each VIP, one of the members with this setting answers.
    ///
    /// Default: `false`.
    pub answer_arp: bool,
    /// The most ARP packets per second that the member sends on one interface, for switches that shut a port above a
    /// limit. The member delays announcements and probes to stay within it, but no replies. 0 turns the limit off.
    ///
    /// Value: 0, or 8 to 100000. Default: 15 while the member answers for at most ten IPv4 addresses, and otherwise no
    /// limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub arp_rate_limit: Option<u32>,
    /// If false, the member checks backends and forwards what reaches it, but advertises no VIP and no gateway. That
    /// serves for a dry start beside another load balancer.
    ///
    /// Default: `true`.
    pub advertise: bool,
    /// The directory that stores applied services and overrides, one per member. If it cannot be written, the member
    /// warns and runs without it.
    ///
    /// Value: a path, relative to the configuration file, or `""` to store nothing. Default: `$STATE_DIRECTORY`, which
    /// the package sets to `/var/lib/phalanx`.
    #[serde(skip_serializing_if = "Option::is_none")]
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

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.id {
            Some(id) => write!(f, "{id}@{}", self.address),
            None => write!(f, "{}", self.address),
        }
    }
}

/// The values of `member.cache`: which of other members' flow records this member caches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CacheMode {
    /// Cache the flows that this member hands off, so that it can forward their later packets itself.
    #[default]
    Learned,
    /// Use no cache, as in Figure 5 of the patent application.
    Off,
    /// Receive the record of every flow in the cluster. This is the patent application's broadcast.
    All,
}

/// The `[cluster]` section. Fields marked as cluster-wide must be the same on every member. A joining member that
/// differs is refused, and the error names the field.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ClusterConfig {
    /// Separates clusters that share a network. Cluster-wide.
    ///
    /// Value: a name.
    pub name: String,
    /// The file with the keys that encrypt gossip and mark hand-offs. `phalanx init` or `phalanx keygen` creates it
    /// once for the whole cluster, and only its owner may read it. It holds one 32-byte key per line, in base64 or
    /// hexadecimal, and `#` starts a comment. Quotes, spaces and a `key =` prefix are ignored. A second key is needed
    /// only during a rotation.
    ///
    /// Value: a path, relative to the configuration file.
    #[serde(serialize_with = "show::path")]
    pub key_file: PathBuf,
    /// Not a setting: the keys in the key file, in order. The first one encrypts, and all are accepted for decryption.
    #[serde(skip)]
    pub keys: Vec<ClusterKey>,
    /// The seed of the flow hash, as `phalanx keygen` prints it. Keep it secret: anyone who knows it can aim flows at
    /// one member. A guessable seed causes a warning, and changing it remaps every flow. Set one of the two fields;
    /// with `hash_seed_file`, the configuration file has no secret. Cluster-wide.
    ///
    /// Value: 32 hexadecimal digits, or the path of a file that holds them, relative to the configuration file.
    #[doc(alias = "hash_seed_file")]
    #[serde(serialize_with = "show::hash_seed")]
    pub hash_seed: FlowSeed,
    /// How members and backends are ranked. `rendezvous` has 65,536 rows and even shares. The `crc8` variants are the
    /// example from the original design, with 256 rows and uneven shares: one of three equal members owns half of all
    /// flows. Cluster-wide.
    ///
    /// Default: `"rendezvous"`.
    pub scoring: ScoringKind,
    /// The timing of failure detection: `lan` for round trips of a few milliseconds, and `wan` for up to 100 ms.
    /// Cluster-wide.
    ///
    /// Default: `"lan"`.
    pub profile: Profile,
    /// The UDP port for gossip, and the default port of seeds.
    ///
    /// Default: `7946`.
    pub gossip_port: u16,
    /// The UDP port for QUIC, which carries replication and transfer tables.
    ///
    /// Default: `7947`.
    pub transfer_port: u16,
    /// The UDP port for hand-offs (Geneve). Cluster-wide.
    ///
    /// Default: `6081`.
    pub handoff_port: u16,
    /// If true, a hand-off that exceeds the path MTU is fragmented, which is slower. If false, the client gets an ICMP
    /// "too big" error. An MTU of 1,600 between members avoids both.
    ///
    /// Default: on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handoff_fragment: Option<bool>,
    /// With `other`, the backup is the best-ranked member outside the owner's site, if there is one. Cluster-wide.
    ///
    /// Default: `"any"`.
    pub backup_site: BackupSite,
    /// With `entry`, the owner is the best-ranked member of the site where the connection enters, and the backup the
    /// best-ranked of all other sites. `backup_site` is then ignored. With `local`, both are at the site where the
    /// connection enters, and each site forwards without the others. A reload can change `any` to `local`. Cluster-wide.
    ///
    /// Default: `"any"`.
    pub owner_site: OwnerSite,
    /// The names of all sites. Required with `owner_site = "entry"`. Cluster-wide.
    ///
    /// Value: a list of 1 to 15 names. Default: none.
    pub sites: Vec<String>,
    /// How many members besides the owner hold each flow. With 2, connections survive two simultaneous crashes, but
    /// each member holds 50 % more flows and each record is sent twice. A flow is unprotected until all its backups
    /// acknowledge it. If there are too few members, each holds every flow. Cluster-wide.
    ///
    /// Default: `1`.
    pub backups: u32,
    /// How long joining members try their seeds before the one with the lowest id forms a cluster. Time while the
    /// member is paused or its forwarder is unresponsive does not count. If it is too short, members that start
    /// together form separate clusters and then merge.
    ///
    /// Default: `"2s"`.
    #[serde(serialize_with = "show::duration")]
    pub bootstrap_wait: Duration,
    /// If false, flows have no backups, and a member's crash breaks connections. For comparison tests only.
    ///
    /// Default: `true`.
    pub replication: bool,
    /// When a flow is replicated: once the client has answered the server, or at its SYN. With `syn`, a SYN flood is
    /// replicated too.
    ///
    /// Default: `"established"`.
    pub replicate: Replicate,
    /// The interval at which records are sent in batches. A shorter one protects new connections sooner, and takes more
    /// CPU time. With `owner_site = "entry"` it is at least the one-way delay to the nearest other site, up to 50 ms.
    ///
    /// Default: `"50ms"`, or `"2ms"` with `owner_site = "entry"`.
    #[serde(serialize_with = "show::duration")]
    pub replication_interval: Duration,
    /// A TCP connection on its hashed backend is replicated only if it lasts this long. Shorter ones then cost the daemons
    /// almost no CPU time, but a few connections can break if a crash is followed by a change of backends and another fault.
    ///
    /// Default: `"0s"`.
    #[serde(serialize_with = "show::duration")]
    pub replicate_after: Duration,
    /// The rate limit for transfer tables, in records per second. A record is under 100 bytes. A lower rate uses less
    /// bandwidth, but leaves flows unprotected for longer.
    ///
    /// Default: `100000`.
    pub transfer_rate: u32,
    /// If true, caches drop a departed member's flows once they have new owners.
    ///
    /// Default: `true`.
    pub flush_on_leave: bool,
}

/// The values of `cluster.scoring`: the function that ranks the members for a flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// Round trips of a few milliseconds.
    #[default]
    Lan,
    /// Round trips of up to 100 ms.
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackupSite {
    /// A flow's backup is its second-ranked member, at any site.
    #[default]
    Any,
    /// A flow's backup is the best-ranked member outside its owner's site, if there is one.
    Other,
}

/// The values of `cluster.owner_site`: the site in which a flow's owner is placed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OwnerSite {
    /// A flow's owner is its best-ranked member, at any site.
    #[default]
    Any,
    /// The best-ranked member of the site where the connection enters. The backup is the best-ranked member of the
    /// other sites.
    Entry,
    /// The owner and the backup are both at the site where the connection enters. Each site has a row table of its own.
    Local,
}

/// The values of `cluster.replicate`, which controls the replication of flow records to their backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Replicate {
    /// At the client's first packet with ACK and without SYN, so that a SYN flood causes no replication traffic.
    #[default]
    Established,
    /// At the SYN, as in the patent application.
    Syn,
}

/// The `[forwarder]` section: the settings of the packet forwarder.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ForwarderConfig {
    /// `rawsock` forwards in user space. `tc` forwards in the kernel, on any interface. `xdp` does so in the NIC's driver,
    /// and at tc where the driver cannot. `auto` is `tc` if that works when the member starts, and otherwise `rawsock`.
    /// `tc` and `xdp` need a program with the Cargo feature `xdp`.
    ///
    /// Default: `"rawsock"`.
    #[serde(skip)]
    pub kind: ForwarderKind,
    /// Not a setting: true for `kind = "auto"`. `kind` is then raw sockets, until the daemon has started tc.
    #[serde(skip)]
    pub is_auto: bool,
    /// The interfaces on which packets arrive. They must exist at start. If one is removed later, `/healthz` returns
    /// 503 until it is recreated under the same name.
    ///
    /// Value: a list of interface names. Default: the interface that has the member's address, unless that is `lo`. A
    /// Kubernetes node adds those that its pools name, and with raw sockets or `auto` its other NICs, bonds and VLANs.
    pub interfaces: Vec<String>,
    /// Raw sockets only: the number of forwarding threads. More threads than free CPUs slow it down.
    ///
    /// Default: `1`.
    pub threads: u16,
    /// The flow table's capacity; with tc and XDP, per address family. When it is nearly full, the member evicts closed
    /// connections, finished UDP exchanges and dormant connections. When it is full, new connections get no backup.
    ///
    /// Default: `1000000`.
    pub max_flows: u32,
    /// The capacity for half-open flows; the oldest is evicted first. tc and XDP evict the oldest in a hash bucket of eight,
    /// so eviction starts before the table is full: 0.8 % of flows at half the capacity. With `replicate_after`, the
    /// table also holds the connections that are, or ended, younger than that.
    ///
    /// Default: `65536`.
    pub max_half_open: u32,
    /// The new TCP connections per second, among those that this member owns, above which it forwards SYNs without a
    /// record. 0 disables that. The default is five times the rate that a member can replicate.
    ///
    /// Default: `250000`.
    pub syn_flood_rate: u32,
    /// The services that this host's [firewall](../set-up/firewall.md) does not apply to. Any client that their
    /// `allowed_sources` cover can connect, and a SYN flood costs less. A kernel before Linux 5.12 needs `true`.
    ///
    /// Value: `true` for all services, or a list of service names. Default: `false`.
    pub bypass_firewall: BypassFirewall,
    /// tc and XDP only: where programs and tables are pinned, so that they outlive the process. Each member has its own
    /// directory, which is created if it is missing. For the default, the member mounts the file system if necessary;
    /// if that fails, it warns and pins nothing.
    ///
    /// Value: a directory on a BPF file system, or `""` to pin nothing. Default: `/sys/fs/bpf/phalanx/NAME-ID`, with
    /// the cluster's name and the member's id.
    #[serde(serialize_with = "show::pin_dir")]
    pub pin_dir: PinDir,
    /// tc and XDP only: a BPF object to load instead of the built-in one. `phalanx run --bpf-object` takes precedence.
    ///
    /// Value: a path. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bpf_object: Option<PathBuf>,
}

impl ForwarderConfig {
    /// The value of `forwarder.kind` as it is written.
    pub const fn kind_name(&self) -> &'static str {
        if self.is_auto { "auto" } else { self.kind.as_str() }
    }
}

/// The values of `forwarder.bypass_firewall`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BypassFirewall {
    /// Written as `true`.
    All,
    /// The names of services. An empty list is written as `false`.
    Services(Vec<String>),
}

impl BypassFirewall {
    /// Returns true if the member asks its host's firewall about the clients of a service that is not from Kubernetes.
    /// With `backends = "members"`, the firewall of the server's host sees every packet anyway.
    pub fn asks_about(&self, service: &crate::ServiceSpec) -> bool {
        service.on_members.is_none() && !self.covers(&service.name)
    }

    /// Returns true if the service of this name bypasses the firewall.
    pub fn covers(&self, service: &str) -> bool {
        match self {
            Self::All => true,
            Self::Services(names) => names.iter().any(|name| name == service),
        }
    }
}

impl Serialize for BypassFirewall {
    fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Services(names) if !names.is_empty() => names.serialize(out),
            all_or_none => out.serialize_bool(*all_or_none == Self::All),
        }
    }
}

/// The values of `forwarder.pin_dir`: where the kernel forwarder pins its programs and maps.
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
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct AdminConfig {
    /// The TCP listener of the admin API, which is read-only without `token_file`. It must be a loopback address unless
    /// `token_file` or `allow_remote` is set.
    ///
    /// Value: `"ADDRESS:PORT"` or `"localhost:PORT"`. Default: `"127.0.0.1:7980"`.
    pub listen: SocketAddr,
    /// Allows a `listen` address other than loopback without `token_file`. The API then has no authentication, so
    /// protect it with a firewall.
    ///
    /// Default: `false`.
    pub allow_remote: bool,
    /// A further TCP listener for Prometheus, and for pollers such as a DNS server. It serves only `/metrics`, `/healthz`,
    /// `/healthz/services/NAME` and `/livez`, without TLS or tokens, and may have any address. The metrics name services,
    /// backends and members, but no client.
    ///
    /// Value: `"ADDRESS:PORT"`. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_listen: Option<SocketAddr>,
    /// Names that requests on loopback and on the socket may have as their `Host`, besides IP addresses, `localhost`
    /// and the machine's host name. Any port matches; there are no wildcards.
    ///
    /// Value: a list of host names. Default: none.
    pub allowed_hosts: Vec<String>,
    /// The addresses that a change of the catalog on this member may give a service as its VIP, source prefix or
    /// gateway. No flag overrides it. An empty list allows none. It does not apply to services from files or Kubernetes.
    ///
    /// Value: a list of addresses and prefixes. Default: any address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allowed_vips: Option<Vec<IpNet>>,
    /// The Unix socket, which also accepts actions from any user who can open it. If the default socket cannot be
    /// created, the member logs that and continues. For any other path this is an error.
    ///
    /// Value: an absolute path, or `""` for no socket. Default: `"/run/phalanx/admin.sock"`.
    #[serde(serialize_with = "show::or_empty")]
    pub socket: Option<PathBuf>,
    /// Not a setting: the files with which `listen` serves HTTPS instead of HTTP.
    #[serde(flatten)]
    pub tls: Option<AdminTls>,
}

/// The files that secure the admin API's TCP listener. Relative paths are already resolved against the configuration
/// file's directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AdminTls {
    /// The certificate chain, as PEM, with which `listen` serves HTTPS. Needs `tls_key`. A reload reads the file again.
    ///
    /// Value: a path, relative to the configuration file. Default: none.
    #[doc(alias = "tls_cert")]
    #[serde(rename = "tls_cert")]
    pub cert: PathBuf,
    /// The certificate's unencrypted private key, as PEM. Needs `tls_cert`. A reload reads the file again.
    ///
    /// Value: a path, relative to the configuration file. Default: none.
    #[doc(alias = "tls_key")]
    #[serde(rename = "tls_key")]
    pub key: PathBuf,
    /// The tokens that `listen` requires, and with which it accepts actions. Needs `tls_cert` and `tls_key`. Each line
    /// has a name, `read-only` or `read-write`, and a secret of at least 16 characters; `#` starts a comment. A reload
    /// reads the file again.
    ///
    /// Value: a path, relative to the configuration file. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
}

/// The `[log]` section: the settings of the daemon's log.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct LogConfig {
    /// Plain text, or one JSON object per line.
    ///
    /// Default: `"text"`.
    pub format: LogFormat,
    /// The least severe events that are logged. `off` hides even errors. An unknown level is rejected, whereas an
    /// unknown target in a filter is only a warning. The environment variable `PHALANX_LOG` takes precedence unless it is
    /// empty. The Kubernetes client logs only if the filter names `kube_client`.
    ///
    /// Value: `"off"`, `"error"`, `"warn"`, `"info"`, `"debug"`, `"trace"`, or a filter such as `"info,phalanx=debug"`.
    /// Default: `"info"`.
    pub level: String,
}

/// The values of `log.format`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Log lines are human-readable text.
    #[default]
    Text,
    /// Each log line is one JSON object.
    Json,
}
