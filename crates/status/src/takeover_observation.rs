//! What a member reports about a takeover from a previous load balancer.

use std::collections::BTreeMap;
use std::net::IpAddr;

use phalanx_forwarder::ServiceKey;
use serde::{Deserialize, Serialize};

/// What one member has observed of a takeover. The order of the fields is the wire format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    /// The time for which the member has sent no packet to the previous load balancer.
    pub(crate) quiet_ms: u64,
    /// The time since the member first forwarded a packet for the VIP after the switch, if it has.
    pub(crate) receiving_ms: Option<u64>,
}

/// One member's observations, by service and previous load balancer.
pub type TakeoverObservations = BTreeMap<(ServiceKey, IpAddr), Observation>;
