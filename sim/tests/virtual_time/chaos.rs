//! Chaos runs: continuous changes, with constant tuple reuse.

use std::time::Duration;

use phalanx_sim::runner::{self, Options};

use crate::random_seeds::assert_no_violations;

fn chaos(sites: usize) -> Options {
    Options { sites, chaos: Some(Duration::from_secs(180)), ..Options::default() }
}

#[test]
fn overlapping_handovers_break_no_connection() {
    for sites in phalanx_testkit::sample([3, 2, 1]) {
        for report in assert_no_violations(0..2, chaos(sites)) {
            let (changes, opened) = (report.schedule.len(), report.opened);
            assert!(changes > 40 && opened > 2_000, "{changes} changes, {opened} connections");
        }
    }
}

#[test]
fn without_replication_chaos_breaks_connections() {
    let report = runner::run(0, Options { no_replication: true, ..chaos(3) });
    assert!(report.broken() > 10, "{}", report.broken());
}
