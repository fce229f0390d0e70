//! Imitations of what distributions and CNI plugins do to a node.

use std::process::Command;

use serde_json::{Value, json};

use super::network::pod_subnets;
use super::{INITIAL_NODES, Network};
use crate::{ip, stdout_of};

/// How the nodes are set up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flavour {
    /// A bridge for the pods, and routes between the nodes.
    Plain,
    /// Flannel's VXLAN overlay and masquerading, and a kube-proxy whose health port is bound to loopback.
    K3s,
    /// A routed veth for each pod, strict reverse path filters, and no forwarding of what conntrack finds invalid.
    Calico,
}

impl Flavour {
    /// Returns the CNI plugin's settings on the node with this index.
    pub(super) fn plugin(self, index: usize) -> Value {
        let ranges = pod_subnets(index).map(|subnet| json!([{"subnet": subnet}]));
        let mut ipam = json!({"type": "host-local", "ranges": ranges});
        if self == Self::Calico {
            ipam["routes"] = json!([{"dst": "0.0.0.0/0"}, {"dst": "::/0"}]);
            return json!({"type": "ptp", "ipam": ipam});
        }
        let mtu = if self == Self::K3s { 1450 } else { 1500 };
        json!({"type": "bridge", "isDefaultGateway": true, "hairpinMode": true, "mtu": mtu, "ipam": ipam})
    }

    /// Returns the address of kube-proxy's health port.
    pub(super) const fn health_address(self) -> &'static str {
        if matches!(self, Self::K3s) { "127.0.0.1:10256" } else { "0.0.0.0:10256" }
    }

    /// Does what the plugin's agent would do on the node with this index.
    pub(super) fn prepare(self, network: &Network, index: usize) {
        let node = &network.nodes[index];
        let nft = |rules: &str| crate::nft(&node.netns, rules);
        match self {
            Self::Plain => {}
            Self::K3s => {
                let mac = |index: usize| format!("02:00:00:00:01:{index:02x}");
                let gateway = |index: usize| format!("10.244.{}.0", index + 1);
                let tunnel = format!("type vxlan id 1 dstport 8472 local {} dev eth0 nolearning", node.v4);
                ip(&node.netns, &format!("link add flannel.1 address {} up {tunnel}", mac(index)));
                ip(&node.netns, &format!("address add {}/32 dev flannel.1", gateway(index)));
                for other in (0..INITIAL_NODES).filter(|other| *other != index) {
                    let [subnet, _] = pod_subnets(other);
                    ip(
                        &node.netns,
                        &format!("route replace {subnet} via {} dev flannel.1 onlink", gateway(other)),
                    );
                    ip(
                        &node.netns,
                        &format!("neighbour add {} lladdr {} dev flannel.1", gateway(other), mac(other)),
                    );
                    let entry =
                        format!("fdb add {} dev flannel.1 dst {}", mac(other), network.nodes[other].v4);
                    stdout_of(&node.netns, Command::new("bridge").args(entry.split(' ')));
                }
                nft(
                    "add table ip flannel; add chain ip flannel out { type nat hook postrouting priority 110; }; \
                     add rule ip flannel out ip saddr 10.244.0.0/16 ip daddr != 10.244.0.0/16 masquerade fully-random",
                );
            }
            Self::Calico => {
                let filters = ["net/ipv4/conf/all/rp_filter", "net/ipv4/conf/default/rp_filter"];
                node.netns.sysctl(&filters.map(|path| (path, "1"))).unwrap();
                ip(&node.netns, &format!("route add blackhole {}", pod_subnets(index)[0]));
                nft(
                    "add table inet calico; add chain inet calico pods { type filter hook forward priority 0; }; \
                     add rule inet calico pods iifname \"veth*\" ct state invalid drop; \
                     add rule inet calico pods oifname \"veth*\" ct state invalid drop",
                );
            }
        }
    }
}
