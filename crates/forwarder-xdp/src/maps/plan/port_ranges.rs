//! Writes `PORT_RANGES`, the trie in which the program finds the services that have several ports.
//!
//! The longest prefix wins, so a service with all ports gets those that no other service has.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use phalanx_forwarder::PlanService;

use crate::abi::{Prefix, ServiceValue, vip_bit};
use crate::maps::prefixes::{host, words};

/// Returns the VIPs that have a service with several ports.
fn vips(services: &[PlanService]) -> HashSet<IpAddr> {
    services
        .iter()
        .filter(|service| service.port != service.last_port)
        .map(|service| service.address)
        .collect()
}

/// Returns the [`crate::abi::HeaderExtension::range_vips`], which is 0 if no service has several ports.
pub(crate) fn vip_filter(services: &[PlanService]) -> u64 {
    vips(services).into_iter().fold(0, |filter, vip| filter | vip_bit(words(vip)))
}

/// Returns the entries of the forwarding plan `plan`. `values` has one for each service.
pub(crate) fn entries(
    services: &[PlanService],
    values: &[ServiceValue],
    plan: u32,
) -> HashMap<Prefix, ServiceValue> {
    let vips = vips(services);
    let mut entries = HashMap::new();
    for (service, value) in services.iter().zip(values).filter(|(service, _)| vips.contains(&service.address))
    {
        let vip = Prefix { protocol: service.protocol, ..host(plan, service.address) };
        for (port, bits) in covering_prefixes(service.port..=service.last_port) {
            entries.insert(
                Prefix { length: Prefix::BEFORE_PORT + bits, port_be: port.to_be_bytes(), ..vip },
                *value,
            );
        }
    }
    entries
}

/// Splits a range into the fewest aligned blocks, each as its first port and the length of its prefix.
fn covering_prefixes(ports: RangeInclusive<u16>) -> Vec<(u16, u32)> {
    let (mut first, end) = (u32::from(*ports.start()), u32::from(*ports.end()) + 1);
    let mut prefixes = Vec::new();
    while first < end {
        let free_bits = first.trailing_zeros().min((end - first).ilog2());
        prefixes.push((first as u16, u16::BITS - free_bits));
        first += 1 << free_bits;
    }
    prefixes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_cover_each_port_of_the_range_once_and_no_other() {
        for range in [0..=65_535, 1..=65_535, 1..=65_534, 80..=80, 20_000..=20_100, 65_535..=65_535] {
            let prefixes = covering_prefixes(range.clone());
            assert!(prefixes.len() <= 30, "{range:?}");
            for port in 0..=u16::MAX {
                let covers = |(first, bits): &&(u16, u32)| u32::from(port ^ first) >> (16 - bits) == 0;
                assert_eq!(
                    prefixes.iter().filter(covers).count(),
                    usize::from(range.contains(&port)),
                    "{port}"
                );
            }
        }
    }
}
