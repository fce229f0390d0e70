//! Least connections, slow start and `affinity_timeout`: the aimed trials, and random seeds.

use std::time::Duration;

use phalanx_sim::aimed_trials::{TRIALS, Trial};
use phalanx_sim::faults::Fault;
use phalanx_sim::runner::{self, Options};
use phalanx_sim::settings::Balance;
use phalanx_testkit::{sample, seeds};

use crate::random_seeds::{assert_no_violations, exposing_seed};

const NONE: Balance = Balance { least_connections: false, slow_start: None, affinity_timeout: None };
const LEAST: Balance = Balance { least_connections: true, ..NONE };
const RAMP: Balance = Balance { slow_start: Some(Duration::from_secs(10)), ..NONE };
const PINS: Balance = Balance { affinity_timeout: Some(Duration::from_secs(10)), ..NONE };

fn with(balance: Balance) -> Options {
    Options { balance, ..Options::default() }
}

#[test]
fn each_setting_passes_all_checkers() {
    assert_no_violations(0..20, with(LEAST));
    assert_no_violations(20..30, with(RAMP));
    assert_no_violations(30..40, with(PINS));
}

/// A flood evicts the half-open records on which picks depend.
#[test]
fn least_connections_breaks_no_connection_without_a_flood() {
    for trial in sample(TRIALS).filter(|trial| !trial.name.contains("flood")) {
        let report = runner::run(0, Options { trial: Some(trial), ..with(LEAST) });
        assert_eq!(report.broken_since(Duration::ZERO), 0, "{}", trial.name);
    }
}

#[test]
fn crash_breaks_connections_if_a_picked_syn_skips_the_backup() {
    let breaks = |seed, fault| {
        let options = Options { trial: Trial::named("crash"), fault, ..with(LEAST) };
        runner::run(seed, options).broken_since(Duration::ZERO) > 0
    };
    // In about one seed of twelve, the crash falls into a handshake that needs the backup.
    let exposed = exposing_seed("a picked SYN that skips the backup", 16, |seed| {
        breaks(seed, Some(Fault::SynNotPassedOn))
    });
    assert!(seeds(exposed..exposed + 12).all(|seed| !breaks(seed, None)));
}

#[test]
fn connected_client_keeps_its_backend_over_drains_and_a_crash() {
    let is_split = |fault| {
        let report = runner::run(0, Options { trial: Trial::named("drain+crash"), fault, ..with(PINS) });
        report.violations.iter().any(|violation| violation.checker == "affinity")
    };
    assert!(!is_split(None));
    assert!(is_split(Some(Fault::PinsIgnored)));
}
