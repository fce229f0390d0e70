//! The JSON types that describe a takeover from another load balancer.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The progress of one service's takeover, in the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Takeover {
    /// The service's name.
    pub service: String,
    /// The address of the previous load balancer.
    #[schema(value_type = String)]
    pub previous: IpAddr,
    /// Whether the service still needs the previous load balancer.
    pub state: TakeoverState,
    /// The connections that go to the previous load balancer. An idle one is counted only once it has sent a packet.
    pub connections: u64,
    /// The time for which the cluster has received the VIP's traffic and sent none to the previous load balancer, or
    /// null if it is not receiving that traffic.
    pub quiet_ms: Option<u64>,
    /// The service's `idle_timeout`, which `quiet_ms` must reach.
    pub idle_timeout_ms: u64,
    /// The members that did not report on the takeover.
    pub missing: Vec<u32>,
    /// The state and its figures, as `phalanx status` prints them.
    pub summary: String,
}

/// Whether a service still needs its previous load balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum TakeoverState {
    /// The cluster is not receiving the VIP's traffic, so all connections may still use the previous load balancer.
    Waiting,
    /// Connections go to the previous load balancer.
    Active,
    /// No connection to the previous load balancer is known, but idle ones may remain.
    Quiet,
    /// No packet went to the previous load balancer for the service's `idle_timeout`, and all members have reported.
    Safe,
    /// No connection to the previous load balancer is known, but the count is incomplete.
    Unknown,
}
