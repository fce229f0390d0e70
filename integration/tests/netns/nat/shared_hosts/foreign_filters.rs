//! Machines on which another program changes the tc hooks of `eth0`.

use std::process::Command;
use std::time::{Duration, Instant};

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::network::{TC_ACCEPT, TC_CONTINUE, add_foreign_filter};
use phalanx_integration::{forwarder, ip, stdout_of, text, until};
use phalanx_lab::netns::Netns;

use super::{Machines, assert_alive, open_to, services};

/// A socket that keeps an outdated route stalls for longer than this. A failover takes about a second.
const BEFORE_TCP_LOOKS_AGAIN: Duration = Duration::from_secs(15);

fn tc(host: &Netns, arguments: &str) -> String {
    stdout_of(host, Command::new("tc").args(arguments.split(' ')))
}

fn until_reported(site: &Machines) {
    until("the member names the filter", || {
        text(&site.daemons.phalanx(1, &["problems"]).stdout).contains("runs first on the egress of eth0")
    });
}

#[test]
fn own_server_replies_past_an_egress_filter_that_accepts_packets() {
    let mut site = Machines::new(2);
    let _servers = site.serve();
    site.host(1).sysctl(&[("net/ipv4/conf/all/rp_filter", "2")]).unwrap();
    site.start(&services(&[11], ""));
    until("the member has entries", || site.reflected(1) > 0 || forwarder() == ForwarderKind::Xdp);
    let mut connections = open_to(&site.network.client, 11);

    add_foreign_filter(site.host(1), "egress", TC_ACCEPT);
    until("the entries are gone", || site.reflected(1) == 0);
    assert_alive(&connections, 20_000, "the replies pass the peer");
    assert!(!site.daemons.problem_codes().contains("host_setup"));

    site.cut_power(2);
    until_reported(&site);
    connections.extend(open_to(&site.network.client, 11));
    assert_alive(&connections, 20_000, "the replies pass the hairpin");

    // The hairpin's device exists by now. Its creation has made the open IPv6 sockets forget their routes.
    site.plug_in(2);
    site.daemons.spawn(2);
    site.daemons.until_settled();
    until("the routes are gone", || !ip(site.host(1), "-6 route show table local").contains("fd00:1::e"));
    assert_alive(&connections, 20_000, "the peer has returned");
    site.cut_power(2);
    let cut = Instant::now();
    assert_alive(&connections, 20_000, "the replies pass the hairpin again");
    assert!(cut.elapsed() < BEFORE_TCP_LOOKS_AGAIN, "the connections stalled for {:?}", cut.elapsed());

    tc(site.host(1), "filter del dev eth0 egress prio 1");
    site.until_reflected(&[1]);
    assert_alive(&connections, 20_000, "the filter is gone");
}

#[test]
fn last_machine_with_a_strict_rp_filter_serves_behind_a_harmless_egress_filter() {
    let mut site = Machines::new(1);
    let _servers = site.serve();
    add_foreign_filter(site.host(1), "egress", TC_CONTINUE);
    site.start(&services(&[11], ""));
    until_reported(&site);
    assert_alive(&open_to(&site.network.client, 11), 20_000, "the filter passes the replies on");
}
