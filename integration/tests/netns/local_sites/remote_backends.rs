//! Site a has no backends, and uses those of sites b and c.

use std::collections::BTreeSet;
use std::net::TcpStream;

use phalanx_integration::nft;

use super::network::{Sites, answer, connect, eventually, service};
use super::{VIP_A, assert_answered};

/// Enough connections to reach both sites.
const CONNECTIONS: usize = 30;

/// Opens connections from site a. Returns `None` if one fails.
fn open(sites: &Sites) -> Option<Vec<TcpStream>> {
    (0..CONNECTIONS).map(|_| connect(&sites.client(1), VIP_A)).collect()
}

#[track_caller]
fn until_served_by(sites: &Sites, names: &str) {
    let expected: BTreeSet<_> = names.chars().map(Some).collect();
    eventually(&format!("the sites {names} answer"), || {
        open(sites).is_some_and(|streams| streams.iter().map(answer).collect::<BTreeSet<_>>() == expected)
    });
}

#[test]
fn new_connections_avoid_a_silent_site_unless_its_backends_pass_a_check() {
    let mut sites = Sites::build(3);
    (1..=6).for_each(|id| sites.spawn(id));
    sites.settle();
    // Neither a retry nor a failed backend moves a SYN within the test's time.
    let web = service("web", VIP_A, "snat", &[2, 3], "sites = ['a']\nsource = '10.1.0.224/29'\nretries = 0");
    sites.apply(1, &web.replace("kind = 'tcp'", "kind = 'tcp', interval = '20s', fall = 10"));
    until_served_by(&sites, "bc");
    let mut pool = open(&sites).expect("connections");
    pool.retain(|stream| answer(stream) == Some('b'));
    assert!(!pool.is_empty());

    nft(
        &sites.router.0,
        "table ip wan { chain mute { type filter hook forward priority 0; \
         ip saddr 10.2.0.0/16 ip daddr != 10.2.0.0/16 drop; }; }",
    );
    until_served_by(&sites, "c");
    sites.heal();
    until_served_by(&sites, "bc");
    assert_answered(&pool, 'b');

    // A false alarm: the site's members are dead, but its backends work.
    (3..=4).for_each(|id| sites.daemons.kill(id));
    eventually("site b is unreachable", || sites.problems(1).contains("site_unreachable"));
    until_served_by(&sites, "bc");
    assert_answered(&pool, 'b');
}

/// Makes the router apply these rules to the packets that it forwards, in place of earlier ones.
fn filter_wan(sites: &Sites, rules: &str) {
    let table = format!("table ip wan {{ chain c {{ type filter hook forward priority 0; {rules} }}; }}");
    nft(&sites.router.0, &format!("add table ip wan; delete table ip wan; {table}"));
}

#[test]
fn wan_that_drops_the_source_prefix_is_reported_before_a_failover() {
    let sites = Sites::start();
    sites.apply(1, &service("web-a", VIP_A, "snat", &[1, 2], "sites = ['a']\nsource = '10.1.0.224/29'"));
    drop(sites.open(1, VIP_A, 'a'));
    filter_wan(&sites, "ip saddr 10.1.0.224/29 ip daddr 10.2.0.21 drop;");
    eventually("the prefix is reported", || sites.problems(1).contains("source_prefix_blocked"));
    let problems = sites.daemons.ask(1, "/v1/problems")["problems"].to_string();
    assert!(problems.contains("10.2.0.21") && !problems.contains("10.2.0.22"), "{problems}");
    sites.heal();
    eventually("the problem ends", || sites.problems(1).is_empty());
}

#[test]
fn wan_that_drops_large_packets_is_sound_while_it_clamps_the_mss() {
    let sites = Sites::start();
    let drop_large = "ip saddr 10.1.0.0/16 ip daddr 10.2.0.0/16 meta length > 1400 drop;";
    filter_wan(
        &sites,
        &format!("ip saddr 10.2.0.21 tcp flags & syn == syn tcp option maxseg size set 1360; {drop_large}"),
    );
    sites.apply(1, &service("web-a", VIP_A, "snat", &[2], "sites = ['a']\nsource = '10.1.0.224/29'"));
    // Both paths are tested in the same rounds, so the one without a clamp is the negative control.
    let problems = || sites.daemons.ask(1, "/v1/problems")["problems"].to_string();
    eventually("the path without a clamp is reported", || {
        problems().contains("backend 10.2.0.22 answers small pings")
    });
    assert!(!problems().contains("10.2.0.21"), "{}", problems());
}
