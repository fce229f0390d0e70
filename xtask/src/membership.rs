//! `cargo xtask membership`: the long runs of `bench/examples/trials.rs`, two at a time.

use std::collections::VecDeque;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Context as _, Result, bail};

use crate::{cargo, execute, target};

/// The runs that fit into six minutes of CI, as mode, members and profile. The `trials` program checks the targets of
/// the LAN profile:
///
/// - All members suspect a killed one within 0.8 s, and confirm it within 3 s (99th percentile of 100 trials, 1 %
///   loss).
/// - No member is wrongly confirmed down in an hour at 5 % loss.
/// - No member is confirmed down after a pause of half the suspicion time.
const SHORT: &[[&str; 3]] =
    &[["kill", "100", "lan"], ["quiet", "10", "lan"], ["kill", "10", "lan"], ["stall", "10", "lan"]];

/// The runs that `--long` adds.
const LONG: &[[&str; 3]] = &[
    ["quiet", "100", "lan"],
    ["kill", "100", "wan"],
    ["quiet", "10", "wan"],
    ["kill", "10", "wan"],
    ["stall", "10", "wan"],
    ["kill", "3", "lan"],
    ["kill", "2", "lan"],
];

/// The number of parallel runs, chosen for CI runners with two CPUs.
const PARALLEL_RUNS: usize = 2;

pub(crate) fn run(root: &Path, long: bool) -> Result<()> {
    // With the features of the whole workspace, cargo reuses what `cargo test` has built.
    let build = ["build", "--quiet", "--workspace", "--exclude", "phalanx-kubernetes", "--example", "trials"];
    execute(&mut cargo(root, &build))?;
    let program = target(root).join("debug/examples/trials");
    let runs = SHORT.iter().chain(if long { LONG } else { &[] });
    let queue = Mutex::new(runs.copied().collect::<VecDeque<_>>());
    let missed = Mutex::new(Vec::new());
    let started = Instant::now();
    let work = || -> Result<()> {
        loop {
            let next = queue.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
            let Some(run) = next else { return Ok(()) };
            let good = trial(Command::new(&program).args(run), &run.join(" "))?;
            if !good {
                missed.lock().unwrap_or_else(PoisonError::into_inner).push(run.join(" "));
            }
        }
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..PARALLEL_RUNS).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| match worker.join() {
            Ok(result) => result,
            Err(_) => bail!("a trial's worker thread panicked"),
        })
    })?;
    let missed = missed.into_inner().unwrap_or_else(PoisonError::into_inner);
    if !missed.is_empty() {
        bail!("membership: targets missed or results missing: {}", missed.join(", "));
    }
    println!("membership: all targets met, in {} s", started.elapsed().as_secs());
    Ok(())
}

/// Executes one run, prints its output in one piece, and returns whether it met its targets.
fn trial(command: &mut Command, name: &str) -> Result<bool> {
    let started = Instant::now();
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("cannot start the trials ({name})"))?;
    println!(
        "\n{name}, {} s:\n{}",
        started.elapsed().as_secs(),
        String::from_utf8_lossy(&output.stdout).trim()
    );
    Ok(output.status.success())
}
