//! The fixtures run the forwarder of the run, and notice any other.

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{SOON, Site, forwarder, hosts, site, small_site};
use phalanx_lab::metrics;
use phalanx_lab::network::{World, WorldOptions};
use serde_json::Value;

#[test]
fn site_and_lab_have_the_forwarder_of_the_run() {
    let wanted = std::env::var("PHALANX_FORWARDER").unwrap_or_else(|_| "tc".to_owned());
    assert_eq!(forwarder().as_str(), wanted);
    assert_eq!(Site::builder(1).start().ask(1, "/v1/status")["forwarder"], wanted);

    let (lab, _server) = small_site(site(0, &[]), |_| ());
    let status: Value =
        metrics::ask_within(&lab.world().members[0].netns, "/v1/status", SOON).expect("a status");
    assert_eq!(status["forwarder"], wanted);
}

/// Negative control: on a link that is not prepared for XDP, the member falls back to tc.
#[test]
#[should_panic(expected = "are not those of xdp")]
fn member_that_falls_back_to_another_hook_fails_the_test() {
    let world = World::build(WorldOptions { xdp: false, ..hosts(1, 1) }).expect("a network");
    let mut site = Site::builder(1).forwarder(ForwarderKind::Xdp).build_on(world);
    site.start(&site.web());
}
