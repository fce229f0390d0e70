//! The reply table, compiled for lookups: maps a NAT backend's address, port and protocol to its service.

use hashbrown::{HashMap, HashSet};
use phalanx_flow::FlowKey;
use phalanx_flow::key::octets;
use phalanx_flow::nat::{Endpoint, Side};

use crate::{NatReply, ServiceKey};

#[derive(Debug)]
pub(super) struct ReplyTable {
    /// The services by their backends' endpoint, protocol and family.
    services: HashMap<(Endpoint, u8, u8), ServiceKey>,
    /// The backends' addresses. A later fragment has nothing else to match.
    addresses: HashSet<[u8; 16]>,
}

impl ReplyTable {
    pub(super) fn new(replies: &[NatReply]) -> Self {
        let replies =
            replies.iter().filter(|reply| reply.backend.is_ipv4() == reply.service.address.is_ipv4());
        let entry = |reply: &NatReply| {
            let (address, family) = octets(reply.backend.ip());
            let backend = Endpoint { address, port: reply.backend.port().to_be_bytes() };
            ((backend, reply.service.protocol, family), reply.service)
        };
        let services: HashMap<_, _> = replies.map(entry).collect();
        Self { addresses: services.keys().map(|(backend, ..)| backend.address).collect(), services }
    }

    #[inline]
    pub(super) fn has_address(&self, address: &[u8; 16]) -> bool {
        self.addresses.contains(address)
    }

    /// The service of the backend that is the source of `key`.
    #[inline]
    pub(super) fn service(&self, key: &FlowKey) -> Option<ServiceKey> {
        self.services.get(&(Side::Source.of(key), key.protocol, key.family)).copied()
    }
}
