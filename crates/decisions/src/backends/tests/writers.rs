use phalanx_config::{DatabaseRole, OnMove, Spares};

use super::member::Member;
use super::*;
use crate::backends::{FailoverProblem, Output, Vote};

fn database(backends: &str, on_recovery: OnRecovery) -> Member {
    Member::start(backends, |service| {
        service.on_move = OnMove::Reset;
        service.spares = Spares::First;
        service.health.as_mut().unwrap().on_recovery = on_recovery;
        if !backends.contains('s') {
            service.role = Some(DatabaseRole::Primary);
            service.single_primary = true;
        }
    })
}

fn vote_on(member: &mut Member, index: usize) -> Vote {
    member.verdicts.votes(member.now, member.overrides.overrides(), &[(member.service.key(), backend(index))])
        [0]
}

#[test]
fn member_changes_its_server_only_once_its_peer_agrees() {
    let mut member = database("rs", OnRecovery::Auto);
    assert_eq!(member.run(".."), "0");
    member.peer_vote = Some(Vote::NotUnhealthy);
    assert_eq!(member.run("x. x. x. x."), "00ww");
    assert_eq!(member.evicted(), "..");
    member.peer_vote = Some(Vote::Unhealthy);
    assert_eq!((member.run("x."), member.evicted()), ("1".into(), "x.".into()));

    member.peer_vote = Some(Vote::NotUnhealthy);
    assert_eq!(
        member.run(".. .. .. .."),
        "1111",
        "the spare serves until the peer has found the primary too"
    );
    member.peer_vote = Some(Vote::Unhealthy);
    assert_eq!((member.run(".."), member.evicted()), ("0".into(), ".x".into()));
}

#[test]
fn return_of_an_earlier_spare_resets_the_later_one() {
    let mut member = database("rss", OnRecovery::Auto);
    assert_eq!((member.run("xx."), member.evicted()), ("2".into(), "xx.".into()));
    assert_eq!((member.run("x.. x.."), member.evicted()), ("21".into(), "x.x".into()));
}

#[test]
fn member_that_waits_on_an_objection_yields_and_reports_it() {
    let mut member = database("rs", OnRecovery::Auto);
    member.run(".. x. x. x.");
    assert_eq!(vote_on(&mut member, 1), Vote::NotUnhealthy, "it uses the spare");

    let mut member = database("rs", OnRecovery::Auto);
    member.run("..");
    member.peer_vote = Some(Vote::NotUnhealthy);
    member.run(&["x."; 12].join(" "));
    assert_eq!(
        vote_on(&mut member, 1),
        Vote::Unhealthy,
        "a peer that restarts must not wait for this member"
    );
    assert!(matches!(member.verdicts.problems(member.now)[..], [FailoverProblem::FailoverBlocked { .. }]));
}

#[test]
fn writer_without_a_successor_loses_its_connections_for_a_wrong_role_or_after_a_minute() {
    for (backends, result, seconds, is_reset) in [
        ("rr", "xx", 3, true),
        ("rr", "rx", 3, true),
        ("rr", "-x", 60, false),
        ("rr", "-x", 64, true),
        ("rs", "xx", 60, false),
        ("rs", "xx", 64, true),
    ] {
        let mut member = database(backends, OnRecovery::Auto);
        member.run(".x");
        member.run(&vec![result; seconds].join(" "));
        assert_eq!(member.evicted().starts_with('x'), is_reset, "{backends} {result} {seconds}");
    }
}

#[test]
fn of_two_primaries_the_one_that_was_promoted_earlier_loses_its_connections() {
    for (case, results, in_use, evicted) in [
        ("a forced failover", ".x .x .. ..", 'w', "x."),
        ("a promotion during a short cut", ".x -x -. ..", 'w', "x."),
        ("the old primary hangs", ".x _x _. _. -. -.", '1', "x."),
        ("its check has not timed out yet", ".x _x _. _.", 'w', "x."),
        ("it hangs, and then passes again", ".x _x _. _. -. _. ..", 'w', "x."),
        ("the later primary hangs", ".x .. .. .- ._", 'w', ".."),
        ("one pass promotes nobody", ".x .x ..", '0', ".x"),
        ("the promotion is undone", ".x .x .. .. .x", '0', ".x"),
        ("the old primary restarts", ".x rx rx rx r. r. .. ..", 'w', "x."),
        ("the old primary resumes", ".x -x -x -x -. -. .. ..", 'w', "x."),
        ("a second forced failover", ".x .. .. x. x. x. .. ..", 'w', ".x"),
        ("no server has denied the role", ".. ..", 'w', ".."),
    ] {
        let mut member = database("rr", OnRecovery::Auto);
        member.run(results);
        assert_eq!((member.in_use(), member.evicted()), (in_use, evicted.into()), "{case}");
    }
    let mut member = database("rr", OnRecovery::Auto);
    member.service.has_previous_rules = true;
    member.select();
    member.run(".x .x .. ..");
    assert!(!member.resets(), "version 0.9 keeps them");
}

#[test]
fn spare_that_has_begun_to_fail_too_is_no_successor() {
    let mut member = database("rs", OnRecovery::Auto);
    assert_eq!(member.run(".. -. -- --"), "000w");
    assert_eq!(member.evicted(), "..");
}

#[test]
fn drained_or_removed_writer_loses_its_connections_only_to_a_substitute() {
    for (results, evicted) in [("..", "x."), (".x .x .x .x", "..")] {
        let mut member = database("rs", OnRecovery::Auto);
        member.run(results);
        member.service.backends[0].drain = true;
        member.select();
        member.run("__");
        assert_eq!(member.evicted(), evicted, "{results}");
    }
    let mut member = database("rr", OnRecovery::Auto);
    member.run(".x");
    let removed = member.service.backends.remove(0);
    let primary = member.service.backend_id(&removed);
    member.select();
    assert!(member.failed[0].evicted.iter().all(|id| *id != primary));
    assert_eq!(member.run("_. _."), "R1");
    assert!(member.failed[0].evicted.contains(&primary));
}

#[test]
fn paused_member_withholds_its_server_at_once_and_until_its_peer_agrees() {
    let mut member = database("rr", OnRecovery::Auto);
    member.run(".x");
    member.peer_vote = Some(Vote::NotUnhealthy);
    member.now += SECOND * 30;
    member.with(|verdicts, context| verdicts.handle_pause(context, SECOND * 30));
    assert!(member.outputs.contains(&Output::Withhold(vec![member.service.key()])));
    assert_eq!(member.run("._ ._"), "ww", "the old primary has not noticed yet");
}

#[test]
fn stay_keeps_the_substitute_until_no_other_server_is_usable() {
    let mut member = database("rs", OnRecovery::Stay);
    assert_eq!((member.run(".. x. x. x. .. .. .."), member.drains()), ("0001111".into(), "f.".into()));
    member.peer_vote = Some(Vote::NotUnhealthy);
    assert_eq!((member.run(".x .x .x .x"), member.drains()), ("11RR".into(), "f.".into()));
    member.peer_vote = Some(Vote::Unhealthy);
    assert_eq!((member.run(".x .."), member.drains()), ("00".into(), ".f".into()));
}

#[test]
fn stay_drains_a_primary_that_returns_from_any_other_drain() {
    for (on_recovery, in_use, drains) in [(OnRecovery::Stay, "1", "f."), (OnRecovery::Manual, "0", "..")] {
        let mut member = database("rs", on_recovery);
        member.run("..");
        for drain in [true, false] {
            member.service.backends[0].drain = drain;
            member.select();
            member.run("..");
        }
        assert_eq!((member.run(".."), member.drains()), (in_use.into(), drains.into()));
    }
}
