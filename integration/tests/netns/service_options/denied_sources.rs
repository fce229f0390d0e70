//! Denied sources and blocks: those clients' packets are dropped and counted, on all members and on open connections.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, TcpStream};

use phalanx_integration::{SOON, Site, until};
use phalanx_lab::network::client_address;

use super::{Flows, SILENCE, UDP, Variant, backends_of, is_answered};

const WEB: u16 = 80;
const OTHER: u16 = 81;

test_variants!(denied_and_blocked_clients_are_dropped);

fn services(site: &Site, lines: &str) -> String {
    let check = "[service.health]\nkind = \"tcp\"\ninterval = \"200ms\"\ntimeout = \"10s\"";
    [
        site.service_on(0..1, "web", WEB, &format!("{lines}\n{check}")),
        site.service_on(0..1, "web-udp", WEB, &format!("{lines}\n{UDP}")),
        site.service_on(0..1, "other", OTHER, ""),
    ]
    .concat()
}

fn total(site: &Site, name: &str, label: &str) -> usize {
    site.ids().map(|member| site.metric(member, name, label) as usize).sum()
}

/// The number of blocks that a member lists.
fn blocks(site: &Site, member: u32) -> Option<usize> {
    site.ask(member, "/v1/status")["blocks"].as_array().map(Vec::len)
}

/// Asserts that several connections fail, so that each member sees some.
#[track_caller]
fn assert_refused(site: &Site, client: IpAddr, port: u16) {
    assert!(
        (0..8).all(|_| site.try_connect_from(client, port, SILENCE / 5).is_err()),
        "{client} to port {port}"
    );
}

#[track_caller]
fn assert_stops(mut connection: &TcpStream) {
    connection.set_read_timeout(Some(SILENCE)).expect("a timeout");
    connection.write_all(&[0]).expect("write");
    assert!(connection.read(&mut [0]).is_err());
}

#[track_caller]
fn assert_resumes(mut connection: &TcpStream) {
    connection.set_read_timeout(Some(SOON)).expect("a timeout");
    connection.read_exact(&mut [0]).expect("the retransmission is answered");
}

fn explain(site: &Site, connection: &TcpStream) -> String {
    let [client, vip] =
        [connection.local_addr(), connection.peer_addr()].map(|end| end.expect("an address").to_string());
    site.run_ok(2, &["explain", &client, &vip])
}

fn denied_and_blocked_clients_are_dropped(variant: Variant) {
    let site = variant.site(2, 1, &[WEB, OTHER]);
    // Two hosts in each of two subnets.
    let clients = site.add_clients(2, 2);
    let subnet = format!("{}/{}", client_address(variant.ipv6, 1 << 8), if variant.ipv6 { 64 } else { 24 });
    let (everybody, host) = (if variant.ipv6 { "::/0" } else { "0.0.0.0/0" }, clients[2].to_string());
    let passed_checks = || total(&site, "phalanx_health_checks_total", "good");
    variant.deploy(&site, &services(&site, ""));
    until("health checks pass", || passed_checks() >= 10);
    let flows = Flows::open(&site, &clients, WEB);

    // A denied subnet wins over an allowed host within it.
    let allowed: Vec<String> = clients.iter().map(IpAddr::to_string).collect();
    variant.deploy(
        &site,
        &services(&site, &format!("allowed_sources = {allowed:?}\ndenied_sources = [{subnet:?}]")),
    );
    assert_stops(&flows.tcp[0]);
    assert!(!is_answered(&flows.udp[0]) && is_answered(&flows.udp[2]));
    assert_refused(&site, clients[1], WEB);
    assert_eq!(backends_of(&site.connect_from(&clients, OTHER)), [0; 4]);
    assert!(explain(&site, &flows.tcp[0]).contains(&format!("refused: {subnet} is in denied_sources")));
    assert!(site.run_ok(2, &["services"]).contains(&format!("denied sources {subnet}")));
    variant.deploy(&site, &services(&site, ""));
    assert_resumes(&flows.tcp[0]);

    // A block in all services, and one in a single service.
    let dropped = total(&site, "phalanx_drops_total", "source_not_allowed");
    site.run_clean(1, &["block", &subnet, "--for", "1h"]);
    site.run_clean(2, &["block", &host, "--service", "web"]);
    assert_stops(&flows.tcp[0]);
    assert_stops(&flows.tcp[2]);
    assert!(!is_answered(&flows.udp[0]) && is_answered(&flows.udp[2]));
    assert_refused(&site, clients[1], OTHER);
    assert_refused(&site, clients[2], WEB);
    assert_eq!(backends_of(&flows.tcp[3..]), [0]);
    assert_eq!(backends_of(&site.connect_from(&clients[2..], OTHER)), [0; 2]);
    until("the drops are counted", || {
        total(&site, "phalanx_drops_total", "source_not_allowed") >= dropped + 19
    });
    let in_all = format!("{subnet} in all services");
    assert!(explain(&site, &flows.tcp[0]).contains(&format!("has blocked {in_all}, for another 59m")));
    assert!(site.run_ok(2, &["status"]).contains(&format!("{in_all}: block, set by")));
    assert!(site.run_ok(2, &["events"]).contains(&format!("{in_all}: blocked by")));
    assert!(site.run_refused(1, &["unblock", &host]).contains("--service web"));
    site.run_clean(1, &["unblock", &host, "--service", "web"]);
    site.run_clean(2, &["unblock", &subnet]);
    assert_resumes(&flows.tcp[0]);
    assert_resumes(&flows.tcp[2]);

    // Health checks pass while everybody is blocked, and the block expires.
    assert!(site.run_refused(1, &["block", everybody]).contains("--force"));
    site.run_clean(1, &["block", everybody, "--force", "--for", "4s"]);
    let before = passed_checks();
    assert_refused(&site, clients[3], WEB);
    assert!(passed_checks() > before + 2);
    until("the block expires", || site.run_ok(1, &["events"]).contains("the block has expired"));
    until("clients return", || (0..8).all(|_| site.try_connect_from(clients[3], WEB, SILENCE).is_ok()));
    assert_eq!((blocks(&site, 2), total(&site, "phalanx_health_checks_total", "bad")), (Some(0), 0));
}

#[test]
fn mistakes_are_refused() {
    let mut site = Site::builder(1).build();
    site.start(&site.service("web", WEB, "allowed_sources = [\"198.51.100.7\"]"));
    let (member, vip) =
        (site.ask(1, "/v1/members")["members"][0]["address"].clone(), site.world.target().ip());
    for (arguments, words) in [
        (format!("block {}", member.as_str().expect("an address")), "own network"),
        (format!("block {vip}"), "covers VIP"),
        ("block 198.51.100.0/24".to_owned(), "all allowed sources"),
        ("block 2000::/3".to_owned(), "shorter than /16"),
        ("block 198.51.100.7/24 --force".to_owned(), "host bits"),
        ("block fd00::1 --service web --force".to_owned(), "address family"),
        ("block 198.51.100.9 --service mail".to_owned(), "unknown service"),
        ("block 198.51.100.9 --for 0s".to_owned(), "greater than zero"),
    ] {
        let message = site.run_refused(1, &arguments.split(' ').collect::<Vec<_>>());
        assert!(message.contains(words), "{arguments}: {message}");
    }
    assert!(site.run_clean(1, &["unblock", "198.51.100.9"]).contains("was not blocked"));
    assert_eq!(blocks(&site, 1), Some(0));
}

#[test]
fn block_survives_restarts_and_reaches_a_later_member() {
    let mut site = Site::builder(2).pinned().backends(1).state_dirs().build();
    site.serve(0, OTHER);
    site.start(&site.service("other", OTHER, ""));
    let clients = site.add_clients(1, 2);
    let assert_in_force = |site: &Site| {
        until("the other client is served", || site.try_connect_from(clients[1], OTHER, SILENCE).is_ok());
        assert_refused(site, clients[0], OTHER);
    };
    site.kill(2);
    site.run_ok(1, &["block", &clients[0].to_string()]);
    site.spawn(2);
    site.route(&[2]);
    until("the later member has the block", || blocks(&site, 2) == Some(1));
    assert_in_force(&site);
    site.route(&[1, 2]);
    site.restart_all();
    assert_in_force(&site);
    site.run_ok(2, &["unblock", &clients[0].to_string()]);
    assert_eq!(backends_of(&site.connect_from(&[clients[0]; 8], OTHER)), [0; 8]);
}
