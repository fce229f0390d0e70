//! Databases with one writer: random scenarios, and the incidents that operators meet most often.

use std::time::Duration;

use clap::ValueEnum as _;
use phalanx_config::OnRecovery;
use phalanx_sim::databases::scenario::Change::{
    Apart, Clients, Cut, Drain, FalsePrimary, Freeze, Heal, Link, Loss, Pause, Power, Router, Run, Slow,
    Switchover, Undrain,
};
use phalanx_sim::databases::scenario::{Change, Database, Filter, STARTED, Scenario, Scope, Timers};
use phalanx_sim::databases::{Planted, Report, run};
use phalanx_testkit::seeds;

/// The seeds with which each incident runs. They vary the phases of the checks, and the delays.
const SEEDS: u64 = 12;

fn secs(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds)
}

/// Three machines, each with a member and a server.
fn shared_machines(database: Database) -> Scenario {
    Scenario { server_hosts: vec![0, 1, 2], ..Scenario::new(database, &[0, 0, 0], &[]) }
}

/// A pair in front of a primary on host 2, and its spare on host 3.
fn pair_with_spare() -> Scenario {
    Scenario::new(Database::Spares, &[0, 0], &[0, 0])
}

/// Sites a, b and c. The primary is at b, and its spare at a. No client connects until a change says so.
fn three_sites(serving_sites: usize) -> Scenario {
    let scenario = Scenario::new(Database::Spares, &[0, 0, 1, 1, 2], &[1, 0]);
    Scenario { serving_sites, has_source_nat: false, ..scenario }
        .at(0.0, [Clients(0, false), Clients(1, false)])
}

fn filter(member: usize, server: usize, filter: Filter) -> Change {
    Change::Filter { member, server, filter }
}

fn runs(scenario: &Scenario, planted: Option<Planted>) -> impl Iterator<Item = Report> {
    (0..SEEDS).map(move |seed| run(&Scenario { seed, ..scenario.clone() }, planted, false))
}

/// Asserts that no run has a violation, and returns the reports.
#[track_caller]
fn passing(scenario: &Scenario) -> Vec<Report> {
    let reports: Vec<Report> = runs(scenario, None).collect();
    if let Some(seed) = (0..SEEDS).find(|seed| !reports[*seed as usize].violations.is_empty()) {
        let report = run(&Scenario { seed, ..scenario.clone() }, None, true);
        let log: Vec<String> =
            report.log.iter().map(|(at, line)| format!("{:>9.3} {line}", at.as_secs_f64())).collect();
        panic!("seed {seed}: {:?}\n{}", report.violations, log.join("\n"));
    }
    reports
}

fn replica_returns() -> Scenario {
    Scenario { has_local_clients: true, ..shared_machines(Database::Roles) }
        .at(0.0, [Link(1, false)])
        .at(20.0, [Link(1, true)])
}

/// The machine of the primary and its member is unplugged for 20 s, and has a client of its own.
fn primarys_machine_is_unplugged() -> Scenario {
    Scenario { has_local_clients: true, ..shared_machines(Database::Spares) }
        .at(0.0, [Link(0, false)])
        .at(20.0, [Link(0, true)])
}

fn switch_reboots() -> Scenario {
    let hosts = |hosts: [usize; 2], is_up| hosts.map(|host| Link(host, is_up));
    let scenario = pair_with_spare()
        .at(0.0, hosts([0, 1], false))
        .at(0.0, hosts([2, 3], false))
        .at(0.0, [Router(0, false)]);
    scenario
        .at(8.0, hosts([0, 1], true))
        .at(8.0, [Router(0, true)])
        .at(12.0, [Link(3, true)])
        .at(14.0, [Link(2, true)])
}

fn one_members_checks_fail() -> Scenario {
    pair_with_spare().at(0.0, [filter(0, 0, Filter::Drops)]).at(20.0, [filter(0, 0, Filter::Accepts)])
}

fn switchovers() -> Scenario {
    (0..3).fold(shared_machines(Database::Roles), |scenario, round| {
        scenario.at(f64::from(round) * 22.0, [Switchover(secs(4.0))])
    })
}

fn old_primary_returns() -> Scenario {
    shared_machines(Database::Roles).at(0.0, [FalsePrimary(1, true)]).at(25.0, [FalsePrimary(1, false)])
}

/// A replica is promoted, and the old primary keeps its role for 30 s, as after Redis's `SENTINEL FAILOVER`.
fn forced_failover() -> Scenario {
    shared_machines(Database::Roles)
        .at(0.0, [FalsePrimary(0, true), Switchover(secs(0.0))])
        .at(30.0, [FalsePrimary(0, false)])
}

/// The primary crashes, and restarts in its role after another server has been promoted.
fn crashed_primary_restarts() -> Scenario {
    shared_machines(Database::Roles)
        .at(0.0, [Run(0, false)])
        .at(30.0, [FalsePrimary(0, true), Run(0, true)])
        .at(45.0, [FalsePrimary(0, false)])
}

/// A member sleeps through a switchover. Its checks of the old primary are slow to fail.
fn switchover_during_a_pause() -> Scenario {
    let timers = Timers { interval: secs(3.0), retry_interval: secs(3.0), ..Timers::FAST };
    Scenario { timers, ..shared_machines(Database::Roles) }
        .at(0.0, [Pause(2, secs(30.0))])
        .at(1.0, [Switchover(secs(0.0))])
        .at(30.0, [Loss(0.0)])
}

/// A promoted server is used as soon as one check has passed, and one member's checks are slow to find it.
fn switchover_with_slow_checks() -> Scenario {
    let timers = Timers { interval: secs(3.0), retry_interval: secs(1.0), rise: 1, ..Timers::FAST };
    Scenario { timers, ..switchovers() }
}

/// One member's checks of the primary fail, and the peer that objects then falls silent for a moment.
fn objector_falls_silent() -> Scenario {
    one_members_checks_fail().at(8.0, [Loss(0.25)]).at(18.0, [Loss(0.0)])
}

/// The primary's machine loses power, and a check may take 10 s.
fn primary_dies_with_a_long_timeout() -> Scenario {
    let timers = Timers { timeout: secs(10.0), connect_timeout: secs(2.0), ..Timers::FAST };
    Scenario { timers, ..pair_with_spare() }.at(0.0, [Power(2, false)])
}

/// The primary's firewall begins to reject all checks, and another server is promoted.
fn primary_rejects_its_checks() -> Scenario {
    let rejections = (0..3).map(|member| filter(member, 0, Filter::Rejects));
    shared_machines(Database::Roles).at(0.0, rejections).at(3.0, [Switchover(secs(0.0))])
}

fn with(on_recovery: OnRecovery, scenario: Scenario) -> Scenario {
    Scenario { on_recovery, ..scenario }
}

/// The primary is demoted, and none is elected for 30 s.
fn no_primary() -> Scenario {
    shared_machines(Database::Roles).at(0.0, [Switchover(secs(30.0))])
}

fn primary_with_two_spares_fails() -> Scenario {
    Scenario::new(Database::Spares, &[0, 0], &[0, 0, 0]).at(0.0, [Run(0, false)])
}

/// The primary stalls for 10 s, and keeps its sockets.
fn primary_returns(on_recovery: OnRecovery) -> Scenario {
    with(on_recovery, pair_with_spare()).at(0.0, [Freeze(0, true)]).at(10.0, [Freeze(0, false)])
}

/// The primary answers its checks after 5 s, and the files have no timers.
fn busy_primary() -> Scenario {
    Scenario { timers: Timers::DEFAULT, ..pair_with_spare() }
        .at(30.0, [Slow(0, secs(5.0))])
        .at(60.0, [Slow(0, Duration::ZERO)])
}

/// No server answers for this many seconds. The primary is the first to continue.
fn all_servers_stall(seconds: f64) -> Scenario {
    Scenario::new(Database::Roles, &[0, 0], &[0, 0])
        .at(0.0, [Freeze(0, true), Freeze(1, true)])
        .at(seconds, [Freeze(0, false)])
        .at(seconds + 5.0, [Freeze(1, false)])
}

/// A rolling deployment takes the primary's host out for 20 s.
fn deployment(on_recovery: OnRecovery) -> Scenario {
    with(on_recovery, pair_with_spare()).at(0.0, [Drain(0, Scope::Host)]).at(20.0, [Undrain(0, Scope::Host)])
}

/// Both servers are restarted in turn. The second is away for 40 s.
fn rolling_restart() -> Scenario {
    with(OnRecovery::Stay, pair_with_spare())
        .at(0.0, [Run(0, false)])
        .at(10.0, [Run(0, true)])
        .at(20.0, [Run(1, false)])
        .at(60.0, [Run(1, true)])
}

/// The machine of the primary and its member is frozen for 40 s, and has a client of its own.
fn old_primarys_machine_resumes() -> Scenario {
    let scenario = Scenario { has_local_clients: true, ..shared_machines(Database::Roles) };
    let changes = scenario.frozen_machine(0, secs(40.0));
    changes.into_iter().fold(scenario, |scenario, (after, change)| scenario.at(after.as_secs_f64(), [change]))
}

#[test]
fn random_scenarios_pass_all_checkers() {
    let violations = |seed| {
        run(&Scenario::from_seed(seed), None, false).violations.into_iter().map(move |one| (seed, one))
    };
    let found: Vec<_> = seeds(0..5000).flat_map(violations).collect();
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn run_depends_only_on_its_seed() {
    for seed in 0..10 {
        let log = || run(&Scenario::from_seed(seed), None, true).log;
        assert_eq!(log(), log(), "seed {seed}");
    }
}

#[test]
fn every_planted_fault_is_caught() {
    let mut missed = Vec::new();
    for &planted in Planted::value_variants() {
        let (scenario, checker) = match planted {
            Planted::CutIgnored | Planted::OwnPacketsCount => (replica_returns(), "unharmed"),
            Planted::CutNoticedLate => (primarys_machine_is_unplugged(), "one-writer"),
            Planted::PauseIgnored => (switchover_during_a_pause(), "one-writer"),
            Planted::FirstPassDemotes => (switchovers(), "stays"),
            Planted::VotesNotWithdrawn => (switchover_with_slow_checks(), "unharmed"),
            Planted::DrainsOnVoteAlone => (switch_reboots(), "recovers"),
            Planted::SpareUsedAtOnce => (one_members_checks_fail(), "one-writer"),
            Planted::SilenceConsents => (objector_falls_silent(), "unharmed"),
            Planted::RejectionIsLocal => (primary_rejects_its_checks(), "serves"),
            Planted::SinglePrimaryIgnored => (old_primary_returns(), "one-writer"),
            Planted::FindingsIgnored => (connection_just_before_the_heal(), "one-writer"),
            Planted::ConnectionsNotCounted => (connection_just_before_the_heal(), "one-writer"),
            Planted::FailsOpen => (no_primary(), "one-writer"),
            Planted::AllSparesUsed => (primary_with_two_spares_fails(), "one-writer"),
            Planted::ConnectionsKept => (primary_returns(OnRecovery::Auto), "one-writer"),
            Planted::ShortTimeout => (busy_primary(), "unharmed"),
            Planted::ChangesAlone => (with(OnRecovery::Auto, one_members_checks_fail()), "unharmed"),
            Planted::WrongRoleIgnored => (no_primary(), "no-hang"),
            Planted::StallIsWrongRole => (all_servers_stall(20.0), "unharmed"),
            Planted::ResetsNeedSuccessor => (all_servers_stall(100.0), "no-hang"),
            Planted::DrainKeepsConnections => (deployment(OnRecovery::Auto), "one-writer"),
            Planted::DrainsForced => (deployment(OnRecovery::Manual), "one-writer"),
            Planted::DrainsNotLifted => (rolling_restart(), "serves"),
            Planted::WritesMoveBack => (deployment(OnRecovery::Stay), "one-writer"),
            Planted::WithheldLate => (old_primarys_machine_resumes(), "one-writer"),
            Planted::PromotionIgnored => (forced_failover(), "one-writer"),
            Planted::RefusalIsDenial => (crashed_primary_restarts(), "unharmed"),
            // It only slows the failover, which `dead_machine_is_noticed_by_the_connect_timeout` measures.
            Planted::ConnectTimeoutIgnored => continue,
        };
        if !runs(&scenario, Some(planted))
            .any(|report| report.violations.iter().any(|one| one.checker == checker))
        {
            missed.push(planted);
        }
    }
    assert_eq!(missed, []);
}

#[test]
fn planted_timeout_replaces_the_scenarios_own() {
    let scenario = Scenario { timers: Timers { timeout: secs(10.0), ..Timers::DEFAULT }, ..busy_primary() };
    let harms = |planted| {
        runs(&scenario, planted).any(|report| report.violations.iter().any(|one| one.checker == "unharmed"))
    };
    assert!(!harms(None));
    assert!(harms(Some(Planted::ShortTimeout)));
}

#[test]
fn paused_member_sends_no_client_to_the_old_primary() {
    passing(&switchover_during_a_pause());
}

#[test]
fn new_primary_loses_no_connection_to_a_slower_member() {
    passing(&switchover_with_slow_checks());
}

#[test]
fn objection_outlasts_lost_messages() {
    assert!(passing(&objector_falls_silent()).iter().all(|report| report.drained.is_empty()));
}

#[test]
fn rejected_check_counts_against_the_backend() {
    passing(&primary_rejects_its_checks());
}

#[test]
fn dead_machine_is_noticed_by_the_connect_timeout() {
    let scenario = primary_dies_with_a_long_timeout();
    // A check that has just connected when the machine dies takes its whole timeout, so the test compares medians.
    let median = |planted| {
        let mut outages: Vec<Duration> =
            runs(&scenario, planted).map(|report| report.last_failure_at - STARTED).collect();
        outages.sort();
        outages[outages.len() / 2]
    };
    passing(&scenario);
    assert!(median(None) < secs(8.0));
    assert!(median(Some(Planted::ConnectTimeoutIgnored)) > secs(20.0));
}

/// Each member reaches only one of the two servers of a database with roles, so neither serves more than the other.
#[test]
fn member_that_waits_on_an_objection_and_cannot_step_aside_reports_it() {
    let scenario =
        Scenario { on_recovery: OnRecovery::Manual, ..Scenario::new(Database::Roles, &[0, 0], &[0, 0]) }
            .at(0.0, [filter(0, 0, Filter::Drops)])
            .at(6.0, [FalsePrimary(1, true), filter(1, 1, Filter::Drops)])
            .at(40.0, [FalsePrimary(1, false), filter(0, 0, Filter::Accepts), filter(1, 1, Filter::Accepts)]);
    assert!(
        passing(&one_members_checks_fail()).iter().all(|report| !report.has_reported_block),
        "it has stepped aside"
    );
    assert!(runs(&scenario, None).any(|report| report.has_reported_block));
}

#[test]
fn returning_replica_harms_no_client_of_the_primary() {
    passing(&replica_returns());
}

#[test]
fn unplugged_machine_sends_no_client_to_its_replaced_primary() {
    assert!(passing(&primarys_machine_is_unplugged()).iter().all(|report| report.drained == [0].into()));
}

#[test]
fn reboot_of_the_switch_drains_no_server() {
    assert!(passing(&switch_reboots()).iter().all(|report| report.drained.is_empty()));
}

#[test]
fn one_members_failing_check_gives_the_spare_no_connection() {
    for report in passing(&one_members_checks_fail()) {
        assert!(!report.has_two_writers && !report.has_reported_writers && report.drained.is_empty());
    }
}

#[test]
fn switchover_makes_no_member_step_aside() {
    passing(&switchovers());
}

#[test]
fn second_primary_is_reported_and_gets_no_connection() {
    assert!(passing(&old_primary_returns()).iter().all(|report| report.has_reported_writers));
}

#[test]
fn forced_failover_resets_the_old_primarys_connections() {
    assert!(passing(&forced_failover()).iter().all(|report| report.resets > 0));
}

#[test]
fn restarted_old_primary_costs_its_successor_no_connection() {
    assert!(passing(&crashed_primary_restarts()).iter().all(|report| report.resets == 0));
}

#[test]
fn no_client_reaches_or_stays_on_a_replica_while_there_is_no_primary() {
    assert!(passing(&no_primary()).iter().all(|report| report.resets > 0));
}

#[test]
fn only_one_of_two_spares_takes_over() {
    passing(&primary_with_two_spares_fails());
}

#[test]
fn returning_primary_and_its_spare_never_both_keep_connections() {
    for (on_recovery, is_drained) in
        [(OnRecovery::Auto, false), (OnRecovery::Manual, true), (OnRecovery::Stay, true)]
    {
        for report in passing(&primary_returns(on_recovery)) {
            assert_eq!(report.drained.contains(&0), is_drained, "{on_recovery:?}");
        }
    }
}

#[test]
fn primary_that_is_busy_or_stalls_keeps_its_connections_for_a_minute() {
    for (scenario, are_reset) in
        [(busy_primary(), false), (all_servers_stall(55.0), false), (all_servers_stall(100.0), true)]
    {
        assert!(
            passing(&scenario).iter().all(|report| (report.resets > 0) == are_reset),
            "{:?}",
            scenario.changes
        );
    }
}

#[test]
fn deployment_is_a_switchover_unless_recovery_is_manual() {
    for (on_recovery, switches, stays) in
        [(OnRecovery::Auto, true, false), (OnRecovery::Manual, false, false), (OnRecovery::Stay, true, true)]
    {
        for report in passing(&deployment(on_recovery)) {
            assert_eq!(
                (report.resets > 0, report.drained.contains(&0)),
                (switches, stays),
                "{on_recovery:?}"
            );
        }
    }
}

#[test]
fn rolling_restart_with_stay_returns_to_the_first_server() {
    assert!(passing(&rolling_restart()).iter().all(|report| !report.drained.contains(&0)));
}

#[test]
fn resumed_machine_sends_no_client_to_its_old_primary() {
    passing(&old_primarys_machine_resumes());
}

/// One member cannot reach the primary when it returns, and so objects to the loss of the spare.
#[test]
fn member_that_cannot_reach_the_returning_primary_stops_no_service() {
    let scenario = primary_returns(OnRecovery::Auto)
        .at(5.0, [filter(1, 0, Filter::Drops)])
        .at(60.0, [filter(1, 0, Filter::Accepts)]);
    for report in passing(&scenario) {
        assert!(report.last_failure_at < STARTED + secs(25.0), "{:?}", report.last_failure_at);
    }
}

#[test]
fn spare_takes_over_as_soon_as_all_members_have_found_the_failure() {
    let scenario = pair_with_spare().at(0.0, [Run(0, false)]).at(20.0, [Run(0, true)]);
    for report in passing(&scenario) {
        assert_eq!(report.drained, [0].into());
        // Three checks with their jitter, and the vote.
        assert!(report.last_failure_at < STARTED + secs(3.5), "{:?}", report.last_failure_at);
    }
}

/// Site b keeps using its primary during a cut, until that fails too. Site a has failed over at the cut.
#[test]
fn two_writers_are_reported_although_the_primary_fails_before_the_heal() {
    for (has_client_at_b, fails_over_at_b) in [(true, false), (true, true), (false, false), (false, true)] {
        let scenario = three_sites(2)
            .at(0.0, [Cut(0, 1), Cut(1, 2), Clients(0, true)])
            .at(28.0, [Clients(1, has_client_at_b)])
            .at(29.0, [Clients(1, false), Run(0, false)])
            // Site b reaches the spare before it reaches site a's members.
            .at(37.0, [Heal, Apart(1)])
            .at(47.0, [Clients(1, fails_over_at_b)])
            .at(49.0, [Heal]);
        for report in passing(&scenario) {
            assert_eq!(report.has_reported_writers, has_client_at_b, "b fails over: {fails_over_at_b}");
            assert_eq!(report.drained, [0].into());
        }
    }
}

fn connection_just_before_the_heal() -> Scenario {
    three_sites(2)
        .at(0.0, [Cut(0, 1), Cut(1, 2), Clients(0, true)])
        .at(29.8, [Clients(1, true)])
        .at(30.0, [Heal, Clients(1, false)])
}

#[test]
fn connection_just_before_the_heal_is_reported() {
    for report in passing(&connection_just_before_the_heal()) {
        assert!(report.has_two_writers && report.has_reported_writers);
    }
}

#[test]
fn failed_primary_stays_drained_while_a_member_of_its_site_is_down() {
    for (outage, has_clients) in [(20.0, false), (5.0, true)] {
        let scenario = three_sites(1)
            .at(0.0, [Power(3, false)])
            .at(15.0, [Run(0, false), Clients(0, has_clients)])
            .at(15.0 + outage, [Run(0, true)]);
        for report in passing(&scenario) {
            assert_eq!(report.drained, [0].into(), "{outage} s");
            assert!(!report.has_reported_writers, "{outage} s");
        }
    }
}

#[test]
fn cut_without_clients_leaves_no_drain_and_no_dispute() {
    for serving_sites in [1, 2] {
        for cuts in [&[Cut(0, 1)][..], &[Cut(0, 1), Cut(0, 2)]] {
            for report in passing(&three_sites(serving_sites).at(0.0, cuts.to_vec()).at(30.0, [Heal])) {
                assert!(
                    report.drained.is_empty() && !report.has_reported_writers,
                    "{serving_sites} {cuts:?}"
                );
            }
        }
    }
}
