//! `replicate_after`, with real connections.

use std::thread::sleep;
use std::time::Duration;

use phalanx_integration::{Site, answers, until};

const WEB: u16 = 80;

/// Connections are young for longer than the test takes until the crash, so only their owners have them.
#[test]
fn young_connections_are_listed_and_survive_a_crash_and_a_drain() {
    let mut site = Site::builder(3).backends(2).build();
    (0..2).for_each(|backend| site.serve(backend, WEB));
    for id in site.ids() {
        let young = |text: String| text.replace("[cluster]\n", "[cluster]\nreplicate_after = \"10s\"\n");
        site.configure_with(id, &site.service("web", WEB, ""), young);
        site.spawn(id);
    }
    site.until_settled();
    site.route(&[1, 2, 3]);
    let sent = |site: &Site| {
        site.ids().map(|id| site.metric(id, "phalanx_replicated_records_total", "out")).sum::<f64>()
    };

    // Members replicate every connection for 10 s after they have joined.
    let mut connections = Vec::new();
    until("new connections are not replicated", || {
        let before = sent(&site);
        connections = site.connect(WEB);
        answers(&connections);
        sleep(Duration::from_secs(1));
        sent(&site) - before < connections.len() as f64 / 2.0
    });
    let backends = answers(&connections);
    let listed = site.run_ok(1, &["connections", "--limit", "1000"]);
    assert!(
        connections.iter().all(|one| listed.contains(&one.local_addr().expect("an address").to_string())),
        "{listed}"
    );

    site.kill(3);
    site.route(&[1, 2]);
    until("the crash is reported", || site.run_ok(1, &["events", "--kind", "failover"]).contains("failed"));
    site.run_ok(1, &["drain", "web", &site.backend_address(1)]);
    // Without `replicate_after`, members stop using the lost member's backends after 10 s.
    sleep(Duration::from_secs(12));
    assert!(backends.contains(&Some(0)));
    assert_eq!(answers(&connections), backends);
}
