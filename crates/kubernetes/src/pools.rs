//! Enumerates the addresses of a pool.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use phalanx_config::{AddressPool, AddressRange};

use crate::objects::Family;

/// Returns the addresses that a Service may receive without requesting them, in the pool's order.
pub(crate) fn assignable(pool: &AddressPool, family: Family) -> impl Iterator<Item = IpAddr> {
    pool.addresses.iter().filter(move |range| Family::of(range.bounds().0) == family).flat_map(move |range| {
        let (first, last) = range.bounds();
        let (mut first, mut last) = (to_bits(first), to_bits(last));
        // A prefix may be a subnet, whose first address is the network's (for IPv6, RFC 4291 §2.6.1) and whose last
        // IPv4 address is for broadcasts. A /31 (RFC 3021) or /127 (RFC 6164) has neither.
        if matches!(range, AddressRange::Prefix(_)) && last - first > 1 {
            first += 1;
            last -= u128::from(family == Family::V4);
        }
        (first..=last).map(move |bits| match family {
            Family::V4 => Ipv4Addr::from_bits(bits as u32).into(),
            Family::V6 => Ipv6Addr::from_bits(bits).into(),
        })
    })
}

fn to_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::pool;

    #[test]
    fn only_a_prefix_has_network_and_broadcast_addresses() {
        for (ranges, family, expected) in [
            (&["192.0.2.0/30"][..], Family::V4, "192.0.2.1 192.0.2.2"),
            (&["192.0.2.0/31", "192.0.2.9/32"], Family::V4, "192.0.2.0 192.0.2.1 192.0.2.9"),
            (&["192.0.2.255-192.0.3.1"], Family::V4, "192.0.2.255 192.0.3.0 192.0.3.1"),
            (&["192.0.2.0/30", "2001:db8::/126"], Family::V6, "2001:db8::1 2001:db8::2 2001:db8::3"),
            (&["2001:db8::/32"], Family::V6, "2001:db8::1 2001:db8::2 2001:db8::3 2001:db8::4"),
            (&["2001:db8::/32"], Family::V4, ""),
        ] {
            let pool = pool("lan", ranges);
            let addresses: Vec<String> =
                assignable(&pool, family).take(4).map(|one| one.to_string()).collect();
            assert_eq!(addresses.join(" "), expected);
        }
    }
}
