//! Changes to the service catalog during crashes, partitions, lost disks and wrong clocks.

use phalanx_sim::fault_detection;
use phalanx_sim::faults::Fault;
use phalanx_sim::runner::{self, Options};
use phalanx_sim::world::catalog_history::WriteCounts;

fn catalog() -> Options {
    Options { catalog: true, ..Options::default() }
}

#[test]
fn members_converge_and_keep_acknowledged_changes() {
    let mut writes = WriteCounts::default();
    runner::run_many(0, 16, 2, catalog(), |report| {
        assert!(report.violations.is_empty(), "seed {}: {:?}", report.seed, report.violations);
        writes += report.catalog_writes;
    });
    assert!(writes.acknowledged > 150 && writes.overwritten > 20, "{writes:?}");
}

#[test]
fn every_planted_fault_is_caught() {
    for fault in Fault::CATALOG {
        // The checker that must notice, and a seed to try first.
        let (checker, promising) = match fault {
            Fault::DigestsIgnored => ("converges", 0),
            Fault::SnapshotNotPulled => ("converges", 14),
            Fault::ReplicaIdReused => ("durable", 4),
            Fault::FullDiskIgnored => ("durable", 10),
            _ => ("durable", 0),
        };
        let shows = |seed| fault_detection::caught_in(seed, fault, catalog()).contains(checker);
        assert!([promising].into_iter().chain(0..150).any(shows), "{} passes {checker}", fault.name());
    }
}
