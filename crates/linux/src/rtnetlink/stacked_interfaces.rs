//! Stacked interfaces: the devices that a frame passes before it reaches a bond, bridge or VLAN.

use crate::{Mac, Netlink, NetworkLink, Result};

/// Kinds of interface that receive from the one interface they name.
const ON_PARENT: [&str; 5] = ["vlan", "macvlan", "macvtap", "ipvlan", "ipvtap"];
/// Kinds of interface that receive from their ports.
const ON_PORTS: [&str; 3] = ["bond", "bridge", "team"];

impl Netlink {
    /// The interfaces among which [`stack`] finds those of `link`. Listing all is slow on a host with many containers, so a
    /// NIC or a veth gets only itself.
    pub fn stack_candidates(&mut self, link: &NetworkLink) -> Result<Vec<NetworkLink>> {
        if is_one_of(link, &ON_PARENT) || is_one_of(link, &ON_PORTS) {
            self.links()
        } else {
            Ok(vec![link.clone()])
        }
    }
}

/// The interface `index` and all interfaces below it, each once, from the top down. Empty if `links` lacks it.
pub fn stack(links: &[NetworkLink], index: u32) -> Vec<&NetworkLink> {
    let mut found: Vec<&NetworkLink> = links.iter().filter(|link| link.index == index).collect();
    let mut next = 0;
    while let Some(&upper) = found.get(next) {
        let parent = upper.lower.filter(|_| is_one_of(upper, &ON_PARENT));
        for link in links {
            let is_below = link.master == Some(upper.index) || parent == Some(link.index);
            if is_below && found.iter().all(|known| known.index != link.index) {
                found.push(link);
            }
        }
        next += 1;
    }
    found
}

/// The devices of the [`stack`] that receive frames themselves: NICs and their virtual equivalents. Their offloads decide what the
/// interface `index` receives.
pub fn nics(links: &[NetworkLink], index: u32) -> Vec<&NetworkLink> {
    let mut found = stack(links, index);
    found.retain(|link| !is_one_of(link, &ON_PARENT) && !is_one_of(link, &ON_PORTS));
    found
}

/// The further source MAC addresses that the frames of the interface `index` may have. A `balance-alb` or `balance-tlb` bond
/// gives a frame the address of the port that sends it (`bond_do_alb_xmit` in drivers/net/bonding/bond_alb.c).
pub fn bond_port_macs(links: &[NetworkLink], index: u32) -> Vec<Mac> {
    let stack = stack(links, index);
    let own = stack.first().and_then(|link| link.mac);
    let is_bond = |index| stack.iter().any(|link| link.index == index && is_one_of(link, &["bond"]));
    let ports = stack.iter().filter(|link| link.master.is_some_and(is_bond));
    let mut macs: Vec<Mac> = ports.filter_map(|port| port.mac).filter(|mac| Some(*mac) != own).collect();
    macs.sort_unstable();
    macs.dedup();
    macs
}

fn is_one_of(link: &NetworkLink, kinds: &[&str]) -> bool {
    link.kind.as_deref().is_some_and(|kind| kinds.contains(&kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(index: u32, kind: Option<&str>, master: Option<u32>, lower: Option<u32>) -> NetworkLink {
        NetworkLink {
            index,
            name: format!("link{index}"),
            mac: None,
            mtu: 1500,
            up: true,
            running: true,
            loopback: false,
            ethernet: true,
            master,
            lower,
            kind: kind.map(str::to_owned),
            is_alb_bond: false,
        }
    }

    fn indexes(links: &[&NetworkLink]) -> Vec<u32> {
        links.iter().map(|link| link.index).collect()
    }

    #[test]
    fn nics_are_found_through_bridges_vlans_and_bonds() {
        let links = [
            link(1, Some("bridge"), None, None),
            link(2, Some("vlan"), Some(1), Some(3)),
            link(3, Some("bond"), None, None),
            link(4, None, Some(3), None),
            link(5, None, Some(3), None),
            // A veth names its peer, which is not below it.
            link(6, Some("veth"), Some(1), Some(7)),
            link(7, Some("veth"), None, Some(6)),
        ];
        assert_eq!(indexes(&stack(&links, 1)), [1, 2, 6, 3, 4, 5]);
        assert_eq!(indexes(&nics(&links, 1)), [6, 4, 5]);
        assert_eq!(indexes(&nics(&links, 7)), [7]);
    }

    #[test]
    fn only_the_ports_of_bonds_add_source_addresses() {
        let with_mac = |byte, link| NetworkLink { mac: Some(Mac([byte; 6])), ..link };
        let links = [
            with_mac(1, link(1, Some("bridge"), None, None)),
            with_mac(1, link(2, Some("bond"), Some(1), None)),
            with_mac(1, link(3, None, Some(2), None)),
            with_mac(4, link(4, None, Some(2), None)),
            with_mac(5, link(5, Some("tun"), Some(1), None)),
        ];
        assert_eq!(bond_port_macs(&links, 1), [Mac([4; 6])]);
        assert_eq!(bond_port_macs(&links, 5), []);
    }

    #[test]
    fn bond_without_ports_has_no_nics() {
        assert!(nics(&[link(1, Some("bond"), None, None)], 1).is_empty());
    }

    #[test]
    fn walk_ends_at_a_cycle() {
        let cycle = [link(1, Some("vlan"), None, Some(2)), link(2, Some("vlan"), None, Some(1))];
        assert_eq!(indexes(&stack(&cycle, 1)), [1, 2]);
    }
}
