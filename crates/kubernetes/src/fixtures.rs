//! Objects as the API server sends them, and a cluster without an API server.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use phalanx_config::{AddressPool, AddressRange, KubernetesConfig};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Update};
use crate::objects::{EndpointSlice, Key, Node, Service, Status};
use crate::reconciler::{Inputs, Outcome, Reconciler};
use crate::report::Reason;
use crate::status::StatusWrite;
use crate::status_writer::patch;
use crate::{Observations, Reserved};

/// A cluster that was listed in term 1, and has the nodes 1 to 3.
pub(crate) struct Site {
    pub(crate) config: KubernetesConfig,
    pub(crate) cluster: Cluster,
    pub(crate) reserved: Reserved,
    pub(crate) observed: Observations,
    pub(crate) reconciler: Reconciler,
    services: BTreeMap<Key, Value>,
    version: u64,
}

impl Site {
    /// `ranges` are the addresses of the pool `lan`.
    pub(crate) fn new(ranges: &[&str]) -> Self {
        let mut site = Self {
            config: KubernetesConfig { pools: vec![pool("lan", ranges)], ..KubernetesConfig::default() },
            cluster: Cluster::default(),
            reserved: Reserved::default(),
            observed: Observations::default(),
            reconciler: Reconciler::default(),
            services: BTreeMap::new(),
            version: 0,
        };
        site.cluster.update_services(Update::List(BTreeMap::new()), 1);
        site.cluster.update_slices(Update::List(BTreeMap::new()));
        site.cluster.update_nodes(Update::List(BTreeMap::new()));
        for number in 1..=3 {
            site.put(node(number));
        }
        site
    }

    /// Creates or replaces an object, and returns true if that calls for a reconciliation.
    pub(crate) fn put(&mut self, mut object: Value) -> bool {
        self.version += 1;
        object["metadata"]["resourceVersion"] = self.version.to_string().into();
        let key = Key::of(&parse(&object["metadata"]));
        match object["kind"].as_str().unwrap() {
            "Node" => self.cluster.update_nodes(Update::Object(key, Some(Node::read(parse(&object))))),
            "EndpointSlice" => {
                self.cluster.update_slices(Update::Object(key, EndpointSlice::read(parse(&object))))
            }
            _ => {
                let service = Service::read(parse(&object), &self.config);
                self.services.insert(key.clone(), object);
                self.cluster.update_services(Update::Object(key, service), 1)
            }
        }
    }

    /// Applies a merge patch to a Service.
    pub(crate) fn edit(&mut self, name: &str, patch: Value) {
        self.put(with(self.services[&key(name)].clone(), patch));
    }

    pub(crate) fn delete(&mut self, name: &str) {
        self.services.remove(&key(name));
        self.cluster.update_services(Update::Object(key(name), None), 1);
    }

    pub(crate) fn reconcile(&mut self, term: Option<u64>) -> Outcome {
        let inputs = Inputs {
            config: self.config.clone(),
            reserved: self.reserved.clone(),
            observed: self.observed.clone(),
        };
        self.reconciler.reconcile(&inputs, &self.cluster, term).unwrap()
    }

    /// Performs a write as the API server does: only if the Service still has the write's version.
    pub(crate) fn write(&mut self, write: &StatusWrite) {
        if self.cluster.has_version(&write.service, &write.version) {
            self.edit(&write.service.name, patch(write));
        }
    }

    /// Reconciles and writes until nothing is left to write.
    pub(crate) fn settle(&mut self) -> Outcome {
        for _ in 0..10 {
            let outcome = self.reconcile(Some(1));
            if outcome.writes.is_empty() {
                return outcome;
            }
            outcome.writes.iter().for_each(|write| self.write(write));
        }
        panic!("the allocator does not converge");
    }

    pub(crate) fn status(&self, name: &str) -> &Status {
        &self.cluster.services.objects[&key(name)].status
    }

    /// Returns the addresses in a Service's status, separated by spaces.
    pub(crate) fn addresses(&self, name: &str) -> String {
        let addresses = &self.status(name).addresses;
        addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }
}

/// Returns the name of the Service and the reason of each problem.
pub(crate) fn problems(outcome: &Outcome) -> Vec<(&str, Reason)> {
    outcome.problems.iter().map(|report| (report.object.name.as_str(), report.reason)).collect()
}

pub(crate) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub(crate) fn pool(name: &str, ranges: &[&str]) -> AddressPool {
    let addresses = ranges.iter().map(|range| match range.split_once('-') {
        Some((first, last)) => AddressRange::Span(ip(first), ip(last)),
        None => AddressRange::Prefix(range.parse().unwrap()),
    });
    AddressPool {
        name: name.to_owned(),
        addresses: addresses.collect(),
        auto_assign: true,
        ..AddressPool::default()
    }
}

/// Applies a JSON merge patch (RFC 7386).
pub(crate) fn with(object: Value, patch: Value) -> Value {
    let Value::Object(patch) = patch else { return patch };
    let mut object = if let Value::Object(object) = object { object } else { serde_json::Map::new() };
    for (name, value) in patch {
        let old = object.remove(&name).unwrap_or_default();
        object.extend((!value.is_null()).then(|| (name, with(old, value))));
    }
    object.into()
}

/// Returns a ready Node with the addresses `10.0.0.NUMBER` and `fd00::NUMBER`.
pub(crate) fn node(number: u32) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": format!("node{number}")},
        "status": {
            "addresses": [
                {"type": "InternalIP", "address": Ipv4Addr::from_bits((10 << 24) + number)},
                {"type": "InternalIP", "address": format!("fd00::{number}")},
            ],
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    })
}

/// Returns a Service of our class with IPv4, policy `Cluster` and the port `http`, 80/TCP.
pub(crate) fn service(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": "shop", "name": name, "uid": name, "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {
            "type": "LoadBalancer",
            "loadBalancerClass": "phalanx",
            "ipFamilies": ["IPv4"],
            "externalTrafficPolicy": "Cluster",
            "ports": [{"name": "http", "port": 80, "protocol": "TCP"}],
        },
    })
}

/// Returns a Service with policy `Local`.
pub(crate) fn local(name: &str) -> Value {
    with(service(name), json!({"spec": {"externalTrafficPolicy": "Local"}}))
}

/// Returns a Service with the annotation `phalanx/SETTING`.
pub(crate) fn annotated(name: &str, setting: &str, value: &str) -> Value {
    with(service(name), annotation(setting, value))
}

/// Returns a patch that sets the annotation `phalanx/SETTING`.
pub(crate) fn annotation(setting: &str, value: &str) -> Value {
    json!({"metadata": {"annotations": {format!("phalanx/{setting}"): value}}})
}

/// Returns a patch that replaces a Service's ports. Each is a name, a number and a protocol.
pub(crate) fn ports(ports: &[(&str, u16, &str)]) -> Value {
    let port = |(name, port, protocol): &(&str, u16, &str)| json!({"name": name, "port": port, "protocol": protocol});
    json!({"spec": {"ports": ports.iter().map(port).collect::<Value>()}})
}

/// Returns a patch that gives a Service both address families.
pub(crate) fn dual_stack(policy: &str) -> Value {
    json!({"spec": {"ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": policy}})
}

/// Returns an IPv4 slice for the port `http`. Each endpoint is the number of a pod, that of its node, and a state.
pub(crate) fn slice(service: &str, suffix: &str, endpoints: &[(u8, u32, &str)]) -> Value {
    let endpoint = |&(pod, node, state): &(u8, u32, &str)| {
        let (ready, serving, terminating) = match state {
            "ready" => (true, true, false),
            "unready" => (false, false, false),
            "terminating" => (false, true, true),
            "stopping" => (false, false, true),
            other => panic!("unknown state {other}"),
        };
        json!({
            "addresses": [format!("10.244.0.{pod}")],
            "nodeName": format!("node{node}"),
            "conditions": {"ready": ready, "serving": serving, "terminating": terminating},
        })
    };
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "namespace": "shop",
            "name": format!("{service}-{suffix}"),
            "labels": {"kubernetes.io/service-name": service},
        },
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080}],
        "endpoints": endpoints.iter().map(endpoint).collect::<Value>(),
    })
}

fn key(name: &str) -> Key {
    Key { namespace: "shop".to_owned(), name: name.to_owned() }
}

fn parse<T: DeserializeOwned>(object: &Value) -> T {
    T::deserialize(object).unwrap()
}
