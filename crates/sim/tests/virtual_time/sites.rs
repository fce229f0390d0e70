//! What is promised of several sites, one incident at a time and without any excuse.

use std::time::Duration;

use phalanx_membership::Timing;
use phalanx_sim::runner::{self, Options};
use phalanx_sim::schedule::Change;
use phalanx_sim::settings::Settings;
use phalanx_sim::sites::{Incident, detour, settings, toll};

/// In these sites prefer their own backends.
const SEEDS: [u64; 2] = [1, 3];

#[test]
fn no_incident_breaks_a_connection_or_keeps_it_waiting_for_a_confirmation_or_makes_a_neighbour_suspect() {
    for (sites, incident) in [2, 3].into_iter().flat_map(|sites| Incident::all().map(move |it| (sites, it))) {
        let toll = toll(sites, SEEDS.into_iter().map(|seed| incident.run(settings(seed, sites))));
        let what = format!("{incident} of {sites} sites: {toll:?}");
        assert!(toll.opened > 300 && toll.broken == 0, "{what}");
        assert!(toll.longest_stall < Timing::wan().confirm_after, "{what}");
        assert_eq!(toll.neighbours_suspected > 0, incident == Incident::LosesMember, "{what}");
    }
}

/// Of its 14 probes in turn 12 go to waste.
#[test]
fn one_site_of_five_that_is_cut_off_keeps_its_leases() {
    let cut_off = |members| {
        toll(
            5,
            SEEDS.into_iter().map(|seed| Incident::Cut(12).run(Settings { members, ..settings(seed, 5) })),
        )
    };
    assert_eq!(cut_off(15).undecided, 0);
    assert!(cut_off(5).undecided > 0, "the twin: a member without neighbours");
}

#[test]
fn without_replication_a_site_that_dies_breaks_connections() {
    let report = Incident::Dies.run(Settings { replication: false, ..settings(1, 3) });
    assert!(toll(3, [report].into_iter()).broken > 10);
}

/// From a member's crash until all others send packets past it, or each `nth` of them, on average.
fn suspected_after(nth: usize, settings: impl Fn(u64) -> Settings) -> Duration {
    const RUNS: u32 = 6;
    let took = (0..RUNS.into()).map(|seed| {
        let report = Incident::LosesMember.run(settings(seed));
        let (crash, _) = report.schedule.iter().find(|(_, change)| *change == Change::Crash(0)).expect("one");
        let first_by = |member| report.suspicions.iter().find(|(_, by, whom)| (*by, *whom) == (member, 0));
        let times =
            (nth..settings(seed).members).step_by(nth).map(|member| first_by(member).expect("a suspicion").0);
        times.max().expect("others") - *crash
    });
    took.sum::<Duration>() / RUNS
}

#[test]
fn a_dead_member_is_suspected_in_the_time_of_a_lan_if_it_has_neighbours() {
    let lan = suspected_after(1, |seed| Settings { timing: Timing::lan(), members: 9, ..settings(seed, 1) });
    // Members go round the sites.
    let [by_neighbours, by_all] = [3, 1].map(|nth| suspected_after(nth, |seed| settings(seed, 3)));
    let alone = suspected_after(1, |seed| Settings { members: 9, ..settings(seed, 9) });
    println!("LAN {lan:?}, by neighbours {by_neighbours:?}, by all {by_all:?}, alone in its site {alone:?}");
    assert!(by_neighbours <= lan && by_all < lan + Duration::from_millis(150) && alone > by_all * 2);
}

#[test]
fn a_syn_by_way_of_another_site_costs_connections_only_where_sites_prefer_their_backends() {
    let [near, alike] = [true, false].map(|near| toll(3, [detour(settings(0, 3), near)].into_iter()));
    assert!(near.broken > 0 && near.broken * 2 < near.opened, "{near:?}");
    assert!(alike.broken == 0 && alike.opened > 100, "{alike:?}");
}

#[test]
fn rare_courses_keep_every_promise() {
    for (sites, seed, course) in [
        (2, 1337, "an owner that doubts its record learns the same one"),
        (2, 1418, "a connection begins at an heir whose owner comes back"),
        (2, 3704, "two members that start each take a datagram for the first"),
        (2, 4838, "a flow ends at the last member under another birth than was counted"),
        (3, 913, "an unprotected guess gives way to another site's record"),
        (5, 4533, "a dead site's backup is the owner of a site that is asked anyway"),
        (5, 3904, "a site that was cut off has guessed right"),
        (2, 225, "a SYN that has met a record waits for no lost member"),
        (2, 1043, "the last members leave"),
        (3, 2533, "a tuple is used again as its site dies"),
        (3, 3645, "a backup asks an owner that has started anew whether a flow is over"),
        (3, 2806, "an heir's record comes to the backup before its SYN"),
        (3, 967, "a datagram comes while one holder is dead and the other suspected by mistake"),
        (3, 3481, "a segment does"),
        (2, 4289, "a SYN passes the last member with a record of its tuple, which leaves"),
        (3, 4134, "a member that is cut off asks the lost for longer than its record of an end would stay"),
        (2, 4942, "a site is cut off again as it is met, and dies"),
        (5, 2323, "a member reports a guess that its holders have given up"),
        (5, 131, "the best member of all restarts while routes change"),
        (5, 3534, "a cache abroad is the last to know a half-closed connection"),
    ] {
        let report = runner::run(seed, Options { sites, ..Options::default() });
        assert!(report.violations.is_empty(), "{course}: {:?}", report.violations);
    }
}
