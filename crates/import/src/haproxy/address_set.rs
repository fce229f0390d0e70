//! Sets of client addresses, on which the conditions of rules are evaluated for all clients at once.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// Addresses of one family.
#[derive(Clone)]
pub(super) struct AddressSet {
    is_ipv4: bool,
    /// The first and last address of each range. They are sorted, and neither overlap nor touch.
    ranges: Vec<(u128, u128)>,
}

impl AddressSet {
    /// Returns all addresses of `vip`'s family if `is_full`, and otherwise none.
    pub(super) fn constant(vip: IpAddr, is_full: bool) -> Self {
        let empty = Self { is_ipv4: vip.is_ipv4(), ranges: Vec::new() };
        if is_full { empty.complement() } else { empty }
    }

    /// Returns the addresses of `vip`'s family that match a prefix. HAProxy compares an IPv4 address with an IPv6 prefix in
    /// its mapped form (configuration.txt §7.1.6).
    pub(super) fn of(vip: IpAddr, prefixes: &[IpNet]) -> Self {
        let mapped = |address: Ipv4Addr| address.to_ipv6_mapped().to_bits();
        let (lowest, highest) = (mapped(Ipv4Addr::UNSPECIFIED), mapped(Ipv4Addr::BROADCAST));
        let range = |prefix: &IpNet| {
            let (first, last) = match prefix {
                IpNet::V4(prefix) => (mapped(prefix.network()), mapped(prefix.broadcast())),
                IpNet::V6(prefix) => (prefix.network().to_bits(), prefix.broadcast().to_bits()),
            };
            if vip.is_ipv6() {
                (first < lowest || last > highest).then_some((first, last))
            } else {
                (first <= highest && last >= lowest)
                    .then(|| (first.max(lowest) - lowest, last.min(highest) - lowest))
            }
        };
        Self::merged(vip.is_ipv4(), prefixes.iter().filter_map(range).collect())
    }

    fn merged(is_ipv4: bool, mut unsorted: Vec<(u128, u128)>) -> Self {
        unsorted.sort_unstable();
        let mut ranges: Vec<(u128, u128)> = Vec::new();
        for (first, last) in unsorted {
            match ranges.last_mut() {
                Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
                _ => ranges.push((first, last)),
            }
        }
        Self { is_ipv4, ranges }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the number of ranges, which determines the cost of an operation.
    pub(super) const fn size(&self) -> usize {
        self.ranges.len()
    }

    pub(super) fn complement(&self) -> Self {
        let highest = if self.is_ipv4 { u32::MAX.into() } else { u128::MAX };
        let mut ranges = Vec::new();
        let mut next = Some(0);
        for (first, last) in &self.ranges {
            ranges.extend(next.filter(|next| next < first).map(|next| (next, first - 1)));
            next = last.checked_add(1).filter(|next| *next <= highest);
        }
        ranges.extend(next.map(|next| (next, highest)));
        Self { is_ipv4: self.is_ipv4, ranges }
    }

    pub(super) fn union(&self, other: &Self) -> Self {
        Self::merged(self.is_ipv4, [&self.ranges[..], &other.ranges].concat())
    }

    pub(super) fn without(&self, other: &Self) -> Self {
        self.complement().union(other).complement()
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        self.without(&other.complement())
    }

    /// Returns the fewest prefixes that cover exactly this set.
    pub(super) fn prefixes(&self) -> impl Iterator<Item = IpNet> {
        self.ranges.iter().flat_map(move |&(first, last)| {
            let mut next = Some(first);
            std::iter::from_fn(move || {
                let first = next?;
                let fitting = (last - first).checked_add(1).map_or(u128::BITS, u128::ilog2);
                let host_bits = first.trailing_zeros().min(fitting);
                let size = 1_u128.checked_shl(host_bits);
                next = size.and_then(|size| first.checked_add(size)).filter(|next| *next <= last);
                let (address, bits): (IpAddr, u32) = if self.is_ipv4 {
                    (Ipv4Addr::from_bits(u32::try_from(first).ok()?).into(), u32::BITS)
                } else {
                    (Ipv6Addr::from_bits(first).into(), u128::BITS)
                };
                IpNet::new(address, u8::try_from(bits - host_bits).ok()?).ok()
            })
        })
    }
}
