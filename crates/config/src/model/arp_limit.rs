//! How many ARP packets a member may send (docs/reference/arp.md).

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::ServiceSpec;

/// A Cisco switch with dynamic ARP inspection shuts a port that sends more ARP packets in one second.
const DEFAULT_LIMIT: u32 = 15;

/// With more IPv4 addresses, the default limit would delay a failover.
const MAX_ADDRESSES_BY_DEFAULT: usize = 10;

/// The lowest `member.arp_rate_limit`. Hellos and requests for the router take about half of it.
pub(crate) const MIN_ARP_RATE_LIMIT: u32 = 8;

/// Returns the packets per second that a member with this `member.arp_rate_limit` may send, or `None` for no limit.
pub const fn arp_limit(setting: Option<u32>, ipv4_addresses: usize) -> Option<u32> {
    match setting {
        None if ipv4_addresses <= MAX_ADDRESSES_BY_DEFAULT => Some(DEFAULT_LIMIT),
        None | Some(0) => None,
        Some(limit) => Some(limit),
    }
}

/// Returns a note if these are too many addresses for the default limit.
pub fn unlimited_arp_note(setting: Option<u32>, ipv4_addresses: usize) -> Option<String> {
    if setting.is_some() || ipv4_addresses <= MAX_ADDRESSES_BY_DEFAULT {
        return None;
    }
    Some(format!(
        "a member that answers ARP for {ipv4_addresses} addresses can send more than {DEFAULT_LIMIT} ARP packets per \
         second; if its switch limits them, set member.arp_rate_limit"
    ))
}

/// Counts the IPv4 addresses among the services' VIPs, source addresses and gateways.
pub fn count_ipv4_addresses(services: &[ServiceSpec]) -> usize {
    let addresses = services.iter().flat_map(ServiceSpec::claimed_addresses).map(|(address, _)| address);
    addresses.filter(IpAddr::is_ipv4).collect::<BTreeSet<_>>().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_applies_to_few_addresses_and_a_setting_to_all() {
        for (setting, addresses, limit, has_note) in [
            (None, 10, Some(15), false),
            (None, 11, None, true),
            (Some(100), 1, Some(100), false),
            (Some(15), 2048, Some(15), false),
            (Some(0), 1, None, false),
            (Some(0), 11, None, false),
        ] {
            assert_eq!(arp_limit(setting, addresses), limit, "{setting:?}, {addresses}");
            assert_eq!(
                unlimited_arp_note(setting, addresses).is_some(),
                has_note,
                "{setting:?}, {addresses}"
            );
        }
    }
}
