use std::collections::BTreeSet;

use serde_json::json;

use super::fake_api_server::{FakeApiServer, Fault, PATIENCE};
use super::*;
use crate::discover;
use crate::fixtures::{annotated, ip, local, service, slice};

fn spawn(server: &FakeApiServer, identity: &str) -> Controller {
    Controller::spawn(server.config(), identity.to_owned(), Reserved::default(), None).unwrap()
}

async fn wait_until(controller: &Controller, condition: impl Fn(&Desired) -> bool) -> Arc<Desired> {
    let mut receiver = controller.desired();
    match tokio::time::timeout(PATIENCE, receiver.wait_for(|desired| condition(desired))).await {
        Ok(desired) => desired.unwrap().clone(),
        Err(_) => panic!("{:?}", current(controller)),
    }
}

fn current(controller: &Controller) -> Arc<Desired> {
    controller.desired().borrow().clone()
}

fn names(desired: &Desired) -> Vec<&str> {
    desired.services.iter().map(|spec| spec.name.as_str()).collect()
}

/// Starts a server with the Service `web`, and a controller that serves it and has all its watches open.
async fn serving() -> (FakeApiServer, Controller) {
    let server = FakeApiServer::start().await;
    server.put(service("web"));
    server.put(slice("web", "a", &[(1, 1, "ready")]));
    let controller = spawn(&server, "one");
    wait_until(&controller, |desired| names(desired) == ["shop.web.80"]).await;
    server
        .wait_until(|store| store.count("watch nodes") > 0 && store.count("watch endpointslices") > 0)
        .await;
    (server, controller)
}

#[tokio::test]
async fn service_gets_a_status_and_events_until_it_is_deleted() {
    let (server, controller) = serving().await;
    let ingress = json!([{"ip": "198.18.0.1", "ipMode": "VIP", "ports": [{"port": 80, "protocol": "TCP"}]}]);
    assert_eq!(server.read().all("services").next().unwrap()["status"]["loadBalancer"]["ingress"], ingress);

    server.put(annotated("bad", "pool", "wan"));
    server.wait_until(|store| store.all("events").count() == 2).await;
    let describe =
        |event: &serde_json::Value| json!([event["regarding"]["name"], event["type"], event["reason"]]);
    let events: Vec<_> = server.read().all("events").map(describe).collect();
    assert_eq!(
        events,
        [json!(["bad", "Warning", "AllocationFailed"]), json!(["web", "Normal", "AddressAssigned"])]
    );
    assert!(current(&controller).problems[0].starts_with("Service shop/bad: no pool is named"));

    server.change(|store| store.delete("services", "web"));
    wait_until(&controller, |desired| desired.services.is_empty()).await;
}

#[tokio::test]
async fn nothing_is_published_or_written_until_all_kinds_are_listed() {
    let server = FakeApiServer::start().await;
    server.put(local("web"));
    server.set_fault(Fault::Forbidden("endpointslices"));
    let controller = spawn(&server, "one");
    let desired =
        wait_until(&controller, |desired| desired.api_error.is_some() && desired.is_allocator).await;
    assert!(desired.api_error.as_ref().unwrap().contains("403"));
    assert_eq!((desired.is_synced, desired.nodes.len(), server.read().count("patch")), (false, 0, 0));
    server.set_fault(Fault::None);
    wait_until(&controller, |desired| desired.services.len() == 1 && desired.api_error.is_none()).await;
}

#[tokio::test]
async fn ended_watch_resumes_from_its_bookmark_without_a_list() {
    let (server, _controller) = serving().await;
    let mut version = 0;
    server.change(|store| {
        version = store.bookmark("nodes");
        store.end_watches();
    });
    server.wait_until(|store| store.count(&format!("watch nodes {version}")) == 1).await;
    assert_eq!(server.read().count("list nodes"), 1);
}

#[tokio::test]
async fn unusable_version_leads_to_a_list_that_drops_deleted_objects() {
    let (server, controller) = serving().await;
    let mut old = "web";
    for (fault, new) in [(Fault::None, "a"), (Fault::WatchStatus(410), "b"), (Fault::WatchStatus(504), "c")] {
        server.change(|store| {
            store.fault = fault;
            store.delete("services", old);
            store.put(service(new));
            store.restart();
        });
        wait_until(&controller, |desired| names(desired) == [format!("shop.{new}.80")]).await;
        old = new;
    }
}

#[tokio::test]
async fn partial_list_changes_nothing() {
    let (server, controller) = serving().await;
    let before = current(&controller);
    server.change(|store| {
        store.fault = Fault::ExpiredPages;
        // These fill the first page.
        (0..250).for_each(|number| drop(store.put(service(&format!("a{number}")))));
        store.restart();
    });
    server.wait_until(|store| store.count("continue services") >= 3).await;
    assert!(Arc::ptr_eq(&current(&controller).services, &before.services));
    assert_eq!(server.read().count("patch"), 1);

    server.set_fault(Fault::None);
    let after = wait_until(&controller, |desired| desired.services.len() == 251).await;
    assert_eq!(after.services.last(), before.services.last());
}

#[tokio::test]
async fn outage_keeps_the_services_and_is_reported() {
    let (server, controller) = serving().await;
    let before = current(&controller);
    server.set_fault(Fault::Down);
    let during = wait_until(&controller, |desired| desired.api_error.is_some()).await;
    assert!(before.is_current);
    wait_until(&controller, |desired| !desired.is_current).await;
    assert!(during.is_synced && Arc::ptr_eq(&during.services, &before.services));

    server.change(|store| {
        store.restart();
        store.fault = Fault::None;
    });
    server.wait_until(|store| store.count("list nodes") > 1).await;
    let after = wait_until(&controller, |desired| desired.api_error.is_none()).await;
    assert!(Arc::ptr_eq(&after.services, &before.services));
    server.put(service("new"));
    wait_until(&controller, |desired| desired.services.len() == 2).await;
}

#[tokio::test]
async fn stalled_server_keeps_the_services_and_stops_the_allocator() {
    let (server, controller) = serving().await;
    let before = current(&controller);
    server.set_fault(Fault::Stalled);
    server.put(service("new"));
    let during =
        wait_until(&controller, |desired| desired.api_error.is_some() && !desired.is_allocator).await;
    assert!(Arc::ptr_eq(&during.services, &before.services));
    assert!(!during.is_current, "the silent watches have not failed yet");
    let lists = server.read().count("list nodes");
    server.set_fault(Fault::None);
    wait_until(&controller, |desired| desired.services.len() == 2 && desired.is_current).await;
    assert!(server.read().count("list nodes") > lists);
}

#[tokio::test]
async fn config_map_is_followed_and_gets_the_events_of_its_errors() {
    let server = FakeApiServer::start().await;
    let key = ConfigMapKey { name: "phalanx".to_owned(), key: "phalanx.toml".to_owned() };
    let controller =
        Controller::spawn(server.config(), "one".to_owned(), Reserved::default(), Some(key)).unwrap();
    for (data, expected) in [(json!({"phalanx.toml": "a"}), "a"), (json!({"other": "b"}), "")] {
        let metadata = json!({"name": "phalanx", "namespace": "default"});
        server.put(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}));
        wait_until(&controller, |desired| desired.config_text.as_deref() == Some(expected)).await;
    }
    controller
        .set_observations(Observations { config_error: Some("why".to_owned()), ..Observations::default() });
    server
        .wait_until(|store| store.all("events").any(|event| event["regarding"]["kind"] == "ConfigMap"))
        .await;
}

#[tokio::test]
async fn member_on_another_segment_gives_the_lease_up() {
    let (_server, controller) = serving().await;
    controller
        .set_observations(Observations { off_segment: Some("why".to_owned()), ..Observations::default() });
    wait_until(&controller, |desired| !desired.is_allocator).await;
}

#[tokio::test]
async fn write_whose_reply_is_lost_keeps_its_address() {
    let (server, controller) = serving().await;
    server.set_fault(Fault::LostReplies);
    for (name, count) in [("b", 2), ("a", 3)] {
        server.put(service(name));
        wait_until(&controller, |desired| desired.services.len() == count).await;
    }
    let addresses: Vec<IpAddr> = current(&controller).services.iter().map(|spec| spec.address).collect();
    assert_eq!(addresses, ["198.18.0.3", "198.18.0.2", "198.18.0.1"].map(ip));
}

#[tokio::test]
async fn successor_lists_again_and_keeps_all_addresses() {
    let (server, first) = serving().await;
    let second = spawn(&server, "two");
    let standby = wait_until(&second, |desired| desired.is_synced).await;
    let reads = server.read().count("get leases");
    server.wait_until(|store| store.count("get leases") >= reads + 3).await;
    assert!(current(&first).is_allocator && !current(&second).is_allocator);

    let lists = server.read().count("list services");
    first.shutdown().await;
    server
        .wait_until(|store| store.versions("leases").any(|lease| lease["spec"]["holderIdentity"].is_null()))
        .await;
    server.put(service("a"));
    for controller in [&first, &second] {
        let desired = wait_until(controller, |desired| desired.services.len() == 2).await;
        assert_eq!(
            (desired.services[0].address, &desired.services[1]),
            (ip("198.18.0.2"), &standby.services[0])
        );
    }
    assert!(!current(&first).is_allocator && current(&second).is_allocator);
    assert_eq!(server.read().count("list services"), lists + 1);
}

#[tokio::test]
async fn one_changed_endpoint_changes_one_of_500_services() {
    let server = FakeApiServer::start().await;
    let mut endpoints: Vec<_> = (0..10).map(|pod| (pod, u32::from(pod) % 3 + 1, "ready")).collect();
    for name in (0..500).map(|number| format!("s{number}")) {
        server.put(local(&name));
        server.put(slice(&name, "a", &endpoints));
    }
    let controllers = ["one", "two", "three"].map(|identity| spawn(&server, identity));
    let before = wait_until(&controllers[0], |desired| desired.services.len() == 500).await;
    assert_eq!(before.services.iter().map(|spec| spec.address).collect::<BTreeSet<_>>().len(), 500);
    assert_eq!(server.read().versions("services").count(), 2 * 500, "each status is written once");

    endpoints[0].2 = "terminating";
    server.put(slice("s7", "a", &endpoints));
    let after = wait_until(&controllers[0], |desired| desired.services != before.services).await;
    let changed = after.services.iter().zip(before.services.iter()).filter(|(new, old)| new != old);
    let changed: Vec<_> = changed.map(|(new, _)| (new.name.as_str(), new.backends[0].weight)).collect();
    assert_eq!(changed, [("shop.s7.80", 3)]);
}

#[tokio::test]
async fn discovery_returns_the_identity_or_the_cause() {
    let server = FakeApiServer::start().await;
    let identity = discover(&server.config(), "node2").await.unwrap();
    assert_eq!((identity.address, identity.seeds.len()), (ip("10.0.0.2"), 3));
    assert_eq!(discover(&server.config(), "node4").await, Err(Error::UnknownNode("node4".into())));
    server.set_fault(Fault::Down);
    assert!(matches!(discover(&server.config(), "node2").await, Err(Error::Unreachable(_))));

    let config = server.config();
    drop(server);
    assert!(!discover(&config, "node2").await.unwrap_err().is_transient());
}
