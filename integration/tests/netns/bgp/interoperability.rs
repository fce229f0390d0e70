//! Each feature with each implementation, judged by what the router has learned.

use std::net::IpAddr;
use std::time::Duration;

use phalanx_integration::bgp_router::{BgpRouter, Implementation, Learned, Neighbour, ROUTER_ASN};
use phalanx_integration::{ip, until, within};

use super::{VIP, client_address, learned, peering, service_at, site, until_withdrawn};

macro_rules! with_each_router {
    ($($test:ident),*) => {$(
        mod $test {
            use super::Implementation;

            #[test]
            fn with_bird() {
                super::$test(Implementation::Bird);
            }

            #[test]
            fn with_frr() {
                super::$test(Implementation::Frr);
            }

            #[test]
            fn with_gobgp() {
                super::$test(Implementation::GoBgp);
            }
        }
    )*};
}

with_each_router!(
    external_session_carries_attributes_changes_and_a_leave,
    internal_ipv6_session_carries_both_families,
    multihop_session_has_its_source_and_hold_time
);

fn external_session_carries_attributes_changes_and_a_leave(implementation: Implementation) {
    let mut site = site(1);
    let neighbour =
        Neighbour { asn: 4_200_000_001, password: Some("open-sesame"), ..Neighbour::new(site.host(1).v4) };
    let router = BgpRouter::start(implementation, &site.world.router, &[neighbour]);
    std::fs::write(site.directory.path().join("password"), "open-sesame\n").expect("write");
    let base = site.web()
        + "\n[bgp]\nasn = 4200000001\ncommunities = [\"65000:1\", \"4200000001:2:3\"]\nmed = 7\nlocal_pref = 300\n\
           [[bgp.peer]]\naddress = \"gateway\"\nasn = 65000\npassword_file = \"password\"\nprepend = 1\n";
    site.file.log_level = "trace".to_owned();
    site.spawn_all(&base);
    let expected = Learned {
        next_hop: "10.0.1.11".to_owned(),
        path: "4200000001 4200000001".to_owned(),
        is_igp: true,
        communities: vec!["65000:1".to_owned(), "4200000001:2:3".to_owned()],
        med: Some(7),
        local_pref: None,
    };
    assert_eq!(learned(&router, VIP), expected);

    let other = IpAddr::from([192, 0, 2, 2]);
    site.reload(
        1,
        &(base.clone() + &service_at(other, "bgp = { communities = [\"no-export\"], med = 9, prepend = 1 }")),
    );
    let refined = Learned {
        path: ["4200000001"; 3].join(" "),
        communities: ["65000:1", "65535:65281", "4200000001:2:3"].map(str::to_owned).into(),
        med: Some(9),
        ..expected.clone()
    };
    assert_eq!((learned(&router, other), learned(&router, VIP)), (refined, expected));
    site.reload(1, &base.replace("med = 7", "med = 8"));
    until_withdrawn(&router, other);
    until("the new MED arrives", || learned(&router, VIP).med == Some(8));
    assert_eq!(site.log(1).matches("BGP peering established").count(), 1, "no change resets the session");

    site.member_mut(1).leave().expect("SIGTERM");
    until("the route has the graceful shutdown community", || {
        router.route(VIP).expect("no withdrawal yet").communities.contains(&"65535:0".to_owned())
    });
    until_withdrawn(&router, VIP);
    assert_eq!(site.ask(1, "/healthz")["ready"], true, "the member serves until after the withdrawal");
    until("the member has left", || site.has_left(1));
    assert!(!site.log(1).contains("sesame"));
}

fn internal_ipv6_session_carries_both_families(implementation: Implementation) {
    let (mut site, vip6) = (site(1), "2001:db8::1".parse().expect("an address"));
    let neighbour = Neighbour { asn: ROUTER_ASN, ..Neighbour::new(site.host(1).v6) };
    let router = BgpRouter::start(implementation, &site.world.router, &[neighbour]);
    let bgp = "\n[bgp]\nasn = 1\nrouter_id = \"10.9.9.9\"\nlocal_pref = 300\nprepend = 2\n\
               [[bgp.peer]]\naddress = \"gateway6\"\nasn = 65000\nlocal_asn = 65000\n";
    let services = site.web() + &service_at(vip6, "");
    site.spawn_all(&(services.clone() + bgp));
    let expected = Learned {
        next_hop: site.host(1).v6.to_string(),
        is_igp: true,
        local_pref: Some(300),
        ..Learned::default()
    };
    assert_eq!([learned(&router, vip6), learned(&router, VIP)], [expected.clone(), expected]);
    let neighbours = router.ask(match implementation {
        Implementation::Bird => "show protocols all",
        Implementation::Frr => "show bgp neighbors",
        Implementation::GoBgp => "-j neighbor",
    });
    assert!(neighbours.contains("10.9.9.9"), "{neighbours}");

    site.file.member_lines = "advertise = false".to_owned();
    site.reload(1, &(services + bgp));
    until_withdrawn(&router, vip6);
    until_withdrawn(&router, VIP);
    assert_eq!((&peering(&site, 1)["established"], &peering(&site, 1)["drops"]), (&true.into(), &0.into()));
}

/// The client's host is two hops from the member.
fn multihop_session_has_its_source_and_hold_time(implementation: Implementation) {
    let (mut site, source) = (site(1), IpAddr::from([10, 0, 1, 77]));
    ip(&site.host(1).netns, "address add 10.0.1.77/24 dev eth0");
    let router = BgpRouter::start(
        implementation,
        site.client(),
        &[Neighbour { multihop: true, ..Neighbour::new(source) }],
    );
    let address = client_address(&site);
    let peer = format!(
        "[[bgp.peer]]\naddress = \"{address}\"\nasn = 65000\nsource = \"{source}\"\nhold_time = \"3s\"\n"
    );
    site.spawn_all(&format!("{}\n[bgp]\nasn = 65001\n{peer}", site.web()));
    assert_eq!(learned(&router, VIP).next_hop, source.to_string());
    std::thread::sleep(Duration::from_secs(4));
    assert_eq!(peering(&site, 1)["drops"], 0, "keepalives outlast the hold time");
    site.member_mut(1).pause().expect("SIGSTOP");
    let limit = Duration::from_secs(15);
    within(limit, limit / 100, "the router's hold timer expires", || router.route(VIP).is_none());
}
