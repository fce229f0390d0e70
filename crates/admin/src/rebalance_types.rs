//! The request and the result of `/v1/rebalance`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::BackendKey;

/// The request for `/v1/rebalance`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RebalanceOrder {
    /// The service's name.
    pub service: String,
    /// The most connections that the whole cluster ends or moves per second: 1 to 5,000, default 20.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<u32>,
    /// Change nothing, and only report the spread of the connections and what is under way.
    pub dry_run: bool,
    /// Stop the rebalance that is under way.
    pub stop: bool,
    /// With `affinity_timeout`: forget the clients' backends, and end no connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release_pins: Option<bool>,
    /// The operator's name, for the event.
    pub author: String,
}

impl RebalanceOrder {
    /// The default of `rate`.
    pub const DEFAULT_RATE: u32 = 20;
    /// The highest `rate`. Half of a member's budget for probes is left to failed backends.
    pub const MAX_RATE: u32 = 5_000;
}

/// The spread of a service's connections, and what a rebalance does about it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Rebalance {
    /// The backends that take new connections.
    pub backends: Vec<BackendShare>,
    /// The connections that the members have yet to end or move, for this request or an earlier one.
    pub remaining: u64,
    /// The IDs of the members that have counted. One that fails or leaves takes its part of `remaining` with it.
    pub members: Vec<u32>,
}

/// One backend in a [`Rebalance`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackendShare {
    /// The backend's address, with its port if it has one.
    #[schema(value_type = String)]
    pub backend: BackendKey,
    /// Its active connections in the whole cluster.
    pub active: u64,
    /// The connections that it would have if they were spread by weight.
    pub share: u64,
    /// The connections that a rebalance ends or moves.
    pub evicted: u64,
}
