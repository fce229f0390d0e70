//! Finds the addresses that no host can have in a subnet.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Returns the reserved addresses of the subnets of a host's `addresses`, each with a description.
pub(crate) fn reserved(addresses: &[(IpAddr, u8)]) -> HashMap<IpAddr, String> {
    let mut reserved = HashMap::new();
    for &(address, prefix) in addresses {
        match address {
            // Point-to-point subnets reserve nothing: /31 (RFC 3021) and /127 (RFC 6164).
            IpAddr::V4(address) if prefix < 31 => {
                let hosts = u32::MAX >> prefix;
                let network = Ipv4Addr::from_bits(address.to_bits() & !hosts);
                let broadcast = Ipv4Addr::from_bits(address.to_bits() | hosts);
                reserved.insert(network.into(), format!("the network address of {network}/{prefix}"));
                reserved.insert(broadcast.into(), format!("the broadcast address of {network}/{prefix}"));
            }
            IpAddr::V6(address) if prefix < 127 => {
                let network = Ipv6Addr::from_bits(address.to_bits() & !(u128::MAX >> prefix));
                // The first address of an IPv6 subnet is its Subnet-Router anycast address (RFC 4291 §2.6.1).
                let description =
                    format!("the network address (subnet-router anycast) of {network}/{prefix}");
                reserved.insert(network.into(), description);
            }
            _ => {}
        }
    }
    // An address that the host has itself is in use on purpose, for example a VIP on `lo`.
    for (address, _) in addresses {
        reserved.remove(address);
    }
    reserved
}
