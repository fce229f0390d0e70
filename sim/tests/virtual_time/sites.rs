//! The guarantees for several sites, tested one incident at a time and with no excused connections.

use std::time::Duration;

use phalanx_membership::Timing;
use phalanx_sim::faults::Fault;
use phalanx_sim::runner::{self, Options};
use phalanx_sim::schedule::Change;
use phalanx_sim::settings::Settings;
use phalanx_sim::site_incidents::{
    Incident, crash_during_handshakes, cut_one_link, detour, settings, totals,
};
use phalanx_testkit::{sample, seeds};

/// With these seeds, sites prefer their own backends.
const SEEDS: [u64; 2] = [1, 3];

#[test]
fn incidents_cause_no_break_long_stall_or_false_local_suspicion() {
    for (sites, incident) in sample([3, 2]).flat_map(|sites| Incident::all().map(move |it| (sites, it))) {
        let totals = totals(sites, sample(SEEDS).map(|seed| incident.run(settings(seed, sites))));
        let what = format!("{incident} of {sites} sites: {totals:?}");
        assert!(totals.opened > 150 * sample(SEEDS).count() as u64 && totals.broken == 0, "{what}");
        assert!(totals.longest_stall < Timing::wan().confirm_after, "{what}");
        assert_eq!(totals.neighbours_suspected > 0, incident == Incident::LosesMember, "{what}");
    }
}

/// Each member of the partitioned site loses the probes to 12 of its 14 peers.
#[test]
fn one_site_of_five_that_is_cut_off_keeps_its_leases() {
    let cut_off = |members| {
        totals(5, sample(SEEDS).map(|seed| Incident::Cut(12).run(Settings { members, ..settings(seed, 5) })))
    };
    assert_eq!(cut_off(15).undecided, 0);
    assert!(cut_off(5).undecided > 0, "negative control: a member without neighbours");
}

#[test]
fn without_replication_a_site_that_dies_breaks_connections() {
    let report = Incident::Dies.run(Settings { replication: false, ..settings(1, 3) });
    assert!(totals(3, [report].into_iter()).broken > 10);
}

/// The survivors suspect the site's members one by one, and clients retransmit in between.
#[test]
fn site_crash_during_handshakes_breaks_connections_only_if_members_guess_too_early() {
    for (sites, members, gap_ms) in sample([(2, 4, 0), (3, 6, 0), (3, 9, 100)]) {
        let broken = |fault| {
            let settings = |seed| Settings { members, fault, ..settings(seed, sites) };
            let run = |seed| crash_during_handshakes(settings(seed), Duration::from_millis(gap_ms));
            totals(sites, (0..4).map(run)).broken
        };
        assert_eq!(broken(None), 0, "{members} members at {sites} sites");
        assert!(broken(Some(Fault::SiteSuspicionIgnored)) > 0, "negative control: {members} members");
    }
}

#[test]
fn one_cut_link_of_three_sites_loses_no_queries() {
    for (seed, restarts) in sample(SEEDS).flat_map(|seed| [(seed, false), (seed, true)]) {
        let run = |fault| cut_one_link(Settings { members: 6, fault, ..settings(seed, 3) }, restarts);
        let report = run(None);
        assert_eq!(report.queries_repeated_at, [], "seed {seed}, restarts: {restarts}");
        assert_eq!(report.broken() + report.lost(), 0, "seed {seed}, restarts: {restarts}");
        assert!(run(Some(Fault::SuspicionStaysNew)).queries_repeated_at.len() > 100, "negative control");
    }
}

/// Returns the mean time from a member's crash until every `nth` peer suspects it.
fn suspected_after(nth: usize, settings: impl Fn(u64) -> Settings) -> Duration {
    let runs = seeds(0..6);
    let took = runs.clone().map(|seed| {
        let report = Incident::LosesMember.run(settings(seed));
        let (crash, _) = report.schedule.iter().find(|(_, change)| *change == Change::Crash(0)).expect("one");
        let first_by = |member| report.suspicions.iter().find(|(_, by, whom)| (*by, *whom) == (member, 0));
        let times =
            (nth..settings(seed).members).step_by(nth).map(|member| first_by(member).expect("a suspicion").0);
        times.max().expect("others") - *crash
    });
    took.sum::<Duration>() / runs.end as u32
}

#[test]
fn neighbours_detect_crash_at_lan_speed() {
    let lan = suspected_after(1, |seed| Settings { timing: Timing::lan(), members: 9, ..settings(seed, 1) });
    // Members are assigned to sites round-robin, so every third one is a neighbour.
    let [by_neighbours, by_all] = [3, 1].map(|nth| suspected_after(nth, |seed| settings(seed, 3)));
    let alone = suspected_after(1, |seed| Settings { members: 9, ..settings(seed, 9) });
    println!("LAN {lan:?}, by neighbours {by_neighbours:?}, by all {by_all:?}, alone in its site {alone:?}");
    assert!(by_neighbours <= lan && by_all < lan + Duration::from_millis(150) && alone > by_all * 2);
}

#[test]
fn rerouted_syn_breaks_connections_only_with_site_preference() {
    let [near, alike] = [true, false].map(|near| totals(3, [detour(settings(0, 3), near)].into_iter()));
    assert!(near.broken > 0 && near.broken * 2 < near.opened, "{near:?}");
    assert!(alike.broken == 0 && alike.opened > 100, "{alike:?}");
}

#[test]
fn regression_seeds_pass_all_checkers() {
    for (sites, seed, scenario) in sample([
        (2, 1337, "an owner with a stale record receives an equal one"),
        (2, 1418, "a connection begins at a site standby whose owner returns"),
        (2, 3704, "two starting members each treat a datagram as a new flow"),
        (2, 4838, "a flow ends at the last member with another creation time than was counted"),
        (3, 913, "an unprotected guess gives way to another site's record"),
        (5, 4533, "a dead site's backup is the owner of a site that is queried anyway"),
        (5, 3904, "a site that was cut off has guessed the correct backend"),
        (2, 225, "a SYN that matched a record does not wait for a lost member"),
        (2, 1043, "the last members leave"),
        (3, 2533, "a tuple is reused as its site dies"),
        (3, 3645, "a backup asks a restarted owner whether a flow has expired"),
        (3, 2806, "a site standby's record reaches the backup before its SYN"),
        (3, 967, "a datagram arrives while one holder is dead and the other suspected by mistake"),
        (3, 3481, "a segment arrives while one holder is dead and the other falsely suspected"),
        (2, 4289, "a SYN passes the last member with a record of its tuple, which leaves"),
        (3, 4134, "an isolated member asks lost holders for longer than its ended record lingers"),
        (2, 4942, "a site is partitioned again while it merges, and dies"),
        (5, 2323, "a member reports a guess that its holders have given up"),
        (5, 131, "the global owner restarts while routes change"),
        (5, 3534, "a cache at a remote site is the last to know a half-closed connection"),
    ]) {
        let report = runner::run(seed, Options { sites, ..Options::default() });
        assert!(report.violations.is_empty(), "{scenario}: {:?}", report.violations);
    }
}
