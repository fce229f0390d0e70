//! The JSON requests and responses of the action routes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The response of `/v1/actions`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Actions {
    /// Whether this listener accepts actions from the client.
    pub taken: bool,
    /// If this listener accepts no actions at all, the Unix socket that does. Null if the member has none.
    pub socket: Option<String>,
    /// The name of the client's token. Present only if this listener needs one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// The request for `/v1/drain`, `/v1/undrain` and `/v1/weight`. It names a backend, a member or a site, and applies
/// to the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Order {
    /// The backend's name or address, or `ADDRESS:PORT` for one NAT backend. An address stands for all of the service's backends
    /// on it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend: Option<String>,
    /// The name of the backend's service. Required if several services have a backend with this address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// A backend's name or address, instead of `backend`. It stands for the backends of all services on that host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// A member's id, instead of a backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<u32>,
    /// A site's name, instead of a backend, for `/v1/drain` and `/v1/undrain`. Its members withdraw their routes and own no
    /// connections.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The weight, for `/v1/weight`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// The time after which the remaining connections of a drained backend, or of a drained member's own server, are reset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
    /// The time after which the override expires and the configuration files apply again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
    /// Proceed even if no backend or member would be left to take new connections.
    pub force: bool,
    /// For `/v1/drain`: change nothing, and report what would happen to the current connections.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// For `/v1/undrain`: keep a weight override, or restore the one that the drain has replaced.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keep_weight: bool,
    /// For `/v1/drain` and `/v1/undrain` with `host`: leave the drains of other authors in force.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keep_others: bool,
    /// The name of the operator, which is shown with the override, after the name of the token if there is one.
    pub author: String,
}

/// The request for `/v1/leave`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct LeaveOrder {
    /// Respond only after the member has left, and report how many connections broke.
    pub wait: bool,
    /// Leave even if no other member can take over the connections.
    pub force: bool,
    /// Change nothing, and report what would happen to the current connections.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// Retire the cluster: the last member resets its connections, and none leaves a filter.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reset: bool,
}

/// The request for `/v1/forget`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ForgetOrder {
    /// The id of the member that has failed.
    pub member: u32,
}

/// The result of a successful action.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Done {
    /// A one-sentence summary of what was done.
    pub done: String,
    /// False if the requested state was in force already, and after a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed: Option<bool>,
    /// Warnings of one sentence each, for example about members that cannot apply the action.
    pub warnings: Vec<String>,
    /// After a leave with `wait`: the number of connections whose records were not replicated when the member exited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broken: Option<u64>,
    /// After a dry run: what the action would do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forecast: Option<Forecast>,
    /// After `/v1/rebalance`: the spread of the connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<crate::Rebalance>,
    /// The drains that an undrain of a host has left in force. Absent if there is none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_drains: Vec<KeptDrain>,
}

/// A backend that stays drained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeptDrain {
    /// The service's name.
    pub service: String,
    /// The backend's address, and with NAT its port.
    pub backend: String,
}

/// What a drain or a leave would do to the connections that are active now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Forecast {
    /// The connections that would stay where they are.
    pub stay: u64,
    /// The connections that would move to other members, without breaking.
    pub moved: u64,
    /// The most connections that would break. With a deadline, it includes those that stay until then.
    pub broken: u64,
    /// The VIPs that the member would stop advertising.
    #[schema(value_type = Vec<String>)]
    pub vips: Vec<std::net::IpAddr>,
}
