//! An EndpointSlice: some of a Service's pods, with their nodes and states.

use std::net::IpAddr;

use k8s_openapi::api::discovery::v1 as api;

use super::{Family, Key, parse_address};

const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// Selects the slices that may belong to a Service of type LoadBalancer.
pub(crate) const SLICE_SELECTOR: &str = "kubernetes.io/service-name,!service.kubernetes.io/headless";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EndpointSlice {
    pub(crate) service: Key,
    pub(crate) family: Family,
    /// The names of the Service's ports that these endpoints have. A pod may lack a named target port.
    pub(crate) ports: Vec<String>,
    pub(crate) endpoints: Vec<Endpoint>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) address: IpAddr,
    /// Empty for an endpoint outside the cluster.
    pub(crate) node: Box<str>,
    pub(crate) state: EndpointState,
}

/// An endpoint's conditions, from the most usable to the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EndpointState {
    Ready,
    /// The pod is terminating, but still serves. kube-proxy uses it if its node has no ready endpoint.
    Terminating,
    NotServing,
}

impl EndpointSlice {
    /// Returns `None` if the slice has no Service, or has host names instead of addresses.
    pub(crate) fn read(slice: api::EndpointSlice) -> Option<Self> {
        let name = slice.metadata.labels?.remove(SERVICE_LABEL)?;
        let ports = slice.ports.into_iter().flatten().filter(|port| port.port.is_some());
        let mut endpoints: Vec<Endpoint> = slice.endpoints.into_iter().filter_map(Endpoint::read).collect();
        // `collect` reuses the allocation of the much larger API objects.
        endpoints.shrink_to_fit();
        Some(Self {
            service: Key { namespace: slice.metadata.namespace?, name },
            family: Family::parse(&slice.address_type)?,
            ports: ports.map(|port| port.name.unwrap_or_default()).collect(),
            endpoints,
        })
    }
}

impl Endpoint {
    fn read(endpoint: api::Endpoint) -> Option<Self> {
        // The API defines the meaning of absent conditions: ready, serving and not terminating.
        let conditions = endpoint.conditions.unwrap_or_default();
        let state = if conditions.ready.unwrap_or(true) {
            EndpointState::Ready
        } else if conditions.serving.unwrap_or(true) && conditions.terminating.unwrap_or(false) {
            EndpointState::Terminating
        } else {
            EndpointState::NotServing
        };
        Some(Self {
            address: parse_address(endpoint.addresses.first()?)?,
            node: endpoint.node_name.unwrap_or_default().into(),
            state,
        })
    }
}
