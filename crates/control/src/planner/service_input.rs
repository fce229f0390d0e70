//! [`Service`], the planner's description of a configured service.

use std::net::IpAddr;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceSettings;

use crate::pins::SlotSpace;

/// A configured service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// Its settings for the packet path. Their fields can be used as the service's own.
    pub settings: ServiceSettings,
    /// All its backends, including those that take no new flows.
    pub backends: Vec<BackendId>,
    /// The load balancer that is being replaced. It receives the connections that no member has a record of.
    pub previous: Option<BackendId>,
    /// The floating gateway address of NAT backends.
    pub gateway: Option<IpAddr>,
    /// The interface that the service names for its VIP.
    pub interface: Option<String>,
    /// The backends are the members' own servers (`backends = "members"`).
    pub is_on_members: bool,
    /// Only one member's server takes new flows (`active = "one"`).
    pub has_one_active: bool,
    /// The time for which a client's hash slot stays pinned after its last flow.
    pub affinity_timeout: Option<Duration>,
    /// With source NAT, the number of further backends that a refused SYN may try.
    pub retries: u32,
    /// With source NAT, a client gets the last of those refusals at once, even if a backend may only be restarting.
    pub fails_fast: bool,
    /// The end of each connection is [reported](crate::Control::take_ended_connections).
    pub logs_connections: bool,
}

impl Deref for Service {
    type Target = ServiceSettings;

    fn deref(&self) -> &ServiceSettings {
        &self.settings
    }
}

impl DerefMut for Service {
    fn deref_mut(&mut self) -> &mut ServiceSettings {
        &mut self.settings
    }
}

impl Service {
    /// Whether the hash cannot recover a connection without a record, so that every SYN must be replicated.
    pub const fn needs_every_record(&self) -> bool {
        self.settings.replicate_syn || self.previous.is_some()
    }

    /// What the service's pins refer to, if it has any.
    pub(crate) fn slot_space(&self) -> Option<SlotSpace> {
        self.affinity_timeout.and(Some((self.key(), self.affinity?)))
    }

    /// The backends, followed by the previous load balancer.
    pub(crate) fn destinations(&self) -> impl Iterator<Item = BackendId> {
        self.backends.iter().copied().chain(self.previous)
    }
}

/// The backends of one service that have failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailedBackends {
    /// Those that fail this member's health check. A SYN avoids them, unless the service fails open to them.
    pub unhealthy: Vec<BackendId>,
    /// Those whose TCP connections are reset, or whose UDP flows move.
    pub evicted: Vec<BackendId>,
    /// The evicted ones whose silent clients get no probes, so that a connection is reset only if its client sends.
    pub unprobed: Vec<BackendId>,
    /// Further ones that keep no pinned clients unless they are usable, such as spares.
    pub unpinned: Vec<BackendId>,
    /// Those with source NAT that are drained or have weight 0. Their half-closed and dormant connections get probes.
    pub drained: Vec<BackendId>,
    /// The unhealthy servers with source NAT that do not reply, and whose orphaned sessions are reset when they do again.
    pub unreachable: Vec<BackendId>,
}

impl FailedBackends {
    /// The evicted backends whose silent clients get probes.
    pub(crate) fn probed(&self) -> impl Iterator<Item = BackendId> {
        self.evicted.iter().copied().filter(|backend| !self.unprobed.contains(backend))
    }
}
