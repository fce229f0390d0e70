//! Finds the service that has a VIP, port and protocol.

use std::net::IpAddr;

use hashbrown::HashMap;
use phalanx_flow::FlowKey;
use phalanx_flow::key::octets;

use crate::ServiceKey;

/// Maps a destination to its service's position in a list. Collect it from each service's key and last port.
///
/// A single port or a range takes precedence over a service for all ports. Ranges must not overlap.
#[derive(Clone, Debug, Default)]
pub struct ServiceLookup {
    single_ports: HashMap<([u8; 16], [u8; 2], u8), usize>,
    several_ports: HashMap<([u8; 16], u8), Ranges>,
}

/// The services of one VIP and protocol that have more than one port.
#[derive(Clone, Debug, Default)]
struct Ranges {
    /// The first port, last port and position of each, sorted.
    ranges: Vec<(u16, u16, usize)>,
    all_ports: Option<usize>,
}

impl ServiceLookup {
    /// The position of the service with this VIP, port and protocol.
    pub fn get(&self, address: IpAddr, port: u16, protocol: u8) -> Option<usize> {
        self.find(octets(address).0, port.to_be_bytes(), protocol)
    }

    /// The position of a flow's service.
    #[inline]
    pub fn of_flow(&self, key: &FlowKey) -> Option<usize> {
        self.find(key.destination, key.destination_port, key.protocol)
    }

    #[inline]
    fn find(&self, address: [u8; 16], port: [u8; 2], protocol: u8) -> Option<usize> {
        if let Some(position) = self.single_ports.get(&(address, port, protocol)) {
            return Some(*position);
        }
        let Ranges { ranges, all_ports } = self.several_ports.get(&(address, protocol))?;
        let port = u16::from_be_bytes(port);
        let range = ranges.get(ranges.partition_point(|(_, last, _)| *last < port));
        range.filter(|(first, ..)| *first <= port).map(|(.., position)| *position).or(*all_ports)
    }
}

impl FromIterator<(ServiceKey, u16)> for ServiceLookup {
    fn from_iter<I: IntoIterator<Item = (ServiceKey, u16)>>(services: I) -> Self {
        let mut lookup = Self::default();
        for (position, (ServiceKey { address, port, protocol }, last_port)) in
            services.into_iter().enumerate()
        {
            let (address, _) = octets(address);
            if last_port <= port {
                lookup.single_ports.insert((address, port.to_be_bytes(), protocol), position);
                continue;
            }
            let several = lookup.several_ports.entry((address, protocol)).or_default();
            match (port, last_port) {
                (0, u16::MAX) => several.all_ports = Some(position),
                _ => several.ranges.push((port, last_port, position)),
            }
        }
        lookup.several_ports.values_mut().for_each(|several| several.ranges.sort_unstable());
        lookup
    }
}

#[cfg(test)]
mod tests {
    use phalanx_flow::key::{TCP, UDP};

    use super::*;

    #[test]
    fn service_for_all_ports_takes_what_no_other_has() {
        let address = IpAddr::from([192, 0, 2, 1]);
        let services = [(0, 65_535), (300, 65_535), (80, 80), (100, 200)];
        let lookup = |services: &[(u16, u16)]| -> ServiceLookup {
            services.iter().map(|&(port, last)| (ServiceKey { address, port, protocol: TCP }, last)).collect()
        };
        let ports = [0, 79, 80, 99, 100, 200, 201, 300, 65_535];
        let (with_all, without) = (lookup(&services), lookup(&services[1..]));
        assert_eq!(ports.map(|port| with_all.get(address, port, TCP)), [0, 0, 2, 0, 3, 3, 0, 1, 1].map(Some));
        assert_eq!(
            ports.map(|port| without.get(address, port, TCP)),
            [None, None, Some(1), None, Some(2), Some(2), None, Some(0), Some(0)]
        );
        assert_eq!(with_all.get(address, 80, UDP), None);
        assert_eq!(with_all.get([192, 0, 2, 2].into(), 150, TCP), None);
    }
}
