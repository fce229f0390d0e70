//! The JSON types of the admin API. A field's name ends with its unit. 64-bit digests and scores are strings, because
//! JSON numbers lose precision.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use phalanx_forwarder::BackendKey;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::catalog_types::{CatalogStatus, ServiceSource};
use crate::takeover_types::Takeover;

/// The response of `/v1/members`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Members {
    /// The cluster's name.
    pub cluster: String,
    /// The id of the responding member.
    pub local: u32,
    /// The digest of the responding member's view, as 16 hexadecimal digits. Members that agree have the same digest.
    pub view_digest: String,
    /// During a planned membership change, the digest that the view will have afterwards.
    pub pending_view: Option<String>,
    /// The details of this member's problems, except those that other fields show, such as unhealthy backends.
    pub warnings: Vec<String>,
    /// The members, sorted by id.
    pub members: Vec<MemberStatus>,
    /// Members that disappeared without leaving in the last 24 hours and have not returned, sorted by id.
    #[serde(default)]
    pub lost: Vec<LostMember>,
    /// The known sites, sorted by name: those of the members, of the lost members, and of the configuration.
    #[serde(default)]
    pub sites: Vec<SiteStatus>,
}

impl Members {
    /// Returns the view digest that a member should have: that of the responding member, or of the first one of a separate
    /// site.
    pub fn expected_digest(&self, member: &MemberStatus) -> &str {
        let first = self.members.iter().find(|other| other.site == member.site);
        first.filter(|_| self.is_separate(member)).map_or(&self.view_digest, |first| &first.view_digest)
    }

    /// Returns true if the member's site is [separate](SiteStatus::separate).
    pub fn is_separate(&self, member: &MemberStatus) -> bool {
        self.sites.iter().any(|site| site.separate && site.name == member.site)
    }
}

/// A site, as the responding member sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SiteStatus {
    /// The site's name.
    pub name: String,
    /// The number of members at the site, without the lost ones.
    pub members: u32,
    /// The approximate number of connections whose holders are all at this site. They would break if the site failed
    /// now.
    pub loss_breaks: u64,
    /// Whether the responding member is at the site, or has a direct connection to a member there. Null if it knows no
    /// member of the site.
    #[serde(default)]
    pub reachable: Option<bool>,
    /// The number of its members that are not suspected. Gossip through a third site can keep unreachable ones alive.
    #[serde(default)]
    pub alive: u32,
    /// The number of its lost members.
    #[serde(default)]
    pub lost: u32,
    /// The round-trip time to its nearest member. Null for the responding member's own site, and without a connection.
    #[serde(default)]
    pub round_trip_ms: Option<f64>,
    /// True for the other sites with `owner_site = "local"`. Their members have a view and a row table of their own.
    #[serde(default)]
    pub separate: bool,
    /// Its links to the other sites, as one of its members reported them in the last seconds. Empty if none could be asked.
    #[serde(default)]
    pub links: Vec<SiteLink>,
}

/// The path from one site to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SiteLink {
    /// The other site's name.
    pub to: String,
    /// Whether there is a direct connection to a member of the other site.
    pub reachable: bool,
    /// The round-trip time, or null without a connection.
    pub round_trip_ms: Option<f64>,
}

/// A member that disappeared without leaving the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LostMember {
    /// The member's id.
    pub id: u32,
    /// The member's name, or empty if it is unknown.
    #[serde(default)]
    pub name: String,
    /// The member's last known address.
    #[schema(value_type = Option<String>)]
    pub address: Option<IpAddr>,
    /// The member's site, or empty if it has none.
    #[serde(default)]
    pub site: String,
    /// The time since the member was declared dead.
    pub lost_ms: u64,
}

/// One member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MemberStatus {
    /// The member's id.
    pub id: u32,
    /// The member's name, or empty if it is unknown.
    #[serde(default)]
    pub name: String,
    /// The member's data address.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// The member's site, or empty if it has none.
    pub site: String,
    /// The member's weight. A member with weight 0 is a director, which owns no flows.
    pub weight: u32,
    /// The state that the member reports: `joining`, `active` or `leaving`.
    pub state: String,
    /// The member's liveness as the responding member sees it: `alive`, `suspect` or `down`.
    pub liveness: String,
    /// The boot number, which increases with every start that lost the flow table.
    pub boot: u64,
    /// The SWIM generation, which increases whenever the member has to refute a suspicion.
    pub generation: u32,
    /// Whether the member caches other members' flows.
    pub cache: bool,
    /// The member's Phalanx version.
    pub version: String,
    /// The address of the member's admin API, if other hosts can reach it.
    #[schema(value_type = Option<String>)]
    pub admin_address: Option<SocketAddr>,
    /// The view digest that the member last reported, or empty if it is unknown.
    pub view_digest: String,
    /// The member's pending change: `to join`, `to leave`, `weight N`, or `to merge` after a partition.
    pub waits: Option<String>,
    /// The new weight, if the pending change is one of weight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_weight: Option<u32>,
    /// During a planned membership change at its site, whether the member has sent all its records for that change.
    /// Otherwise, whether it is active and alive. Only its own `/healthz` says whether it takes traffic.
    pub ready: bool,
    /// The number of flows that the member holds, as it last reported.
    pub flows: u64,
    /// The number of flows that the backup has not yet acknowledged, as the member last reported. They would be lost if
    /// it failed.
    pub unprotected_flows: u64,
    /// The number of rows that the member owns, in the responding member's view.
    pub rows_owned: u32,
    /// The number of rows for which the member is the backup, in the responding member's view.
    pub rows_backed_up: u32,
    /// The VIPs for which the member answers ARP and NDP requests on its segment (`answer_arp`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub answers_for: Vec<IpAddr>,
    /// The operator's override of the member's configuration file, if any.
    #[serde(default)]
    pub overridden: Option<Override>,
}

/// A cluster-wide runtime setting by an operator, which takes precedence over the configuration files.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Override {
    /// The override's value: `drain`, `weight N` or `block`.
    pub says: String,
    /// The value in the responding member's configuration file, or null if the file has none.
    pub file: Option<String>,
    /// The operator who set the override.
    pub author: String,
    /// The member that received the request.
    pub member: u32,
    /// The time of the request by that member's clock, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The time until the override expires, or null if it lasts until an operator clears it.
    pub ends_in_ms: Option<u64>,
    /// The time until a drained backend's remaining connections are reset, or null if they are kept.
    pub resets_in_ms: Option<u64>,
}

/// The state of the responding member's route advertisement for a VIP.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Announcement {
    /// Whether the member advertises the VIP over an established BGP peering, or has a route to it in `route_table`.
    pub announced: bool,
    /// The reason, if the VIP is not advertised.
    pub reason: Option<String>,
}

/// The response of `/v1/services`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Services {
    /// How current and complete the `usage` figures are. Absent if they have not been counted yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coverage: Option<Coverage>,
    /// The services, in configuration order.
    pub services: Vec<ServiceStatus>,
    /// The VIPs of the services, sorted by address.
    #[serde(default)]
    pub vips: Vec<VipStatus>,
    /// The state of the service catalog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catalog: Option<CatalogStatus>,
}

/// One VIP, and the members that advertise it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VipStatus {
    /// The VIP.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// True if the address is the floating gateway of NAT backends.
    #[serde(default)]
    pub gateway: bool,
    /// Present if the address is a source address of source NAT: its prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub source_prefix: Option<IpNet>,
    /// True if a hook advertises the VIP instead of ARP or NDP. `answered_by` is then the member that runs it.
    #[serde(default)]
    pub by_hook: bool,
    /// True while that hook has not succeeded.
    #[serde(default)]
    pub awaits_hook: bool,
    /// The members with a hook that has yet to succeed since they took or released the VIP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hooks_pending_on: Vec<u32>,
    /// The member that answers ARP or NDP requests for the VIP, or null if none does.
    pub answered_by: Option<u32>,
    /// The members that advertise the VIP by a route.
    pub routed_by: Vec<u32>,
    /// True if the responding member advertises the VIP, by ARP, NDP or a route.
    pub advertised: bool,
    /// The reason why the responding member does not advertise the VIP, or null if it does.
    pub reason: Option<String>,
}

/// One service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServiceStatus {
    /// The service's name.
    pub name: String,
    /// The service's site, if it has exactly one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// `NAME`, if the service is named `NAME-SITE` after its site. Requests accept it for all services that have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub common_name: Option<String>,
    /// Where the service is defined.
    #[serde(default)]
    pub source: ServiceSource,
    /// The VIP.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// The service's port, the first port of its range, or 0 for all ports.
    pub port: u16,
    /// The last port of the service's range, or 65535 for all ports. Absent for a single port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_port: Option<u16>,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// `l2`, `ipip`, `gue`, `nat` or `snat`.
    pub method: String,
    /// `all` or `one`: the members that take new connections. Present only if the backends are the members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub active_members: Option<String>,
    /// The floating gateway of the NAT backends, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub gateway: Option<IpAddr>,
    /// The service's `source`: the addresses from which backends are reached with source NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub source_prefix: Option<IpNet>,
    /// The length of the client's prefix that selects the backend. Present only with client affinity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity_prefix: Option<u8>,
    /// The service's `affinity_timeout`, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity_timeout_ms: Option<u64>,
    /// True with `balance = "least_connections"`. Otherwise absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub least_connections: bool,
    /// The prefixes from which packets are accepted. Absent if they are accepted from all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub allowed_sources: Vec<IpNet>,
    /// The prefixes from which packets are dropped, apart from the blocks in `/v1/status`. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub denied_sources: Vec<IpNet>,
    /// True if datagrams are hashed without records, so that the service has no connections to count. Otherwise absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stateless: bool,
    /// The progress of the takeover from the previous load balancer. Present only with `previous`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub takeover: Option<Takeover>,
    /// True if no backend is healthy, so that all of them are used.
    pub fail_open: bool,
    /// True if no backend is usable, so that new connections get a RST or an ICMP error (`all_down = "refuse"`).
    #[serde(default)]
    pub refuses: bool,
    /// True if no server may have the service's role (`may_be_empty`), so that failing checks are no problem. Otherwise
    /// absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_empty: bool,
    /// True if new flows go to the spare backends, because no regular one is usable.
    #[serde(default)]
    pub uses_spares: bool,
    /// Whether this member advertises the VIP to routers. Present only with `[bgp]` or `route_table`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announcement: Option<Announcement>,
    /// The member that answers ARP and NDP requests for the VIP, if any (`answer_arp`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_by: Option<u32>,
    /// The traffic that this member forwarded to the service's backends, including removed ones.
    #[serde(default)]
    pub traffic: Option<Traffic>,
    /// The connections and rates of the service in the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<Usage>,
    /// True if no connection of this service is uncounted. That can hold without `coverage.complete`, if the members that
    /// could not be asked are at sites that do not have the service. Otherwise absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub usage_complete: bool,
    /// The configured backends in configuration order, followed by removed backends that still have flows.
    pub backends: Vec<BackendStatus>,
}

/// The traffic that a member forwarded to backends. Only the member that sends a packet to the backend counts it, so
/// the sum over all members is the cluster's traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Traffic {
    /// Packets since the daemon started.
    pub packets: u64,
    /// Bytes in those IP packets, as the clients sent them.
    pub bytes: u64,
    /// New connections since the daemon started.
    pub connections: u64,
    /// Packets per second, averaged over the last few seconds.
    pub packets_per_second: f64,
    /// Bytes per second, averaged over the last few seconds.
    pub bytes_per_second: f64,
    /// New connections per second, averaged over the last few seconds.
    pub connections_per_second: f64,
}

/// One backend of a service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BackendStatus {
    /// The backend's address.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// The backend's port. Present only with NAT, where it is part of the backend's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The backend's name, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The backend's `site`, or else the site that has a VIP or a source prefix in the backend's LAN, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The member whose own server this is. Present only if the service's backends are the members. `health` is then
    /// that member's result, and `spare` means that it is on standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<u32>,
    /// That member's priority for the VIP, unless it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<u32>,
    /// The effective weight, from the configuration or an override.
    pub weight: u32,
    /// True if the backend gets no new flows, because it is drained by the configuration or an override, or was
    /// removed.
    pub drain: bool,
    /// True if the backend no longer belongs to the service, and is listed only because it still has flows.
    #[serde(default)]
    pub removed: bool,
    /// True if the backend gets new flows only while no regular backend is usable.
    #[serde(default)]
    pub spare: bool,
    /// True if `on_recovery = "stay"` keeps the backend drained until no other is usable. Otherwise absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
    /// The result of this member's health checks.
    pub health: BackendHealth,
    /// True if the backend has a health check that has not decided yet. `health` is then `unchecked`.
    #[serde(default)]
    pub awaits_check: bool,
    /// True if only other sites use the backend, and none of them can be asked about it. `health` is then `unchecked`.
    /// Otherwise absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub health_unknown: bool,
    /// True if the backend is unhealthy only because its server has another role, as a replica has in the primary's service.
    /// Otherwise absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failure_expected: bool,
    /// The reason for the last failed check, while the backend is unhealthy.
    #[serde(default)]
    pub reason: Option<String>,
    /// When the backend became unhealthy, in milliseconds since the Unix epoch. Present only while it is unhealthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down_since_ms: Option<u64>,
    /// The duration of this member's last health check of the backend, whether it passed or not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check_ms: Option<f64>,
    /// The number of this member's checks that the backend has passed. Absent if this member does not check it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checks_passed: Option<u64>,
    /// The number of this member's checks that the server has answered with the wrong status, content or exit status, as a
    /// replica answers the primary's check. Absent if this member does not check it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checks_denied: Option<u64>,
    /// True if the backend is drained for a while because its handshakes fail (`eject_for`).
    #[serde(default)]
    pub ejected: bool,
    /// The percentage of its weight that the backend has on this member. Present only during its slow start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow_start_percent: Option<u32>,
    /// The clients that keep the backend for their new connections. Present only with `affinity_timeout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_clients: Option<u64>,
    /// The number of flows to the backend in this member's flow table.
    pub flows: u64,
    /// The connections and rates of the backend in the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<Usage>,
    /// With source NAT, the backend's sources that the whole cluster uses for all services. Absent if they have not been
    /// counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sources: Option<Occupancy>,
    /// The service's traffic that this member forwarded to the backend.
    #[serde(default)]
    pub traffic: Option<Traffic>,
    /// The operator's override of the configuration files, if any.
    #[serde(default)]
    pub overridden: Option<Override>,
}

/// The result of a backend's health checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum BackendHealth {
    /// The backend has no health check, or its check has not decided yet.
    Unchecked,
    /// The backend passes its checks.
    Healthy,
    /// The backend fails its checks.
    Unhealthy,
}

/// The response of `/v1/changes`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Changes {
    /// The latest changes that this member noticed since it started, oldest first.
    pub changes: Vec<Change>,
}

/// An event, such as a change in a member, a backend or the distribution of connections.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Change {
    /// A sequence number that starts at 1 when the daemon starts. A polling client can use it to find new changes.
    pub number: u64,
    /// The time of the change by this member's clock, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The severity.
    pub level: ChangeLevel,
    /// A one-sentence description of the change.
    pub text: String,
}

/// The severity of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ChangeLevel {
    /// No action is needed.
    Info,
    /// The operator should investigate.
    Warning,
    /// This member cannot serve traffic.
    Error,
}

/// The response of `/v1/explain`: where a flow's packets go, and why.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Explain {
    /// The client.
    #[schema(value_type = String)]
    pub source: SocketAddr,
    /// The VIP and port.
    #[schema(value_type = String)]
    pub destination: SocketAddr,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// The service's name, or null if the flow matches no service.
    pub service: Option<String>,
    /// The service's ports: a range such as `20000-20100`, or `all`. Absent for a single port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<String>,
    /// Whether the service accepts packets from the client. Present only with `allowed_sources`, or if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_allowed: Option<bool>,
    /// The block or the entry of `denied_sources` that refuses the client, for people. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_denial: Option<String>,
    /// The client's prefix, which selects the slot. Present only with client affinity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub affinity: Option<IpNet>,
    /// The flow hash, as 16 hexadecimal digits.
    pub hash: String,
    /// The flow's row: the hash bucket that determines its owner and backup.
    pub row: u32,
    /// The site where the connection began. Present only with `owner_site = "entry"` or `"local"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The members of the row's ranking, best first.
    pub ranking: Vec<Ranked>,
    /// The owner, which is the first member of the ranking.
    pub owner: Option<u32>,
    /// The backup, which is the second member of the ranking or the best-ranked one at another site.
    pub backup: Option<u32>,
    /// The second backup, which is the third member of the ranking. Present only with `backups = 2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_backup: Option<u32>,
    /// The member that currently handles the flow: the owner, or the backup while the owner is suspected.
    pub acting_owner: Option<u32>,
    /// The flow's slot in the backend table.
    pub slot: Option<u32>,
    /// The hashed backend, which consistent hashing selects for the flow. NAT backends are named by address and port.
    #[schema(value_type = Option<String>)]
    pub consistent_backend: Option<BackendKey>,
    /// The backend in the holders' record, which receives the flow's packets.
    #[schema(value_type = Option<String>)]
    pub recorded_backend: Option<BackendKey>,
    /// True if the recorded backend is not the hashed backend, so that the flow depends on its record.
    pub deviates: bool,
    /// The service's spare backends. Present only if it has any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub spares: Vec<BackendKey>,
    /// With NAT, the destination to which the flow's packets are translated. Replies get `destination` as their source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub translated_to: Option<SocketAddr>,
    /// With source NAT, the address and port that the backend sees in place of `source`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub translated_from: Option<SocketAddr>,
    /// The previous load balancer, which receives the TCP segments of connections without a record. Present only with
    /// `previous`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub previous: Option<IpAddr>,
    /// The members that have a record of the flow.
    pub holders: Vec<Holder>,
    /// Members that did not answer the query in time, and may also have a record.
    pub silent: Vec<u32>,
    /// One sentence that says what this member would do with a packet of the flow.
    pub verdict: String,
}

/// A member in a row's ranking.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Ranked {
    /// The member's id.
    pub member: u32,
    /// The member's score for the row before weighting, as 16 hexadecimal digits.
    pub score: String,
    /// The member's weight.
    pub weight: u32,
    /// `alive`, `suspect` or `down`.
    pub liveness: String,
    /// The member's site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
}

/// A member that holds a flow.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Holder {
    /// The member's id.
    pub member: u32,
    /// `owner`, `backup`, `second backup`, `former` (a stale record) or `cache`.
    pub role: String,
    /// The backend in the member's record.
    #[schema(value_type = String)]
    pub backend: BackendKey,
    /// `half-open`, `established`, `closing` or `reset`.
    pub state: String,
    /// True if no member knew the flow, so that the record was recreated with the hashed backend.
    pub recovered: bool,
    /// True if the record is replicated: the backup has acknowledged it.
    pub protected: bool,
    /// True if the connection has been idle for longer than `idle_timeout`. Absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dormant: bool,
    /// The time since the member last saw a packet of the flow.
    pub idle_ms: u64,
}

/// The response of `/healthz`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Health)]
pub struct HealthResponse {
    /// True if routers may send packets here. The member forwards them, or hands them off to one that does.
    pub ready: bool,
    /// True if no connection would break if this member failed now.
    pub safe_to_lose: bool,
    /// True if the member has joined, and its flows have all the backups that the cluster can give them. Unlike
    /// `safe_to_lose`, it also holds for the only member, and for the only one that advertises a VIP.
    #[serde(default)]
    pub replicated: bool,
    /// The reasons why the member is not ready, followed by those why it is not safe to lose. Each is one sentence.
    pub reasons: Vec<String>,
    /// True if one of the reasons is that backups have not acknowledged some flows yet.
    #[serde(default)]
    pub awaits_acknowledgements: bool,
    /// Why the member has no BGP session for a VIP that other members advertise. Otherwise absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lacks_peering: Option<String>,
    /// Further information that affects neither `ready` nor `safe_to_lose`.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// The response of `/healthz/services/{name}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceHealth {
    /// True if clients of the service should be sent to this member's site.
    pub serving: bool,
    /// Why they should not, or null if they should.
    pub reason: Option<String>,
}

/// The body of an error response, on any route.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ErrorBody {
    /// One sentence that says what is wrong and what to do.
    pub error: String,
    /// The offending parameter, if there is one. With status 404, it is absent only if the route itself is unknown.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub parameter: Option<String>,
    /// Present if `force` would override the refusal: the same sentence without its advice to use `--force`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forcible: Option<String>,
}

/// Connections and rates. Each connection is counted once, although several members have its record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Usage {
    /// TCP connections that are established, and UDP flows that have not expired.
    pub active: u64,
    /// TCP connections whose handshake has not completed.
    #[serde(default)]
    pub half_open: u64,
    /// TCP connections that the client has closed or reset, and whose records linger.
    pub closing: u64,
    /// Those of the closing connections that carried a packet in the last 2 s, such as a download that continues after
    /// the client's FIN. With source NAT, also the silent ones whose server has not finished.
    pub finishing: u64,
    /// TCP connections that have been silent for longer than `idle_timeout`. No other figure includes them.
    #[serde(default)]
    pub dormant: u64,
    /// The rates over the last few seconds.
    pub rates: Rates,
    /// The outcomes of the TCP handshakes of the last minute. Absent for a UDP service and its backends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handshakes: Option<Handshakes>,
}

impl Usage {
    /// The connections that may still carry data: active, half-open and finishing ones.
    pub const fn unfinished(&self) -> u64 {
        self.active.saturating_add(self.half_open).saturating_add(self.finishing)
    }
}

/// How much of a limited resource is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Occupancy {
    /// The number in use.
    pub used: u64,
    /// The capacity. The number of sources in use can exceed it, while a growing share of the SYNs is dropped.
    pub max: u64,
}

impl std::fmt::Display for Occupancy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {}", self.used, self.max)
    }
}

/// Numbers of TCP handshakes by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Handshakes {
    /// The client has acknowledged the backend's reply.
    pub completed: u64,
    /// The client has retransmitted its SYN, and the handshake did not complete within 4 s. These are real clients that
    /// get no reply. With source NAT, it also counts each SYN that the backend has refused.
    pub retried: u64,
    /// Nothing followed the SYN for 4 s: the backend refused it, the client gave up early, or the SYN was forged.
    pub abandoned: u64,
}

/// Rates of traffic, from clients to backends unless a field says otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Rates {
    /// New connections per second.
    pub connections_per_second: f64,
    /// Packets per second.
    pub packets_per_second: f64,
    /// Bytes per second.
    pub bytes_per_second: f64,
    /// Bytes per second from backends to clients. Present only for a service or the cluster, once replies have passed a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reply_bytes_per_second: Option<f64>,
}

/// How current and complete the cluster-wide figures are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Coverage {
    /// The age of the oldest count that the figures include.
    pub age_ms: u64,
    /// False if connections may be uncounted: none of their holders could be asked, or they are moving between members.
    pub complete: bool,
    /// The members that could not be asked. Their backups count their connections, and their traffic is not included.
    pub missing: Vec<u32>,
    /// What the figures lack and why, one sentence each.
    pub warnings: Vec<String>,
}
