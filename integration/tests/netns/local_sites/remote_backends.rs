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
