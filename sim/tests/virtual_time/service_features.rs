//! Random seeds with both kinds of NAT and with client affinity.

use phalanx_sim::faults::Fault;
use phalanx_sim::runner::Options;

use crate::random_seeds::{assert_caught, assert_no_violations};

#[test]
fn nat_and_affinity_pass_all_checkers() {
    let plain = Options::default();
    assert_no_violations(0..20, Options { nat: true, ..plain });
    assert_no_violations(20..30, Options { affinity: true, ..plain });
    assert_no_violations(30..40, Options { nat: true, affinity: true, mixed: true, ..plain });
}

#[test]
fn every_planted_fault_is_caught() {
    let nat = Fault::NAT.map(|fault| (fault, "translates", Options { nat: true, ..Options::default() }));
    let affinity = (Fault::AffinityIgnored, "affinity", Options { affinity: true, ..Options::default() });
    for (fault, checker, options) in nat.into_iter().chain([affinity]) {
        assert_caught(fault, checker, options, if fault == Fault::NatListsNotPulled { 19 } else { 0 });
    }
}

#[test]
fn source_nat_passes_all_checkers() {
    let plain = Options { snat: true, ..Options::default() };
    assert_no_violations(0..20, plain);
    assert_no_violations(20..30, Options { affinity: true, mixed: true, ..plain });
    // A nearly full table must keep the record of a half-closed download, although it is on its hashed backend.
    assert_no_violations(1991..1992, plain);
}

#[test]
fn every_planted_fault_of_source_nat_is_caught() {
    let plain = Options { snat: true, ..Options::default() };
    for (fault, checker, options, promising) in [
        (Fault::SourceNotClaimed, "sticky", plain, 4),
        (Fault::SynSkipsBackup, "sticky", Options { calm: true, ..plain }, 7),
    ] {
        assert_caught(fault, checker, options, promising);
    }
}
