//! Reloads that add or change checks and rename services, and the agreement on resets.

use std::thread::sleep;
use std::time::Duration;

use phalanx_integration::{FLOWS, Site, answers, udp_answers, until};

/// Both backends serve this port.
const PORT: u16 = 80;

/// Only the first backend serves this port.
const FIRST_ONLY: u16 = 81;

/// No backend serves this port.
const CLOSED: u16 = 82;

fn site(ipv6: bool) -> Site {
    let site = Site::builder(2).ipv6(ipv6).build();
    for (backend, port) in [(0, PORT), (1, PORT), (0, FIRST_ONLY)] {
        site.serve(backend, port);
    }
    site
}

/// Returns a TCP and a UDP service, which are checked on `check_port` if there is one.
fn services(site: &Site, name: &str, check_port: Option<u16>) -> String {
    let check = check_port.map_or_else(String::new, |port| {
        format!("[service.health]\nkind = \"tcp\"\nport = {port}\ninterval = \"300ms\"\ntimeout = \"5s\"")
    });
    let reset = if check.is_empty() { "" } else { "on_failure = \"reset\"" };
    site.service(name, PORT, &format!("{check}\n{reset}"))
        + &site.service(&format!("{name}-udp"), PORT, &format!("protocol = \"udp\"\n{check}"))
}

fn only_agreed_failure_ends_flows(ipv6: bool) {
    let mut site = site(ipv6);
    site.start(&services(&site, "web", None));
    let tcp = site.connect(PORT);
    let udp = site.udp_flows(PORT);
    let before = (answers(&tcp), udp_answers(&udp));
    assert!(
        before.0.contains(&Some(0)) && before.0.contains(&Some(1)) && before.1.contains(&1),
        "{before:?}"
    );

    // A check is added, and the services are renamed. The flows are used throughout.
    for name in ["web", "shop"] {
        for member in site.ids() {
            site.reload(member, &services(&site, name, Some(PORT)));
            until("all backends have passed the check", || {
                assert_eq!((answers(&tcp), udp_answers(&udp)), before);
                (0..4).all(|at| site.backend_status(member, at / 2, at % 2)["health"] == "healthy")
            });
        }
    }
    assert!(!site.ask(1, "/v1/changes").to_string().contains("no healthy backend"));

    // Only one member finds the second backend unhealthy.
    site.reload(1, &services(&site, "shop", Some(FIRST_ONLY)));
    site.until_health(1, 0, ["healthy", "unhealthy"]);
    sleep(Duration::from_secs(1));
    assert_eq!(answers(&tcp), before.0);

    // Negative control: once the other member agrees, the connections are reset and the UDP flows move.
    site.reload(2, &services(&site, "shop", Some(FIRST_ONLY)));
    let survivors: Vec<_> = before.0.iter().map(|backend| backend.filter(|index| *index == 0)).collect();
    until("the second backend's connections are reset", || answers(&tcp) == survivors);
    until("the UDP flows move", || udp_answers(&udp) == [0; FLOWS]);
}

#[test]
fn only_agreed_failure_ends_flows_over_ipv4() {
    only_agreed_failure_ends_flows(false);
}

#[test]
fn only_agreed_failure_ends_flows_over_ipv6() {
    only_agreed_failure_ends_flows(true);
}

#[test]
fn check_that_fails_on_all_backends_resets_nothing() {
    let mut site = site(false);
    site.start(&services(&site, "web", Some(PORT)));
    let tcp = site.connect(PORT);
    let before = answers(&tcp);
    site.ids().for_each(|member| site.reload(member, &services(&site, "web", Some(CLOSED))));
    until("both members fail open", || {
        assert_eq!(answers(&tcp), before);
        site.ids().all(|member| site.ask(member, "/v1/services")["services"][0]["fail_open"] == true)
    });
}

#[test]
fn drain_survives_swapped_names_and_a_restart() {
    let mut site = site(false);
    let named = |site: &Site, [first, second]: [&str; 2]| {
        site.service(first, PORT, "") + &site.service(second, FIRST_ONLY, "")
    };
    site.start(&named(&site, ["web", "api"]));
    let first = site.backend_address(1);
    let until_drained = |site: &Site, expected: [bool; 2]| {
        until(&format!("the first backend's drains are {expected:?}"), || {
            site.ids().all(|member| {
                (0..2).all(|service| site.backend_status(member, service, 0)["drain"] == expected[service])
            })
        });
    };
    site.run_ok(1, &["drain", "web", &first]);
    site.reload(2, &named(&site, ["api", "web"]));
    until_drained(&site, [true, false]);
    assert_eq!(answers(&site.connect(PORT)), [Some(1); FLOWS]);

    // The restarted member learns the drain from a peer that uses the other names.
    site.kill(2);
    site.spawn(2);
    site.until_settled();
    until_drained(&site, [true, false]);

    // Negative control: clearing the drain under its new name takes effect on both members.
    site.run_ok(2, &["undrain", "api", &first]);
    until_drained(&site, [false, false]);
    assert!(answers(&site.connect(PORT)).contains(&Some(0)));
}
