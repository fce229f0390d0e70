//! Machines on which another program changes the tc hooks of `eth0`.

use std::process::Command;

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{forwarder, stdout_of, text, until};
use phalanx_lab::netns::Netns;

use super::{Machines, assert_alive, open_to, services};

/// The verdicts `TC_ACT_OK` and `TC_ACT_UNSPEC`.
const ACCEPT: u32 = 0;
const CONTINUE: u32 = u32::MAX;

fn tc(host: &Netns, arguments: &str) -> String {
    stdout_of(host, Command::new("tc").args(arguments.split(' ')))
}

/// Adds an egress filter that runs first, and returns `verdict` for every packet.
fn add_egress_filter(host: &Netns, verdict: u32) {
    tc(host, "qdisc replace dev eth0 clsact");
    let words = "filter add dev eth0 egress prio 1 bpf da bytecode".split(' ');
    stdout_of(host, Command::new("tc").args(words).arg(format!("1,6 0 0 {verdict}")));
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

    add_egress_filter(site.host(1), ACCEPT);
    until("the entries are gone", || site.reflected(1) == 0);
    assert_alive(&connections, 20_000, "the replies pass the peer");
    assert!(!site.daemons.problem_codes().contains("host_setup"));

    site.cut_power(2);
    until_reported(&site);
    // An open IPv6 socket may keep its cached route until several retransmissions have failed.
    connections.retain(|connection| connection.backend.is_ipv4());
    connections.extend(open_to(&site.network.client, 11));
    assert_alive(&connections, 20_000, "the replies pass the hairpin");

    tc(site.host(1), "filter del dev eth0 egress prio 1");
    site.until_reflected(&[1]);
    assert_alive(&connections, 20_000, "the filter is gone");
}

#[test]
fn last_machine_with_a_strict_rp_filter_serves_behind_a_harmless_egress_filter() {
    let mut site = Machines::new(1);
    let _servers = site.serve();
    add_egress_filter(site.host(1), CONTINUE);
    site.start(&services(&[11], ""));
    until_reported(&site);
    assert_alive(&open_to(&site.network.client, 11), 20_000, "the filter passes the replies on");
}
