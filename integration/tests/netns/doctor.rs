//! `phalanx doctor`: each check fails while its fault is present, and passes otherwise. Needs root.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

use phalanx_integration::{Connection, Site, hosts, ip, nft, program, text, until};
use phalanx_lab::netns::Netns;
use phalanx_lab::network::{Topology, World, WorldOptions};
use serde_json::Value;

const TIME_LIMIT: Duration = Duration::from_secs(15);

/// The output of `phalanx doctor --json`.
struct Report(Value);

impl Report {
    /// Runs the command on a member, and asserts that it is in time and that its exit status matches the outcome.
    fn of(site: &Site, id: u32) -> Self {
        let started = Instant::now();
        let output = site.command(id, &["doctor", "--json"]).output().expect("the program");
        assert!(started.elapsed() < TIME_LIMIT, "{:?}", started.elapsed());
        let report = Self(serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}")));
        let status = [("passed", 0), ("failed", 3), ("untested", 4)]
            .into_iter()
            .find(|(word, _)| report.0["outcome"] == *word);
        assert_eq!(output.status.code(), status.map(|(_, status)| status));
        let findings = report.checks().flat_map(|check| check["findings"].as_array().expect("findings"));
        println!("member {id} took {:?}", started.elapsed());
        findings
            .filter(|finding| finding["outcome"] != "passed")
            .take(20)
            .for_each(|finding| println!("  {finding}"));
        report
    }

    fn checks(&self) -> impl Iterator<Item = &Value> {
        self.0["checks"].as_array().expect("checks").iter()
    }

    fn check(&self, name: &str) -> &Value {
        self.checks().find(|check| check["name"] == name).expect("the check")
    }

    /// Asserts that exactly these checks have failed.
    #[track_caller]
    fn fails(&self, names: &[&str]) -> &Self {
        let failed =
            self.checks().filter(|check| check["failed"] != 0).filter_map(|check| check["name"].as_str());
        assert_eq!(failed.collect::<BTreeSet<_>>(), names.iter().copied().collect());
        self
    }

    /// Asserts that a member has a result whose detail or remedy contains `words`.
    #[track_caller]
    fn has(&self, check: &str, outcome: &str, member: u32, words: &str) -> &Self {
        let is_match = |finding: &Value| {
            finding["outcome"] == outcome
                && finding["seen_by"].as_array().expect("members").contains(&member.into())
                && ["detail", "remedy"]
                    .iter()
                    .any(|field| finding[field].as_str().is_some_and(|text| text.contains(words)))
        };
        let check = self.check(check);
        assert!(check["findings"].as_array().expect("findings").iter().any(is_match), "{words}: {check}");
        self
    }
}

/// An nftables rule, which is removed when this is dropped.
struct Rule<'a>(&'a Netns, String);

impl<'a> Rule<'a> {
    /// Adds a rule to a host's firewall.
    fn on(host: &'a Netns, hook: &str, rule: &str) -> Self {
        Self::add(host, "inet", hook, rule)
    }

    /// Adds a rule to the switch.
    fn on_switch(site: &'a Site, rule: &str) -> Self {
        Self::add(&site.world.router, "bridge", "prerouting", rule)
    }

    fn add(netns: &'a Netns, family: &str, hook: &str, rule: &str) -> Self {
        let table = format!("table {family} fault_{hook}");
        let script = format!("{table} {{ chain fault {{ type filter hook {hook} priority 0; {rule}; }}; }}");
        nft(netns, &script);
        Self(netns, table)
    }
}

impl Drop for Rule<'_> {
    fn drop(&mut self) {
        let _ = self.0.enter(|| Command::new("nft").arg(format!("delete {}", self.1)).status());
    }
}

fn mac(host: &Netns) -> String {
    host.netlink().expect("netlink").link("eth0").expect("eth0").mac.expect("a MAC address").to_string()
}

/// Waits until the members have recovered from a fault, and every test passes.
fn until_passing(site: &Site) {
    until("all tests pass", || Report::of(site, 1).0["outcome"] == "passed");
}

#[test]
fn healthy_cluster_passes_and_keeps_its_traffic_over_ipv4() {
    healthy_cluster_passes_and_keeps_its_traffic(false);
}

#[test]
fn healthy_cluster_passes_and_keeps_its_traffic_over_ipv6() {
    healthy_cluster_passes_and_keeps_its_traffic(true);
}

fn healthy_cluster_passes_and_keeps_its_traffic(ipv6: bool) {
    let site = Site::builder(3).ipv6(ipv6).start();
    let mut connections = site.open_many();
    let state = || site.ids().map(|id| site.ask(id, "/v1/members")["view_digest"].take()).collect::<Vec<_>>();
    let before = state();
    for id in site.ids() {
        let report = Report::of(&site, id);
        assert_eq!(report.0["outcome"], "passed");
        assert!(report.checks().all(|check| check["passed"].as_u64() >= Some(3)), "{}", report.0);
        assert!(
            ["gossip", "quic", "handoffs", "clocks"].iter().all(|name| report.check(name)["passed"] == 6)
        );
    }
    assert!(site.run_clean(1, &["doctor"]).contains(" passed, 0 failed, 0 untested, on members "));
    connections.iter_mut().for_each(Connection::assert_works);
    assert_eq!(state(), before);
    site.run_clean(1, &["problems"]);
    assert!(site.ids().all(|id| site.metric(id, "phalanx_drops_total", "bad_handoff") == 0.0));
}

#[test]
fn blocked_channels_are_named() {
    let site = Site::builder(3).start();
    let _servers = site.world.listeners().expect("listeners");
    let block = |from: u32, to: u32, port: u16| {
        let from = site.host(from).v4;
        let to = site.host(to).v4;
        Rule::on_switch(&site, &format!("ip saddr {from} ip daddr {to} udp dport {port} drop"))
    };
    // The member that is asked is no part of the pair.
    let rule = block(2, 3, 6081);
    let report = Report::of(&site, 1);
    report
        .fails(&["handoffs"])
        .has("handoffs", "failed", 2, "UDP port 6081")
        .has("handoffs", "failed", 3, "are lost");
    assert_eq!(report.check("handoffs")["passed"], 4);
    drop(rule);
    until_passing(&site);

    let rule = block(3, 2, 7947);
    Report::of(&site, 1)
        .fails(&["quic"])
        .has("quic", "failed", 2, "UDP port 7947")
        .has("clocks", "untested", 3, "time");
    let report = Report::of(&site, 2);
    report.has("quic", "failed", 2, "UDP port 7947");
    assert_eq!(report.0["missing"], serde_json::json!([3]));
    drop(rule);
    until_passing(&site);

    let rule = block(2, 3, 7946);
    let report = Report::of(&site, 1);
    report.fails(&["gossip"]).has("gossip", "failed", 2, "arrives, but").has(
        "gossip",
        "failed",
        3,
        "no gossip from",
    );
    drop(rule);
    until_passing(&site);
}

#[test]
fn host_firewall_is_told_from_the_network() {
    let site = Site::builder(3).start();
    let _servers = site.world.listeners().expect("listeners");
    let host = &site.host(2).netns;
    let peer = site.host(3).v4;
    for (hook, rule, check, words) in [
        ("input", format!("ip saddr {peer} udp dport 7946 drop"), "gossip", "accept UDP port 7946"),
        ("output", format!("ip daddr {peer} udp dport 7946 drop"), "gossip", "firewall drops gossip to"),
        ("input", format!("ip saddr {peer} udp dport 7947 drop"), "quic", "accept UDP port 7947"),
    ] {
        let rule = Rule::on(host, hook, &rule);
        let report = Report::of(&site, 1);
        report.fails(&[check, "firewall"]).has("firewall", "failed", 2, words);
        assert_eq!(report.check("firewall")["failed"], 1, "the other end is not blamed");
        drop(rule);
        until_passing(&site);
    }
}

#[test]
fn silent_mtu_limit_to_a_backend_fails() {
    let site = Site::builder(2).start();
    let _servers = site.world.listeners().expect("listeners");
    let backend = site.world.backends[0].v4;
    let rule = Rule::on_switch(&site, &format!("ip daddr {backend} ip length > 1400 drop"));
    Report::of(&site, 1).fails(&["mtu"]).has(
        "mtu",
        "failed",
        2,
        "without an ICMP error, but passes 1400 bytes",
    );
    site.ids()
        .for_each(|id| drop(ip(&site.host(id).netns, &format!("route add {backend} dev eth0 mtu 1400"))));
    Report::of(&site, 1).fails(&[]).has("mtu", "passed", 2, "is 1400 bytes");
    drop(rule);

    let rule = Rule::on(&site.world.backends[0].netns, "input", "icmp type echo-request drop");
    let report = Report::of(&site, 1);
    report.has("mtu", "untested", 1, "does not answer pings").has(
        "backends",
        "untested",
        1,
        "answers no pings",
    );
    assert_eq!(report.0["outcome"], "untested");
    drop(rule);
    until_passing(&site);
}

#[test]
fn silent_mtu_limit_between_members_fails() {
    // QUIC stalls if its path shrinks, so the members start on the narrow one.
    let mut site = Site::builder(2).build();
    let _servers = site.world.listeners().expect("listeners");
    let router = site.world.router.try_clone().expect("a namespace");
    let _rule = Rule::add(&router, "bridge", "prerouting", "ip length > 1500 drop");
    site.start(&site.web());
    Report::of(&site, 1).fails(&["mtu", "handoffs"]).has("mtu", "failed", 1, "packets of 1568 bytes");
    site.ids().for_each(|id| drop(ip(&site.host(id).netns, "link set eth0 mtu 1500")));
    until_passing(&site);
    // Fragmented hand-offs pass the receiver's firewall, which others do not.
    let _rule = Rule::on(&site.host(2).netns, "input", "udp dport 6081 drop");
    Report::of(&site, 1).fails(&["handoffs"]).has("handoffs", "failed", 1, "full-size ones do not");
}

#[test]
fn source_filter_fails_only_where_it_matters_over_ipv4() {
    source_filter_fails_only_where_it_matters(false);
}

#[test]
fn source_filter_fails_only_where_it_matters_over_ipv6() {
    source_filter_fails_only_where_it_matters(true);
}

fn source_filter_fails_only_where_it_matters(ipv6: bool) {
    let site = Site::builder(2).ipv6(ipv6).start();
    let _servers = site.world.listeners().expect("listeners");
    let family = if ipv6 { "ip6" } else { "ip" };
    let foreign = if ipv6 { "ip6 saddr != { fd00::/8, fe80::/10 }" } else { "ip saddr != 10.0.1.0/24" };
    let filter = format!("ether saddr {} {foreign} drop", mac(&site.host(2).netns));
    let rule = Rule::on_switch(&site, &filter);
    let report = Report::of(&site, 1);
    report.fails(&["source_filter"]).has("source_filter", "failed", 2, "method = \"gue\"");
    report.has("source_filter", "passed", 1, "the network passes");
    drop(rule);

    let backend = &site.world.backends[0];
    let vip = site.file.service;
    let rule =
        Rule::on_switch(&site, &format!("ether saddr {} {family} saddr {vip} drop", mac(&backend.netns)));
    let report = Report::of(&site, 1);
    report.fails(&["backends"]).has("backends", "failed", 1, "the network filters replies from the VIP");
    assert_eq!(report.check("backends")["failed"], 2);
    drop(rule);
    until_passing(&site);

    site.ids().for_each(|id| site.reload(id, &site.web().replace("\"l2\"", "\"gue\"")));
    let _rule = Rule::on_switch(
        &site,
        &format!("ether saddr {} ip saddr != 10.0.1.0/24 drop", mac(&site.host(2).netns)),
    );
    Report::of(&site, 1).has("source_filter", "passed", 2, "does not matter");

    let source = if ipv6 { "fd00:9::/125" } else { "10.0.9.0/29" };
    let snat = site.web().replace("\"l2\"", &format!("\"snat\"\nsource = \"{source}\""));
    site.ids().for_each(|id| site.reload(id, &snat));
    Report::of(&site, 1).has("source_filter", "passed", 2, "with snat, the filter must allow");
}

#[test]
fn stateful_filter_between_members_fails_over_ipv4() {
    stateful_filter_between_members_fails(false);
}

#[test]
fn stateful_filter_between_members_fails_over_ipv6() {
    stateful_filter_between_members_fails(true);
}

fn stateful_filter_between_members_fails(ipv6: bool) {
    let site = Site::builder(2).ipv6(ipv6).start();
    let _servers = site.world.listeners().expect("listeners");
    let switch = &site.world.router;
    let settings = ["net/bridge/bridge-nf-call-iptables", "net/bridge/bridge-nf-call-ip6tables"];
    switch.sysctl(&settings.map(|name| (name, "1"))).expect("br_netfilter");
    let to_second = format!("ether daddr {}", mac(&site.host(2).netns));

    let rule = Rule::on(switch, "forward", "ct state invalid accept");
    assert_eq!(Report::of(&site, 1).fails(&[]).check("stateful_filter")["passed"], 2);
    drop(rule);

    let rule = Rule::on(switch, "forward", "ct state invalid drop");
    let report = Report::of(&site, 1);
    for id in site.ids() {
        report.has("stateful_filter", "failed", id, "nf_conntrack_allow_invalid");
    }
    drop(rule);

    let _rule = Rule::on_switch(&site, &format!("{to_second} meta l4proto tcp drop"));
    let report = Report::of(&site, 1);
    report.has("stateful_filter", "untested", 1, "not even a SYN").has(
        "stateful_filter",
        "passed",
        2,
        "passes",
    );
}

#[test]
fn other_hosts_that_answer_for_a_vip_fail() {
    for ipv6 in [false, true] {
        let mut site = Site::builder(2).backends(1).ipv6(ipv6).on_link().build();
        let _server = site.listen(0, site.vip(80));
        site.file.member_lines = "answer_arp = true".to_owned();
        site.start(&site.web());
        let holder = site.agreed_holder(Duration::from_secs(2));
        let vip = site.file.service;
        let other = 3 - holder;
        Report::of(&site, 1).fails(&[]).has("vips", "passed", other, "answers for VIP");

        ip(site.client(), &format!("address add {vip} dev eth0"));
        let report = Report::of(&site, 1);
        report.fails(&["vips"]).has("vips", "failed", holder, &mac(site.client())).has(
            "vips",
            "failed",
            other,
            "is no member",
        );
        ip(site.client(), &format!("address del {vip} dev eth0"));
        if !ipv6 {
            ip(&site.host(other).netns, &format!("address add {vip} dev lo"));
            let report = Report::of(&site, 1);
            report.has("vips", "failed", holder, "not elected").has(
                "host",
                "failed",
                other,
                "arp_ignore = 1",
            );
            site.host(other).netns.sysctl(&[("net/ipv4/conf/all/arp_ignore", "1")]).expect("a sysctl");
        }
        until_passing(&site);
    }

    let mut site = Site::builder(2).start();
    let _servers = site.world.listeners().expect("listeners");
    site.route(&[]);
    Report::of(&site, 1).fails(&[]).has("vips", "untested", 1, "its route is missing");
    ip(&site.world.router, &format!("address add {} dev lo", site.file.service));
    Report::of(&site, 1).has("vips", "failed", 1, "a host's kernel answers");
}

/// A library that sets a process's wall clock 5 s ahead. Time namespaces cannot change that clock.
const CLOCK_AHEAD: &str = "#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec += 5;
    return result;
}";

#[test]
fn wrong_clock_fails() {
    let directory = tempfile::tempdir().expect("a directory");
    let [source, library, wrapper] =
        ["clock.c", "clock.so", "phalanx"].map(|name| directory.path().join(name));
    std::fs::write(&source, CLOCK_AHEAD).expect("write");
    assert!(
        Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .args([&library, &source])
            .status()
            .expect("cc")
            .success()
    );
    let library = library.display();
    let program = program();
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in *member3.toml*) export LD_PRELOAD={library};; esac\nexec {} \"$@\"\n",
        program.display()
    );
    std::fs::write(&wrapper, script).expect("write");
    std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755)).expect("chmod");
    let site = Site::builder(3).program(&wrapper).start();
    let _servers = site.world.listeners().expect("listeners");
    let report = Report::of(&site, 1);
    report.fails(&["clocks"]).has("clocks", "failed", 1, " s ahead of").has(
        "clocks",
        "failed",
        3,
        " s behind",
    );
    assert_eq!(report.check("clocks")["passed"], 2);
}

#[test]
fn mtu_that_a_router_reports_passes_unless_hand_offs_need_more() {
    let world = World::build(WorldOptions { topology: Topology::Routed, ..hosts(2, 1) }).expect("a network");
    let mut site = Site::builder(2).backends(1).build_on(world);
    let _servers = site.world.listeners().expect("listeners");
    let narrow = site.host(2);
    site.world.router.netlink().expect("netlink").set_mtu(narrow.port, 1450).expect("an MTU");
    ip(&narrow.netns, "link set eth0 mtu 1450");
    site.file.method = "gue".to_owned();
    site.start(&site.web());
    Report::of(&site, 1).has("mtu", "passed", 1, "is 1450 bytes").has("handoffs", "passed", 1, "pass");
    site.kill_all();
    site.file.cluster_lines = "handoff_fragment = false".to_owned();
    site.start(&site.web());
    Report::of(&site, 1).has("mtu", "failed", 1, "remove cluster.handoff_fragment");
}

#[test]
fn dead_members_and_a_thousand_services_take_no_longer() {
    let mut site = Site::builder(3).build();
    let service = |number: u32| {
        let vip = format!("198.18.{}.{}", number / 250, number % 250 + 1);
        site.service(&format!("s{number}"), 80, "").replace(&site.file.service.to_string(), &vip)
    };
    let services: String = (0..1000).map(service).collect();
    site.start(&services);
    site.member_mut(3).pause().expect("SIGSTOP");
    // No backend has these VIPs, and the router has no route to them, so every probe waits for its timeout.
    let report = Report::of(&site, 1);
    assert_eq!(report.0["missing"], serde_json::json!([3]));
    // A slow host leaves some untested. The missing member counts once.
    let count = |outcome: &str| report.check("backends")[outcome].as_u64().expect("a count");
    assert_eq!((count("passed"), count("failed") + count("untested")), (0, 4001));
    assert_eq!(report.check("vips")["passed"], 0);
    site.kill(3);
    Report::of(&site, 2).has("gossip", "failed", 1, "is down or cut off");
    site.kill_all();
    let output = site.phalanx(1, &["doctor"]);
    assert_eq!(output.status.code(), Some(1), "{}", text(&output.stderr));
}

#[test]
fn concurrent_and_read_only_requests_share_their_probes() {
    let site = Site::builder(2).backends(1).start();
    let _servers = site.world.listeners().expect("listeners");
    let backend = &site.world.backends[0].netns;
    let _counter = Rule::on(backend, "input", "icmp type echo-request ip length 1500 counter");
    let pings = || {
        let rules = nft(backend, "list ruleset");
        rules
            .split("packets ")
            .nth(1)
            .and_then(|rest| rest.split(' ').next()?.parse::<u32>().ok())
            .expect("a count")
    };
    std::thread::scope(|scope| {
        for id in site.ids().cycle().take(20) {
            let site = &site;
            scope.spawn(move || assert_eq!(site.ask(id, "/v1/doctor")["outcome"], "passed"));
        }
    });
    assert!(site.ids().all(|id| site.ask(id, "/v1/doctor")["outcome"] == "passed"));
    assert_eq!(pings(), 2, "each member has run once");
    Report::of(&site, 1);
    assert_eq!(pings(), 4, "the operator gets a new run");
}

#[test]
fn reason_of_a_silent_backend_follows_the_evidence() {
    let mut site = Site::builder(1).backends(3).build();
    let (member, vip) = (site.host(1).v4, site.file.service);
    let [filtered, unrouted, _] = [0, 1, 2].map(|index| site.world.backends[index].netns.clone());
    let _servers = site
        .world
        .backends
        .iter()
        .map(|host| host.netns.listen(SocketAddr::from(([0; 4], 80)), 128).expect("a listener"))
        .collect::<Vec<_>>();
    // The member's kernel prefers a second address for the backend that has no route to the first.
    ip(&site.host(1).netns, "address add 10.0.1.250/24 dev eth0");
    ip(&site.host(1).netns, &format!("route add {} dev eth0 src 10.0.1.250", site.world.backends[1].v4));
    ip(&unrouted, &format!("route add blackhole {member}"));
    let _filter = Rule::on(&filtered, "output", &format!("ip saddr {vip} drop"));
    let health = "[service.health]\nkind = \"tcp\"\ninterval = \"200ms\"\ntimeout = \"500ms\"";
    let tunnel = site.service_on(2..3, "tunnel", 81, health).replace("\"l2\"", "\"gue\"");
    site.start(&(site.service_on(0..2, "web", 80, health) + &tunnel));
    for (service, backend, words) in [
        (0, 0, "the network filters replies from the VIP".to_owned()),
        (0, 1, format!("but not its address {member}")),
        (1, 0, "rejects UDP port 6080, so it lacks the tunnel".to_owned()),
    ] {
        until(&words, || {
            site.backend_status(1, service, backend)["reason"]
                .as_str()
                .is_some_and(|reason| reason.contains(&words))
        });
    }
    // A single member has no witness, and nothing to test between members.
    let report = Report::of(&site, 1);
    report.has("backends", "failed", 1, "fails its health checks").has(
        "source_filter",
        "untested",
        1,
        "no member",
    );
    assert_eq!(report.check("gossip")["passed"], 0);
}
