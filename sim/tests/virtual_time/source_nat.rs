//! The trials of the rules by which source NAT follows its servers. Each has a negative control.

use std::time::Duration;

use phalanx_sim::aimed_trials::Trial;
use phalanx_sim::faults::Fault;
use phalanx_sim::runner::{self, Options};
use phalanx_sim::schedule::Change;
use phalanx_sim::world::Report;

use crate::random_seeds::{assert_no_violations, exposing_seed};

/// Just after the trials' checkpoint, in seconds.
const CHECKPOINT: Option<f64> = Some(112.0);

fn run(name: &str, fault: Option<Fault>, until: Option<f64>) -> Report {
    let trial = Trial::named(name);
    assert!(trial.is_some(), "{name}");
    runner::run(0, Options { trial, fault, until, snat: true, ..Options::default() })
}

fn broken(name: &str, fault: Option<Fault>) -> u64 {
    run(name, fault, None).broken_since(Duration::ZERO)
}

#[test]
fn no_client_sees_a_refusal_or_waits_and_the_copy_only_saves_time() {
    let outcome = |fault| {
        let report = run("backends-refuse", fault, None);
        assert_eq!((report.broken_at.len(), report.foreign_segments), (0, 0));
        report.sources
    };
    let counts = outcome(None);
    // The trial has so few rows that a SYN occasionally finds all sources of its row occupied.
    assert!(counts.refused == 0 && counts.late == 0 && counts.crowded <= 2, "{counts:?}");
    let counts = outcome(Some(Fault::SynCopyLost));
    assert!(counts.refused == 0 && counts.late > 20, "{counts:?}");
    assert!(outcome(Some(Fault::ServersIgnored)).refused > 0);
    for name in ["backend-refuses+crash", "backend-refuses+leave"] {
        assert_eq!(broken(name, None), 0, "{name}");
    }
}

#[test]
fn refusals_are_retried_while_a_restarted_member_takes_its_rows_back() {
    let refused = |fault| run("restart,backend-refuses", fault, None).sources.refused;
    assert_eq!(refused(None), 0);
    assert!(refused(Some(Fault::ServersIgnored)) > 0);
}

/// The client's retransmission has opened the connection through another member by then.
#[test]
fn daemon_that_returns_does_not_retry_an_old_syn() {
    for name in ["backend-refuses+pause", "backend-refuses+restart"] {
        assert_eq!(broken(name, None), 0, "{name}");
    }
}

#[test]
fn closed_and_reset_connections_free_their_sources() {
    let counts = run("servers-reset", None, CHECKPOINT).sources;
    assert!(counts.closed > 300 && counts.lingering == 0, "{counts:?}");
    let counts = run("servers-reset", Some(Fault::ServersIgnored), CHECKPOINT).sources;
    assert!(counts.lingering > counts.closed / 2, "{counts:?}");
}

#[test]
fn forged_segments_end_no_connection() {
    assert_eq!(broken("forged-replies", None), 0);
    for fault in [Fault::ResetBelieved, Fault::FinNotCompared] {
        assert!(broken("forged-replies", Some(fault)) > 0, "{}", fault.name());
    }
    // A RST in the client's name has a wrong sequence number, and ends a connection only if nobody checks that.
    assert_eq!(broken("forged-both-ways", None), 0);
    assert!(broken("forged-both-ways", Some(Fault::RepliesUnchecked)) > 0);
}

#[test]
fn lost_connections_are_reset_promptly_but_not_by_a_member_that_was_cut_off() {
    assert_eq!(run("crash+crash", None, CHECKPOINT).sources.hanging, 0);
    assert!(run("crash+crash", Some(Fault::ServersIgnored), CHECKPOINT).sources.hanging > 0);
    let breaks = |seed, fault| {
        let options = Options { trial: Trial::named("unplug"), fault, snat: true, ..Options::default() };
        runner::run(seed, options).broken_since(Duration::ZERO) > 0
    };
    // In some seeds the router uses the returning member before that has heard from the others.
    let exposed = exposing_seed("an early reset", 0, |seed| breaks(seed, Some(Fault::SettledAtOnce)));
    assert!(!breaks(exposed, None));
}

/// The limit "the members are partitioned for over 2 s, and both receive traffic" of docs/reference/limits.md: a packet at
/// the side without its record resets the connection, until the sides have merged.
#[test]
fn seed_638_breaks_connections_only_while_both_sides_of_a_partition_serve() {
    const CONFIRMED_AFTER: Duration = Duration::from_secs(2);
    const MERGED_WITHIN: Duration = Duration::from_secs(5);
    let options = Options { snat: true, ..Options::default() };
    let report = runner::run(638, options);
    assert!(report.violations.is_empty(), "{:?}", report.violations);
    assert_eq!(report.foreign_segments, 0);

    let mut changes = report.schedule.iter();
    let (parted, _) =
        changes.find(|(_, change)| matches!(change, Change::Partition(_))).expect("a partition");
    let (healed, _) = changes.find(|(_, change)| *change == Change::Heal).expect("its end");
    let limit = *parted + CONFIRMED_AFTER..*healed + MERGED_WITHIN;
    assert!(!report.broken_at.is_empty(), "the seed no longer meets the limit");
    assert!(
        report.broken_at.iter().all(|at| limit.contains(at)),
        "{:?}, outside {limit:?}",
        report.broken_at
    );

    // Negative control: the leave and the crash that precede the partition break nothing.
    let report = runner::run(638, Options { until: Some(parted.as_secs_f64()), ..options });
    assert_eq!(report.broken_at, []);
}

/// A missing member knows the sources of clients that have gone, and servers push data to those that came since. Held
/// sources keep those data from even meeting an old record, and the check of replies stops them without the holds.
#[test]
fn member_that_returns_with_old_records_gives_no_client_anothers_data() {
    for name in ["unplug,turnover,heal", "stop,turnover,crash,restart"] {
        let collisions = |seed, fault| {
            let options = Options {
                trial: Trial::named(name),
                fault,
                members: Some(2),
                snat: true,
                ..Options::default()
            };
            let report = runner::run(seed, options);
            assert_eq!(report.foreign_segments, 0, "{name}, seed {seed}");
            report.sources.collisions
        };
        let exposed = exposing_seed(name, 0, |seed| collisions(seed, Some(Fault::SourcesNotHeld)) > 0);
        // With seed 4, a SYN reaches the returning member before it has merged.
        for seed in phalanx_testkit::seeds(exposed..exposed + 10).chain([4]) {
            assert_eq!(collisions(seed, None), 0, "{name}, seed {seed}");
        }
    }
}

#[test]
fn no_client_gets_the_data_of_another_socket_at_its_source() {
    for (name, firewalls) in [("partition,listeners,heal", false), ("resets,listeners", true)] {
        let run = |fault| {
            let trial = Trial::named(name);
            runner::run(
                0,
                Options { trial, fault, firewalls, members: Some(2), snat: true, ..Options::default() },
            )
        };
        let checked = run(None);
        assert!(checked.sources.collisions > 0, "{name}: no source has two clients");
        assert_eq!(checked.foreign_segments, 0, "{name}");
        let unchecked = run(Some(Fault::RepliesUnchecked));
        assert!(unchecked.violations.iter().any(|violation| violation.checker == "private"), "{name}");
    }
}

/// The check of replies keeps an old socket's data from the new client, but only the wait for an answer lets it connect.
#[test]
fn syn_that_meets_an_old_socket_moves_to_another_source() {
    assert_eq!(run("backends-refuse", None, None).sources.collisions, 0);
    let report = run("backends-refuse", Some(Fault::AnswerNotAwaited), None);
    assert!(report.sources.collisions > 0 && report.sources.refused > 0, "{:?}", report.sources);
    assert_eq!(report.foreign_segments, 0);
}

/// The clients' firewalls drop the probes, so only steps can tell the backup how far they have come.
#[test]
fn server_can_speak_first_after_an_upload_and_a_crash() {
    let report = run("uploads,crash", None, CHECKPOINT);
    assert_eq!((report.sources.dropped_replies, report.broken_at.len()), (0, 0));
    assert!(run("uploads,crash", Some(Fault::NoSteps), CHECKPOINT).sources.silenced > 5);
}

#[test]
fn no_client_is_refused_while_all_backends_restart_or_one_rejects_by_icmp() {
    for (name, fault) in
        [("backends-restart", Fault::RefusalNotWithheld), ("backend-rejects", Fault::RejectionIgnored)]
    {
        let report = run(name, None, None);
        assert_eq!((report.sources.refused, report.broken_at.len()), (0, 0), "{name}");
        assert!(run(name, Some(fault), None).sources.refused > 10, "{name}");
    }
}

#[test]
fn probe_that_a_firewall_answers_ends_no_connection() {
    let broken = |fault| {
        let trial = Trial::named("listeners,reboot");
        let options =
            Options { trial, fault, members: Some(2), snat: true, firewalls: true, ..Options::default() };
        runner::run(0, options).broken_since(Duration::ZERO)
    };
    assert_eq!(broken(None), 0);
    assert!(broken(Some(Fault::ProbeBelieved)) > 0);
}

#[test]
fn servers_with_firewalls_pass_all_checkers() {
    assert_no_violations(0..20, Options { snat: true, firewalls: true, ..Options::default() });
}

/// In these seeds, a refusal moves the SYN of a reused tuple whose packets enter at a member with `cache = "all"`.
#[test]
fn moved_syn_leaves_no_cache_with_its_first_backend() {
    for seed in [1, 93, 176] {
        let report = runner::run(seed, Options { snat: true, firewalls: true, ..Options::default() });
        assert!(report.violations.is_empty(), "seed {seed}: {:?}", report.violations);
    }
}

#[test]
fn clients_of_a_silent_server_are_served_by_another() {
    for name in ["backend-ignores", "leave,backend-ignores"] {
        let report = run(name, None, None);
        assert_eq!((report.broken_at.len(), report.sources.refused), (0, 0), "{name}");
        assert!(report.sources.late > 10, "{name}: {:?}", report.sources);
    }
    assert_eq!(run("backend-ignores", Some(Fault::SilenceUnnoticed), None).sources.late, 0);
}

#[test]
fn clients_that_close_before_a_busy_server_accepts_them_are_served() {
    let report = run("accept-queues-overflow", None, None);
    assert_eq!((report.broken_at.len(), report.foreign_segments), (0, 0));
    assert!(broken("accept-queues-overflow", Some(Fault::LateSynAckReset)) > 5);
}
