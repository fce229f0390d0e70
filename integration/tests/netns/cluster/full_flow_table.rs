//! Tests a cluster whose flow tables are full.

use std::time::Duration;

use phalanx_integration::{SMALL_TABLE, at, deviating, lossless, run, site};
use phalanx_lab::{Action, LabOptions};

const CONNECTIONS: u32 = 2200;
/// The minimum allowed value. It is less than the two thirds of the connections that each member holds.
const MAX_FLOWS: &str = "max_flows = 1024";

#[test]
fn full_flow_table_falls_back_to_hashed_backend_and_is_counted() {
    let full = lossless(LabOptions {
        forwarder_lines: MAX_FLOWS.to_owned(),
        ..site(CONNECTIONS, &[at(1.0, Action::Kill(2))])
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
