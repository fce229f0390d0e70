//! Takeover from a previous load balancer. Its stand-in is a host that has the VIP and terminates the old connections.

use std::collections::BTreeSet;
use std::process::Command;

use phalanx_integration::{FLOWS, KillOnDrop, Site, answers, program, until};

use super::{Source, Variant, backends_of, kill_third_member};

const TAKEN_OVER: u16 = 80;
const WITHOUT_PREVIOUS: u16 = 81;
/// The index of the backend host that stands in for the previous load balancer, and its number at the router.
const PREVIOUS: u8 = 2;
const PREVIOUS_HOP: u32 = 4;

test_variants!(old_connections_stay_with_the_previous_load_balancer);

fn old_connections_stay_with_the_previous_load_balancer(variant: Variant) {
    let mut site = variant.site(3, 3, &[TAKEN_OVER, WITHOUT_PREVIOUS]);
    let method = match (variant.source, variant.ipv6) {
        (Source::Files, _) => "l2",
        (Source::Applied, false) => "ipip",
        (Source::Applied, true) => "gue",
    };
    let host = &site.world.backends[usize::from(PREVIOUS)];
    let previous = host.address(variant.ipv6 && method == "l2");
    let _decapsulator = (method != "l2")
        .then(|| KillOnDrop(host.netns.spawn(Command::new(program()).arg("decap")).expect("a decapsulator")));
    site.router.add(PREVIOUS_HOP, host.next_hop(variant.ipv6));
    site.route(&[PREVIOUS_HOP]);
    let [busy, closing, silent] = [(); 3].map(|()| site.connect(TAKEN_OVER));
    let unprotected = site.connect(WITHOUT_PREVIOUS);
    for connections in [&busy, &closing, &silent, &unprotected] {
        assert_eq!(backends_of(connections), [PREVIOUS; FLOWS]);
    }

    let lines = format!("previous = \"{previous}\"\nprevious_method = \"{method}\"");
    let services = site.service_on(0..2, "web", TAKEN_OVER, &lines)
        + &site.service_on(0..2, "control", WITHOUT_PREVIOUS, "");
    variant.deploy(&site, &services);
    site.route(&[1, 2, 3]);
    assert_eq!(answers(&unprotected), [None; FLOWS], "without `previous`, the backends reset them");
    for connections in [&busy, &closing] {
        assert_eq!(backends_of(connections), [PREVIOUS; FLOWS]);
    }
    let new = site.connect(TAKEN_OVER);
    let new_backends = backends_of(&new);
    assert_eq!(BTreeSet::from_iter(new_backends.iter().copied()), BTreeSet::from([0, 1]));
    until_counted(&site, 2 * FLOWS);
    drop(closing);
    until_counted(&site, FLOWS);

    // No member has seen a packet of the silent connections yet.
    kill_third_member(&mut site);
    for connections in [&busy, &silent] {
        assert_eq!(backends_of(connections), [PREVIOUS; FLOWS]);
    }
    assert_eq!(backends_of(&new), new_backends);
    assert!(!backends_of(&site.connect(TAKEN_OVER)).contains(&PREVIOUS));
}

fn until_counted(site: &Site, connections: usize) {
    until(&format!("{connections} connections are counted"), || {
        site.ask(1, "/v1/status")["takeovers"][0]["connections"] == connections
    });
    let status = site.run_ok(1, &["status"]);
    assert!(status.contains(&format!("web: {connections} connections still go to it")), "{status}");
}
