//! A firewall that has never opened a service's port.

use std::path::Path;
use std::process::Command;

use phalanx_integration::{output, text};

use super::*;

/// The number of the host that [`pair_with_a_ban`] bans.
const BANNED_HOST: u8 = 50;

fn holders(site: &Site) -> Vec<serde_json::Value> {
    let services = site.ask(1, "/v1/services");
    services["vips"].as_array().into_iter().flatten().map(|vip| vip["answered_by"].clone()).collect()
}

/// The rules of a host that trusts its LAN, and has never opened the service's port.
fn lan_rules() -> String {
    format!("{BASICS}; ip saddr {} accept; ip6 saddr {} accept", Family::V4.subnet(1), Family::V6.subnet(1))
}

/// Connects to both VIPs, and closes the connections at once.
#[track_caller]
fn assert_served(site: &Site) {
    for vip in FAMILIES.map(Family::vip) {
        assert_eq!(site.try_address(Client::Known, Request::Connection, vip), Answer::Served, "{vip}");
    }
}

/// Waits under short connections until member `closed` has left the VIPs to its peer.
#[track_caller]
fn until_handicapped(site: &Site, closed: u32) {
    until("the closed port is reported", || {
        assert_served(site);
        site.problem_codes().contains("firewall_closed")
    });
    until("the peer has the VIPs", || holders(site) == [3 - closed; 2]);
    assert_served(site);
}

/// Upgrades a pair from the program `previous`. The members' firewalls admit a monitor on their LAN, but not the real client.
pub(crate) fn upgrade_behind_a_rule_for_the_lan(previous: &Path) {
    let mut site = Site::new(2);
    let monitor = site.network.add_host(50);
    for id in site.ids() {
        site.member_mut(id).set_program(previous);
        // The monitor uses only TCP, so a closed UDP port would give the handicap by itself.
        set_rules(site.host(id), &format!("{}; udp dport {PORT} accept", lan_rules()));
    }
    site.start();
    let _monitoring = FAMILIES.map(|family| monitor.connect((family.vip(), PORT).into(), PATIENCE).unwrap());
    for id in site.ids() {
        site.stop(id);
        site.until_served(Client::Known);
        site.member_mut(id).set_program(&program());
        site.spawn(id);
        until_handicapped(&site, id);
        assert_eq!(site.ask(3 - id, "/healthz")["safe_to_lose"], false);
        set_rules(site.host(id), &format!("{BASICS}; th dport {PORT} accept"));
        site.until_settled();
        until("the problem has ended", || !site.problem_codes().contains("firewall_closed"));
    }
}

#[test]
fn new_member_that_trusts_its_lan_and_its_second_nic_never_takes_the_vips() {
    let mut site = Site::new(2);
    for id in site.ids() {
        ip(site.host(id), "link set eth1 up");
        site.host(id).sysctl(&[("net/ipv4/conf/all/rp_filter", "2")]).unwrap();
        site.configure_with(id, "interfaces = [\"eth0\", \"eth1\"]", "");
        site.spawn(id);
    }
    site.until_settled();
    let path = site.directory.path().join("services.toml");
    std::fs::write(&path, services()).unwrap();
    site.run_ok(1, &["apply", &path.display().to_string()]);
    site.until_served(Client::Known);

    // The member that the election prefers returns without its services.
    let new = if holders(&site)[0] == 1 { 1 } else { 2 };
    site.stop(new);
    std::fs::remove_dir_all(site.member(new).state_dir()).unwrap();
    set_rules(site.host(new), &format!("{}; iifname eth1 accept", lan_rules()));
    site.until_served(Client::Known);
    let earlier = site.log(new).len();
    site.spawn(new);
    until_handicapped(&site, new);
    let log = site.log(new);
    assert!(log[..earlier].contains("VIP advertised"), "negative control");
    assert!(!log[earlier..].contains("VIP advertised"), "{}", &log[earlier..]);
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
    set_rules(site.host(closed), &lan_rules());
    site.until_served(Client::Known);
    site.spawn(closed);
    until_handicapped(&site, closed);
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

/// Starts a pair with open ports and two clients, and bans one client on the member that has the first VIP.
/// Returns the site, that member, its rules and the clients' connections.
fn pair_with_a_ban() -> (Site, u32, String, impl Sized) {
    let mut site = Site::new(2);
    let open_port = format!("th dport {PORT} accept");
    site.ids().for_each(|id| set_rules(site.host(id), &format!("{BASICS}; {open_port}")));
    site.start();
    let banned = site.network.add_host(BANNED_HOST);
    let connections = [&site.network.client, &banned]
        .map(|host| FAMILIES.map(|family| host.connect((family.vip(), PORT).into(), PATIENCE).unwrap()));
    let [v4, v6] = FAMILIES.map(|family| family.address(1, BANNED_HOST));
    let ban = format!("{BASICS}; ip saddr {v4} drop; ip6 saddr {v6} drop; {open_port}");
    let banning = if holders(&site)[0] == 1 { 1 } else { 2 };
    set_rules(site.host(banning), &ban);
    (site, banning, ban, (banned, connections))
}

/// The peer has admitted another client first, so only the records show this one.
#[test]
fn doctor_finds_a_ban_that_only_one_member_has() {
    let (site, banning, _, _connections) = pair_with_a_ban();
    let doctor = text(&site.phalanx(banning, &["doctor"]).stdout);
    assert!(doctor.contains(&format!("refuses {}", Family::V4.address(1, BANNED_HOST))), "{doctor}");
}

#[test]
fn ban_of_half_of_the_clients_is_no_closed_port_unless_only_one_member_has_it() {
    let (mut site, restarted, ban, _connections) = pair_with_a_ban();
    // Returns the length of the member's log before its start.
    let restart = |site: &mut Site| {
        site.stop(restarted);
        let earlier = site.log(restarted).len();
        site.spawn(restarted);
        until("the member is active", || {
            site.ask(3 - restarted, "/v1/members")["members"][restarted as usize - 1]["state"] == "active"
        });
        earlier
    };
    restart(&mut site);
    until("negative control: the peer admits both clients", || {
        site.problem_codes().contains("firewall_closed")
    });

    set_rules(site.host(3 - restarted), &ban);
    let earlier = restart(&mut site);
    site.until_settled();
    until("the member has its VIP back", || holders(&site)[0] == restarted);
    assert!(!site.log(restarted)[earlier..].contains("firewall is closed"));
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

    // Both firewalls refuse all made-up clients, so only the real one shows that they differ.
    let standby = if holders(&site)[0] == 1 { 2 } else { 1 };
    let disagrees = || text(&site.phalanx(standby, &["doctor"]).stdout).contains("admits it");
    assert!(!disagrees());
    set_rules(site.host(standby), BASICS);
    assert!(disagrees());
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
