//! The settings of the Kubernetes controller.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::{IpNet, IpSubnets, Ipv4Subnets, Ipv6Subnets};
use phalanx_flow::Method;
use serde::{Deserialize, Serialize};

/// `[kubernetes]`: serves Services of type LoadBalancer. Its presence switches the controller on.
#[derive(Clone, Debug, PartialEq, Eq)]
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
    pub kubeconfig: Option<PathBuf>,
    /// The namespace of the Lease that elects the member that allocates addresses.
    ///
    /// Value: a namespace. Default: that of the pod or of the kubeconfig's context.
    pub namespace: Option<String>,
    /// The Node on which this member runs.
    ///
    /// Value: a Node's name, or `""` outside the cluster. Default: `$NODE_NAME`.
    pub node: Option<String>,
    /// How packets reach the nodes. Tunnels need a decapsulator on each node.
    ///
    /// Default: `"l2"`.
    pub method: Method,
    /// The address pools, in the order in which they are used.
    #[doc(alias = "pool")]
    pub pools: Vec<AddressPool>,
}

impl KubernetesConfig {
    /// The default of `kubernetes.class`.
    pub const DEFAULT_CLASS: &str = "phalanx";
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressPool {
    /// The unique name by which a Service selects the pool.
    ///
    /// Value: a name.
    pub name: String,
    /// The pool's addresses, in the order in which they are allocated. They must not overlap, in any pool. Leave out
    /// the addresses of routers and other hosts.
    ///
    /// Value: a list of addresses, prefixes and `"FIRST-LAST"` ranges.
    pub addresses: Vec<AddressRange>,
    /// If false, only Services that request the pool or one of its addresses use it.
    ///
    /// Default: `true`.
    pub auto_assign: bool,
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
