//! What a site stops advertising when it cannot serve something, and when it is drained.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use phalanx_integration::bgp_router::{BgpRouter, Neighbour};
use phalanx_integration::server::Server;
use phalanx_integration::{SOON, Site, nft, text, until};

use super::{GATEWAY, VIP};

const SITES: [&str; 2] = ["berlin", "paris"];
const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));
const CHECK: &str =
    "health = { kind = \"tcp\", target = \"backend\", interval = \"200ms\", timeout = \"200ms\" }";

/// Starts one member in each site, and a server on port 81 of each of two backends.
fn start(is_entry: bool, services: impl Fn(&Site) -> String) -> (Site, BgpRouter) {
    let mut site = Site::builder(2).build();
    let router = BgpRouter::bird(&site.world.router, &[1, 2].map(|id| Neighbour::new(site.host(id).v4)), "");
    if is_entry {
        site.file.cluster_lines = format!("owner_site = \"entry\"\nsites = {SITES:?}");
    }
    for (id, name) in site.ids().zip(SITES) {
        let listener = site.listen(id as usize - 1, ([0, 0, 0, 0], 81).into());
        Server::on(listener, |_| Ok(())).detach();
        name.clone_into(&mut site.file.site);
        site.configure(id, &(services(&site) + GATEWAY));
    }
    site.ids().for_each(|id| site.spawn(id));
    until_routed_by(&router, VIP, [true, true]);
    (site, router)
}

/// Renders a service on another VIP, with a backend in each site.
fn other(site: &Site, lines: &str) -> String {
    let backend = |(number, name)| {
        format!("[[service.backend]]\naddress = \"{}\"\nsite = \"{name}\"\n", site.backend_address(number))
    };
    let backends: String = (1..).zip(SITES).map(backend).collect();
    format!(
        "{}[[service]]\nname = \"other\"\naddress = \"{OTHER}\"\nport = 81\nmethod = \"l2\"\n{CHECK}\n{lines}\n{backends}",
        site.web()
    )
}

fn until_routed_by(router: &BgpRouter, vip: IpAddr, wanted: [bool; 2]) {
    until(&format!("the router has the routes {wanted:?} to {vip}"), || {
        let routes = router.ask(&format!("show route {vip}/32"));
        ["member1", "member2"].map(|name| routes.contains(name)) == wanted
    });
}

/// Makes a backend drop the packets to port 81 that match `selector`.
fn block(site: &Site, backend: usize, selector: &str) {
    let rules = format!(
        "add table ip t; add chain ip t c {{ type filter hook input priority 0; }}; add rule ip t c {selector} tcp dport 81 drop"
    );
    nft(&site.world.backends[backend].netns, &rules);
}

fn unblock(site: &Site, backend: usize) {
    nft(&site.world.backends[backend].netns, "delete table ip t");
}

fn site_withdraws_only_the_vip_that_it_cannot_serve(is_entry: bool) {
    let (site, router) = start(is_entry, |site| other(site, ""));
    until_routed_by(&router, OTHER, [true, true]);
    (0..2).for_each(|backend| block(&site, backend, "ip saddr 10.0.1.11"));
    until_routed_by(&router, OTHER, [false, true]);
    // With owners at any site, the member also gives up its flows, and hands the packets off.
    until("the member's readiness follows", || site.ask(1, "/healthz")["ready"] == is_entry);
    sleep(Duration::from_secs(2));
    until_routed_by(&router, VIP, [true, true]);
    assert_eq!(site.ask(1, "/healthz")["ready"], is_entry);
    assert!(site.ask(1, "/v1/status")["vips"][1]["reason"].to_string().contains("another member does"));
    (0..2).for_each(|backend| unblock(&site, backend));
    until_routed_by(&router, OTHER, [true, true]);
}

#[test]
fn site_withdraws_only_the_vip_that_it_cannot_serve_with_owners_at_the_entry() {
    site_withdraws_only_the_vip_that_it_cannot_serve(true);
}

#[test]
fn site_withdraws_only_the_vip_that_it_cannot_serve_with_owners_anywhere() {
    site_withdraws_only_the_vip_that_it_cannot_serve(false);
}

#[test]
fn site_whose_own_backends_are_dead_withdraws_unless_it_is_the_last() {
    let (site, router) = start(true, |site| other(site, "all_down = \"withdraw\""));
    until_routed_by(&router, OTHER, [true, true]);
    block(&site, 0, "");
    until_routed_by(&router, OTHER, [false, true]);
    site.run_ok(1, &["drain", "--site", "paris", "--force"]);
    until_routed_by(&router, OTHER, [true, false]);
}

#[test]
fn service_of_one_site_is_neither_advertised_nor_checked_by_the_other() {
    let (site, router) = start(true, |site| other(site, "sites = [\"paris\"]"));
    (0..2).for_each(|backend| block(&site, backend, "ip saddr 10.0.1.11"));
    until_routed_by(&router, OTHER, [false, true]);
    // Several checks would have failed by then.
    sleep(Duration::from_secs(3));
    assert!(
        site.ask(1, "/v1/status")["vips"][1]["reason"].to_string().contains("only for these sites: paris")
    );
    assert!(!site.log(1).contains("unhealthy"), "{}", site.log(1));
}

#[test]
fn reload_starts_no_checks_of_a_service_of_another_site() {
    let (site, _router) = start(true, |site| other(site, "sites = [\"paris\"]"));
    (0..2).for_each(|backend| block(&site, backend, "ip saddr 10.0.1.11"));
    site.member(1).reload().expect("SIGHUP");
    until("the reload is applied", || site.log(1).contains("configuration reloaded"));
    // Several checks would have failed by then.
    sleep(Duration::from_secs(3));
    assert!(!site.log(1).contains("healthy"), "{}", site.log(1));
    assert!(!site.ask(1, "/v1/problems").to_string().contains("backend_unhealthy"));
}

/// The site's router is one that has not reacted yet: its static route sends all packets to the drained member.
#[test]
fn drain_keeps_its_routes_until_the_clients_packets_stop() {
    let (mut site, router) = start(false, Site::web);
    site.route(&[2]);
    let is_sending = AtomicBool::new(true);
    let output = scope(|scope| {
        scope.spawn(|| {
            let deadline = Instant::now() + SOON;
            while is_sending.load(Ordering::Relaxed) && Instant::now() < deadline {
                let _ = site.client().connect(site.vip(80), Duration::from_millis(50));
                sleep(Duration::from_millis(50));
            }
        });
        let drain = scope.spawn(|| site.phalanx(1, &["drain", "--site", "paris", "--wait"]));
        let route = || router.ask("show route all 192.0.2.1/32 protocol member2");
        until("the path is longer", || route().contains("65001 65001"));
        sleep(Duration::from_secs(5));
        assert!(route().contains("65001 65001") && !drain.is_finished(), "{}", route());
        // The community would make a site's router send the packets back to its upstream.
        assert!(!route().contains("(65535,0)"));
        is_sending.store(false, Ordering::Relaxed);
        drain.join().expect("the command")
    });
    assert!(
        output.status.success() && text(&output.stderr).contains("packets per second still arrive"),
        "{output:?}"
    );
    until_routed_by(&router, VIP, [true, false]);
    assert!(!site.log(2).contains("although routers still send"));
}
