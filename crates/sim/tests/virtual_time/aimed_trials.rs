//! The aimed trials, with and without `replicate_after`.

use std::time::Duration;

use phalanx_sim::aimed_trials::{TRIALS, Trial};
use phalanx_sim::faults::Fault;
use phalanx_sim::runner::{self, Options};

const YOUNG_FOR: Duration = Duration::from_millis(250);
const FLOOD: &str = "crash,drain,flood";
const SECOND_CRASH: &str = "crash,drain,crash";

/// Counts the broken connections of the first seeds, excused ones included.
fn broken(name: &str, seeds: u64, options: Options) -> u64 {
    let options = Options { trial: Trial::named(name), ..options };
    assert!(options.trial.is_some(), "{name}");
    (0..seeds).map(|seed| runner::run(seed, options).broken_since(Duration::ZERO)).sum()
}

#[test]
fn no_trial_breaks_a_connection_by_default() {
    for trial in TRIALS {
        assert_eq!(broken(trial.name, 1, Options::default()), 0, "{}", trial.name);
    }
}

#[test]
fn young_flows_break_only_in_a_flood_or_a_second_crash() {
    let young = Options { replicate_after: YOUNG_FOR, ..Options::default() };
    for trial in TRIALS.iter().filter(|trial| ![FLOOD, SECOND_CRASH].contains(&trial.name)) {
        assert_eq!(broken(trial.name, 1, young), 0, "{}", trial.name);
    }
    assert!(broken(SECOND_CRASH, 1, young) < 4);
    // Guesses by the frozen slot table would fail a fifth of the 400 connects during the flood.
    assert!(broken(FLOOD, 1, young) < 20);
}

/// Negative control: the trials must notice if a lost member's slot table is not used.
#[test]
fn young_flows_break_without_the_lost_members_slot_table() {
    let young = Options { replicate_after: YOUNG_FOR, ..Options::default() };
    let broken = |fault| broken("crash,drain", 6, Options { fault, ..young });
    assert_eq!(broken(None), 0);
    assert!(broken(Some(Fault::EarlierSlotsIgnored)) > 0);
}

#[test]
fn crash_while_the_checks_disagree_breaks_connections_only_if_a_failed_check_is_ignored() {
    let broken = |fault| broken("checks-fail+crash", 8, Options { fault, ..Options::default() });
    assert_eq!(broken(None), 0);
    assert!(broken(Some(Fault::FailedCheckIgnored)) > 0);
}
