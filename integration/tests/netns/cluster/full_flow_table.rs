//! Tests a cluster whose flow tables are full.

use std::net::UdpSocket;
use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

use phalanx_integration::{FLOWS, SMALL_TABLE, Site, answers, at, deviating, lossless, run, site, until};
use phalanx_lab::{LabAction, LabOptions};

const CONNECTIONS: u32 = 2200;
/// The minimum allowed value. It is less than the two thirds of the connections that each member holds.
const MAX_FLOWS: &str = "max_flows = 1024";

#[test]
fn full_flow_table_falls_back_to_hashed_backend_and_is_counted() {
    let full = lossless(LabOptions {
        forwarder_lines: MAX_FLOWS.to_owned(),
        ..site(CONNECTIONS, &[at(1.0, LabAction::Kill(2))])
    });
    assert!(full.table_full > 0, "the table was never full: {full}");
    // Negative control: no flow is counted as unrecorded if the flow table has room.
    let roomy = lossless(LabOptions { duration: None, ..site(CONNECTIONS, &[]) });
    assert_eq!(roomy.table_full, 0);
}

/// Flows that arrive when the table is full get no record. Earlier flows keep theirs.
#[test]
fn full_flow_table_evicts_no_established_flow() {
    let few_requests = |forwarder_lines: &str| LabOptions {
        forwarder_lines: forwarder_lines.to_owned(),
        // A flow that does not fit in the established table stays half-open, and expires between two requests.
        service_lines: "half_open_timeout = \"1s\"".to_owned(),
        interval: Duration::from_secs(3),
        duration: Some(Duration::from_secs(9)),
        ..site(CONNECTIONS, &deviating(&[]))
    };
    let full = run(few_requests(MAX_FLOWS));
    assert!(full.table_full > 0);
    assert_eq!(full.problems, [""; 0], "members live on");
    let share = full.deviating_share_at_end.expect("a share");
    assert!(full.broken > 0, "connections beyond the table that deviate break");
    assert!(share > 0.1, "those in the table deviate and live: {full}");
    // Negative control: no connection breaks if the flow table has room for all flows.
    lossless(few_requests(SMALL_TABLE));
}

#[test]
fn lookups_yield_to_idle_connections_and_sessions_that_displace_them_are_named() {
    let mut site = Site::builder(2).build();
    MAX_FLOWS.clone_into(&mut site.file.forwarder_lines);
    for backend in 0..2 {
        site.serve(backend, 80);
        site.serve(backend, 53);
    }
    site.start(
        &(site.service("pool", 80, "idle_timeout = \"2s\"") + &site.service("dns", 53, "protocol = \"udp\"")),
    );
    let pool = site.connect(80);
    let backends = answers(&pool);
    // Half of the connections now depend on their records.
    site.run_ok(1, &["drain", "pool", &site.backend_address(1)]);
    let is_dormant = |id| site.metric(id, "phalanx_dormant_flows", "") as usize == FLOWS;
    until("the pool is dormant", || site.ids().all(is_dormant));

    send_datagrams(&site, 10_000..12_500, Duration::from_millis(5));
    until("lookups are evicted", || {
        site.ids().any(|id| site.metric(id, "phalanx_flows_evicted_total", "") > 0.0)
    });
    assert!(!site.problem_codes().contains("flow_table_full"));
    assert_eq!(answers(&pool), backends);

    // Negative control: flows that last for seconds are sessions, which keep their records.
    let mut first_port = 20_000;
    until("the service that fills the table is named", || {
        for _ in 0..6 {
            send_datagrams(&site, first_port..first_port + 300, Duration::from_millis(1));
        }
        first_port += 300;
        let problems = site.ask(1, "/v1/problems")["problems"].as_array().cloned().expect("a list");
        problems.iter().any(|problem| {
            let detail = problem["detail"].to_string();
            problem["code"] == "flow_table_full"
                && problem["severity"] == "critical"
                && detail.contains("service dns")
        })
    });
}

/// Sends two datagrams to the service `dns` from each port, with a pause after each port.
fn send_datagrams(site: &Site, ports: Range<u16>, pause: Duration) {
    let server = site.vip(53);
    let send = || {
        for port in ports {
            let socket = UdpSocket::bind(("0.0.0.0", port)).expect("a port");
            for _ in 0..2 {
                socket.send_to(&[0], server).expect("a datagram");
            }
            sleep(pause);
        }
    };
    site.client().enter(send).expect("the client's namespace");
}
