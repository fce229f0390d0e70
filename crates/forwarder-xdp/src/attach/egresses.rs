//! Where the programs run, and on which interfaces they can transmit.

use std::collections::HashMap;

use phalanx_forwarder::{NextHop, NextHops, SlowInterface};
use phalanx_linux::Netlink;

use crate::Hook;

/// The interfaces on which XDP can transmit. The tc hook can use any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Egresses {
    /// The receiving interfaces and their hooks, in configuration order.
    pub(crate) hooks: Vec<(String, Hook)>,
    /// Support for XDP transmission, by interface index. `None` if the kernel does not report it.
    pub(crate) known: Option<HashMap<u32, bool>>,
    /// The receiving interface, if there is only one. Packets that leave through it use `XDP_TX` and need no redirect.
    pub(crate) only: Option<u32>,
}

impl Egresses {
    /// Returns true if XDP can send to this next hop. It always writes an Ethernet header, which rules out some
    /// interfaces.
    pub(crate) fn takes(&self, next_hop: &NextHop) -> bool {
        next_hop.is_ethernet() && self.takes_interface(next_hop.interface)
    }

    /// Returns true if XDP can transmit on this Ethernet interface.
    pub(crate) fn takes_interface(&self, interface: u32) -> bool {
        let takes = self.known.as_ref().and_then(|known| known.get(&interface)).copied();
        self.only == Some(interface) || takes.unwrap_or(false)
    }

    /// Returns true if one of the next hops uses an interface that did not exist when the kernel was queried.
    pub(crate) fn are_outdated(&self, next_hops: &NextHops) -> bool {
        let mut hops = next_hops.all();
        self.known.as_ref().is_some_and(|known| hops.any(|hop| !known.contains_key(&hop.interface)))
    }

    /// Returns true if an interface uses XDP.
    pub(crate) fn has_xdp(&self) -> bool {
        self.hooks.iter().any(|(_, hook)| *hook == Hook::Xdp)
    }

    /// Returns the hook of a receiving interface.
    pub(crate) fn hook(&self, interface: &str) -> Option<Hook> {
        self.hooks.iter().find(|(name, _)| name == interface).map(|(_, hook)| *hook)
    }

    /// Returns the interfaces of these next hops on which the daemon sends in place of XDP.
    pub(crate) fn slow(&self, netlink: &mut Netlink, next_hops: &NextHops) -> Vec<SlowInterface> {
        if !self.has_xdp() {
            return Vec::new();
        }
        let mut leaving: Vec<u32> =
            next_hops.all().filter(|hop| !self.takes(hop)).map(|hop| hop.interface).collect();
        leaving.sort_unstable();
        leaving.dedup();
        let slow = leaving.into_iter().filter_map(|index| {
            let name = netlink.link_by_index(index).ok()?.name;
            let why = format!(
                "XDP cannot send on {name}, which is the route to members or backends; the daemon sends these packets instead, which is several times slower; forwarder.kind = \"tc\" can send on any interface"
            );
            Some(SlowInterface { interface: name, why })
        });
        slow.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOP: NextHop =
        NextHop { interface: 3, source_mac: [2; 6], destination_mac: [4; 6], mtu: 1500, group: 0 };

    #[test]
    fn xdp_sends_only_on_interfaces_that_support_it() {
        let known = |takes: bool| Some(HashMap::from([(3, takes)]));
        let takes = |known, only, hop: &NextHop| Egresses { hooks: Vec::new(), known, only }.takes(hop);
        assert!(takes(known(true), None, &HOP));
        assert!(!takes(known(false), None, &HOP));
        assert!(takes(known(false), Some(3), &HOP), "XDP_TX needs no redirect");
        assert!(!takes(None, None, &HOP), "support is not assumed if the kernel does not report it");
        let tunnel = NextHop { source_mac: [0; 6], destination_mac: [0; 6], ..HOP };
        assert!(!takes(known(true), Some(3), &tunnel), "XDP cannot transmit on a non-Ethernet interface");
    }

    #[test]
    fn next_hop_on_new_interface_outdates_egresses() {
        let egresses = Egresses { known: Some(HashMap::from([(3, true)])), ..Egresses::default() };
        let next_hops = |interface| NextHops {
            members: vec![None],
            backends: vec![Some(NextHop { interface, ..HOP })],
            ..NextHops::default()
        };
        assert!(!egresses.are_outdated(&next_hops(3)));
        assert!(egresses.are_outdated(&next_hops(4)));
        assert!(
            !Egresses { known: None, ..egresses }.are_outdated(&next_hops(4)),
            "a new query would not help"
        );
    }
}
