//! Changes to the service catalog during crashes, partitions, lost disks and wrong clocks.

use phalanx_sim::faults::Fault;
use phalanx_sim::runner::Options;

use crate::random_seeds::{assert_caught, assert_no_violations, mean};

fn catalog() -> Options {
    Options { catalog: true, ..Options::default() }
}

#[test]
fn members_converge_and_keep_acknowledged_changes() {
    let reports = assert_no_violations(0..80, catalog());
    let acknowledged = mean(&reports, |report| report.catalog_writes.acknowledged);
    let overwritten = mean(&reports, |report| report.catalog_writes.overwritten);
    assert!(acknowledged > 9.4 && overwritten > 0.2, "per seed: {acknowledged} and {overwritten}");
}

#[test]
fn every_planted_fault_is_caught() {
    for fault in Fault::CATALOG {
        // The checker that must notice, and a seed to try first.
        let (checker, promising) = match fault {
            Fault::DigestsIgnored => ("converges", 0),
            Fault::SnapshotNotPulled => ("converges", 10),
            Fault::ReplicaIdReused => ("durable", 4),
            Fault::FullDiskIgnored => ("durable", 10),
            Fault::TicketsHidden => ("serial", 1),
            _ => ("durable", 0),
        };
        assert_caught(fault, checker, catalog(), promising);
    }
}
