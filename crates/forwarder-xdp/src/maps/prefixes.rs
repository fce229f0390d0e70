//! Builds the keys of the longest-prefix-match tries.

use std::net::IpAddr;

use ipnet::IpNet;
use phalanx_flow::key::octets;

use crate::abi::Prefix;

/// Returns the key that matches one address in the forwarding plan `plan`, whatever the port.
pub(crate) const fn host(plan: u32, address: IpAddr) -> Prefix {
    Prefix {
        length: Prefix::BEFORE_PORT,
        plan: plan as u8,
        protocol: 0,
        service: 0,
        address: octets(address).0,
        port_be: [0; 2],
        reserved: [0; 6],
    }
}

/// Returns the key that matches the addresses of a network.
pub(crate) fn network(plan: u32, network: &IpNet) -> Prefix {
    let host_bits = network.max_prefix_len() - network.prefix_len();
    Prefix { length: Prefix::BEFORE_PORT - u32::from(host_bits), ..host(plan, network.network()) }
}

/// Returns the two words of an address, as the program reads them.
pub(crate) fn words(address: IpAddr) -> [u64; 2] {
    let (octets, _) = octets(address);
    [0, 8].map(|at| u64::from_ne_bytes(std::array::from_fn(|byte| octets[at + byte])))
}
