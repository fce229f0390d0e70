//! A firewall that has never opened a service's port.

use std::process::Command;

use phalanx_integration::{output, text};

use super::*;

fn holders(site: &Site) -> Vec<serde_json::Value> {
    let services = site.ask(1, "/v1/services");
    services["vips"].as_array().into_iter().flatten().map(|vip| vip["answered_by"].clone()).collect()
}

#[test]
fn member_leaves_the_vips_to_its_peer_until_the_port_is_open() {
    let mut site = Site::new(2);
    site.start();
    let closed = if holders(&site)[0] == 1 { 1 } else { 2 };
    let open = 3 - closed;
    // The records of these show the clients. The firewall admits the members' LAN, which must not count.
    let _connections =
        FAMILIES.map(|family| site.network.client.connect((family.vip(), PORT).into(), PATIENCE).unwrap());
    site.stop(closed);
    let lan = format!("ip saddr {} accept; ip6 saddr {} accept", Family::V4.subnet(1), Family::V6.subnet(1));
    set_rules(site.host(closed), &format!("{BASICS}; {lan}"));
    site.until_served(Client::Known);
    site.spawn(closed);
    until("the closed port is reported", || {
        for vip in FAMILIES.map(Family::vip) {
            assert_eq!(site.try_address(Client::Known, Request::Connection, vip), Answer::Served);
        }
        site.problem_codes().contains("firewall_closed")
    });
    until("the peer has the VIPs", || holders(&site) == [open, open]);
    assert_eq!(site.ask(closed, "/healthz")["ready"], true);
    assert_eq!(site.ask(open, "/healthz")["safe_to_lose"], false);

    let doctor = site.phalanx(open, &["doctor"]);
    assert!(!doctor.status.success() && text(&doctor.stdout).contains("admits it"), "{doctor:?}");
    let flow = [format!("{}:40000", Family::V4.client()), format!("{}:{PORT}", Family::V4.vip())];
    let explained = || site.run_ok(open, &["explain", &flow[0], &flow[1]]);
    assert!(explained().contains("refuses this client"), "{}", explained());

    set_rules(site.host(closed), &format!("{BASICS}; th dport {PORT} accept"));
    site.until_settled();
    until("the problem has ended", || !site.problem_codes().contains("firewall_closed"));
    assert!(!explained().contains("refuses this client"));
    site.kill(open);
    site.until_served(Client::Known);
}

#[test]
fn members_that_all_refuse_the_made_up_clients_serve_the_real_one() {
    let mut site = Site::new(2);
    for id in site.ids() {
        set_rules(site.host(id), &format!("{BASICS}; {}", rules_for(Client::Known, "accept")));
    }
    site.start();
    // The member without a VIP learns from its peer whom to try.
    until("no problem is left", || {
        site.until_served(Client::Known);
        site.problem_codes().is_empty()
    });
}

#[test]
fn lone_member_that_refuses_its_clients_is_critical_but_a_scan_is_not() {
    let mut site = Site::new(1);
    set_rules(site.host(1), &format!("{BASICS}; reject"));
    let check =
        output(site.host(1), Command::new(program()).args(["check", "--config"]).arg(site.config_path(1)));
    assert!(text(&check.stdout).contains("TCP port 80 for tcp-V4"), "{check:?}");
    let chain = "type filter hook prerouting priority 0; ip saddr 10.0.1.100 counter name refusals; \
                 icmp type destination-unreachable counter name refusals";
    nft(
        &site.network.router,
        &format!("table ip seen {{ counter refusals {{}}; chain seen {{ {chain}; }}; }}"),
    );
    site.spawn(1);
    until("the closed port is reported", || site.problem_codes().contains("firewall_closed"));
    assert!(
        nft(&site.network.router, "list counters").contains("packets 0 "),
        "no refusal of a probe leaves the host"
    );

    let is_refused = || {
        matches!(
            site.try_address(Client::Stranger, Request::Connection, Family::V4.vip()),
            Answer::Refused(_)
        )
    };
    until("a scanner is refused", is_refused);
    assert!(!nft(&site.network.router, "list counters").contains("packets 0 "), "negative control");
    let path = site.directory.path().join("new.toml");
    std::fs::write(&path, service("new", Family::V4, "tcp", PORT + 1)).unwrap();
    let apply = || text(&site.phalanx(1, &["apply", "--dry-run", &path.display().to_string()]).stderr);
    assert!(apply().contains("open TCP port 81"), "{}", apply());
    assert!(!site.problem_codes().contains("firewall_refuses_clients"));

    until("the refusals are critical", || {
        is_refused() && site.problem_codes().contains("firewall_refuses_clients")
    });
    set_rules(site.host(1), &format!("{BASICS}; th dport {{ {PORT}, {} }} accept", PORT + 1));
    assert!(!apply().contains("open TCP port 81"), "{}", apply());
    site.until_served(Client::Known);
    until("the problems have ended", || {
        !site.problem_codes().iter().any(|code| code.starts_with("firewall"))
    });
}
