//! The addresses and ports that are in use outside Kubernetes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use phalanx_config::{Protocol, ServiceSpec};

use crate::objects::Port;

/// What the allocator must not hand out, apart from the addresses of Nodes and Services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reserved {
    /// The addresses of members, their routers, backends, gateways, source addresses and previous load balancers.
    hosts: BTreeSet<IpAddr>,
    vips: BTreeMap<IpAddr, Vec<(Protocol, RangeInclusive<u16>)>>,
}

impl Reserved {
    /// Reserves the addresses of `members`, and all that `services` use. These are the file's and the applied ones.
    pub fn new(services: &[ServiceSpec], members: impl IntoIterator<Item = IpAddr>) -> Self {
        let mut reserved = Self { hosts: members.into_iter().collect(), vips: BTreeMap::new() };
        for service in services {
            reserved.vips.entry(service.address).or_default().push((service.protocol, service.ports()));
            reserved.hosts.extend(service.backends.iter().map(|backend| backend.address));
            reserved.hosts.extend(service.gateway.into_iter().chain(service.source_addresses()));
            reserved.hosts.extend(service.previous.map(|previous| previous.address));
        }
        reserved
    }

    pub(crate) fn is_host(&self, address: IpAddr) -> bool {
        self.hosts.contains(&address)
    }

    pub(crate) fn is_vip(&self, address: IpAddr) -> bool {
        self.vips.contains_key(&address)
    }

    pub(crate) fn has_port(&self, address: IpAddr, port: &Port) -> bool {
        let mut taken = self.vips.get(&address).into_iter().flatten();
        taken.any(|(protocol, ports)| {
            port.supported_protocol() == Some(*protocol) && ports.contains(&port.number)
        })
    }
}
