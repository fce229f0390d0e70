//! How soon a router stops using a member that cannot forward, and what an operator learns of a peering that is down.

use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_integration::bgp_router::{BgpRouter, Implementation, Neighbour};
use phalanx_integration::{Site, forwarder, text, until};

use super::{GATEWAY, VIP, learned, peering, problem, site, until_problem, until_withdrawn};
use crate::supervisor::Frozen;

/// The promised second, and the time that the router's client takes to answer.
const WITHDRAWN_WITHIN: Duration = Duration::from_millis(1200);

fn until_bfd_is_up(site: &Site, router: &BgpRouter) {
    learned(router, VIP);
    until("BFD is up", || peering(site, 1)["bfd"] == true);
    // A router may use its slow timers for one more packet.
    sleep(Duration::from_millis(1500));
}

fn bfd_withdraws_a_member_that_cannot_forward(implementation: Implementation, ipv6: bool) {
    let mut site = site(1);
    let neighbour = Neighbour { bfd: true, ..Neighbour::new(site.host(1).address(ipv6)) };
    let router = BgpRouter::start(implementation, &site.world.router, &[neighbour]);
    let gateway = if ipv6 { GATEWAY.replace("gateway", "gateway6") } else { GATEWAY.to_owned() };
    site.spawn_all(&format!("{}{gateway}bfd = true\n", site.web()));
    until_bfd_is_up(&site, &router);
    assert_eq!(
        (
            site.metric(1, "phalanx_bfd_up", if ipv6 { "gateway6" } else { "gateway" }),
            problem(&site, "bfd_down")
        ),
        (1.0, None)
    );
    assert_eq!(peering(&site, 1)["drops"], 0);

    // Only raw sockets have a thread that forwards.
    if !forwarder().is_in_kernel() {
        let process = PathBuf::from(format!("/proc/{}", site.pid(1).expect("a process")));
        let frozen = Frozen::thread(&process, "phalanx-rx-0");
        let start = Instant::now();
        until_withdrawn(&router, VIP);
        assert!(start.elapsed() < WITHDRAWN_WITHIN, "the forwarder stopped {:?} ago", start.elapsed());
        assert_eq!(peering(&site, 1)["bfd"], false);
        drop(frozen);
        until_bfd_is_up(&site, &router);
    }

    site.member_mut(1).pause().expect("SIGSTOP");
    let start = Instant::now();
    until_withdrawn(&router, VIP);
    assert!(start.elapsed() < WITHDRAWN_WITHIN, "the process stopped {:?} ago", start.elapsed());
}

#[test]
fn bfd_with_bird() {
    bfd_withdraws_a_member_that_cannot_forward(Implementation::Bird, false);
}

#[test]
fn bfd_with_frr_over_ipv6() {
    bfd_withdraws_a_member_that_cannot_forward(Implementation::Frr, true);
}

/// The negative control of the tests above.
#[test]
fn router_without_bfd_is_a_problem_and_keeps_a_hung_member() {
    let mut site = site(1);
    let router = BgpRouter::bird(&site.world.router, &[Neighbour::new(site.host(1).v4)], "");
    site.spawn_all(&format!("{}{GATEWAY}bfd = true\n", site.web()));
    learned(&router, VIP);
    until_problem(&site, "bfd_down", "gateway (10.0.1.1)");
    site.member_mut(1).pause().expect("SIGSTOP");
    sleep(2 * WITHDRAWN_WITHIN);
    assert!(router.route(VIP).is_some());
}

#[test]
fn member_that_no_router_hears_is_no_substitute() {
    let mut site = site(2);
    let neighbours = [1, 2].map(|id| Neighbour::new(site.host(id).v4));
    let router = BgpRouter::bird(&site.world.router, &neighbours, "");
    site.start(&(site.web() + GATEWAY));
    let routed_by = |site: &Site| site.ask(1, "/v1/status")["vips"][0]["routed_by"].to_string();
    until("both members advertise", || routed_by(&site) == "[1,2]");
    site.run_ok(1, &["leave", "--dry-run"]);
    assert!(site.run_ok(2, &["status"]).contains("gateway (10.0.1.1)  65000  1       -    established for"));

    router.ask("disable member2 \"ticket 7\"");
    until("only member 1 advertises", || routed_by(&site) == "[1]");
    until("member 1 is not safe to lose", || site.ask(1, "/healthz")["safe_to_lose"] == false);
    assert!(site.run_refused(1, &["leave"]).contains("no other member can advertise VIP 192.0.2.1"));
    until_problem(&site, "bgp_peering_down", "administrative shutdown (6/2): \\\"ticket 7\\\"");
    let found = problem(&site, "bgp_peering_down").expect("the problem");
    assert_eq!(
        (found["seen_by"].to_string(), found["subject"]["bgp_peer"].as_str()),
        ("[2]".to_owned(), Some("gateway"))
    );
    assert_eq!(
        site.ask(2, "/v1/services")["services"][0]["announcement"]["reason"],
        "no BGP peering is established"
    );
    let metrics =
        ["phalanx_bgp_established", "phalanx_bgp_drops_total"].map(|name| site.metric(2, name, "gateway"));
    assert_eq!(metrics, [0.0, 1.0]);
    let doctor = site.phalanx(1, &["doctor"]);
    assert!(!doctor.status.success() && text(&doctor.stdout).contains("ticket 7"));

    router.ask("disable member1");
    until_problem(&site, "vip_not_advertised", "no BGP peering is established");
    router.ask("enable all");
    until("the problems end", || problem(&site, "bgp_peering_down").is_none() && routed_by(&site) == "[1,2]");
    site.until_settled();
}

#[test]
fn each_mistake_is_named_and_a_reload_corrects_it() {
    let mut site = site(1);
    let neighbour = Neighbour { password: Some("open-sesame"), ..Neighbour::new(site.host(1).v4) };
    let router = BgpRouter::start(Implementation::Frr, &site.world.router, &[neighbour]);
    let (password, right) = (
        site.directory.path().join("password"),
        format!("{}{GATEWAY}password_file = \"password\"\n", site.web()),
    );
    std::fs::write(&password, "shut-sesame").expect("write");
    site.spawn_all(&right);
    until_problem(&site, "bgp_peering_down", "same password");
    std::fs::write(&password, "open-sesame").expect("write");
    site.reload(1, &right.replace("asn = 65001", "asn = 65002"));
    until_problem(&site, "bgp_peering_down", "the router reported bad peer AS (2/2)");
    site.reload(1, &right.replace("asn = 65000", "asn = 64999"));
    until_problem(&site, "bgp_peering_down", "the router has AS 65000");
    assert!(!site.log(1).contains("BGP peering established") && !site.log(1).contains("sesame"));
    site.reload(1, &right);
    learned(&router, VIP);
    until("the problem ends", || problem(&site, "bgp_peering_down").is_none());
}

#[test]
fn peering_on_an_interface_without_the_forwarder_is_a_problem() {
    let mut site = site(1);
    let router =
        BgpRouter::start(Implementation::Bird, &site.world.router, &[Neighbour::new(site.host(1).v4)]);
    for command in ["link add other type veth peer name far", "link set far up", "link set other up"] {
        phalanx_integration::ip(&site.host(1).netns, command);
    }
    let file = format!("{}{GATEWAY}", site.web());
    site.configure_with(1, &file, |text| {
        let line = text.lines().find(|line| line.starts_with("interfaces = ")).expect("interfaces");
        text.replace(line, "interfaces = [\"other\"]")
    });
    site.spawn(1);
    until_problem(&site, "bgp_interface_unserved", "add it to forwarder.interfaces");
    until_problem(&site, "vip_not_advertised", "192.0.2.1");
    assert_eq!(router.route(VIP), None);

    site.kill(1);
    site.spawn_all(&file);
    learned(&router, VIP);
    assert_eq!(problem(&site, "bgp_interface_unserved"), None);
}
