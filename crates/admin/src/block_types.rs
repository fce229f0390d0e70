//! The JSON types of `/v1/block` and `/v1/unblock`.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::types::Override;

/// The request for `/v1/block` and `/v1/unblock`. It applies to the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BlockOrder {
    /// A client's address, or a prefix such as `198.51.100.0/24`.
    pub prefix: String,
    /// The name of a service. Without it, the block is that of all services.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// For `/v1/block`: the time after which the block expires. Without it, the block lasts until it is cleared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
    /// Proceed even if the prefix is very short, or covers a member, a VIP or all of a service's allowed sources.
    pub force: bool,
    /// The name of the operator, which is shown with the block, after the name of the token if there is one.
    pub author: String,
}

/// A blocked prefix.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BlockStatus {
    /// The clients whose packets are dropped.
    #[schema(value_type = String)]
    pub prefix: IpNet,
    /// The service's name, or null if the prefix is blocked in all services.
    pub service: Option<String>,
    /// Who set the block, and when it expires.
    pub overridden: Override,
}
