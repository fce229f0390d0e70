//! Groups each NAT gateway with its VIPs, so that one member answers ARP and NDP for them all.
//!
//! The groups come from the members' offers, never from the local configuration. Members whose files differ thus still
//! elect the same member.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use phalanx_flow::MemberId;

use crate::vip_offer::Member;

/// Gateways and VIPs that services connect, directly or through each other.
#[derive(Debug)]
pub(crate) struct Group {
    /// The lowest gateway. Its ranking of the members applies to the whole group.
    pub(crate) anchor: IpAddr,
    /// The number of the group's addresses that each member can answer for.
    offered: BTreeMap<MemberId, usize>,
}

impl Group {
    pub(crate) fn offered_by(&self, member: MemberId) -> usize {
        self.offered.get(&member).copied().unwrap_or(0)
    }
}

/// All groups of a cluster.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    groups: Vec<Group>,
    /// Each address's position in `groups`.
    positions: BTreeMap<IpAddr, usize>,
}

impl Groups {
    pub(crate) fn new(members: &[Member]) -> Self {
        let eligible = || members.iter().filter(|member| member.eligible);
        let offers = || eligible().filter_map(|member| member.offer.as_ref());
        let mut all = Self::default();
        let (mut gateways, mut adjacent) = (BTreeSet::new(), BTreeMap::<IpAddr, BTreeSet<IpAddr>>::new());
        for (gateway, vips) in offers().flat_map(|offer| &offer.gateways) {
            gateways.insert(*gateway);
            adjacent.entry(*gateway).or_default().extend(vips);
            for vip in vips {
                adjacent.entry(*vip).or_default().insert(*gateway);
            }
        }
        for anchor in gateways {
            let (mut pending, mut addresses) = (vec![anchor], Vec::new());
            while let Some(address) = pending.pop() {
                if let Some(others) = adjacent.remove(&address) {
                    addresses.push(address);
                    pending.extend(others);
                }
            }
            if !addresses.is_empty() {
                let count =
                    |member: &Member| addresses.iter().filter(|address| member.can_answer(**address)).count();
                let offered = eligible().map(|member| (member.id, count(member))).collect();
                all.positions.extend(addresses.iter().map(|address| (*address, all.groups.len())));
                all.groups.push(Group { anchor, offered });
            }
        }
        all
    }

    pub(crate) fn of(&self, address: IpAddr) -> Option<&Group> {
        self.groups.get(*self.positions.get(&address)?)
    }
}
