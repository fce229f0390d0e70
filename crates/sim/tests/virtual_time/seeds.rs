//! Runs of the simulator: that it can be trusted, and what it finds.

use std::collections::BTreeSet;
use std::ops::Range;

use phalanx_sim::checks::Violation;
use phalanx_sim::consistency;
use phalanx_sim::faults::Fault;
use phalanx_sim::losses;
use phalanx_sim::planted;
use phalanx_sim::runner::{self, Options};
use phalanx_sim::schedule::{Change, generate};
use phalanx_sim::settings::{LARGE, Settings};
use phalanx_sim::shrink::shrink;
use phalanx_sim::world::Report;

/// Seeds of one `cargo test`; `cargo xtask sim` runs as many as you like.
const SEEDS: u64 = 300;

/// The machines that run this have two cores.
const THREADS: usize = 2;

/// The order in which a hash map gives its keys once decided what happened in seeds 0, 18 and 39.
#[test]
fn the_same_seed_gives_the_same_run() {
    let mut traces = BTreeSet::new();
    let seeds = [0, 3, 17, 18, 39];
    for seed in seeds {
        let [one, other] = [(); 2].map(|()| runner::run(seed, Options::default()));
        assert_eq!(
            (one.trace, one.packets, one.opened),
            (other.trace, other.packets, other.opened),
            "{seed}"
        );
        traces.insert(one.trace);
    }
    assert_eq!(traces.len(), seeds.len(), "a trace tells runs apart");
}

fn described(report: &Report) -> Vec<String> {
    let words =
        |violation: &Violation| format!("seed {}: {}: {}", report.seed, violation.checker, violation.what);
    report.violations.iter().map(words).collect()
}

/// Runs these seeds, none of which may break a promise.
#[track_caller]
fn sound(seeds: Range<u64>, options: Options) -> Vec<Report> {
    let mut reports = Vec::new();
    runner::run_many(seeds.start, seeds.end - seeds.start, THREADS, options, |report| reports.push(report));
    let found: Vec<String> = reports.iter().flat_map(described).collect();
    assert!(found.is_empty(), "{options:?}\n{}", found.join("\n"));
    reports
}

fn opened(reports: &[Report]) -> u64 {
    reports.iter().map(|report| report.opened).sum()
}

#[test]
fn every_seed_keeps_every_promise() {
    for report in sound(0..SEEDS, Options::default()) {
        assert!(
            report.off_choice * 3 >= report.live && report.live > 20,
            "seed {}: {} of {} off the consistent choice",
            report.seed,
            report.off_choice,
            report.live
        );
    }
}

/// Where one leaves while the other restarts, nobody has the flows for a moment but who leaves.
#[test]
fn two_members_keep_every_promise() {
    sound(100..200, Options { members: Some(2), ..Options::default() });
}

/// One owner and loops aside, the simulator must find what is known to be missing: without replication connections break.
#[test]
fn without_replication_connections_break_that_otherwise_do_not() {
    let broken = |twin: bool| {
        let (mut broken, mut sticky) = (0, 0);
        runner::run_many(0, 30, THREADS, Options { twin, ..Options::default() }, |report| {
            broken += report.broken();
            sticky += u64::from(report.violations.iter().any(|violation| violation.checker == "sticky"));
        });
        (broken, sticky)
    };
    // Counted are connections, not seeds: in one seed in three is a member lost that alone had some.
    let ((twin, sticky), with) = (broken(true), broken(false));
    assert!(twin >= 60 && sticky > 0, "without replication {twin} connections break, {sticky} seeds fail");
    assert_eq!(with, (0, 0), "connections broken and seeds failed with replication");
}

/// The kind of run in which a fault shows, and where to look first for what few seeds show.
fn where_it_shows(fault: Fault) -> (Options, u64) {
    let plain = Options::default();
    let harsh = Options { harsh: true, ..plain };
    match fault {
        Fault::CacheUsedForSyn => (plain, 94),
        Fault::NotUntaught => (harsh, 219),
        Fault::NotInherited => (plain, 56),
        Fault::RecoveredOverwrites => (plain, 65),
        Fault::BootTakenForRefutation => (plain, 496),
        // Nearly always the records have come before a packet needs the window.
        Fault::NoWindow => (plain, 393),
        Fault::RecordNotForgotten => (harsh, 4),
        Fault::SynTakenAnywhere => (harsh, 0),
        Fault::SitesNotAsked | Fault::PickedUnasked => (Options { sites: 3, ..plain }, 5),
        Fault::SynNotPassedOn | Fault::EndedUsedAnywhere => (harsh, 22),
        // A change empties the index.
        Fault::IndexNeverEnds => (Options { pauses: true, ..plain }, 0),
        Fault::SpreadTaught => (Options { sprays: true, ..plain }, 41),
        _ => (plain, 0),
    }
}

#[test]
fn every_planted_fault_is_caught() {
    let is_caught = |fault: Fault| {
        let (options, promising) = where_it_shows(fault);
        let is_sound = |seed| runner::run(seed, options).violations.is_empty();
        let shows = |seed| !planted::caught_in(seed, fault, options).is_empty() && is_sound(seed);
        [promising].into_iter().chain(0..150).any(shows)
    };
    let missed: Vec<&str> =
        Fault::ALL.into_iter().filter(|fault| !is_caught(*fault)).map(Fault::name).collect();
    assert!(missed.is_empty(), "nobody catches {missed:?}");
}

/// What no other checker sees: an owner that has no business to be one, and packets for who is long dead.
#[test]
fn what_leases_and_suspicion_are_for_has_a_checker() {
    for (fault, checker) in [(Fault::NoLease, "one-owner"), (Fault::SuspicionIgnored, "diverts")] {
        let caught = (0..150).map(|seed| planted::caught_in(seed, fault, Options::default()));
        assert!(
            caught.into_iter().any(|caught| caught.contains(checker)),
            "{} passes {checker}",
            fault.name()
        );
    }
}

#[test]
fn both_families_icmp_errors_and_other_lists_of_backends_keep_every_promise() {
    let reports = sound(0..60, Options { mixed: true, ..Options::default() });
    let right: u64 = reports.iter().map(|report| report.errors[0]).sum();
    assert!(right > 10_000, "only {right} ICMP errors came to their connection's backend");
}

/// The twin: where nothing is replicated, ICMP errors and connections over IPv6 go astray too.
#[test]
fn without_replication_icmp_errors_and_ipv6_go_astray() {
    let mut astray = [0, 0];
    let options = Options { mixed: true, twin: true, ..Options::default() };
    runner::run_many(0, 50, THREADS, options, |report| {
        for violation in report.violations.iter().filter(|violation| violation.checker == "sticky") {
            astray[0] += u64::from(violation.what.contains("(IcmpError)"));
            astray[1] += u64::from(violation.what.contains("2001:db8:"));
        }
    });
    assert!(astray.iter().all(|astray| *astray > 2), "{astray:?}");
}

/// `cargo xtask sim --members 1000` takes as many as you like.
#[test]
fn a_large_site_starts_and_keeps_every_promise() {
    let report = runner::run(0, Options { members: Some(LARGE + 6), ..Options::default() });
    assert!(report.opened > 400 && report.off_choice * 3 >= report.live, "{} opened", report.opened);
    assert!(report.violations.is_empty(), "{:?}", report.violations);
}

/// Two rounds of four hours; `cargo xtask sim --days 3` runs as long as you like.
#[test]
fn hours_go_by_and_nothing_grows() {
    let options = Options { members: Some(2), rounds: Some(2), ..Options::default() };
    let report = runner::run(1, options);
    assert!(report.virtual_time.as_secs() >= 8 * 3_600, "only {:?} went by", report.virtual_time);
    assert!(report.opened > 50 && report.off_choice * 3 >= report.live, "{report:?}");
    assert!(report.violations.is_empty(), "{:?}", report.violations);
}

#[test]
fn what_fails_is_shortened_to_what_it_takes() {
    let settings = Settings { replication: false, ..Settings::from_seed(2, Some(3)) };
    let mut schedule = generate(&settings);
    schedule.push((std::time::Duration::from_secs(20), Change::Crash(1)));
    schedule.push((std::time::Duration::from_secs(21), Change::Rehash));
    let short = shrink(&settings, schedule.clone(), "sticky");
    assert!(short.len() < schedule.len(), "{short:?}");
    let report = runner::run_schedule(settings, short, false);
    assert!(report.violations.iter().any(|violation| violation.checker == "sticky"));
}

#[test]
fn local_tables_break_connections_where_phalanx_does_not() {
    let crash =
        consistency::KINDS.iter().position(|(kind, _)| *kind == "member crashes").expect("in the table");
    let [local, phalanx] = [1, 2].map(|balancer| consistency::cell(crash, balancer, 0, 5));
    assert!(local.broken * 20 > local.open, "{local:?}");
    assert!(phalanx.broken == 0 && phalanx.open > 150, "{phalanx:?}");
}

/// The worst that two members can do: one backup does not outlive it, two do.
#[test]
fn owner_and_backup_lost_at_once_break_connections_with_one_backup_and_none_with_two() {
    let [one, learned, cached, two] = losses::CASES.map(|case| losses::loss(case, 0, 4));
    for loss in [one, learned, cached, two] {
        assert!(loss.orphans > 20 && loss.open > 150, "{loss:?}");
    }
    assert!(one.broken_orphans * 5 > one.orphans, "{one:?}");
    for caching in [learned, cached] {
        assert!(caching.broken_orphans * 10 < one.broken_orphans * 9, "{caching:?}, without caches {one:?}");
    }
    assert_eq!((two.broken_orphans, two.broken), (0, 0), "{two:?}");
}

/// Nobody learns what the tuple's next use would make wrong.
#[test]
fn a_router_that_spreads_the_packets_of_each_connection_breaks_none() {
    let opened = opened(&sound(0..60, Options { sprays: true, ..Options::default() }));
    assert!(opened > 5_000, "{opened} connections");
}

/// Who has learned a connection tells its owner of few packets, and the last ones before a pause may not be among them.
#[test]
fn a_busy_connection_outlives_a_pause_of_nearly_the_idle_timeout() {
    sound(0..20, Options { pauses: true, ..Options::default() });
}

/// Whole sites die and are cut off, and clients' packets enter at others.
#[test]
fn over_several_sites_no_connection_breaks() {
    for sites in [2, 3] {
        let opened = opened(&sound(0..40, Options { sites, ..Options::default() }));
        assert!(opened > 4_000, "{opened} connections, {sites} sites");
    }
    let options = Options { sites: 3, twin: true, ..Options::default() };
    let lost = (0..40).any(|seed| runner::run(seed, options).broken() > 0);
    assert!(lost, "the twin: without replication");
}

/// The twin of learning: more packets pass two members.
#[test]
fn members_that_learn_hand_fewer_packets_off() {
    let hand_offs = |unlearned| {
        let mut sum = 0;
        runner::run_many(0, 20, THREADS, Options { unlearned, ..Options::default() }, |report| {
            sum += report.hand_offs
        });
        sum
    };
    let (with, without) = (hand_offs(false), hand_offs(true));
    assert!(with * 5 < without * 4, "{with} and {without}");
}

#[test]
fn with_two_backups_every_seed_keeps_every_promise() {
    sound(0..30, Options { more_backups: 1, ..Options::default() });
}

#[test]
fn rare_courses_keep_every_promise() {
    let plain = Options::default();
    let (sprays, mixed) = (Options { sprays: true, ..plain }, Options { mixed: true, ..plain });
    let two_backups = Options { more_backups: 1, ..plain };
    for (options, seed, course) in [
        (plain, 231, "a backup's records are idle while its daemon starts over pinned tables"),
        (plain, 640, "a daemon starts again before it has dropped what it holds no more"),
        (plain, 3818, "a daemon starts over pinned tables, and all others have lost theirs"),
        (plain, 3698, "a member that was taken out comes back as the other holder dies"),
        (plain, 3917, "the last members leave"),
        (sprays, 111, "a cache hears of a tuple's next use while the index has the last one"),
        (two_backups, 952, "a window closes while backups answer a comparison"),
        (two_backups, 6670, "a row gets a new backup while its owner is suspected"),
        (two_backups, 9803, "a cache uses a record that was long on its way"),
        (two_backups, 7252, "a FIN meets the end of the tuple's last use"),
        (two_backups, 1967, "the owner dies, and only the second backup knows of the tuple's next use"),
        (two_backups, 1455, "on one side of a cut only a second backup has the record"),
        (sprays, 6197, "a tuple is used again as two sides meet"),
        (sprays, 873, "a segment waits at a member that stands still while the other holder goes"),
        (sprays, 1201, "a tuple is used again while an index has what a cache knows to have ended"),
        (sprays, 4717, "a SYN is sent again to a new owner, and its ACK comes to the one of before"),
        (mixed, 2123, "a backend fails and is back while a cache still names it"),
        (mixed, 8125, "the only member that has a backend in its list leaves"),
        (mixed, 414, "a SYN comes to a backup that has lost most of the others"),
        (mixed, 1135, "one holder is dead and the other suspected by mistake"),
        (mixed, 2097, "an ICMP error is about datagrams that have left a failed backend"),
    ] {
        let report = runner::run(seed, options);
        assert!(report.violations.is_empty(), "{course}: {:?}", report.violations);
    }
}
