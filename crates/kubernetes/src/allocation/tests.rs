use std::collections::HashMap;

use phalanx_config::{Protocol, ServiceSpec};
use phalanx_flow::Method;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::*;
use crate::fixtures::{Site, annotated, annotation, dual_stack, ip, pool, ports, problems, service, with};
use crate::reconciler::Reconciler;

const LAN: &[&str] = &["192.0.2.0/28"];

fn sharer(name: &str, key: &str, port: u16, protocol: &str) -> Value {
    with(annotated(name, "sharing-key", key), ports(&[("main", port, protocol)]))
}

/// Adds a status as another load balancer writes it.
fn holding(service: Value, address: &str) -> Value {
    with(service, json!({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}}))
}

fn addresses<const N: usize>(site: &Site, names: [&str; N]) -> [String; N] {
    names.map(|name| site.addresses(name))
}

#[test]
fn addresses_survive_a_new_allocator_and_reordered_pools() {
    let mut site = Site::new(LAN);
    for name in ["c", "b", "a"] {
        site.put(service(name));
        site.settle();
    }
    site.delete("c");
    let before = site.settle().services;
    site.reconciler = Reconciler::default();
    site.config.pools.insert(0, pool("new", &["198.51.100.0/24"]));
    let outcome = site.reconcile(Some(1));
    assert_eq!((outcome.writes, outcome.services), (Vec::new(), before));
    assert_eq!(addresses(&site, ["a", "b"]), ["192.0.2.3", "192.0.2.2"]);
}

#[test]
fn service_waits_for_an_address_of_an_exhausted_pool() {
    let mut site = Site::new(&["192.0.2.1/32"]);
    site.put(with(service("a"), json!({"metadata": {"creationTimestamp": "2026-06-01T00:00:00Z"}})));
    site.put(service("older"));
    let outcome = site.settle();
    assert_eq!((problems(&outcome), outcome.services.len()), (vec![("a", Reason::AllocationFailed)], 1));
    site.delete("older");
    assert_eq!(problems(&site.settle()), []);
    assert_eq!(site.addresses("a"), "192.0.2.1");
}

#[test]
fn requested_address_goes_to_its_requester() {
    let mut site = Site::new(LAN);
    site.put(service("any"));
    site.put(with(service("field"), json!({"spec": {"loadBalancerIP": "192.0.2.1"}})));
    site.put(annotated("network", "addresses", "192.0.2.0"));
    assert_eq!(problems(&site.settle()), []);
    assert_eq!(addresses(&site, ["any", "field", "network"]), ["192.0.2.2", "192.0.2.1", "192.0.2.0"]);
    site.edit("any", annotation("addresses", "192.0.2.9"));
    site.settle();
    assert_eq!(site.addresses("any"), "192.0.2.9");
}

#[test]
fn request_that_cannot_be_met_leaves_every_address_in_place() {
    for (setting, value, words) in [
        ("addresses", "192.0.2.1", "Service shop/a has it"),
        ("addresses", "198.51.100.1", "in no pool"),
        ("addresses", "10.0.0.1", "node node1"),
        ("addresses", "192.0.2.300", "unicast IP addresses"),
        ("pool", "wan", "no pool is named \"wan\""),
    ] {
        let mut site = Site::new(&["192.0.2.0/28", "10.0.0.0/24"]);
        site.put(service("a"));
        site.put(service("b"));
        let before = site.settle().services;
        site.edit("b", annotation(setting, value));
        site.put(annotated("c", setting, value));
        let outcome = site.settle();
        assert_eq!(outcome.services, before, "{value}");
        let reports = outcome.problems.iter().filter(|report| report.message.contains(words));
        assert_eq!(reports.map(|report| &report.object.name).collect::<Vec<_>>(), ["b", "c"], "{value}");
    }
}

#[test]
fn pool_without_auto_assign_is_used_only_on_request() {
    let mut site = Site::new(LAN);
    site.config.pools.insert(0, AddressPool { auto_assign: false, ..pool("wan", &["198.51.100.0/24"]) });
    site.put(service("any"));
    site.put(annotated("named", "pool", "wan"));
    site.put(with(annotated("torn", "pool", "wan"), annotation("addresses", "192.0.2.9")));
    assert_eq!(problems(&site.settle()), [("torn", Reason::AllocationFailed)]);
    assert_eq!(addresses(&site, ["any", "named", "torn"]), ["192.0.2.1", "198.51.100.1", ""]);
}

#[test]
fn address_outside_the_pools_is_kept_until_the_service_moves() {
    let mut site = Site::new(LAN);
    site.put(holding(service("web"), "198.51.100.7"));
    let outcome = site.reconcile(Some(1));
    assert_eq!(problems(&outcome), [("web", Reason::AddressOutsidePools)]);
    assert_eq!(outcome.services[0].address, ip("198.51.100.7"));
    assert!(outcome.writes.iter().all(|write| write.ports.is_none()), "only the condition is written");
    outcome.writes.iter().for_each(|write| site.write(write));
    site.edit("web", annotation("pool", "lan"));
    assert_eq!(site.settle().services[0].address, ip("192.0.2.1"));
}

#[test]
fn proxy_mode_is_replaced_without_a_new_address() {
    let mut site = Site::new(LAN);
    let ingress = json!([{"ip": "192.0.2.7", "ipMode": "Proxy"}]);
    site.put(with(service("web"), json!({"status": {"loadBalancer": {"ingress": ingress}}})));
    let write = site.reconcile(Some(1)).writes.remove(0);
    assert_eq!((write.addresses, write.is_assignment), (vec![ip("192.0.2.7")], false));
}

#[test]
fn addresses_in_use_elsewhere_are_skipped() {
    let mut site = Site::new(&["10.0.0.0/24"]);
    let file = ServiceSpec::new("api".into(), "10.0.0.4:6443".parse().unwrap(), Protocol::Tcp, Method::L2);
    site.reserved = Reserved::new(&[file], [ip("10.0.0.5")]);
    site.put(holding(with(service("foreign"), json!({"spec": {"loadBalancerClass": "other"}})), "10.0.0.6"));
    site.put(service("any"));
    site.put(annotated("beside", "addresses", "10.0.0.4"));
    site.put(with(annotated("clash", "addresses", "10.0.0.4"), ports(&[("api", 6443, "TCP")])));
    site.put(annotated("member", "addresses", "10.0.0.5"));
    site.put(annotated("taken", "addresses", "10.0.0.6"));
    site.settle();
    assert_eq!(
        addresses(&site, ["any", "beside", "clash", "member", "taken"]),
        ["10.0.0.7", "10.0.0.4", "", "", ""]
    );
}

#[test]
fn port_of_a_file_service_is_not_assigned() {
    let mut site = Site::new(LAN);
    let file = ServiceSpec::new("web".into(), "192.0.2.4:80".parse().unwrap(), Protocol::Tcp, Method::L2);
    site.reserved = Reserved::new(&[file], []);
    site.put(annotated("web", "addresses", "192.0.2.4"));
    assert_eq!(problems(&site.settle()), [("web", Reason::AllocationFailed)]);
}

#[test]
fn sharing_needs_the_same_key_and_different_ports() {
    let mut site = Site::new(LAN);
    site.put(sharer("a", "dns", 53, "TCP"));
    site.put(sharer("b", "dns", 53, "UDP"));
    site.put(sharer("c", "dns", 53, "TCP"));
    site.put(sharer("d", "web", 80, "TCP"));
    assert_eq!(problems(&site.settle()), []);
    assert_eq!(addresses(&site, ["a", "b", "c", "d"]), ["192.0.2.1", "192.0.2.1", "192.0.2.2", "192.0.2.3"]);

    // The address stays taken until its last user is gone.
    site.delete("a");
    site.put(service("e"));
    site.settle();
    assert_eq!(addresses(&site, ["b", "e"]), ["192.0.2.1", "192.0.2.4"]);
}

#[test]
fn service_that_causes_a_conflict_is_the_one_that_moves() {
    for (edit, expected) in [
        (ports(&[("main", 80, "TCP"), ("tls", 443, "TCP")]), "192.0.2.2"),
        (json!({"metadata": {"annotations": null}}), "192.0.2.2"),
        (ports(&[("main", 80, "TCP"), ("free", 81, "TCP")]), "192.0.2.1"),
        (annotation("sharing-key", "renamed"), "192.0.2.1"),
    ] {
        let mut site = Site::new(LAN);
        site.put(sharer("a", "web", 80, "TCP"));
        site.put(sharer("b", "web", 443, "TCP"));
        site.settle();
        site.edit("a", edit);
        site.settle();
        assert_eq!(addresses(&site, ["a", "b"]), [expected, "192.0.2.1"]);
    }
}

#[test]
fn every_member_serves_a_duplicate_address_for_the_older_service() {
    let mut site = Site::new(LAN);
    site.put(holding(
        with(service("a"), json!({"metadata": {"creationTimestamp": "2026-06-01T00:00:00Z"}})),
        "192.0.2.5",
    ));
    site.put(holding(service("older"), "192.0.2.5"));
    let outcome = site.reconcile(None);
    assert_eq!(problems(&outcome), [("a", Reason::AddressConflict)]);
    assert_eq!(outcome.services.iter().map(|spec| &spec.name).collect::<Vec<_>>(), ["shop.older.80"]);
    site.settle();
    assert_eq!(addresses(&site, ["a", "older"]), ["192.0.2.1", "192.0.2.5"]);
}

#[test]
fn missing_family_is_a_problem_only_if_it_is_required() {
    let mut site = Site::new(LAN);
    site.put(with(service("prefers"), dual_stack("PreferDualStack")));
    site.put(with(service("requires"), dual_stack("RequireDualStack")));
    assert_eq!(problems(&site.settle()), [("requires", Reason::AllocationFailed)]);

    site.config.pools.push(pool("v6", &["2001:db8::/64"]));
    site.settle();
    assert_eq!(addresses(&site, ["prefers", "requires"]), ["192.0.2.1 2001:db8::1", "192.0.2.2 2001:db8::2"]);
    site.edit("prefers", json!({"spec": {"ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack"}}));
    site.settle();
    assert_eq!(site.addresses("prefers"), "192.0.2.1");
}

/// Creates, edits and deletes Services, delays and reorders writes, and replaces the allocator. Returns true if two
/// Services ever have one address. With `has_amnesia`, the allocator forgets its writes although they still happen.
fn random_history_has_a_duplicate(seed: u64, has_amnesia: bool) -> bool {
    let (mut random, mut site) = (StdRng::seed_from_u64(seed), Site::new(&["192.0.2.0/29"]));
    let mut in_flight: Vec<StatusWrite> = Vec::new();
    for _ in 0..300 {
        let name = format!("s{}", random.random_range(0..8));
        let exists = site.cluster.own_services().any(|service| service.key.name == name);
        match random.random_range(0..10) {
            0..=2 if !exists => drop(site.put(service(&name))),
            0 => site.delete(&name),
            1 => site.edit(&name, annotation("addresses", &format!("192.0.2.{}", random.random_range(0..8)))),
            3 => {
                site.reconciler = Reconciler::default();
                in_flight.retain(|_| has_amnesia);
            }
            4..=6 => in_flight.extend(site.reconcile(Some(1)).writes),
            _ if in_flight.is_empty() => {}
            _ => site.write(&in_flight.swap_remove(random.random_range(0..in_flight.len()))),
        }
        let mut users = HashMap::new();
        let mut uses = site
            .cluster
            .own_services()
            .flat_map(|one| one.status.addresses.iter().map(move |vip| (vip, one)));
        if uses.any(|(address, service)| users.insert(address, service).is_some()) {
            return true;
        }
    }
    false
}

#[test]
fn no_history_gives_an_address_twice() {
    assert_eq!((0..200).find(|seed| random_history_has_a_duplicate(*seed, false)), None);
    assert!((0..200).any(|seed| random_history_has_a_duplicate(seed, true)));
}

#[test]
fn pool_serves_only_its_namespaces_which_prefer_it() {
    let limited = |name, range, namespace: &str| AddressPool {
        namespaces: vec![namespace.to_owned()],
        ..pool(name, &[range])
    };
    let mut site = Site::new(LAN);
    site.config.pools.insert(0, limited("theirs", "198.51.100.1/32", "bank"));
    site.config.pools.push(limited("ours", "203.0.113.1/32", "shop"));
    for service in [
        service("a"),
        service("b"),
        annotated("by-address", "addresses", "198.51.100.1"),
        annotated("by-name", "pool", "theirs"),
    ] {
        site.put(service);
    }
    let refused = [("by-address", Reason::AllocationFailed), ("by-name", Reason::AllocationFailed)];
    assert_eq!(problems(&site.settle()), refused);
    assert_eq!(addresses(&site, ["a", "b", "by-address", "by-name"]), ["203.0.113.1", "192.0.2.1", "", ""]);
}
