//! The configured settings of a service that the packet path reads.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};
use phalanx_flow::source_nat::{MAX_POOL_SIZE, SourcePool};
use phalanx_flow::{Affinity, FlowKey, FlowSeed, flow_hash, slot_bits};

use crate::ServiceKey;

/// A service: one VIP, one protocol, and a port or a range of ports. The planner passes these settings through to the
/// forwarding plan, so a new one needs no code there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSettings {
    /// The VIP.
    pub address: IpAddr,
    /// The service's port, or the first port of its range.
    pub port: u16,
    /// The last port of the range, which equals `port` for a single one. The range 0 to 65,535 takes the ports that no
    /// other service has.
    pub last_port: u16,
    /// IP protocol number: 6 or 17.
    pub protocol: u8,
    /// With client affinity, the length of the client's prefix that selects the hash slot.
    pub affinity: Option<u8>,
    /// The clients that may use the service. An empty list allows all.
    pub allowed_sources: Arc<[IpNet]>,
    /// The clients that may not use the service, even if `allowed_sources` covers them.
    pub denied_sources: Arc<[IpNet]>,
    /// The hosts to which the packets of the service's NAT backends are not translated.
    pub direct_clients: Arc<[IpNet]>,
    /// The source addresses for backends with source NAT: a prefix of 8 or 16.
    pub source: Option<IpNet>,
    /// With source NAT, the highest MSS that client and backend learn of each other.
    pub mss: Option<u16>,
    /// The idle timeout: a flow expires when no owner or backup has seen a packet for this long.
    pub idle: Duration,
    /// How much longer a [dormant](phalanx_flow::FlowFlags::DORMANT) record is kept.
    pub dormant: Duration,
    /// How long a closing flow is kept after its last packet.
    pub linger: Duration,
    /// How long a reset flow is kept after its last packet.
    pub reset_linger: Duration,
    /// How long a half-open flow is kept after its last packet.
    pub half_open: Duration,
    /// Forward each datagram to its hashed backend, without a record or a hand-off.
    pub is_stateless: bool,
    /// If the host has a firewall, that must [admit](crate::Forwarder::ask_firewall) each flow that enters at this member.
    pub asks_firewall: bool,
    /// New connections take their backend from the list of [picks](crate::Forwarder::set_picks), while it has any.
    pub has_picks: bool,
    /// Replicate a connection at its first packet. This is needed if members pick different backends, because the
    /// backup would pick another one if the owner were lost before the second packet.
    pub replicate_syn: bool,
    /// Fragment an outer packet that exceeds the path MTU to the backend, instead of sending the client an ICMP error.
    pub fragment: bool,
}

impl ServiceSettings {
    /// The service's identity.
    pub const fn key(&self) -> ServiceKey {
        ServiceKey { address: self.address, port: self.port, protocol: self.protocol }
    }

    /// The service's affinity in the form that the decision reads.
    pub const fn slot_affinity(&self) -> Affinity {
        Affinity::new(self.affinity, phalanx_flow::key::octets(self.address).1)
    }

    /// The service's source addresses in the form that the decision reads.
    pub fn source_pool(&self) -> SourcePool {
        self.source.map_or(SourcePool::NONE, |prefix| {
            let size = source_addresses(Some(prefix)).count() as u8;
            let first = phalanx_flow::key::octets(prefix.network()).0;
            SourcePool { mss: self.mss.unwrap_or(0), ..SourcePool::new(first, size) }
        })
    }

    /// The hash slot of one of the service's flows.
    pub fn slot(&self, seed: FlowSeed, key: &FlowKey) -> u16 {
        self.slot_affinity().slot(seed, key, slot_bits(flow_hash(seed, key), self.source.is_some()))
    }
}

/// The number of records that a [source prefix](ServiceSettings::source) allows for each backend.
///
/// Each of 65,536 rows has 15 or 7 sources. At this load, one SYN in 10,000 finds none free (Erlang's B formula).
pub fn source_capacity(prefix: IpNet) -> u64 {
    if prefix.max_prefix_len() - prefix.prefix_len() > 3 { 310_000 } else { 69_000 }
}

/// All addresses of a service's [source prefix](ServiceSettings::source), including the first and the last.
pub fn source_addresses(prefix: Option<IpNet>) -> impl Iterator<Item = IpAddr> + Clone {
    let addresses = |prefix| match prefix {
        IpNet::V4(net) => IpAddrRange::from(Ipv4AddrRange::new(net.network(), net.broadcast())),
        IpNet::V6(net) => Ipv6AddrRange::new(net.network(), net.broadcast()).into(),
    };
    prefix.into_iter().flat_map(addresses).take(MAX_POOL_SIZE.into())
}
