//! What the commands show and do with NAT backends, port ranges, affinity, allowed sources and a takeover.

use std::net::{SocketAddr, TcpListener};

use phalanx_integration::{FLOWS, Site, answers, ip, until};
use serde_json::Value;

const PORT: u16 = 80;

fn json(site: &Site, arguments: &[&str]) -> Value {
    serde_json::from_str(&site.run_ok(1, &[arguments, &["--json"]].concat())).expect("JSON")
}

/// Runs a command that must be refused, and returns its error.
fn refusal(site: &Site, arguments: &[&str]) -> String {
    let output = site.phalanx(1, arguments);
    assert!(!output.status.success(), "{arguments:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part} is missing in\n{text}");
    }
}

/// Returns the number of connections that a listener has received since the last call.
fn accepted(listener: &TcpListener, kept: &mut Vec<std::net::TcpStream>) -> usize {
    let before = kept.len();
    kept.extend(listener.incoming().map_while(Result::ok));
    kept.len() - before
}

fn nat_backends_are_named_by_address_and_port(ipv6: bool) {
    let mut site = Site::builder(2).ipv6(ipv6).build();
    let gateway = site.host(1).address(ipv6).to_string();
    for host in &site.world.backends {
        ip(&host.netns, &format!("route replace default via {gateway}"));
    }
    let servers = [(0, 8080), (0, 8081), (1, 8080)].map(|(index, port)| {
        let host = &site.world.backends[index];
        let address = SocketAddr::new(host.address(ipv6), port);
        (address, host.netns.listen(address, 128).expect("a listener"))
    });
    let [first, second, other] = servers.each_ref().map(|(address, _)| address.to_string());
    let shared = servers[0].0.ip().to_string();
    let vip = site.vip(PORT).to_string();
    site.start("");
    site.run_ok(
        1,
        &["service", "add", "web", &vip, "--method", "nat", "--backend", &format!("{first},{other}")],
    );
    site.run_ok(1, &["backend", "add", "web", &second]);
    let mut clients = Vec::new();
    let mut kept = Vec::new();
    // Opens connections until exactly the servers with these indexes have received some, and fails if another one does.
    let mut reaches = |expected: &[usize]| {
        let mut counts = [0; 3];
        until("the expected backends get connections", || {
            let opened = site.connect(PORT);
            let total = counts.iter().sum::<usize>() + opened.len();
            clients.extend(opened);
            until("the connections are accepted", || {
                for (count, (_, listener)) in counts.iter_mut().zip(&servers) {
                    *count += accepted(listener, &mut kept);
                }
                counts.iter().sum::<usize>() == total
            });
            expected.iter().all(|index| counts[*index] > 0)
        });
        assert_eq!((0..3).filter(|index| counts[*index] > 0).collect::<Vec<_>>(), expected);
        counts
    };

    let counts = reaches(&[0, 1, 2]);
    let listed = |backend: &str| json(&site, &["connections", "--backend", backend]);
    assert_eq!(listed(&second)["matched"], counts[1]);
    assert_eq!(listed(&shared)["matched"], counts[0] + counts[1]);
    let connections = |backend| {
        site.ids()
            .map(|member| site.metric(member, "phalanx_backend_connections_total", backend))
            .sum::<f64>() as usize
    };
    assert_eq!([connections(&first), connections(&second), connections(&other)], counts);
    until("each backend has its own count", || site.backend_status(2, 0, 1)["usage"]["active"] == counts[1]);
    assert_has(&site.run_ok(1, &["status"]), &["NAT replies translated by this member: "]);
    assert!(site.metric(1, "phalanx_packets_total", "nat_reply") >= FLOWS as f64);

    let client = &listed(&second)["connections"][0]["client"];
    let address = client["address"].as_str().and_then(|text| text.parse().ok()).expect("an address");
    let client = SocketAddr::new(address, client["port"].as_u64().expect("a port") as u16).to_string();
    let reply = format!("{second} -> {client} becomes {vip} -> {client}");
    assert_has(&site.run_ok(1, &["explain", &client, &vip]), &[&format!("recorded     {second}\n"), &reply]);
    assert_has(
        &site.run_ok(1, &["explain", &second, &client]),
        &[&format!("translates its source to {vip}")],
    );

    site.run_ok(1, &["drain", &second]);
    assert_has(&site.ask(2, "/v1/status")["overrides"].to_string(), &[&second]);
    reaches(&[0, 2]);
    assert_has(&site.run_ok(1, &["drain", &shared]), &[&first, &second]);
    reaches(&[2]);
    assert_has(&refusal(&site, &["drain", &other]), &["last usable backend"]);
    site.run_ok(1, &["undrain", &second]);
    reaches(&[1, 2]);
    site.run_ok(1, &["undrain", &shared]);
    reaches(&[0, 1, 2]);
    assert_has(&refusal(&site, &["backend", "remove", "web", &shared]), &[&first, &second]);
    site.run_ok(1, &["backend", "remove", "web", &first]);
    reaches(&[1, 2]);
}

#[test]
fn nat_backends_are_named_by_address_and_port_over_ipv4() {
    nat_backends_are_named_by_address_and_port(false);
}

#[test]
fn nat_backends_are_named_by_address_and_port_over_ipv6() {
    nat_backends_are_named_by_address_and_port(true);
}

#[test]
fn range_is_counted_as_one_service_and_explained() {
    let mut site = Site::builder(2).build();
    (0..2).for_each(|backend| site.serve(backend, 85));
    let lines = "affinity = \"client\"\naffinity_prefix = 24";
    let restricted = site.service_on(0..2, "rest", "\"all\"", "allowed_sources = [\"203.0.113.0/24\"]");
    site.start(&(site.service_on(0..2, "range", "\"80-90\"", lines) + &restricted));
    let connections = site.connect(85);
    let backend =
        site.world.backends[usize::from(answers(&connections)[0].expect("an answer"))].v4.to_string();
    until("the range has the connections", || {
        site.ask(1, "/v1/services")["services"][0]["usage"]["active"] == FLOWS
    });
    let listed = json(&site, &["connections", "--service", "range"]);
    assert_eq!(
        (&listed["matched"], &listed["connections"][0]["service"]["port"]),
        (&FLOWS.into(), &85.into())
    );
    assert_eq!(json(&site, &["connections", "--service", "rest"])["matched"], 0);
    assert_has(&site.run_ok(1, &["services"]), &[":80-90 ", ":all "]);

    // Another address of the client's /24 has the same backend.
    let SocketAddr::V4(client) = connections[0].local_addr().expect("an address") else { panic!("not IPv4") };
    let [a, b, c, _] = client.ip().octets();
    let explain = |client: &str, port| site.run_ok(1, &["explain", client, &site.vip(port).to_string()]);
    let neighbour = format!("{a}.{b}.{c}.222:1234");
    let expected = [
        "range (ports 80-90)",
        &format!("{a}.{b}.{c}.0/24 selects the slot"),
        &format!("hashed       {backend} "),
    ];
    assert_has(&explain(&neighbour, 90), &expected);
    assert_has(
        &explain(&neighbour, 91),
        &["rest (ports all)", "source       refused", "allowed_sources: packets are dropped"],
    );
    assert_has(&explain("203.0.113.7:1234", 91), &["source       allowed"]);
}

#[test]
fn takeover_is_safe_only_after_the_switch_and_the_idle_timeout() {
    const PREVIOUS_HOP: u32 = 3;
    let mut site = Site::builder(2).build();
    (0..2).for_each(|backend| site.serve(backend, PORT));
    site.router.add(PREVIOUS_HOP, site.world.backends[1].next_hop(false));
    site.route(&[PREVIOUS_HOP]);
    let (old, previous) = (site.connect(PORT), site.world.backends[1].v4);
    site.start(&site.service_on(
        0..1,
        "web",
        PORT,
        &format!("previous = \"{previous}\"\nidle_timeout = \"5s\""),
    ));
    let until_state = |site: &Site, state: &str| {
        until(&format!("the takeover is {state}"), || {
            site.ask(1, "/v1/status")["takeovers"][0]["state"] == state
        });
    };
    let is_safe = |site: &Site| site.metric(1, "phalanx_takeover_safe", "web") > 0.0;
    until_state(&site, "waiting");
    assert_has(
        &site.run_ok(1, &["explain", "203.0.113.7:1234", &site.vip(PORT).to_string()]),
        &[&format!("previous     {previous} receives")],
    );

    site.route(&[1, 2]);
    until("the old connections are counted", || {
        assert_eq!(answers(&old), [Some(1); FLOWS]);
        site.metric(2, "phalanx_takeover_connections", "web") as usize == FLOWS
    });
    assert_eq!(site.ask(1, "/v1/services")["services"][0]["backends"].as_array().map(Vec::len), Some(1));
    drop(old);
    until_state(&site, "quiet");
    assert!(!is_safe(&site));
    until_state(&site, "safe");
    assert!(is_safe(&site));
    assert_has(&site.run_ok(1, &["status"]), &[&format!("takeover from {previous}: safe to retire")]);

    site.kill(2);
    until_state(&site, "unknown");
    assert_has(&site.run_ok(1, &["status"]), &["keep it running", "no report from member 2"]);
}
