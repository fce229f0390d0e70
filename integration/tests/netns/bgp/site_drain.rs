//! `phalanx drain --site` as an operator uses it. `sites::bgp` runs it under traffic.

use phalanx_integration::bgp_router::{BgpRouter, Neighbour};
use phalanx_integration::{Site, text, until};

use super::{GATEWAY, VIP};

#[test]
fn drained_site_stays_withdrawn_until_it_is_undrained_and_the_last_one_is_kept() {
    let mut site = Site::builder(2).backends(1).state_dirs().build();
    let router = BgpRouter::bird(&site.world.router, &[1, 2].map(|id| Neighbour::new(site.host(id).v4)), "");
    for (id, name) in [(1, "oslo"), (2, "paris")] {
        site.file.site = name.to_owned();
        site.configure(id, &(site.web() + GATEWAY));
    }
    site.restart_all();
    let until_routed_by = |wanted: [bool; 2]| {
        until(&format!("the router has the routes {wanted:?}"), || {
            let routes = router.ask(&format!("show route {VIP}/32"));
            ["member1", "member2"].map(|name| routes.contains(name)) == wanted
        });
    };
    until_routed_by([true, true]);
    until("member 1 knows both routes", || site.ask(1, "/v1/status")["vips"][0]["routed_by"][1] == 2);
    assert!(text(&site.phalanx(1, &["drain", "--site", "rome"]).stderr).contains("oslo and paris"));
    assert!(site.run_ok(1, &["drain", "--site", "paris", "--dry-run"]).contains("stop advertising 1 VIP"));
    assert!(
        site.run_ok(1, &["drain", "--site", "paris", "--for", "2h", "--wait"])
            .contains("owns no connections")
    );
    until_routed_by([true, false]);
    assert!(site.run_ok(2, &["status"]).contains("site paris: drain, set by alice"));
    assert!(site.run_refused(2, &["drain", "--site", "oslo"]).contains("last site"));
    assert!(site.run_refused(2, &["drain", "--member", "1"]).contains("last member"));

    site.kill_all();
    until_routed_by([false, false]);
    site.ids().for_each(|id| site.spawn(id));
    until("member 2 has its session and is ready", || {
        site.ask(2, "/v1/status")["peerings"][0]["established"] == true
            && site.ask(2, "/healthz")["ready"] == true
    });
    until_routed_by([true, false]);
    assert_eq!(site.ask(2, "/v1/status")["vips"][0]["reason"], "this member's site is drained");
    let logged = site.log(2).len();
    site.run_ok(1, &["undrain", "--site", "paris"]);
    until_routed_by([true, true]);
    let route = "VIP advertised by BGP";
    until("member 2 has logged its route", || site.log(2)[logged..].contains(route));
    let log = site.log(2).split_off(logged);
    let before_route = log.split(route).next().unwrap_or_default();
    assert!(before_route.contains("members_taking_connections=2"), "the route preceded the weight:\n{log}");

    site.run_ok(2, &["drain", "--site", "oslo", "--for", "3s"]);
    until_routed_by([false, true]);
    until_routed_by([true, true]);
}
