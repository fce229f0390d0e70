//! The settings of the Kubernetes controller.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::{IpNet, IpSubnets, Ipv4Subnets, Ipv6Subnets};
use phalanx_flow::Method;
use serde::{Deserialize, Serialize};

use crate::lookalike_characters::shown;
use crate::model::show;
use crate::{Config, LabelRequirement, Labels, RouteAttributes};

/// `[kubernetes]`: serves Services of type LoadBalancer. Its presence switches the controller on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct KubernetesConfig {
    /// The `spec.loadBalancerClass` of the Services to serve.
    ///
    /// Value: a name, with an optional prefix `DOMAIN/`. Default: `"phalanx"`.
    pub class: String,
    /// If true, Services without a class are served too.
    ///
    /// Default: `false`.
    pub default_class: bool,
    /// The credentials for the API server.
    ///
    /// Value: a path, relative to the configuration file. Default: the pod's service account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kubeconfig: Option<PathBuf>,
    /// The namespace of the Lease that elects the member that allocates addresses.
    ///
    /// Value: a namespace. Default: that of the pod or of the kubeconfig's context.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The Node on which this member runs.
    ///
    /// Value: a Node's name, or `""` outside the cluster. Default: `$NODE_NAME`.
    #[serde(serialize_with = "show::or_empty")]
    pub node: Option<String>,
    /// How packets reach the nodes. `"l2"` reaches those on one segment. `"gue"` reaches any, and the member on each
    /// node ends the tunnel, unless another program has the port. `"ipip"` needs a decapsulator on each node.
    ///
    /// Default: `"l2"`.
    #[serde(serialize_with = "show::method")]
    pub method: Method,
    /// The port of kube-proxy's `/healthz`. A node gets no new connections while that fails, if it has ever answered.
    /// With 0, nodes are not checked.
    ///
    /// Default: `10256`.
    pub node_health_port: u16,
    /// If true, nodes with the label `node.kubernetes.io/exclude-from-external-load-balancers` advertise addresses and
    /// take connections like any other.
    ///
    /// Default: `false`.
    pub ignore_exclusion_label: bool,
    /// The address pools, in the order in which they are used.
    #[doc(alias = "pool")]
    #[serde(rename = "pool")]
    pub pools: Vec<AddressPool>,
}

impl KubernetesConfig {
    /// The default of `kubernetes.class`.
    pub const DEFAULT_CLASS: &str = "phalanx";
    /// The default of `kubernetes.node_health_port`, and of kube-proxy's `--healthz-bind-address`.
    pub const DEFAULT_HEALTH_PORT: u16 = 10256;
    /// The label that keeps a node out of load balancers. As in Kubernetes, its value is ignored.
    pub const EXCLUSION_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

    /// Returns true if a node with these labels neither advertises addresses nor takes new connections.
    pub fn excludes(&self, labels: &Labels) -> bool {
        !self.ignore_exclusion_label && labels.contains_key(Self::EXCLUSION_LABEL)
    }

    /// Returns the pool that has `address`.
    pub fn pool_of(&self, address: IpAddr) -> Option<&AddressPool> {
        self.pools.iter().find(|pool| pool.contains(address))
    }
}

impl Default for KubernetesConfig {
    fn default() -> Self {
        Self {
            class: Self::DEFAULT_CLASS.to_owned(),
            default_class: false,
            kubeconfig: None,
            namespace: None,
            node: None,
            method: Method::L2,
            node_health_port: Self::DEFAULT_HEALTH_PORT,
            ignore_exclusion_label: false,
            pools: Vec::new(),
        }
    }
}

/// The defaults of `member.address`, `member.seeds` and `member.site` that a member's Node supplies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDefaults {
    /// The Node's address.
    pub address: IpAddr,
    /// The addresses of Nodes in the same family.
    pub seeds: Vec<IpAddr>,
    /// The Node's zone, which may be empty.
    pub site: String,
}

/// The part that the member's Node has in its configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeRole {
    /// The member is on no Node, or its file has seeds.
    Unused,
    /// The Node has not been read yet, so `[member]` and the interfaces are incomplete.
    Awaited,
    /// The Node has supplied these defaults.
    Known(NodeDefaults),
}

impl NodeRole {
    pub(crate) const fn defaults(&self) -> Option<&NodeDefaults> {
        match self {
            Self::Known(defaults) => Some(defaults),
            Self::Unused | Self::Awaited => None,
        }
    }
}

/// `[[kubernetes.pool]]`: addresses that Services receive as their VIPs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct AddressPool {
    /// The unique name by which a Service selects the pool.
    ///
    /// Value: a name.
    pub name: String,
    /// The pool's addresses, in the order in which they are allocated. They must not overlap, in any pool. Leave out
    /// the addresses of routers and other hosts.
    ///
    /// Value: a list of addresses, prefixes and `"FIRST-LAST"` ranges.
    #[serde(serialize_with = "show::texts")]
    pub addresses: Vec<AddressRange>,
    /// If false, only Services that request the pool or one of its addresses use it.
    ///
    /// Default: `true`.
    pub auto_assign: bool,
    /// The namespaces whose Services may use the pool. They prefer it to pools without this field.
    ///
    /// Value: a list of namespaces. Default: all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,
    /// The nodes that advertise the addresses. Pods on other nodes still get connections.
    ///
    /// Value: a list of Node names. Default: all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The labels of the nodes that advertise the addresses. A node must match every entry, and `nodes` too.
    ///
    /// Value: a list of `"KEY=VALUE"`, `"KEY!=VALUE"`, `"KEY"` and `"!KEY"`. Default: any labels.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "show::texts")]
    pub node_selector: Vec<LabelRequirement>,
    /// The interfaces on which members answer ARP and NDP for the addresses. A member that has none of them does not.
    ///
    /// Value: a list of interface names. Default: the interface on the address's subnet, or all of
    /// `forwarder.interfaces` if no member has one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub interfaces: Vec<String>,
    /// How the addresses are advertised: by ARP and NDP, by routes, or in each way that the members are configured for.
    ///
    /// Default: `"all"`.
    pub advertise: PoolAdvertising,
    /// The BGP peers that get the addresses, each by its `address` or `interface`.
    ///
    /// Value: a list of peers. Default: all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<String>,
    /// The attributes of the routes to the pool's addresses.
    #[serde(skip_serializing_if = "RouteAttributes::is_empty")]
    pub bgp: RouteAttributes,
}

/// The values of `kubernetes.pool.advertise`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PoolAdvertising {
    /// In each way that the member is configured for.
    #[default]
    All,
    /// By ARP and NDP only.
    Arp,
    /// By BGP or `member.route_table` only.
    Bgp,
}

impl AddressPool {
    /// Returns the key and the reason if a member with these settings cannot advertise the pool as it asks.
    pub(crate) fn conflict_with(&self, config: &Config) -> Option<(&'static str, String)> {
        let is_known =
            |name: &String| config.bgp.iter().flat_map(|bgp| &bgp.peers).any(|peer| peer.name() == *name);
        match self.advertise {
            PoolAdvertising::Arp if !config.member.answer_arp => {
                Some(("advertise", "needs member.answer_arp = true".to_owned()))
            }
            PoolAdvertising::Arp if !self.peers.is_empty() => {
                Some(("peers", "is not advertised by BGP: remove its peers".to_owned()))
            }
            PoolAdvertising::Bgp if !config.advertises_routes() => {
                Some(("advertise", "needs [bgp] or member.route_table".to_owned()))
            }
            PoolAdvertising::All | PoolAdvertising::Arp | PoolAdvertising::Bgp => {
                let peer = shown(self.peers.iter().find(|peer| !is_known(peer))?);
                Some((
                    "peers",
                    format!("names {peer}, which is neither the address nor the interface of a [[bgp.peer]]"),
                ))
            }
        }
    }

    /// Returns true if the pool has `address`.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|range| range.contains(address))
    }

    /// Returns true if the Services of `namespace` may use the pool.
    pub fn admits(&self, namespace: &str) -> bool {
        self.namespaces.is_empty() || self.namespaces.iter().any(|own| own == namespace)
    }
}

/// One of `kubernetes.pool.addresses`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressRange {
    /// `192.0.2.0/28`, or a single address. The network and broadcast addresses are allocated only on request.
    Prefix(IpNet),
    /// `192.0.2.100-192.0.2.120`: the first and the last address, of one family and in ascending order.
    Span(IpAddr, IpAddr),
}

impl AddressRange {
    /// Returns the first and the last address.
    pub fn bounds(&self) -> (IpAddr, IpAddr) {
        match *self {
            Self::Prefix(prefix) => (prefix.network(), prefix.broadcast()),
            Self::Span(first, last) => (first, last),
        }
    }

    /// Returns true if `address` is in the range.
    pub fn contains(&self, address: IpAddr) -> bool {
        let (first, last) = self.bounds();
        (first..=last).contains(&address)
    }

    /// Returns the fewest prefixes that cover exactly the range.
    pub fn prefixes(&self) -> Vec<IpNet> {
        match *self {
            Self::Prefix(prefix) => vec![prefix.trunc()],
            Self::Span(IpAddr::V4(first), IpAddr::V4(last)) => {
                IpSubnets::from(Ipv4Subnets::new(first, last, 0)).collect()
            }
            Self::Span(IpAddr::V6(first), IpAddr::V6(last)) => {
                IpSubnets::from(Ipv6Subnets::new(first, last, 0)).collect()
            }
            Self::Span(..) => Vec::new(),
        }
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Prefix(prefix) => write!(formatter, "{prefix}"),
            Self::Span(first, last) => write!(formatter, "{first}-{last}"),
        }
    }
}
