//! The aimed trials, with and without `replicate_after`.

use std::time::Duration;

use phalanx_sim::aimed_trials::{TRIALS, Trial};
use phalanx_sim::faults::Fault;
use phalanx_sim::runner::{self, Options};
use phalanx_testkit::{sample, seeds};

use crate::random_seeds::exposing_seed;

const YOUNG_FOR: Duration = Duration::from_millis(250);
const FLOOD: &str = "crash,drain,flood";
const SECOND_CRASH: &str = "crash,drain,crash";

/// Counts the broken connections of one seed, excused ones included.
fn broken(name: &str, seed: u64, options: Options) -> u64 {
    let options = Options { trial: Trial::named(name), ..options };
    assert!(options.trial.is_some(), "{name}");
    runner::run(seed, options).broken_since(Duration::ZERO)
}

/// Asserts that the trial breaks connections with the planted fault, and none without it.
fn assert_breaks_only_with(fault: Fault, name: &str, promising: u64, options: Options) {
    let faulty = Options { fault: Some(fault), ..options };
    let exposed = exposing_seed(fault.name(), promising, |seed| broken(name, seed, faulty) > 0);
    for seed in seeds(exposed..exposed + 8) {
        assert_eq!(broken(name, seed, options), 0, "seed {seed}");
    }
}

#[test]
fn no_trial_breaks_a_connection_by_default() {
    for trial in TRIALS {
        assert_eq!(broken(trial.name, 0, Options::default()), 0, "{}", trial.name);
    }
}

#[test]
fn young_flows_break_only_in_a_flood_or_a_second_crash() {
    let young = Options { replicate_after: YOUNG_FOR, ..Options::default() };
    for trial in sample(TRIALS).filter(|trial| ![FLOOD, SECOND_CRASH].contains(&trial.name)) {
        assert_eq!(broken(trial.name, 0, young), 0, "{}", trial.name);
    }
    assert!(broken(SECOND_CRASH, 0, young) < 4);
    // Guesses by the frozen slot table would fail a fifth of the 400 connects during the flood.
    assert!(broken(FLOOD, 0, young) < 20);
}

/// Negative control: the trials must notice if a lost member's slot table is not used.
#[test]
fn young_flows_break_without_the_lost_members_slot_table() {
    let young = Options { replicate_after: YOUNG_FOR, ..Options::default() };
    assert_breaks_only_with(Fault::EarlierSlotsIgnored, "crash,drain", 3, young);
}

#[test]
fn crash_while_the_checks_disagree_breaks_connections_only_if_a_failed_check_is_ignored() {
    assert_breaks_only_with(Fault::FailedCheckIgnored, "checks-fail+crash", 0, Options::default());
}

#[test]
fn lookups_that_fill_the_flow_table_break_no_idle_connection() {
    assert_breaks_only_with(Fault::OnlyDormantEvicted, "full-table,lookups", 0, Options::default());
}

#[test]
fn short_connections_that_fill_the_flow_table_break_no_idle_connection() {
    assert_breaks_only_with(Fault::OnlyDormantEvicted, "full-table,short-connections", 0, Options::default());
}
