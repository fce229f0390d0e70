//! Runs random seeds against the checkers, and tests that the simulator is deterministic and detects planted faults.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use phalanx_sim::checks::Violation;
use phalanx_sim::consistency_comparison;
use phalanx_sim::double_failure;
use phalanx_sim::fault_detection;
use phalanx_sim::faults::Fault;
use phalanx_sim::runner::{self, Options};
use phalanx_sim::schedule::{Change, generate};
use phalanx_sim::settings::{LARGE, Settings};
use phalanx_sim::shrink_schedule::shrink;
use phalanx_sim::world::Report;
use phalanx_testkit::{sample, seeds};

/// The number of seeds with the default options. Use `cargo xtask sim` for more.
const SEEDS: u64 = 300;

/// The tests are sized for two CPUs.
const THREADS: usize = 2;

/// Seeds 0, 18 and 39 are sensitive to the iteration order of hash maps.
#[test]
fn the_same_seed_gives_the_same_run() {
    let mut traces = BTreeSet::new();
    let seeds: Vec<u64> = [0, 18].into_iter().chain(sample([39, 3, 17])).collect();
    for &seed in &seeds {
        let [one, other] = [(); 2].map(|()| runner::run(seed, Options::default()));
        assert_eq!(
            (one.trace, one.packets, one.opened),
            (other.trace, other.packets, other.opened),
            "{seed}"
        );
        traces.insert(one.trace);
    }
    assert_eq!(traces.len(), seeds.len(), "different seeds have different traces");
}

fn describe(report: &Report) -> Vec<String> {
    let words =
        |violation: &Violation| format!("seed {}: {}: {}", report.seed, violation.checker, violation.what);
    report.violations.iter().map(words).collect()
}

/// Runs the share of `all` that [`seeds`] selects.
pub(crate) fn run_sample(all: Range<u64>, options: Options) -> Vec<Report> {
    let (Range { start, end }, mut reports) = (seeds(all), Vec::new());
    runner::run_many(start, end - start, THREADS, options, |report| reports.push(report));
    reports
}

/// Runs a sample of these seeds and asserts that there are no violations.
#[track_caller]
pub(crate) fn assert_no_violations(all: Range<u64>, options: Options) -> Vec<Report> {
    let reports = run_sample(all, options);
    let found: Vec<String> = reports.iter().flat_map(describe).collect();
    assert!(found.is_empty(), "{options:?}\n{}", found.join("\n"));
    reports
}

/// Returns a seed for which a negative control `shows` its fault. It tries `promising` first, and prints a better one.
#[track_caller]
pub(crate) fn exposing_seed(what: &str, promising: u64, mut shows: impl FnMut(u64) -> bool) -> u64 {
    let found = [promising].into_iter().chain(0..150).find(|seed| shows(*seed));
    let seed = found.unwrap_or_else(|| panic!("no seed exposes {what}"));
    if seed != promising {
        println!("To save time, try seed {seed} first for {what}.");
    }
    seed
}

/// Asserts that `checker` catches the planted fault.
#[track_caller]
pub(crate) fn assert_caught(fault: Fault, checker: &str, options: Options, promising: u64) {
    let shows = |seed| fault_detection::caught_in(seed, fault, options).contains(checker);
    exposing_seed(&format!("{} to {checker}", fault.name()), promising, shows);
}

/// Returns the mean of `figure` per seed, so that a threshold holds for a sample as for all seeds.
pub(crate) fn mean(reports: &[Report], figure: impl Fn(&Report) -> u64) -> f64 {
    reports.iter().map(figure).sum::<u64>() as f64 / reports.len() as f64
}

#[test]
fn random_seeds_pass_all_checkers() {
    for report in assert_no_violations(0..SEEDS, Options::default()) {
        assert!(
            report.off_hash * 3 >= report.live && report.live > 20,
            "seed {}: {} of {} off their hashed backend",
            report.seed,
            report.off_hash,
            report.live
        );
    }
}

/// If one member leaves while the other restarts, only the leaving member has the flows for a moment.
#[test]
fn two_members_pass_all_checkers() {
    assert_no_violations(100..200, Options { members: Some(2), ..Options::default() });
}

#[test]
fn crash_with_batched_or_held_back_records_passes_all_checkers() {
    let [batched, held_back] = [Duration::ZERO, Duration::from_secs(1)].map(|replicate_after| {
        let reports =
            assert_no_violations(0..160, Options { calm: true, replicate_after, ..Options::default() });
        mean(&reports, |report| report.crashes.unreplicated as u64)
    });
    assert!(
        batched > 2.0 / 3.0 && held_back > 2.0 * batched,
        "only record lost, per seed: {batched} and {held_back}"
    );
}

/// Negative control: the simulator must detect broken connections when replication is off.
#[test]
fn connections_break_only_without_replication() {
    let run = |seed, no_replication| runner::run(seed, Options { no_replication, ..Options::default() });
    // Only one seed in three loses a member with unreplicated flows.
    let exposed = exposing_seed("the lack of replication", 0, |seed| {
        let report = run(seed, true);
        report.broken() >= 2 && report.violations.iter().any(|violation| violation.checker == "sticky")
    });
    let report = run(exposed, false);
    assert!(report.broken() == 0 && report.violations.is_empty(), "{:?}", report.violations);
}

/// Returns the options that expose a fault, and a seed to try first.
fn exposing_run(fault: Fault) -> (Options, u64) {
    let plain = Options::default();
    let harsh = Options { harsh: true, ..plain };
    match fault {
        Fault::CacheUsedForSyn => (plain, 21),
        Fault::CacheNotInvalidated => (harsh, 87),
        Fault::NotInherited => (plain, 56),
        Fault::RecoveredOverwrites => (plain, 46),
        Fault::BootTakenForRefutation => (plain, 496),
        // Transfers nearly always finish before a packet needs the handover window.
        Fault::NoWindow => (plain, 422),
        Fault::RecordNotForgotten => (harsh, 4),
        Fault::SynTakenAnywhere => (harsh, 0),
        Fault::SitesNotAsked | Fault::PickedUnasked => (Options { sites: 3, ..plain }, 5),
        Fault::SynNotPassedOn | Fault::EndedUsedAnywhere => (harsh, 22),
        // Every change flushes the microflow cache, so this fault needs long pauses.
        Fault::IndexNeverEnds => (Options { pauses: true, ..plain }, 1),
        Fault::SpreadFlowCached => (Options { sprays: true, ..plain }, 90),
        Fault::NoLease => (plain, 100),
        Fault::FailureIgnored => (plain, 75),
        Fault::NoTouches => (plain, 24),
        Fault::BackupForgets => (plain, 4),
        Fault::IdleNotAsked | Fault::NoReports | Fault::DormantDropped => (plain, 3),
        Fault::StaleTable | Fault::HopsNotCounted => (plain, 2),
        Fault::SuspicionIgnored | Fault::FormerKept | Fault::RecordNotCarried => (plain, 1),
        _ => (plain, 0),
    }
}

#[test]
fn every_planted_fault_is_caught() {
    let mut clean = BTreeMap::new();
    for fault in Fault::ALL {
        let (options, promising) = exposing_run(fault);
        let mut is_clean = |seed| {
            let run = (format!("{options:?}"), seed);
            *clean.entry(run).or_insert_with(|| runner::run(seed, options).violations.is_empty())
        };
        let faulty = Options { fault: Some(fault), ..options };
        let shows = |seed| !runner::run(seed, faulty).violations.is_empty() && is_clean(seed);
        exposing_seed(fault.name(), promising, shows);
    }
}

/// Only these checkers detect an owner without a valid lease, and hand-offs to a member that is long dead.
#[test]
fn checkers_cover_leases_and_suspicion() {
    assert_caught(Fault::NoLease, "one-owner", Options::default(), 100);
    assert_caught(Fault::SuspicionIgnored, "diverts", Options::default(), 1);
}

#[test]
fn ipv6_icmp_and_differing_backend_lists_pass_all_checkers() {
    let reports = assert_no_violations(0..60, Options { mixed: true, ..Options::default() });
    let right = mean(&reports, |report| report.errors[0]);
    assert!(right > 167.0, "only {right} ICMP errors per seed reached their connection's backend");
}

/// Negative control: without replication, ICMP errors and IPv6 packets are misrouted too.
#[test]
fn icmp_and_ipv6_are_misrouted_without_replication() {
    let mut misrouted = [0, 0];
    let options = Options { mixed: true, no_replication: true, ..Options::default() };
    let is_shown = (0..50).any(|seed| {
        let report = runner::run(seed, options);
        for violation in report.violations.iter().filter(|violation| violation.checker == "sticky") {
            misrouted[0] += u64::from(violation.what.contains("(IcmpError)"));
            misrouted[1] += u64::from(violation.what.contains("2001:db8:"));
        }
        misrouted.iter().all(|misrouted| *misrouted > 2)
    });
    assert!(is_shown, "{misrouted:?}");
}

/// Use `cargo xtask sim --members 1000` for larger clusters.
#[test]
fn large_cluster_passes_all_checkers() {
    for (members, opened) in sample([(20, 100), (LARGE + 6, 400)]) {
        let report = runner::run(0, Options { members: Some(members), ..Options::default() });
        assert!(report.opened > opened && report.off_hash * 3 >= report.live, "{} opened", report.opened);
        assert!(report.violations.is_empty(), "{:?}", report.violations);
    }
}

/// Runs two rounds of four hours. Use `cargo xtask sim --days 3` for longer runs.
#[test]
fn state_does_not_grow_over_hours() {
    let options = Options { members: Some(2), rounds: Some(2), ..Options::default() };
    let report = runner::run(1, options);
    assert!(report.virtual_time.as_secs() >= 8 * 3_600, "only {:?} elapsed", report.virtual_time);
    assert!(report.opened > 50 && report.off_hash * 3 >= report.live, "{report:?}");
    assert!(report.violations.is_empty(), "{:?}", report.violations);
}

#[test]
fn failing_schedule_is_shrunk() {
    let settings = Settings { replication: false, ..Settings::from_seed(2, Some(3)) };
    let mut schedule = generate(&settings);
    schedule.push((Duration::from_secs(20), Change::Crash(1)));
    schedule.push((Duration::from_secs(21), Change::Rehash));
    let short = shrink(&settings, schedule.clone(), "sticky");
    assert!(short.len() < schedule.len(), "{short:?}");
    let report = phalanx_sim::world::run_schedule(settings, short, false);
    assert!(report.violations.iter().any(|violation| violation.checker == "sticky"));
}

#[test]
fn local_tables_break_connections_where_phalanx_does_not() {
    let crash = consistency_comparison::KINDS
        .iter()
        .position(|(kind, _)| *kind == "member crashes")
        .expect("in the table");
    let [local, phalanx] = [1, 2].map(|balancer| consistency_comparison::cell(crash, balancer, 0, 5));
    assert!(local.broken * 20 > local.open, "{local:?}");
    assert!(phalanx.broken == 0 && phalanx.open > 150, "{phalanx:?}");
}

/// This is the worst case of two failures. One backup does not survive it, but two do.
#[test]
fn second_backup_survives_loss_of_owner_and_backup() {
    let [one, learned, cached, two] = double_failure::CASES.map(|case| double_failure::loss(case, 0, 4));
    for loss in [one, learned, cached, two] {
        assert!(loss.orphans > 20 && loss.open > 150, "{loss:?}");
    }
    assert!(one.broken_orphans * 5 > one.orphans, "{one:?}");
    for caching in [learned, cached] {
        assert!(caching.broken_orphans * 10 < one.broken_orphans * 9, "{caching:?}, without caches {one:?}");
    }
    assert_eq!((two.broken_orphans, two.broken), (0, 0), "{two:?}");
}

/// Members must not cache records that a reuse of the tuple would make wrong.
#[test]
fn per_packet_ecmp_breaks_no_connection() {
    let opened =
        mean(&assert_no_violations(0..60, Options { sprays: true, ..Options::default() }), |report| {
            report.opened
        });
    assert!(opened > 84.0, "{opened} connections per seed");
}

/// A member with a cached record reports only some packets to the owner, possibly not the last ones before a pause.
#[test]
fn a_busy_connection_outlives_a_pause_of_nearly_the_idle_timeout() {
    assert_no_violations(0..20, Options { pauses: true, ..Options::default() });
}

/// Whole sites crash or are partitioned, and clients' packets enter at other sites.
#[test]
fn over_several_sites_no_connection_breaks() {
    for sites in [2, 3] {
        let opened = mean(&assert_no_violations(0..40, Options { sites, ..Options::default() }), |report| {
            report.opened
        });
        assert!(opened > 100.0, "{opened} connections per seed, {sites} sites");
    }
    let options = Options { sites: 3, no_replication: true, ..Options::default() };
    exposing_seed("the lack of replication between sites", 0, |seed| runner::run(seed, options).broken() > 0);
}

/// Compares with a negative control that has cache fill turned off.
#[test]
fn cache_fill_reduces_hand_offs() {
    let hand_offs = |no_cache_fill| {
        mean(&run_sample(0..20, Options { no_cache_fill, ..Options::default() }), |report| report.hand_offs)
    };
    let (with, without) = (hand_offs(false), hand_offs(true));
    assert!(with < without * 0.8, "{with} and {without}");
}

#[test]
fn two_backups_pass_all_checkers() {
    assert_no_violations(0..30, Options { more_backups: 1, ..Options::default() });
}

/// The owner crashes while two of the other holders cannot reach each other. Every holder gets every record, but the
/// new owner may not have marked one as protected yet, which is a limit in docs/contributing/design/decision.md.
#[test]
fn records_reach_both_backups_after_a_crash_during_a_partition() {
    let report = runner::run(952, Options { more_backups: 1, ..Options::default() });
    let violations = &report.violations;
    assert!(violations.iter().all(|violation| violation.what.ends_with(": unprotected")), "{violations:?}");
}

#[test]
fn regression_seeds_pass_all_checkers() {
    let plain = Options::default();
    let (sprays, mixed) = (Options { sprays: true, ..plain }, Options { mixed: true, ..plain });
    let (two_backups, calm) = (Options { more_backups: 1, ..plain }, Options { calm: true, ..plain });
    for (options, seed, scenario) in sample([
        (plain, 231, "a backup's records are idle while its daemon restarts with pinned tables"),
        (plain, 640, "a daemon restarts before it has dropped the records of lost rows"),
        (plain, 3818, "a daemon restarts with pinned tables, and all peers have lost theirs"),
        (plain, 3698, "a removed member returns as the other holder dies"),
        (plain, 1991, "a full table has a half-closed connection whose backend is drained"),
        (plain, 3917, "the last members leave"),
        (
            calm,
            23,
            "the owner dies just after a silent client's handshake, and the backup's copy is half-open",
        ),
        (sprays, 111, "a reused tuple is cached while the microflow cache has its old backend"),
        (two_backups, 6670, "a row gets a new backup while its owner is suspected"),
        (two_backups, 9803, "a cache uses a record that was delayed in transit"),
        (two_backups, 7252, "a FIN meets the ended record of the tuple's previous connection"),
        (two_backups, 1967, "the owner dies, and only the second backup knows that the tuple was reused"),
        (two_backups, 1455, "on one side of a partition only a second backup has the record"),
        (sprays, 6197, "a tuple is reused as a partition heals"),
        (sprays, 873, "a segment waits at a paused member while the other holder is lost"),
        (sprays, 1201, "a tuple is reused while the microflow cache still has its ended connection"),
        (sprays, 4717, "a SYN is retransmitted to a new owner, and its ACK reaches the previous one"),
        (mixed, 2123, "a backend fails and recovers while a cache still names it"),
        (mixed, 8125, "the only member that has a backend in its list leaves"),
        (mixed, 414, "a SYN reaches a backup that has lost most of the others"),
        (mixed, 1135, "one holder is dead and the other suspected by mistake"),
        (mixed, 2097, "an ICMP error is about datagrams that have left a failed backend"),
    ]) {
        let report = runner::run(seed, options);
        assert!(report.violations.is_empty(), "{scenario}: {:?}", report.violations);
    }
}
