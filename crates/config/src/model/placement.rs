//! Decides whether a member advertises the address of a Kubernetes Service, and on which interfaces.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use crate::{Config, KubernetesConfig, PoolAdvertising};

/// The labels of a Node.
pub type Labels = BTreeMap<String, String>;

/// The VIPs that only Kubernetes Services have or whose services name an interface, each with where this member may advertise it.
pub type Placements = BTreeMap<IpAddr, Placement>;

/// How a Kubernetes Service's address may be advertised.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restriction {
    /// The choice of its pool.
    pub methods: PoolAdvertising,
    /// The only BGP peers that get it, unless this is empty.
    pub peers: Vec<String>,
    /// None of its Services has a serving endpoint, so routers should use another site.
    pub lacks_endpoints: bool,
}

/// One of `kubernetes.pool.node_selector`. It has the meaning that it has for `kubectl --selector`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelRequirement {
    pub(crate) key: String,
    /// `None` matches any value.
    pub(crate) value: Option<String>,
    pub(crate) is_negated: bool,
}

impl LabelRequirement {
    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        let has =
            labels.get(&self.key).is_some_and(|own| self.value.as_ref().is_none_or(|value| own == value));
        has != self.is_negated
    }
}

impl fmt::Display for LabelRequirement {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (key, not) = (&self.key, if self.is_negated { "!" } else { "" });
        match &self.value {
            Some(value) => write!(formatter, "{key}{not}={value}"),
            None => write!(formatter, "{not}{key}"),
        }
    }
}

/// Where this member may advertise the address of a Kubernetes Service, or of a service that names an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Placement {
    /// By a route, and by ARP or NDP on any interface.
    Anywhere,
    /// By a route, and by ARP or NDP on these interfaces.
    Interfaces(Vec<String>),
    /// Nowhere, for this reason, which is a clause.
    Barred(String),
    /// Nowhere, because only other sites serve it. Their members judge it. The reason is a clause.
    OtherSites(String),
}

impl Placement {
    /// Returns the reason if the member must not advertise the address.
    pub fn bar(&self) -> Option<&str> {
        match self {
            Self::Barred(why) | Self::OtherSites(why) => Some(why),
            Self::Anywhere | Self::Interfaces(_) => None,
        }
    }
}

impl Config {
    /// Returns the name of the Node on which the member runs.
    pub fn node_name(&self) -> Option<&str> {
        self.kubernetes.as_ref()?.node.as_deref()
    }

    /// Returns the placement of a Service's address, on a member whose Node has these labels.
    pub fn placement(&self, address: IpAddr, labels: &Labels) -> Placement {
        let Some(kubernetes) = &self.kubernetes else { return Placement::Anywhere };
        if kubernetes.excludes(labels) {
            return Placement::Barred(format!(
                "the node has the label {}; remove it, or set kubernetes.ignore_exclusion_label = true",
                KubernetesConfig::EXCLUSION_LABEL
            ));
        }
        let Some(pool) = kubernetes.pool_of(address) else { return Placement::Anywhere };
        let is_listed = pool.nodes.iter().any(|name| Some(name) == kubernetes.node.as_ref());
        if !pool.nodes.is_empty() && !is_listed {
            Placement::Barred(format!("the node is not among the nodes of pool {}", pool.name))
        } else if let Some(unmet) = pool.node_selector.iter().find(|requirement| !requirement.matches(labels))
        {
            Placement::Barred(format!(
                "the node does not match {unmet} in the node_selector of pool {}",
                pool.name
            ))
        } else if pool.interfaces.is_empty() {
            Placement::Anywhere
        } else {
            Placement::Interfaces(pool.interfaces.clone())
        }
    }
}
