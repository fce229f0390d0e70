//! Random seeds with overrides, reset votes, self-demotion and withdrawals before a leave.

use phalanx_sim::faults::Fault;
use phalanx_sim::runner::Options;

use crate::random_seeds::{assert_caught, assert_no_violations};

fn options() -> Options {
    Options { coordination: true, ..Options::default() }
}

#[test]
fn members_decide_together_and_pass_all_checkers() {
    assert_no_violations(0..300, options());
}

#[test]
fn every_planted_fault_is_caught() {
    for fault in Fault::COORDINATION {
        let promising = match fault {
            Fault::VotesForged => 4,
            Fault::ProbesLost => 1,
            _ => 0,
        };
        assert_caught(fault, "coordinates", options(), promising);
    }
}

fn in_surroundings() -> Options {
    Options { surroundings: true, members: Some(2), snat: true, ..Options::default() }
}

#[test]
fn members_judge_themselves_rightly_in_unusual_surroundings() {
    assert_no_violations(0..60, in_surroundings());
    assert_no_violations(0..60, Options { surroundings: true, ..Options::default() });
}

#[test]
fn every_wrong_inference_is_caught() {
    for fault in Fault::SURROUNDINGS {
        assert_caught(fault, "judges", in_surroundings(), 0);
    }
}
