//! When `/healthz` says ready, and when it must not; what the admin API shows, held against the pages that say so.

use std::collections::BTreeSet;
use std::net::{IpAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

use phalanx::lab::{Action, Lab, LabOptions, metrics};
use phalanx_integration::{configuration, poll_until, site};
use phalanx_netlink::{Mac, Route, RouteKind};
use serde_json::Value;

/// On a busy machine things take their time. Nothing here measures how much.
const SOON: Duration = Duration::from_secs(30);
const CONNECT: Duration = Duration::from_secs(10);

const CHECKED: &str = "\n[service.health]\nkind = \"tcp\"\ninterval = \"300ms\"\ntimeout = \"300ms\"\n";

/// Members and two backends on one segment, whose kernels accept connections.
fn start(members: u32, keep: &Path, service_lines: &str) -> (Lab, Vec<(u32, TcpListener)>) {
    let (mut lab, servers) = build(members, keep, service_lines);
    lab.start_members().expect("a cluster");
    (lab, servers)
}

/// The same before any member runs.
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

fn said(lab: &Lab, number: usize, path: &str) -> Option<(u16, Value)> {
    let (status, body) = metrics::get(&lab.world().members[number - 1].netns, path).ok()?;
    Some((status, serde_json::from_str(&body).expect("JSON")))
}

fn is_ready(lab: &Lab, number: usize) -> bool {
    said(lab, number, "/healthz").is_some_and(|(status, _)| status == 200)
}

/// The status of a member that is asked, and not one that does not answer.
fn is_not_ready(lab: &Lab, number: usize) -> bool {
    said(lab, number, "/healthz").is_some_and(|(status, _)| status == 503)
}

/// The weights in force, as member 1 sees them.
fn weights(lab: &Lab) -> Vec<u64> {
    let Some((_, said)) = said(lab, 1, "/v1/members") else { return Vec::new() };
    let members = said["members"].as_array().expect("members");
    members.iter().map(|member| member["weight"].as_u64().expect("a weight")).collect()
}

fn connect_often(lab: &Lab, times: usize) {
    for _ in 0..times {
        lab.world().client.connect(lab.world().target(), CONNECT).expect("a connection");
    }
}

/// Takes the way to the backends from these members, and from them alone.
fn lose_backends(lab: &Lab, members: &[usize]) {
    for number in members {
        let mut netlink = lab.world().members[number - 1].netns.netlink().expect("netlink");
        for backend in &lab.world().backends {
            let route = Route { kind: RouteKind::Unreachable, ..Route::new(backend.v4, 32, Vec::new()) };
            netlink.add_route(&route).expect("a route");
        }
    }
}

fn find_backends(lab: &Lab, members: &[usize]) {
    for number in members {
        let mut netlink = lab.world().members[number - 1].netns.netlink().expect("netlink");
        for backend in &lab.world().backends {
            let route = Route { kind: RouteKind::Unreachable, ..Route::new(backend.v4, 32, Vec::new()) };
            netlink.delete_route(&route).expect("a route less");
        }
    }
}

#[test]
fn who_loses_its_way_to_the_backends_leaves_its_flows_to_the_others_until_it_is_back() {
    let keep = tempfile::tempdir().expect("a directory");
    let (mut lab, _servers) = start(3, keep.path(), "");
    lose_backends(&lab, &[1]);
    poll_until(&mut lab, SOON, "member 1 stands back", |lab| weights(lab) == [0, 100, 100]);
    poll_until(&mut lab, SOON, "it alone is not ready", |lab| {
        is_not_ready(lab, 1) && is_ready(lab, 2) && is_ready(lab, 3)
    });
    // The router spreads them over all three still.
    connect_often(&lab, 60);
    find_backends(&lab, &[1]);
    poll_until(&mut lab, SOON, "member 1 serves again", |lab| weights(lab) == [100; 3] && is_ready(lab, 1));
    connect_often(&lab, 30);
}

#[test]
fn when_all_lose_their_way_nobody_stands_back() {
    let keep = tempfile::tempdir().expect("a directory");
    let (mut lab, _servers) = start(2, keep.path(), "");
    lose_backends(&lab, &[1, 2]);
    poll_until(&mut lab, SOON, "both say so", |lab| is_not_ready(lab, 1) && is_not_ready(lab, 2));
    // One may have been asked before the other had noticed, and comes back.
    poll_until(&mut lab, SOON, "both own", |lab| weights(lab) == [100, 100]);
    find_backends(&lab, &[1, 2]);
    poll_until(&mut lab, SOON, "both are ready", |lab| is_ready(lab, 1) && is_ready(lab, 2));
    connect_often(&lab, 10);
}

#[test]
fn who_alone_fails_all_checks_stands_back_and_a_dead_backend_is_no_reason() {
    let keep = tempfile::tempdir().expect("a directory");
    let (mut lab, mut servers) = start(2, keep.path(), CHECKED);
    // Frames to nobody: a fault of the switch between member 1 and the backends, which no route shows.
    let nobody = Mac([2, 0, 0, 0, 0, 0x99]);
    let member = &lab.world().members[0];
    let mut netlink = member.netns.netlink().expect("netlink");
    let index = netlink.link("eth0").expect("a link").index;
    for backend in &lab.world().backends {
        netlink.set_neighbour(index, backend.v4, nobody).expect("a neighbour");
    }
    poll_until(&mut lab, SOON, "member 1 stands back", |lab| weights(lab) == [0, 100]);
    poll_until(&mut lab, SOON, "it alone is not ready", |lab| is_not_ready(lab, 1) && is_ready(lab, 2));
    connect_often(&lab, 30);
    for backend in &lab.world().backends {
        netlink.delete_neighbour(index, backend.v4).expect("a neighbour less");
    }
    poll_until(&mut lab, SOON, "member 1 serves again", |lab| weights(lab) == [100, 100]);

    servers.clear();
    let fails_open = |lab: &Lab| {
        (1..=2).all(|number| {
            said(lab, number, "/v1/services")
                .is_some_and(|(_, said)| said["services"][0]["fail_open"] == true)
        })
    };
    poll_until(&mut lab, SOON, "all checks fail", fails_open);
    for _ in 0..20 {
        lab.poll().expect("poll");
        assert_eq!(weights(&lab), [100, 100]);
        for (_, health) in [1, 2].iter().filter_map(|number| said(&lab, *number, "/healthz")) {
            assert!(!health["reasons"].to_string().contains("reaches no backend"), "{health}");
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn a_backend_that_is_switched_off_keeps_no_member_from_being_safe_to_lose() {
    let keep = tempfile::tempdir().expect("a directory");
    let (mut lab, _servers) = build(2, keep.path(), "");
    let dead = lab.world().backends[1].v4;
    lab.carry_out(Action::CrashBackend(2)).expect("cut off");
    lab.start_members().expect("a cluster");
    let is_noted = |lab: &Lab, number| {
        said(lab, number, "/healthz").is_some_and(|(_, health)| {
            health["safe_to_lose"] == true && health["notes"].to_string().contains(&dead.to_string())
        })
    };
    poll_until(&mut lab, SOON, "safe to lose, and a note", |lab| is_noted(lab, 1));
}

#[test]
fn a_reload_leaves_what_waits_for_a_restart_as_it_is() {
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
    lab.carry_out(Action::Reload(Some(1))).expect("a reload");
    poll_until(&mut lab, SOON, "a reload", |lab| counted(lab, "phalanx_reloads_total") > 0.0);
    let before = good(&lab);
    poll_until(&mut lab, SOON, "more good checks", |lab| good(lab) > before + 10.0);
    assert!((counted(&lab, "phalanx_backend_healthy") - 2.0).abs() < 0.1);
}

/// `name{label="value"}` for every value that the pages give a label of a metric, and `name` where there is none.
fn promised() -> BTreeSet<String> {
    let admin = include_str!("../../../../docs/operating/admin.md");
    let counters = include_str!("../../../../docs/operating/counters.md");
    let cells = |line: &str| -> Vec<String> {
        line.split(" | ").map(|cell| cell.trim_matches(['|', ' ']).to_owned()).collect()
    };
    let code =
        |cell: &str| -> Vec<String> { cell.split('`').skip(1).step_by(2).map(str::to_owned).collect() };
    let mut promised = BTreeSet::new();
    for line in admin.lines().filter(|line| line.starts_with("| `phalanx_")) {
        promised.extend(code(&cells(line)[0]));
    }
    let mut metric = "";
    for line in counters.lines() {
        if line.starts_with("## ") {
            metric = ["phalanx_packets_total{verdict", "phalanx_drops_total{reason"]
                .into_iter()
                .find(|metric| line.contains(metric))
                .unwrap_or_default();
        } else if line.starts_with("| `") && !metric.is_empty() {
            promised.extend(code(&cells(line)[0]).iter().map(|value| format!("{metric}=\"{value}\"}}")));
        }
    }
    promised
}

#[test]
fn a_running_member_sends_what_the_pages_promise_and_nothing_else() {
    let keep = tempfile::tempdir().expect("a directory");
    let (mut lab, _servers) = start(2, keep.path(), CHECKED);
    let connection = lab.world().client.connect(lab.world().target(), CONNECT).expect("a connection");
    let promised = promised();
    assert!(promised.len() > 60, "the pages are not understood: {promised:?}");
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
    let difference: Vec<_> = promised.symmetric_difference(&sent).collect();
    assert!(difference.is_empty(), "promised or sent, and not both: {difference:?}");

    // By these a backend is drained.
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
    // Owner and backup have it both.
    poll_until(&mut lab, SOON, "the connection is counted", |lab| flows(lab) >= 2.0);
    drop(connection);
}
