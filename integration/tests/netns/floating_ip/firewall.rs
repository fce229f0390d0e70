//! The host's own view of a floating IP: its firewall's rules for an interface, and its containers.

use std::os::fd::AsFd as _;
use std::process::Command;

use phalanx_integration::{ip, stdout_of};
use phalanx_netlink::Veth;

use super::*;

const CLOSED_PORT: u16 = 5432;

fn nft(host: &Netns, rules: &str) {
    stdout_of(host, Command::new("nft").arg(rules));
}

/// Lets in only what `eth0` allows: the members' own protocols, and port 80. `policy` applies to other interfaces.
fn set_firewall(pair: &Pair, policy: &str) {
    for id in MEMBERS {
        nft(
            pair.host(id),
            &format!(
                "flush ruleset; table inet host {{ chain input {{ type filter hook input priority 0; policy {policy}; \
                 ct state established,related accept; iifname lo accept; meta l4proto {{ icmp, icmpv6 }} accept; \
                 iifname eth0 udp dport {{ 6080, 6081, 7946, 7947 }} accept; iifname eth0 tcp dport {PORT} accept; \
                 iifname eth0 drop; }}; }}"
            ),
        );
    }
}

/// Returns how many of [`SAMPLE`] connections from the client to each VIP's closed port succeed.
fn reached_closed_port(pair: &Pair) -> usize {
    let attempt = |vip: SocketAddr| {
        let closed = SocketAddr::new(vip.ip(), CLOSED_PORT);
        pair.network.client.spawn_thread(move || connect(closed, Duration::from_secs(1)).is_ok()).unwrap()
    };
    let attempts: Vec<_> = vips().into_iter().cycle().take(2 * SAMPLE).map(attempt).collect();
    attempts.into_iter().map(|attempt| usize::from(attempt.join().unwrap().unwrap())).sum()
}

fn rules_for_the_interface_apply(forwarder: ForwarderKind, method: &str) {
    let mut pair = Pair::new(forwarder);
    let _servers = pair.servers();
    let any = SocketAddr::from(([0_u16; 8], CLOSED_PORT));
    let _databases = MEMBERS.map(|id| pair.host(id).listen(any, 1024).unwrap());
    pair.start(&services(&format!("method = \"{method}\"\n{TCP_CHECK}")));
    until_served_by(&pair.network.client, &MEMBERS);
    assert_eq!(reached_closed_port(&pair), 2 * SAMPLE, "negative control");

    for policy in ["accept", "drop"] {
        set_firewall(&pair, policy);
        assert_eq!(reached_closed_port(&pair), 0, "policy {policy}");
        for from in [&pair.network.client, pair.host(1)] {
            assert_unbroken(&open(from));
        }
    }
    until_served_by(&pair.network.client, &MEMBERS);
    assert_eq!(pair.problems(1), Vec::<String>::new());
}

#[test]
fn rules_for_the_interface_apply_with_raw_sockets() {
    ["l2", "gue"]
        .into_iter()
        .for_each(|method| rules_for_the_interface_apply(ForwarderKind::Rawsock, method));
}

#[test]
fn rules_for_the_interface_apply_with_xdp() {
    ["l2", "gue"].into_iter().for_each(|method| rules_for_the_interface_apply(ForwarderKind::Xdp, method));
}

/// Returns a container on `host`, behind masquerading.
fn container_on(host: &Netns) -> Netns {
    let container = Netns::new("container").unwrap();
    let pair = Veth {
        name: "veth0",
        peer: "eth0",
        peer_netns: Some(container.as_fd()),
        mtu: None,
        mac: None,
        peer_mac: None,
    };
    host.netlink().unwrap().create_veth(&pair).unwrap();
    for (netns, device, number) in [(host, "veth0", 1), (&container, "eth0", 2)] {
        ip(netns, &format!("address add 172.17.0.{number}/16 dev {device}"));
        ip(netns, &format!("address add fd17::{number}/64 dev {device} nodad"));
        ip(netns, &format!("link set {device} up"));
    }
    ip(&container, "route add default via 172.17.0.1");
    ip(&container, "route add default via fd17::1");
    host.sysctl(&[("net/ipv4/ip_forward", "1"), ("net/ipv6/conf/all/forwarding", "1")]).unwrap();
    nft(
        host,
        "table inet containers { chain out { type nat hook postrouting priority 100; iifname veth0 masquerade; }; }",
    );
    container
}

#[test]
fn containers_reach_only_the_active_server() {
    for forwarder in [ForwarderKind::Rawsock, ForwarderKind::Xdp] {
        let mut pair = Pair::new(forwarder);
        let _servers = pair.servers();
        let containers = MEMBERS.map(|id| container_on(pair.host(id)));
        pair.start(&services("active = \"one\"\npriority = { lb1 = 150, lb2 = 100 }"));
        pair.until_held_by(1);
        containers.iter().for_each(|container| until_served_by(container, &[1]));

        pair.run_ok(1, &["drain", "--member", "lb1"]);
        pair.until_held_by(2);
        containers.iter().for_each(|container| until_served_by(container, &[2]));

        pair.stop(1);
        assert!(!ip(pair.host(1), "rule").contains("proto 80"));
    }
}
