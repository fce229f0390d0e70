//! VIP advertisement through real BIRD processes, configured as the manual shows. Needs root and Debian's bird2
//! package.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::thread::sleep;
use std::time::Duration;

use phalanx_integration::{Site, at, lossless, site, until};
use phalanx_lab::network::{SERVICE_PORT, Topology};
use phalanx_lab::{LabAction, LabOptions};
use phalanx_linux::{Family, NextHop};

/// Less than the initial retransmission timeout of 1 s (RFC 6298 §2), so a connect within this time lost no packet.
const NO_RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(900);

const CHECKED: &str = "[service.health]\nkind = \"tcp\"\ninterval = \"300ms\"\ntimeout = \"300ms\"\n";

/// The VIP of a second service, which has the same backends.
const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

/// Builds a site with BIRD and one backend, without starting any member.
fn build(members: u32) -> Site {
    Site::builder(members).backends(1).bgp().build()
}

/// Returns the members that are the router's next hops for an address.
fn advertisers(site: &Site, address: IpAddr) -> BTreeSet<u32> {
    let hops = site.world.next_hops(address).expect("routes").into_iter();
    let member = |hop: NextHop| site.world.members.iter().find(|host| Some(host.v4) == hop.gateway);
    hops.map(|hop| member(hop).expect("a member").number).collect()
}

fn until_advertised_by(site: &Site, address: IpAddr, members: &[u32]) {
    let wanted = members.iter().copied().collect();
    until(&format!("{address} is announced by {members:?}"), || advertisers(site, address) == wanted);
}

/// Returns `Ok` if member 1 reports that it advertises the address, or else its reason for not doing so.
fn advertisement(site: &Site, address: IpAddr) -> Result<(), String> {
    let answer = site.ask(1, "/v1/services");
    let services = answer["services"].as_array().expect("services");
    let found = services.iter().find(|service| service["address"] == address.to_string());
    let advertisement = &found.expect("the service")["announcement"];
    if advertisement["announced"] == true {
        Ok(())
    } else {
        Err(advertisement["reason"].as_str().expect("why").to_owned())
    }
}

fn connect_often(site: &Site) {
    for _ in 0..20 {
        site.world.client.connect(site.world.target(), NO_RETRANSMIT_TIMEOUT).expect("a connection at once");
    }
}

#[test]
fn vip_advertisement_follows_membership() {
    let mut site = build(3);
    let service = site.world.service();
    let _server = site.listen(0, site.vip(SERVICE_PORT));
    assert_eq!(advertisers(&site, service), BTreeSet::new());
    site.spawn_all(&site.web());
    until_advertised_by(&site, service, &[1, 2, 3]);
    site.assert_hooks();
    connect_often(&site);

    // The route is withdrawn before the member stops forwarding, so no client has to retransmit.
    site.member_mut(1).leave().expect("SIGTERM");
    until("the router does without member 1", || {
        site.world.client.connect(site.world.target(), NO_RETRANSMIT_TIMEOUT).expect("a connection at once");
        advertisers(&site, service) == BTreeSet::from([2, 3])
    });
    let (status, _) = site.get(1, "/healthz").expect("member 1 still runs");
    assert_eq!(status, 200, "and serves");
    until("member 1 has left", || {
        site.world.client.connect(site.world.target(), NO_RETRANSMIT_TIMEOUT).expect("a connection at once");
        site.has_left(1)
    });

    site.kill(2);
    until_advertised_by(&site, service, &[3]);
    // The killed daemon must leave no duplicate route behind.
    site.spawn(2);
    until_advertised_by(&site, service, &[2, 3]);
    let routes = site.host(2).netns.netlink().expect("netlink").routes(Family::V4).expect("routes");
    assert_eq!(routes.iter().filter(|route| route.destination == service).count(), 1, "{routes:?}");
}

#[test]
fn vip_without_healthy_backends_is_withdrawn_if_configured() {
    let other = format!(
        "[[service]]\nname = \"other\"\naddress = \"{OTHER}\"\nport = {SERVICE_PORT}\nmethod = \"l2\"\nall_down = \"use\"\n\
         {CHECKED}[[service.backend]]\naddress = \"10.0.1.101\"\n"
    );
    let mut site = build(1);
    site.file.service_lines = format!("all_down = \"withdraw\"\n{CHECKED}");
    let service = site.world.service();

    // No server runs yet. The first service waits for a healthy backend, while the other is advertised anyway.
    site.spawn_all(&(site.web() + &other));
    until_advertised_by(&site, OTHER, &[1]);
    assert_eq!(advertisers(&site, service), BTreeSet::new());
    assert_eq!(advertisement(&site, OTHER), Ok(()));
    assert!(advertisement(&site, service).is_err_and(|why| why.contains("no backend of service web")));
    let servers = [service, OTHER].map(|address| site.listen(0, SocketAddr::new(address, SERVICE_PORT)));
    until_advertised_by(&site, service, &[1]);
    connect_often(&site);

    drop(servers);
    until_advertised_by(&site, service, &[]);
    assert!(advertisement(&site, service).is_err_and(|why| why.contains("no backend of service web passes")));
    let fails_open = || {
        let (_, text) = site.get(1, "/metrics").expect("metrics");
        text.contains("phalanx_service_fail_open{service=\"other\"} 1")
    };
    until("the other service has no healthy backend either", fails_open);
    sleep(Duration::from_secs(1));
    assert_eq!(advertisers(&site, OTHER), BTreeSet::from([1]));
}

#[test]
fn connections_survive_kill_leave_and_withdrawal() {
    let events = [
        at(1.0, LabAction::Kill(2)),
        at(5.0, LabAction::Leave(3)),
        at(9.0, LabAction::FailBackend(None)),
        at(15.0, LabAction::MendBackend(None)),
    ];
    let report = lossless(LabOptions { topology: Topology::Bgp, ..site(200, &events) });
    let withdrawn = report.events.iter().filter(|event| event.what.ends_with("all backends"));
    let longest = withdrawn.filter_map(|event| event.stall_max_ms).reduce(f64::max);
    assert!(longest > Some(1000.0), "no connection has waited: the address was not withdrawn");
}
