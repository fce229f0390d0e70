//! A cluster with traffic, whose members are reachable as in production: over the network and through their Unix
//! sockets.

use std::time::Duration;

use phalanx_integration::{Site, until};
use phalanx_lab::metrics::ADMIN;
use phalanx_lab::traffic::{LabTraffic, TrafficOptions};

/// The number of members, and of backends.
pub(super) const COUNT: u32 = 2;

/// The number of connections that stay open during the test.
const CONNECTIONS: u32 = 50;

/// Starts a site with continuous traffic. `admin_lines` returns further `[admin]` settings for the last member.
pub(super) fn start(admin_lines: impl Fn(&Site) -> String) -> (Site, LabTraffic) {
    let mut site = Site::builder(COUNT).api_only().backends(COUNT).build();
    site.file.service_lines = "[service.health]\nkind = \"http\"\npath = \"/\"\ninterval = \"1s\"".to_owned();
    let mut traffic = LabTraffic::new(site.world.listeners().expect("servers")).expect("traffic");
    for id in site.ids() {
        // Replace the loopback listener with one that is reachable from other hosts.
        let more = if id == COUNT { admin_lines(&site) } else { String::new() };
        let reachable = format!(
            "listen = \"0.0.0.0:7980\"\nallow_remote = true\nhealth_listen = \"0.0.0.0:7981\"\n{more}"
        );
        site.configure_with(id, &site.web(), |text| {
            text.replacen(&format!("listen = \"{ADMIN}\""), &reachable, 1)
        });
        site.spawn(id);
    }
    // A member with tokens answers only `/healthz` without one.
    until("the members are one cluster", || {
        site.ask(1, "/v1/members")["members"].as_array().map(Vec::len) == Some(COUNT as usize)
            && site.ids().all(|id| site.ask(id, "/healthz")["safe_to_lose"] == true)
    });
    let options = TrafficOptions {
        target: site.world.target(),
        connections: CONNECTIONS,
        uploads: 0,
        idle: 0,
        half_closed: 0,
        short_rate: 20,
        interval: Duration::from_millis(200),
        ramp: 1000,
        addresses: 0,
        reopens: false,
    };
    traffic.start_clients(site.client(), options).expect("clients");
    until("all connections are open", || traffic.ledger().counts().long_live >= u64::from(CONNECTIONS));
    (site, traffic)
}

/// Stops the traffic and asserts that no connection broke.
pub(super) fn finish(traffic: LabTraffic) {
    assert_eq!(traffic.join().expect("the end of the traffic").counts().broken, 0, "broken connections");
}
