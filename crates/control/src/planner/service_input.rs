//! [`Service`], the planner's description of a configured service.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;

/// A configured service: its address, backends and flow timeouts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// The VIP.
    pub address: IpAddr,
    /// The service's port, the first port of its range, or 0 for all ports.
    pub port: u16,
    /// The last port of its range: `port` for a single port, and 65535 for all ports.
    pub last_port: u16,
    /// IP protocol number: 6 or 17.
    pub protocol: u8,
    /// All its backends, including those that take no new flows.
    pub backends: Vec<BackendId>,
    /// With client affinity, the length of the client's prefix that selects the hash slot.
    pub affinity: Option<u8>,
    /// The clients whose packets are forwarded. If empty, all are.
    pub allowed_sources: Arc<[IpNet]>,
    /// The clients whose packets are dropped, even if `allowed_sources` covers them.
    pub denied_sources: Arc<[IpNet]>,
    /// The hosts to which the packets of its NAT backends are not translated.
    pub direct_clients: Arc<[IpNet]>,
    /// The load balancer that is being replaced. It receives the connections that no member has a record of.
    pub previous: Option<BackendId>,
    /// The floating gateway address of NAT backends.
    pub gateway: Option<IpAddr>,
    /// A flow that no owner or backup has seen for this long is idle.
    pub idle: Duration,
    /// How much longer the record of an idle flow is kept, as a dormant one. Zero removes it at once.
    pub dormant: Duration,
    /// How long a closing flow is kept after its last packet.
    pub linger: Duration,
    /// How long a reset flow is kept after its last packet.
    pub reset_linger: Duration,
    /// How long a half-open flow is kept after its last packet.
    pub half_open: Duration,
    /// Fragment the outer packet if it exceeds the path MTU to the backend.
    pub fragment: bool,
    /// Forward each datagram to its hashed backend, without a record or a hand-off.
    pub is_stateless: bool,
    /// Replicate a connection at its first packet. This is needed if members pick different backends, because the
    /// backup would pick another one if the owner were lost before the second packet.
    pub replicate_syn: bool,
}

impl Service {
    /// The VIP, first port and protocol that identify the service.
    pub const fn key(&self) -> ServiceKey {
        ServiceKey { address: self.address, port: self.port, protocol: self.protocol }
    }

    /// Whether the hash cannot recover a connection without a record, so that every SYN must be replicated.
    pub const fn needs_every_record(&self) -> bool {
        self.replicate_syn || self.previous.is_some()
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
}
