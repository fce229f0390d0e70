//! Tracks what only one service may have: the ports of a VIP, and the address and port of a NAT backend.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use phalanx_flow::Method;
use phalanx_forwarder::BackendKey;

use crate::{BackendSpec, Protocol, ServiceSpec};

/// The ports and NAT backends that services have claimed so far. The first claim wins. The caller identifies each
/// service by a number, the `holder`.
#[derive(Debug, Default)]
pub struct Claims {
    /// Disjoint ranges by their first port, each with its last port and its holder. Port 0 stands for "all".
    ports: BTreeMap<(IpAddr, Protocol, u16), (u16, usize)>,
    nat_backends: HashMap<(BackendKey, Protocol), usize>,
}

impl Claims {
    /// Claims a service's ports, or returns the holder of one of them. A service on all ports conflicts only with
    /// another such service, because it takes the ports that remain.
    pub fn claim_ports(&mut self, service: &ServiceSpec, holder: usize) -> Result<(), usize> {
        let key = |port| (service.address, service.protocol, port);
        let candidate = match service.port {
            0 => self.ports.get(&key(0)),
            _ => self.ports.range(key(1)..=key(service.last_port)).next_back().map(|(_, claim)| claim),
        };
        if let Some((_, earlier)) = candidate.filter(|(last, _)| *last >= service.port) {
            return Err(*earlier);
        }
        self.ports.insert(key(service.port), (service.last_port, holder));
        Ok(())
    }

    /// Claims a backend, or returns the other service that holds it. Only the backends of method `nat` are exclusive, because members
    /// find the service of a reply by its source.
    pub fn claim_backend(
        &mut self,
        service: &ServiceSpec,
        backend: &BackendSpec,
        holder: usize,
    ) -> Result<(), usize> {
        if service.method != Method::Nat {
            return Ok(());
        }
        let earlier = *self.nat_backends.entry((backend.key(), service.protocol)).or_insert(holder);
        if earlier == holder { Ok(()) } else { Err(earlier) }
    }
}
