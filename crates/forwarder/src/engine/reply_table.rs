//! The reply table, compiled for lookups: maps a NAT backend's address, port and protocol to its service.

use hashbrown::{HashMap, HashSet};
use phalanx_flow::FlowKey;
use phalanx_flow::key::octets;
use phalanx_flow::nat::{Endpoint, Side};

use super::prefix_set::PrefixSet;
use crate::{NatReply, Plan, ServiceKey};

#[derive(Debug)]
pub(super) struct ReplyTable {
    /// The services by their backends' endpoint, protocol and family.
    services: HashMap<(Endpoint, u8, u8), ServiceKey>,
    /// The backends' addresses. A later fragment has nothing else to match.
    addresses: HashSet<[u8; 16]>,
    /// The direct clients of the services that have any.
    direct_clients: HashMap<ServiceKey, PrefixSet>,
}

impl ReplyTable {
    pub(super) fn new(plan: &Plan) -> Self {
        let replies = plan
            .nat_replies
            .iter()
            .filter(|reply| reply.backend.is_ipv4() == reply.service.address.is_ipv4());
        let entry = |reply: &NatReply| {
            let (address, family) = octets(reply.backend.ip());
            let backend = Endpoint { address, port: reply.backend.port().to_be_bytes() };
            ((backend, reply.service.protocol, family), reply.service)
        };
        let services: HashMap<_, _> = replies.map(entry).collect();
        let direct_clients = plan.services.iter().filter_map(|service| {
            Some((service.key(), PrefixSet::new(service.address, &service.direct_clients)?))
        });
        let addresses = services.keys().map(|(backend, ..)| backend.address).collect();
        Self { services, addresses, direct_clients: direct_clients.collect() }
    }

    #[inline]
    pub(super) fn has_address(&self, address: &[u8; 16]) -> bool {
        self.addresses.contains(address)
    }

    /// The service of the backend that is the source of `key`, unless the destination is one of its direct clients.
    #[inline]
    pub(super) fn service(&self, key: &FlowKey) -> Option<ServiceKey> {
        let service = self.services.get(&(Side::Source.of(key), key.protocol, key.family))?;
        let is_direct =
            self.direct_clients.get(service).is_some_and(|direct| direct.contains(key.destination));
        (!is_direct).then_some(*service)
    }
}
