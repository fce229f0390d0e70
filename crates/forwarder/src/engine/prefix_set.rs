//! A list of prefixes, compiled for a binary search.

use std::net::IpAddr;

use ipnet::IpNet;
use phalanx_flow::key::octets;

/// The addresses as sorted, disjoint, inclusive ranges. IPv4 addresses are IPv4-mapped.
#[derive(Debug)]
pub(super) struct PrefixSet(Box<[(u128, u128)]>);

impl PrefixSet {
    /// Compiles the prefixes of a service at `vip`. Returns `None` for an empty list.
    pub(super) fn new(vip: IpAddr, prefixes: &[IpNet]) -> Option<Self> {
        if prefixes.is_empty() {
            return None;
        }
        let number = |address| u128::from_be_bytes(octets(address).0);
        let of_family = prefixes.iter().filter(|prefix| prefix.addr().is_ipv4() == vip.is_ipv4());
        let mut ranges: Vec<_> =
            of_family.map(|prefix| (number(prefix.network()), number(prefix.broadcast()))).collect();
        // Two prefixes are disjoint or nested. The outer one sorts first, and replaces those within it.
        ranges.sort_unstable_by_key(|&(first, last)| (first, std::cmp::Reverse(last)));
        ranges.dedup_by(|later, earlier| later.0 <= earlier.1);
        Some(Self(ranges.into()))
    }

    #[inline]
    pub(super) fn contains(&self, address: [u8; 16]) -> bool {
        let address = u128::from_be_bytes(address);
        let range = self.0.get(self.0.partition_point(|(_, last)| *last < address));
        range.is_some_and(|(first, _)| *first <= address)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_agree_with_the_prefixes(prefixes in prop::collection::vec((any::<u8>(), 24_u8..=32), 1..8)) {
            let address = |last| IpAddr::from([10, 0, 0, last]);
            let prefixes: Vec<IpNet> =
                prefixes.into_iter().map(|(last, length)| IpNet::new(address(last), length).unwrap()).collect();
            let allowed = PrefixSet::new(address(0), &prefixes).unwrap();
            for client in (0..=255).map(address) {
                let expected = prefixes.iter().any(|prefix| prefix.contains(&client));
                prop_assert_eq!(allowed.contains(octets(client).0), expected);
            }
        }
    }

    #[test]
    fn ipv6_prefix_allows_no_ipv4_client() {
        let client = IpAddr::from([10, 0, 0, 1]);
        let allowed = PrefixSet::new(client, &["::/0".parse().unwrap()]).unwrap();
        assert!(!allowed.contains(octets(client).0));
    }
}
