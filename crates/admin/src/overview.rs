//! The JSON types of `/v1/status` and `/v1/reload`.

use std::net::IpAddr;

use phalanx_forwarder::BackendKey;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::bgp_types::{BgpPeering, DrainedSite, PlannedWithdrawal};
use crate::block_types::BlockStatus;
use crate::catalog_types::CatalogStatus;
use crate::problem_types::ClusterProblems;
use crate::takeover_types::Takeover;
use crate::types::{
    Coverage, HealthResponse, LostMember, Occupancy, Override, Rates, SiteStatus, Usage, VipStatus,
};

/// The response of `/v1/status`: an overview of the member and its cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Overview {
    /// The cluster's name.
    pub cluster: String,
    /// The id of the responding member.
    pub local: u32,
    /// The responding member's Phalanx version.
    pub version: String,
    /// The responding member's forwarder: `rawsock`, `tc` or `xdp`.
    pub forwarder: String,
    /// Why `kind = "auto"` has chosen that forwarder. Absent with any other kind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forwarder_reason: Option<String>,
    /// Where the responding member's BPF program runs on each interface. Absent with raw sockets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hooks: Vec<InterfaceHook>,
    /// The time since the responding member's daemon started.
    pub uptime_ms: u64,
    /// Whether the responding member is ready and safe to lose, as in `/healthz`.
    pub health: HealthResponse,
    /// The responding member's current warnings, one sentence each.
    pub warnings: Vec<String>,
    /// The problems of all members, as in `/v1/problems`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problems: Option<ClusterProblems>,
    /// The members, sorted by id.
    pub members: Vec<MemberOverview>,
    /// Members that disappeared without leaving in the last 24 hours and have not returned, sorted by id.
    pub lost: Vec<LostMember>,
    /// The known sites, as in `/v1/members`. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SiteStatus>,
    /// The VIPs and the members that advertise them, sorted by address.
    pub vips: Vec<VipStatus>,
    /// The responding member's BGP peerings. Absent if it has none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peerings: Vec<BgpPeering>,
    /// The members that wait for the routers before they withdraw their routes. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub withdrawals: Vec<PlannedWithdrawal>,
    /// The number of services.
    pub services: u32,
    /// The number of backends, summed over the services.
    pub backends: u32,
    /// The state of the service catalog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catalog: Option<CatalogStatus>,
    /// The backends that fail the responding member's health checks.
    pub unhealthy: Vec<UnhealthyBackend>,
    /// The overrides in force.
    pub overrides: Vec<OverrideStatus>,
    /// The drained sites, sorted by name. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drained_sites: Vec<DrainedSite>,
    /// The blocked prefixes, the latest first.
    #[serde(default)]
    pub blocks: Vec<BlockStatus>,
    /// The services that are being taken over from another load balancer. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub takeovers: Vec<Takeover>,
    /// The packets that the responding member has dropped since its daemon started. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drops: Vec<DropCount>,
    /// The replies of NAT backends that the responding member has translated since its daemon started. Present only
    /// with a NAT service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nat_replies: Option<u64>,
    /// The backends with source NAT that have sources in use, the fullest first. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<BackendSources>,
    /// The result of the latest reload, or null if there has been none since the daemon started.
    pub last_reload: Option<Reload>,
    /// The whole cluster's connections and rates, or null if they have not been counted yet.
    pub usage: Option<Usage>,
    /// How current and complete the cluster-wide figures are, or null if they have not been counted yet.
    pub coverage: Option<Coverage>,
    /// The whole cluster's rates in intervals of 5 s, over the last five minutes at most, oldest first.
    pub history: Vec<Rates>,
}

/// The place in the kernel where the forwarder gets an interface's packets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InterfaceHook {
    /// The interface's name.
    pub interface: String,
    /// `xdp` for the NIC's driver, or `tc`.
    pub hook: String,
}

/// The packets that were dropped for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DropCount {
    /// The reason, as in the label of `phalanx_drops_total`.
    pub reason: String,
    /// The number of packets.
    pub packets: u64,
}

/// A member in the overview.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MemberOverview {
    /// The member's id.
    pub id: u32,
    /// The member's name, or empty if it is unknown.
    #[serde(default)]
    pub name: String,
    /// The member's data address.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// The member's site, or empty if it has none.
    #[serde(default)]
    pub site: String,
    /// The state that the member reports: `joining`, `active` or `leaving`.
    pub state: String,
    /// The member's liveness as the responding member sees it: `alive`, `suspect` or `down`.
    pub liveness: String,
    /// The member's weight.
    pub weight: u32,
    /// The member's Phalanx version.
    pub version: String,
    /// The time since the member's daemon started, or null if the member could not be asked.
    pub uptime_ms: Option<u64>,
    /// The connections that the member owns and the traffic that it forwards, or null if it could not be asked.
    pub usage: Option<Usage>,
    /// The records in the member's flow table, of its `forwarder.max_flows`. Absent if the member could not be asked, or runs a
    /// version before 0.9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow_table: Option<Occupancy>,
}

/// The sources of a backend with source NAT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackendSources {
    /// The backend's address and port.
    #[schema(value_type = String)]
    pub backend: BackendKey,
    /// The sources that the whole cluster uses, for all services that have this backend.
    pub sources: Occupancy,
}

/// A backend that fails its health checks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct UnhealthyBackend {
    /// The name of the backend's service.
    pub service: String,
    /// The backend's address.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// The backend's port. Present only with NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Why the check fails.
    pub reason: Option<String>,
    /// When the backend became unhealthy, in milliseconds since the Unix epoch.
    pub down_since_ms: Option<u64>,
    /// True if the backend is unhealthy only because its server has another role, as in `/v1/services`. Otherwise absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failure_expected: bool,
}

/// An override, and the backend or member that it applies to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct OverrideStatus {
    /// The name of the backend's service, or null for a member.
    pub service: Option<String>,
    /// The backend's address, with its port if it is a NAT backend. Null for a member.
    #[schema(value_type = Option<String>)]
    pub backend: Option<BackendKey>,
    /// The member's id, or null for a backend.
    pub member: Option<u32>,
    /// True if the backend or member is gone. The override applies again if it returns.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub absent: bool,
    /// The override.
    pub overridden: Override,
}

/// The result of a reload of the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Reload {
    /// True if the file is now in force. Otherwise the reload was refused, and nothing changed.
    pub applied: bool,
    /// True if a setting, a service or the cluster's keys have changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed: Option<bool>,
    /// The path of the configuration file.
    pub file: String,
    /// The time of the reload by the member's clock, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// What requested the reload.
    pub trigger: ReloadTrigger,
    /// Why the reload was refused. An error in the file begins with `FILE:LINE`.
    pub errors: Vec<String>,
    /// Settings that are valid but risky. Each begins with `FILE:LINE`.
    pub warnings: Vec<String>,
    /// Changed settings, such as `admin.listen`, that keep their previous values until the daemon restarts.
    pub needs_restart: Vec<String>,
}

/// The source of a reload request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReloadTrigger {
    /// SIGHUP, or a change of the ConfigMap that `phalanx run --config-map` names.
    Signal,
    /// `POST /v1/reload`, which `phalanx reload` sends.
    Api,
}
