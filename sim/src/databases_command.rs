//! `cargo xtask sim --databases`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use clap::ValueEnum as _;
use phalanx_sim::databases::scenario::Scenario;
use phalanx_sim::databases::{Planted, Report, run};

/// Prints the scenario and the events of one seed.
pub(crate) fn trace(seed: u64, planted: Option<Planted>) -> ExitCode {
    let scenario = Scenario::from_seed(seed);
    println!("{:?}", Scenario { changes: Vec::new(), ..scenario.clone() });
    let report = run(&scenario, planted, true);
    for (at, line) in &report.log {
        println!("{:>9.3} {line}", at.as_secs_f64());
    }
    for violation in &report.violations {
        println!("{:>9.3} {}: {}", violation.at.as_secs_f64(), violation.checker, violation.what);
    }
    if report.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the seeds, and prints each that fails.
pub(crate) fn run_seeds(seeds: std::ops::Range<u64>, threads: usize, planted: Option<Planted>) -> ExitCode {
    let next = AtomicU64::new(seeds.start);
    let reports = Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| {
                for seed in std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
                    .take_while(|seed| *seed < seeds.end)
                {
                    let report = run(&Scenario::from_seed(seed), planted, false);
                    reports.lock().expect("no thread has panicked").insert(seed, report);
                }
            });
        }
    });
    let reports: BTreeMap<u64, Report> = reports.into_inner().expect("no thread has panicked");
    let mut by_checker: BTreeMap<&str, u64> = BTreeMap::new();
    for (seed, report) in &reports {
        for violation in &report.violations {
            println!("seed {seed}: {} at {:.3?}: {}", violation.checker, violation.at, violation.what);
            *by_checker.entry(violation.checker).or_default() += 1;
        }
    }
    let count = |has: fn(&Report) -> bool| reports.values().filter(|report| has(report)).count();
    let failed = count(|report| !report.violations.is_empty());
    let attempts: u64 = reports.values().map(|report| report.attempts).sum();
    let served: u64 = reports.values().map(|report| report.served).sum();
    println!("{} seeds: {failed} failed; {served} of {attempts} SYNs reached a writer", reports.len());
    println!(
        "  in {} seeds, one side of a partition drained or reset a server that worked for the other",
        count(|report| report.has_served_both_sides)
    );
    println!(
        "  in {} seeds, two servers took writes; in {}, a member reported that",
        count(|report| report.has_two_writers),
        count(|report| report.has_reported_writers)
    );
    for (checker, seeds) in by_checker {
        println!("  {checker:12} in {seeds} seeds");
    }
    if failed == 0 {
        return ExitCode::SUCCESS;
    }
    let planted =
        planted.and_then(|planted| Some(format!(" --plant {}", planted.to_possible_value()?.get_name())));
    println!("  cargo xtask sim --databases{} --trace SEED", planted.unwrap_or_default());
    ExitCode::FAILURE
}
