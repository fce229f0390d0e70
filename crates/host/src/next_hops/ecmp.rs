//! Spreads the flows to one destination over the routers that lead to it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use phalanx_flow::encap::ECMP_BUCKETS;
use phalanx_forwarder::{NextHop, NextHopGroup, NextHops};
use phalanx_linux::Waker;
use phalanx_status::lock;

/// Whether each router that is a BGP peer is usable, by its interface index and address.
pub type RouterStates = BTreeMap<(u32, IpAddr), bool>;

/// Tells the next-hop thread what BGP knows of the routers. Clones share the states.
#[derive(Clone, Debug)]
pub struct Routers {
    states: Arc<Mutex<RouterStates>>,
    waker: Waker,
}

impl Routers {
    pub(super) fn new(waker: Waker) -> Self {
        Self { states: Arc::default(), waker }
    }

    /// Replaces the states.
    pub fn set(&self, states: RouterStates) {
        let mut current = lock(&self.states);
        if *current != states {
            *current = states;
            self.waker.wake();
        }
    }

    pub(super) fn get(&self) -> RouterStates {
        lock(&self.states).clone()
    }
}

/// Returns the first of these weighted next hops, with the lowest of their MTUs. If there are several, it names a group in
/// `groups` that has all of them.
pub(super) fn combine(hops: &[(NextHop, u16)], groups: &mut Vec<NextHopGroup>) -> Option<NextHop> {
    let (first, _) = *hops.first()?;
    if hops.len() == 1 || !hops.iter().all(|(hop, _)| hop.is_ethernet()) {
        return Some(first);
    }
    let group = buckets(hops);
    let known = groups.iter().position(|known| *known == group);
    if known.is_none() && groups.len() == NextHops::MAX_GROUPS {
        return Some(first);
    }
    let position = known.unwrap_or_else(|| {
        groups.push(group);
        groups.len() - 1
    });
    let mtu = hops.iter().map(|(hop, _)| hop.mtu).min()?;
    Some(NextHop { mtu, group: position as u8 + 1, ..first })
}

/// Divides the buckets by weight. The order of `hops` does not matter, so that destinations share their group.
fn buckets(hops: &[(NextHop, u16)]) -> NextHopGroup {
    let mut hops = hops.to_vec();
    hops.sort_unstable_by_key(|(hop, _)| (hop.interface, hop.destination_mac));
    let total: u32 = hops.iter().map(|(_, weight)| u32::from(*weight)).sum();
    std::array::from_fn(|bucket| {
        let middle = (2 * bucket as u32 + 1) * total / (2 * ECMP_BUCKETS);
        let mut end = 0;
        let found = hops.iter().find(|(_, weight)| {
            end += u32::from(*weight);
            middle < end
        });
        // The MTU is each destination's own.
        NextHop { mtu: 0, ..found.unwrap_or(&hops[0]).0 }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hop(interface: u32, mtu: u16) -> NextHop {
        NextHop { interface, source_mac: [2; 6], destination_mac: [4; 6], mtu, group: 0 }
    }

    #[test]
    fn flows_are_spread_by_weight_within_the_lowest_mtu() {
        for (weights, expected) in [([1, 1], [8, 8]), ([3, 1], [12, 4]), ([256, 1], [16, 0])] {
            let mut all = NextHops::default();
            let first =
                combine(&[(hop(1, 9000), weights[0]), (hop(2, 1500), weights[1])], &mut all.groups).unwrap();
            let used: Vec<NextHop> = (0..16).map(|bucket| all.of_flow(first, bucket << 32)).collect();
            assert_eq!(
                [1, 2].map(|interface| used.iter().filter(|hop| hop.interface == interface).count()),
                expected
            );
            assert!(used.iter().all(|hop| hop.mtu == 1500));
        }
    }

    #[test]
    fn destinations_with_the_same_routers_share_a_group_and_the_groups_are_bounded() {
        let mut groups = Vec::new();
        let mut group_of = |one, other, mtu| {
            combine(&[(hop(one, mtu), 1), (hop(other, mtu), 1)], &mut groups).unwrap().group
        };
        assert_eq!([group_of(1, 2, 1500), group_of(2, 1, 1400), group_of(1, 3, 1500)], [1, 1, 2]);
        assert_eq!((4..40).map(|other| group_of(1, other, 1500)).max(), Some(NextHops::MAX_GROUPS as u8));
        assert_eq!(group_of(1, 99, 1500), 0);
    }
}
