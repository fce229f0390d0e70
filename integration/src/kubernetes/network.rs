//! The cluster's hosts. Every interface has an IPv4 and an IPv6 address, and an MTU of 1,500.
//!
//! ```text
//!          203.0.113.0/24         192.0.2.0/24
//!   client ───────────── router ───┬── control .5
//!   node5 ───────────────┘         ├── node1 .11 … node4 .14 ── pods, 10.244.NODE.0/24
//!          203.0.114.0/24          └── outside .21
//! ```

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use phalanx_lab::netns::Netns;
use phalanx_linux::switch_offloads_off;

use super::INITIAL_NODES;
use crate::builder::{MTU, add_address, bridge, cable, host, plug};
use crate::ip;

/// The router's bridge, to which all hosts but the client and the remote node are attached.
pub(super) const LAN: &str = "lan";
/// The addresses of all pods, as kube-proxy's `--cluster-cidr`.
pub(super) const POD_NETWORKS: &str = "10.244.0.0/16,fd00:244::/32";

/// The index of the node that is behind the router.
pub const REMOTE_NODE: usize = INITIAL_NODES + 1;

/// A host, whose interface is `eth0`. Its peer is the interface with the host's name on the router.
#[derive(Debug)]
pub struct Host {
    /// The name of the host, and of its Node.
    pub name: String,
    /// The host's namespace.
    pub netns: Netns,
    /// The IPv4 address.
    pub v4: IpAddr,
    /// The IPv6 address.
    pub v6: IpAddr,
}

/// All hosts.
#[derive(Debug)]
pub struct Network {
    /// The client of the Services.
    pub client: Host,
    /// The router between the client and the LAN. It hashes on addresses and ports.
    pub router: Host,
    /// The host of the control plane, which is no Node.
    pub control: Arc<Host>,
    /// The hosts that are Nodes, or can become one.
    pub nodes: Vec<Arc<Host>>,
    /// A host on the LAN that is not part of Kubernetes.
    pub outside: Host,
}

impl Network {
    pub(super) fn build() -> Self {
        let router = Host::new("router", Self::lan_addresses(1), true);
        let hash_policy = ["net/ipv4/fib_multipath_hash_policy", "net/ipv6/fib_multipath_hash_policy"];
        router.netns.sysctl(&hash_policy.map(|path| (path, "1"))).unwrap();
        bridge((&router.netns, LAN), Some("02:00:00:00:00:01"));
        add_addresses(&router.netns, LAN, router.addresses());

        let uplink = |host| pair([203, 0, 113], [0x2001, 0xdb8, 0x113], host);
        let client = Host::new("client", uplink(2), false);
        client.connect(&router, uplink(1));
        add_addresses(&router.netns, &client.name, uplink(1));
        // An XDP member needs packets as a wire carries them: with checksums, and no larger than the MTU.
        client.netns.enter(|| switch_offloads_off("eth0")).unwrap().unwrap();

        let on_lan = |name: &str, number, forwards| {
            let host = Host::new(name, Self::lan_addresses(number), forwards);
            host.connect(&router, router.addresses());
            ip(&router.netns, &format!("link set {name} master {LAN}"));
            host
        };
        let mut nodes: Vec<_> =
            (1..=REMOTE_NODE as u8).map(|n| Arc::new(on_lan(&format!("node{n}"), 10 + n, true))).collect();
        let annex = |host| pair([203, 0, 114], [0x2001, 0xdb8, 0x114], host);
        let remote = Host::new(&format!("node{}", REMOTE_NODE + 1), annex(2), true);
        remote.connect(&router, annex(1));
        add_addresses(&router.netns, &remote.name, annex(1));
        nodes.push(Arc::new(remote));
        for (index, node) in nodes.iter().enumerate() {
            let neighbours =
                nodes[..REMOTE_NODE].iter().filter(|other| other.name != node.name && index != REMOTE_NODE);
            for other in neighbours.map(|other| &**other).chain([&router]) {
                for (subnet, via) in pod_subnets(index).into_iter().zip(node.addresses()) {
                    ip(&other.netns, &format!("route add {subnet} via {via}"));
                }
            }
        }
        let (control, outside) = (Arc::new(on_lan("control", 5, false)), on_lan("outside", 21, false));
        Self { client, router, control, nodes, outside }
    }

    /// Returns the IPv4 and IPv6 address with this host number on the LAN.
    pub fn lan_addresses(host: u8) -> [IpAddr; 2] {
        pair([192, 0, 2], [0x2001, 0xdb8, 0], host)
    }

    /// Adds the LAN 198.18.1.0/24, on which the nodes with these indexes have `eth1`. Returns a client on it.
    pub fn add_second_lan(&self, indexes: &[usize]) -> Host {
        let addresses = |host| pair([198, 18, 1], [0x2001, 0xdb8, 0x181], host);
        let visitor = Host::new("visitor", addresses(100), false);
        bridge((&visitor.netns, "eth0"), None);
        add_addresses(&visitor.netns, "eth0", visitor.addresses());
        for &index in indexes {
            let node = &self.nodes[index];
            plug((&visitor.netns, "eth0"), &node.name, (&node.netns, "eth1"), MTU);
            add_addresses(&node.netns, "eth1", addresses(11 + index as u8));
        }
        visitor
    }
}

impl Host {
    /// Returns the IPv4 and the IPv6 address.
    pub const fn addresses(&self) -> [IpAddr; 2] {
        [self.v4, self.v6]
    }

    /// Returns the address in the family of `other`.
    pub const fn address_like(&self, other: IpAddr) -> IpAddr {
        if other.is_ipv4() { self.v4 } else { self.v6 }
    }

    fn new(name: &str, [v4, v6]: [IpAddr; 2], forwards: bool) -> Self {
        Self { name: name.to_owned(), netns: host(name, forwards), v4, v6 }
    }

    /// Creates `eth0` with its addresses and default routes, and its peer on `upstream`.
    fn connect(&self, upstream: &Self, gateways: [IpAddr; 2]) {
        cable((&self.netns, "eth0"), (&upstream.netns, &self.name), MTU);
        add_addresses(&self.netns, "eth0", self.addresses());
        for gateway in gateways {
            ip(&self.netns, &format!("route add default via {gateway}"));
        }
    }
}

/// Returns the subnets of the pods on the node with this index.
pub(super) fn pod_subnets(index: usize) -> [String; 2] {
    [format!("10.244.{}.0/24", index + 1), format!("fd00:244:{}::/64", index + 1)]
}

fn pair([a, b, c]: [u8; 3], [d, e, f]: [u16; 3], host: u8) -> [IpAddr; 2] {
    [[a, b, c, host].into(), Ipv6Addr::new(d, e, f, 0, 0, 0, 0, host.into()).into()]
}

fn add_addresses(netns: &Netns, interface: &str, addresses: [IpAddr; 2]) {
    for address in addresses {
        add_address((netns, interface), address);
    }
}
