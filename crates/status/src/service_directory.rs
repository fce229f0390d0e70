//! Finds the service of a flow record, whose port may be any of the service's.

use phalanx_flow::Record;
use phalanx_forwarder::{ServiceKey, ServiceLookup};

/// A member's services, by name and by destination.
#[derive(Debug)]
pub struct ServiceDirectory {
    lookup: ServiceLookup,
    services: Vec<(ServiceKey, String)>,
}

impl ServiceDirectory {
    /// Indexes services, each given by its identity, its last port and its name.
    pub fn new(services: impl IntoIterator<Item = (ServiceKey, u16, String)>) -> Self {
        let (ports, services): (Vec<_>, _) =
            services.into_iter().map(|(key, last_port, name)| ((key, last_port), (key, name))).unzip();
        Self { lookup: ports.into_iter().collect(), services }
    }

    /// Returns the service of a record's flow, or the flow's destination if no service has it.
    pub fn key_of(&self, record: &Record) -> ServiceKey {
        self.key_at(destination_of(record))
    }

    pub(crate) fn key_at(&self, destination: ServiceKey) -> ServiceKey {
        self.at(destination).map_or(destination, |(key, _)| *key)
    }

    pub(crate) fn name_at(&self, destination: ServiceKey) -> Option<&str> {
        self.at(destination).map(|(_, name)| name.as_str())
    }

    pub(crate) fn named(&self, name: &str) -> Option<ServiceKey> {
        self.services.iter().find(|(_, known)| known == name).map(|(key, _)| *key)
    }

    fn at(&self, ServiceKey { address, port, protocol }: ServiceKey) -> Option<&(ServiceKey, String)> {
        self.services.get(self.lookup.get(address, port, protocol)?)
    }
}

/// Returns the VIP, port and protocol to which a record's client connected.
pub(crate) const fn destination_of(record: &Record) -> ServiceKey {
    ServiceKey {
        address: record.key.destination_address(),
        port: u16::from_be_bytes(record.key.destination_port),
        protocol: record.key.protocol,
    }
}
