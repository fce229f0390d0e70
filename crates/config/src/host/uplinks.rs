//! Finds the interfaces of a Kubernetes node on which clients' packets may arrive, among those of its pods and overlays.

use phalanx_linux::{Address, NetworkLink, has_lro, nics};

/// The most interfaces that are chosen. Each costs a receive ring of 8 MB.
const MAX_UPLINKS: usize = 8;

/// The smallest MTU that the forwarder accepts.
const MIN_MTU: u32 = 1280;

/// Returns the names of the uplinks that the forwarder can use. Those with an address come first.
pub(crate) fn usable(links: &[NetworkLink], addresses: &[Address]) -> Vec<String> {
    let is_usable = |link: &&NetworkLink| !nics(links, link.index).iter().any(|nic| has_lro(&nic.name));
    find(links, addresses)
        .into_iter()
        .filter(is_usable)
        .take(MAX_UPLINKS)
        .map(|link| link.name.clone())
        .collect()
}

fn find<'a>(links: &'a [NetworkLink], addresses: &[Address]) -> Vec<&'a NetworkLink> {
    let has_subnet = |link: &NetworkLink| {
        addresses.iter().filter(|own| own.index == link.index).any(|own| match own.address {
            std::net::IpAddr::V4(address) => own.prefix < 32 && !address.is_link_local(),
            std::net::IpAddr::V6(address) => own.prefix < 128 && !address.is_unicast_link_local(),
        })
    };
    let leads_outside = |link: &NetworkLink| match link.kind.as_deref() {
        None | Some("bond" | "team" | "vlan") => true,
        // A node that is a container has these in place of NICs. Those that lead to pods have no subnet.
        Some("veth" | "macvlan" | "ipvlan") => has_subnet(link) || link.name.starts_with("eth"),
        Some(_) => false,
    };
    let is_uplink = |link: &&NetworkLink| {
        let mut ports = links.iter().filter(|port| port.master == Some(link.index));
        let is_ready = link.up && link.running && link.ethernet && !link.loopback && link.mtu >= MIN_MTU;
        let is_outer_bridge = link.kind.as_deref() == Some("bridge") && ports.any(leads_outside);
        is_ready && link.master.is_none() && (is_outer_bridge || leads_outside(link))
    };
    let mut uplinks: Vec<&NetworkLink> = links.iter().filter(is_uplink).collect();
    uplinks.sort_by_key(|link| !has_subnet(link));
    uplinks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_of_pods_and_overlays_are_no_uplinks() {
        // Each row has a name, a kind, the row of the master, and the prefix length of an address.
        let rows = [
            ("eno1", "", None, None),
            ("eno2", "", Some(2), None),
            ("br0", "bridge", None, Some(24)),
            ("eno1.7", "vlan", None, None),
            ("eth1", "veth", None, None),
            ("cni0", "bridge", None, Some(24)),
            ("veth1234", "veth", Some(5), None),
            ("cali1234", "veth", None, None),
            ("cilium_host", "veth", None, Some(32)),
            ("flannel.1", "vxlan", None, Some(32)),
            ("kube-ipvs0", "dummy", None, Some(24)),
            ("unplugged", "", None, Some(24)),
        ];
        let (mut links, mut addresses) = (Vec::new(), Vec::new());
        for (index, (name, kind, master, prefix)) in (0..).zip(rows) {
            addresses.extend(prefix.map(|prefix| Address { index, address: [10, 0, 0, 1].into(), prefix }));
            links.push(NetworkLink {
                index,
                name: name.to_owned(),
                mac: None,
                mtu: 1500,
                up: true,
                running: name != "unplugged",
                loopback: false,
                ethernet: true,
                master,
                lower: None,
                kind: (!kind.is_empty()).then(|| kind.to_owned()),
                is_alb_bond: false,
            });
        }
        let names: Vec<&str> = find(&links, &addresses).iter().map(|link| link.name.as_str()).collect();
        assert_eq!(names, ["br0", "eno1", "eno1.7", "eth1"]);
    }
}
