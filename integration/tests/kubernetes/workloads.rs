//! Creates Deployments and Services in the default namespace, and reads what became of them.

use std::net::IpAddr;

use phalanx_integration::kubernetes::{
    APP_LABEL, Cluster, ECHO_PORT, NAMESPACE, POD_IMAGE, TRAFFIC_PORT, eventually, items, text,
};
use serde_json::{Value, json};

/// The port of a Service that leads to the lab's server.
pub(crate) const TRAFFIC: u16 = 80;
/// The TCP and UDP port of a Service that leads to the echo server.
pub(crate) const ECHO: u16 = 7;
/// A deleted pod keeps serving for this many seconds.
pub(crate) const GRACE_SECONDS: u64 = 12;

const SERVICES: &str = "/api/v1/namespaces/default/services";

/// Creates a Deployment whose pods spread over the nodes, or are all on `node`, and waits for them.
pub(crate) fn deploy(cluster: &Cluster, name: &str, app: &str, replicas: usize, node: Option<&str>) {
    let mut spec = workload_spec(name, app);
    spec["replicas"] = json!(replicas);
    spec["strategy"] = json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}});
    spec["minReadySeconds"] = json!(1);
    spec["template"]["spec"]["nodeName"] = json!(node);
    spec["template"]["spec"]["topologySpreadConstraints"] = json!([{
        "maxSkew": 1,
        "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": {"matchLabels": {APP_LABEL: app}},
    }]);
    let deployment = json!({"metadata": {"name": name}, "spec": spec});
    cluster.api.create("/apis/apps/v1/namespaces/default/deployments", &deployment);
    cluster.await_rollout(&format!("deployment/{name}"));
}

/// Returns the selector and pod template of a Deployment or DaemonSet.
pub(crate) fn workload_spec(name: &str, app: &str) -> Value {
    let labels = json!({APP_LABEL: app, "app.kubernetes.io/instance": name});
    let address = json!({"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}});
    let probe = json!({"tcpSocket": {"port": ECHO_PORT}, "periodSeconds": 1, "failureThreshold": 30});
    let container = json!({"name": app, "image": POD_IMAGE, "env": [address], "readinessProbe": probe});
    let pod = json!({"containers": [container], "terminationGracePeriodSeconds": GRACE_SECONDS});
    json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}})
}

/// Creates a Service of Phalanx's class for the pods of `web`, with policy `Local`. `spec` replaces fields of that.
pub(crate) fn create_service(cluster: &Cluster, name: &str, annotations: &Value, spec: &Value) {
    let mut fields = json!({
        "type": "LoadBalancer",
        "loadBalancerClass": "phalanx",
        "allocateLoadBalancerNodePorts": false,
        "externalTrafficPolicy": "Local",
        "selector": {APP_LABEL: "web"},
        "ports": [
            {"name": "traffic", "port": TRAFFIC, "targetPort": TRAFFIC_PORT},
            echo_port(ECHO, "TCP"),
            echo_port(ECHO, "UDP"),
        ],
    });
    fields.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    cluster
        .api
        .create(SERVICES, &json!({"metadata": {"name": name, "annotations": annotations}, "spec": fields}));
}

/// Creates a Service without annotations, and returns its first address.
pub(crate) fn expose(cluster: &Cluster, name: &str, spec: &Value) -> IpAddr {
    create_service(cluster, name, &json!({}), spec);
    await_address(cluster, name)
}

/// Returns a Service's port that leads to the echo server.
pub(crate) fn echo_port(port: u16, protocol: &str) -> Value {
    let name = format!("{}{port}", protocol.to_lowercase());
    json!({"name": name, "port": port, "protocol": protocol, "targetPort": ECHO_PORT})
}

pub(crate) fn service_path(name: &str) -> String {
    format!("{SERVICES}/{name}")
}

/// Returns the addresses in a Service's status.
pub(crate) fn addresses(cluster: &Cluster, name: &str) -> Vec<IpAddr> {
    let service = cluster.api.get(&service_path(name));
    let ingress = items(&service["status"]["loadBalancer"]["ingress"]);
    ingress.iter().map(|entry| text(&entry["ip"]).parse().unwrap()).collect()
}

pub(crate) fn await_address(cluster: &Cluster, name: &str) -> IpAddr {
    eventually(&format!("{name} has an address"), || !addresses(cluster, name).is_empty());
    addresses(cluster, name)[0]
}

/// Writes an address to a Service's status, as another load balancer would.
pub(crate) fn assign(cluster: &Cluster, name: &str, address: IpAddr) {
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}});
    cluster.api.patch(&format!("{}/status", service_path(name)), &status);
}

/// Waits for an Event of the object with this name, and returns its message.
pub(crate) fn await_event(cluster: &Cluster, name: &str, reason: &str) -> String {
    let path = format!("/api/v1/events?fieldSelector=involvedObject.name%3D{name},reason%3D{reason}");
    eventually(&format!("{name} has the Event {reason}"), || {
        !items(&cluster.api.get(&path)["items"]).is_empty()
    });
    text(&cluster.api.get(&path)["items"][0]["message"]).to_owned()
}

/// Waits until a Service's condition has this reason, and a message with these words.
pub(crate) fn await_condition(cluster: &Cluster, name: &str, reason: &str, words: &str) {
    eventually(&format!("{name} has the condition {reason}: {words}"), || {
        let service = cluster.api.get(&service_path(name));
        let status = if reason == "Advertised" { "True" } else { "False" };
        items(&service["status"]["conditions"]).iter().any(|condition| {
            [&condition["type"], &condition["status"], &condition["reason"]]
                == ["LoadBalancerReady", status, reason]
                && text(&condition["message"]).contains(words)
        })
    });
}

/// Asserts that members run, and that none crashed, hung or failed to leave.
pub(crate) fn assert_members_had_no_faults(cluster: &Cluster) {
    assert!(!cluster.pods().living("phalanx").is_empty());
    for pod in cluster.pods().all() {
        assert!(pod.state().restarts <= pod.state().kills, "{} on {} was restarted", pod.app, pod.node.name);
    }
    let failed = cluster
        .api
        .get(&format!("/api/v1/namespaces/{NAMESPACE}/events?fieldSelector=reason%3DFailedPreStopHook"));
    assert_eq!(failed["items"], json!([]));
}
