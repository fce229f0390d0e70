//! The host's own view of a floating IP: its firewall's rules for an interface, and its containers.

use std::process::Command;

use phalanx_integration::builder::{MTU, veth};
use phalanx_integration::{ip, nft};

use super::*;

const CLOSED_PORT: u16 = 5432;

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

fn rules_for_the_interface_apply(method: &str) {
    let mut pair = Pair::new();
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
fn rules_for_the_interface_apply_with_l2_and_gue() {
    ["l2", "gue"].into_iter().for_each(rules_for_the_interface_apply);
}

#[test]
fn rules_for_the_named_interface_apply_to_a_vip_in_no_subnet() {
    let mut pair = Pair::new();
    pair.forwarder_lines = "interfaces = [\"eth0\", \"eth1\"]";
    let _servers = pair.servers();
    let mut sections = services("interface = \"eth1\"");
    let foreign = FAMILIES.map(|family| family.address(9, 100));
    for (family, vip) in FAMILIES.into_iter().zip(foreign) {
        sections = sections.replace(&family.vip().to_string(), &vip.to_string());
        ip(&pair.network.near, &format!("route add {vip} dev eth0"));
    }
    for id in MEMBERS {
        let chain = format!("type filter hook input priority 0; iifname != eth1 tcp dport {PORT} drop;");
        nft(pair.host(id), &format!("table inet host {{ chain input {{ {chain} }}; }}"));
    }
    pair.start(&sections);
    for vip in foreign {
        until_reaches(&pair.network.near, SocketAddr::new(vip, PORT), &MEMBERS);
    }
    let mut check = Command::new(program());
    check.args(["check", "--config"]).arg(pair.config_path(1));
    let output = pair.host(1).enter(|| check.output()).unwrap().unwrap();
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && !said.contains("cannot be advertised"), "{said}");
}

/// Returns a container on `host`, behind masquerading.
fn container_on(host: &Netns) -> Netns {
    let container = Netns::new("container").unwrap();
    veth((host, "veth0"), (&container, "eth0"), MTU);
    for (netns, device, number) in [(host, "veth0", 1), (&container, "eth0", 2)] {
        ip(netns, &format!("address add 172.17.0.{number}/16 dev {device}"));
        ip(netns, &format!("address add fd17::{number}/64 dev {device}"));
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
    let mut pair = Pair::new();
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

#[test]
fn published_port_leads_only_to_the_active_machines_container() {
    const PUBLISHED: u16 = 8081;
    let mut pair = Pair::new();
    let has_table = |pair: &Pair, id| nft(pair.host(id), "list tables").contains("phalanx-6081");
    pair.start(&services("active = \"one\"\npriority = { lb1 = 150, lb2 = 100 }"));
    pair.until_held_by(1);
    until("member 2 is on standby", || ip(pair.host(2), "rule").contains("proto 80"));
    assert!(!has_table(&pair, 2), "a host without NAT gets no connection tracking");

    let containers = MEMBERS.map(|id| container_on(pair.host(id)));
    let _servers = MEMBERS.map(|id| start_server(&containers[id as usize - 1], move |_| id as u8));
    let rules = format!(
        "fib daddr type local tcp dport {PUBLISHED} dnat ip to 172.17.0.2:{PORT}; \
         ip6 daddr {} tcp dport {PUBLISHED} dnat ip6 to [fd17::2]:{PORT};",
        Family::V6.vip()
    );
    for id in MEMBERS {
        for hook in ["prerouting", "output"] {
            let chain = format!("chain {hook} {{ type nat hook {hook} priority -100; {rules} }}");
            nft(pair.host(id), &format!("table inet containers {{ {chain}; }}"));
        }
    }
    let until_active = |pair: &Pair, active: u32, standby: u32| {
        for from in [&pair.network.client, pair.host(1), pair.host(2), &containers[standby as usize - 1]] {
            for family in FAMILIES {
                until_reaches(from, SocketAddr::new(family.vip(), PUBLISHED), &[active]);
            }
        }
    };
    until_active(&pair, 1, 2);
    pair.run_ok(1, &["drain", "--member", "lb1"]);
    until_active(&pair, 2, 1);
    assert!(has_table(&pair, 1));
    pair.member_mut(1).kill().unwrap();
    until("the table has ended with the daemon", || !has_table(&pair, 1));
}
