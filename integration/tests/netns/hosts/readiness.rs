//! Tests when `/healthz` reports ready, and compares the admin API's output with the manual.

use std::collections::BTreeSet;
use std::net::{IpAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

use phalanx_integration::{configuration, poll_until, site, start_members};
use phalanx_lab::{Lab, LabAction, LabOptions, metrics};
use phalanx_linux::{Mac, Route, RouteKind};
use serde_json::Value;

/// A generous timeout, because the machine may be busy.
const SOON: Duration = Duration::from_secs(30);
const CONNECT: Duration = Duration::from_secs(10);

const CHECKED: &str = "\n[service.health]\nkind = \"tcp\"\ninterval = \"300ms\"\ntimeout = \"300ms\"\n";

/// Starts members and two listening backends on one segment.
fn start(members: u32, keep: &Path, service_lines: &str) -> (Lab, Vec<(u32, TcpListener)>) {
    let (mut lab, servers) = build(members, keep, service_lines);
    start_members(&mut lab);
    (lab, servers)
}

/// Builds the lab for [`start`] without starting any member.
fn build(members: u32, keep: &Path, service_lines: &str) -> (Lab, Vec<(u32, TcpListener)>) {
    let options = LabOptions {
        members,
        backends: 2,
        traffic: false,
        service_lines: service_lines.to_owned(),
        keep: Some(keep.to_owned()),
        ..site(0, &[])
    };
    let lab = Lab::new(options).expect("a site");
    let servers = lab.world().listeners().expect("servers");
    (lab, servers)
}

fn response(lab: &Lab, number: usize, path: &str) -> Option<(u16, Value)> {
    let (status, body) = metrics::get(&lab.world().members[number - 1].netns, path).ok()?;
    Some((status, serde_json::from_str(&body).expect("JSON")))
}

fn is_ready(lab: &Lab, number: usize) -> bool {
    response(lab, number, "/healthz").is_some_and(|(status, _)| status == 200)
}

/// Returns true only for a 503 response, and not if the member fails to respond.
fn is_not_ready(lab: &Lab, number: usize) -> bool {
    response(lab, number, "/healthz").is_some_and(|(status, _)| status == 503)
}

/// Returns the members' effective weights, as member 1 sees them.
fn weights(lab: &Lab) -> Vec<u64> {
    let Some((_, response)) = response(lab, 1, "/v1/members") else { return Vec::new() };
    let members = response["members"].as_array().expect("members");
    members.iter().map(|member| member["weight"].as_u64().expect("a weight")).collect()
}

fn connect_often(lab: &Lab, times: usize) {
    for _ in 0..times {
        lab.world().client.connect(lab.world().target(), CONNECT).expect("a connection");
    }
}

/// Makes the backends unreachable from these members only.
fn add_unreachable_routes(lab: &Lab, members: &[usize]) {
    for number in members {
        let mut netlink = lab.world().members[number - 1].netns.netlink().expect("netlink");
        for backend in &lab.world().backends {
            let route = Route { kind: RouteKind::Unreachable, ..Route::new(backend.v4, 32, Vec::new()) };
            netlink.add_route(&route).expect("a route");
        }
    }
}

fn remove_unreachable_routes(lab: &Lab, members: &[usize]) {
    for number in members {
        let mut netlink = lab.world().members[number - 1].netns.netlink().expect("netlink");
        for backend in &lab.world().backends {
            let route = Route { kind: RouteKind::Unreachable, ..Route::new(backend.v4, 32, Vec::new()) };
            netlink.delete_route(&route).expect("delete the route");
        }
    }
}

#[test]
fn member_without_backend_routes_demotes_itself_until_they_return() {
    let keep = tempfile::tempdir().expect("a directory");
    let (mut lab, _servers) = start(3, keep.path(), "");
    add_unreachable_routes(&lab, &[1]);
    poll_until(&mut lab, SOON, "member 1 demotes itself", |lab| weights(lab) == [0, 100, 100]);
    poll_until(&mut lab, SOON, "it alone is not ready", |lab| {
        is_not_ready(lab, 1) && is_ready(lab, 2) && is_ready(lab, 3)
    });
    // The router still sends packets to all three members.
    connect_often(&lab, 60);
    remove_unreachable_routes(&lab, &[1]);
    poll_until(&mut lab, SOON, "member 1 serves again", |lab| weights(lab) == [100; 3] && is_ready(lab, 1));
    connect_often(&lab, 30);
}

#[test]
fn no_member_demotes_itself_when_all_lose_their_routes() {
    let keep = tempfile::tempdir().expect("a directory");
    let (mut lab, _servers) = start(2, keep.path(), "");
    add_unreachable_routes(&lab, &[1, 2]);
    poll_until(&mut lab, SOON, "both members are not ready", |lab| {
        is_not_ready(lab, 1) && is_not_ready(lab, 2)
    });
    // One member may demote itself before the other notices the failure, but it then restores its weight.
    poll_until(&mut lab, SOON, "both members have their weight", |lab| weights(lab) == [100, 100]);
    remove_unreachable_routes(&lab, &[1, 2]);
    poll_until(&mut lab, SOON, "both are ready", |lab| is_ready(lab, 1) && is_ready(lab, 2));
    connect_often(&lab, 10);
}

#[test]
fn member_demotes_itself_only_if_it_alone_fails_all_checks() {
    let keep = tempfile::tempdir().expect("a directory");
    let (mut lab, mut servers) = start(2, keep.path(), CHECKED);
    // A wrong MAC address simulates a switch fault between member 1 and the backends, which routes do not reveal.
    let nobody = Mac([2, 0, 0, 0, 0, 0x99]);
    let member = &lab.world().members[0];
    let mut netlink = member.netns.netlink().expect("netlink");
    let index = netlink.link("eth0").expect("a link").index;
    for backend in &lab.world().backends {
        netlink.set_neighbour(index, backend.v4, nobody).expect("a neighbour");
    }
    poll_until(&mut lab, SOON, "member 1 demotes itself", |lab| weights(lab) == [0, 100]);
    poll_until(&mut lab, SOON, "it alone is not ready", |lab| is_not_ready(lab, 1) && is_ready(lab, 2));
    connect_often(&lab, 30);
    for backend in &lab.world().backends {
        netlink.delete_neighbour(index, backend.v4).expect("delete the neighbour");
    }
    poll_until(&mut lab, SOON, "member 1 serves again", |lab| weights(lab) == [100, 100]);

    servers.clear();
    let fails_open = |lab: &Lab| {
        (1..=2).all(|number| {
            response(lab, number, "/v1/services")
                .is_some_and(|(_, response)| response["services"][0]["fail_open"] == true)
        })
    };
    poll_until(&mut lab, SOON, "all checks fail", fails_open);
    for _ in 0..20 {
        lab.poll().expect("poll");
        assert_eq!(weights(&lab), [100, 100]);
        for (_, health) in [1, 2].iter().filter_map(|number| response(&lab, *number, "/healthz")) {
            assert!(
                !health["reasons"].to_string().contains("finds no healthy backend of service"),
                "{health}"
            );
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn dead_backend_does_not_affect_safe_to_lose() {
    let keep = tempfile::tempdir().expect("a directory");
    let (mut lab, _servers) = build(2, keep.path(), "");
    let dead = lab.world().backends[1].v4;
    lab.carry_out(LabAction::CrashBackend(2)).expect("cut off");
    start_members(&mut lab);
    let has_checkpoint = |lab: &Lab, number| {
        response(lab, number, "/healthz").is_some_and(|(_, health)| {
            health["safe_to_lose"] == true && health["notes"].to_string().contains(&dead.to_string())
        })
    };
    poll_until(&mut lab, SOON, "safe to lose, and a note", |lab| has_checkpoint(lab, 1));
}

#[test]
fn reload_ignores_settings_that_need_a_restart() {
    let keep = tempfile::tempdir().expect("a directory");
    let (mut lab, _servers) = start(1, keep.path(), CHECKED);
    let counted = |lab: &Lab, name: &str| {
        let (_, text) = metrics::get(&lab.world().members[0].netns, "/metrics").expect("metrics");
        metrics::samples(&text)
            .filter(|(sample, _)| sample.starts_with(name))
            .map(|(_, value)| value)
            .sum::<f64>()
    };
    let good = |lab: &Lab| {
        let (_, text) = metrics::get(&lab.world().members[0].netns, "/metrics").expect("metrics");
        let good = metrics::samples(&text).filter(|(name, _)| name.contains("result=\"good\""));
        good.map(|(_, value)| value).sum::<f64>()
    };
    poll_until(&mut lab, SOON, "good checks", |lab| good(lab) > 0.0);
    let address = lab.world().members[0].v4;
    let other: IpAddr = "10.0.1.250".parse().expect("an address");
    configuration(keep.path(), 1, &format!("address = \"{address}\""), &format!("address = \"{other}\""));
    lab.carry_out(LabAction::Reload(Some(1))).expect("a reload");
    poll_until(&mut lab, SOON, "a reload", |lab| counted(lab, "phalanx_reloads_total") > 0.0);
    let before = good(&lab);
    poll_until(&mut lab, SOON, "more good checks", |lab| good(lab) > before + 10.0);
    assert!((counted(&lab, "phalanx_backend_healthy") - 2.0).abs() < 0.1);
}

/// Returns the metrics that the manual documents: every `name`, and `name{label="value"}` for each listed label value.
fn documented() -> BTreeSet<String> {
    let page = include_str!("../../../../docs/reference/metrics.md");
    let (mut documented, mut labelled) = (BTreeSet::new(), None);
    for line in page.lines() {
        if line.starts_with("| verdict |") {
            labelled = Some("phalanx_packets_total{verdict");
        } else if line.starts_with("| reason |") {
            labelled = Some("phalanx_drops_total{reason");
        } else if let Some((name, _)) = line.strip_prefix("| `").and_then(|row| row.split_once('`')) {
            documented
                .insert(labelled.map_or_else(|| name.to_owned(), |start| format!("{start}=\"{name}\"}}")));
        }
    }
    documented
}

#[test]
fn exported_metrics_match_the_manual() {
    let keep = tempfile::tempdir().expect("a directory");
    let (mut lab, _servers) = start(2, keep.path(), CHECKED);
    let connection = lab.world().client.connect(lab.world().target(), CONNECT).expect("a connection");
    // These exist only with a setting that this site lacks. The tests of that setting read them.
    let optional = [
        "phalanx_takeover_",
        "phalanx_kubernetes_",
        "phalanx_admin_certificate_",
        "phalanx_backend_max_sources",
        "phalanx_backend_used_sources",
        "phalanx_bgp_",
        "phalanx_bfd_",
        "phalanx_service_vip_held",
        "phalanx_service_reply_",
        "phalanx_site_round_trip_",
    ];
    let mut documented = documented();
    documented.retain(|name| !optional.iter().any(|prefix| name.starts_with(prefix)));
    assert!(documented.len() > 60, "cannot parse the manual's tables: {documented:?}");
    let sent = |lab: &Lab| -> BTreeSet<String> {
        let (_, text) = metrics::get(&lab.world().members[0].netns, "/metrics").expect("metrics");
        let names = metrics::samples(&text).flat_map(|(sample, _)| {
            let name = sample.split('{').next().unwrap_or_default().to_owned();
            let labelled = ["phalanx_packets_total{", "phalanx_drops_total{"];
            let whole = labelled.iter().any(|start| sample.starts_with(start)).then(|| sample.to_owned());
            [Some(name), whole]
        });
        names.flatten().collect()
    };
    let sent = sent(&lab);
    let difference: Vec<_> = documented.symmetric_difference(&sent).collect();
    assert!(difference.is_empty(), "metrics that are only documented or only exported: {difference:?}");

    // Operators watch the gauge of flows per backend while they drain a backend.
    let flows = |lab: &Lab| -> f64 {
        let of = |number: usize| {
            let (_, text) = metrics::get(&lab.world().members[number].netns, "/metrics").expect("metrics");
            metrics::samples(&text)
                .filter(|(name, _)| name.starts_with("phalanx_backend_flows{service=\"web\""))
                .map(|(_, value)| value)
                .sum::<f64>()
        };
        of(0) + of(1)
    };
    // Both the owner and the backup count the flow.
    poll_until(&mut lab, SOON, "the connection is counted", |lab| flows(lab) >= 2.0);
    drop(connection);
}
