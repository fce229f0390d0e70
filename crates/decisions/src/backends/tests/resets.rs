use phalanx_config::{Active, OnFailure, OnMembers, OnMove};

use super::member::{Member, PEER};
use super::*;
use crate::backends::{Output, ReportedHealth, Vote};
use crate::member::fitness::{Isolation, Judgement};

fn resetting() -> Member {
    Member::start("rr", |service| {
        let check = service.health.as_mut().unwrap();
        check.on_failure = OnFailure::Reset;
        check.on_recovery = OnRecovery::Auto;
    })
}

fn judge(member: &mut Member, isolation: Isolation) {
    let mut fitness = Judgement::default();
    fitness.isolation = isolation;
    member.with(|verdicts, context| verdicts.handle_fitness(context, &fitness));
}

#[test]
fn connections_are_reset_only_while_all_members_have_failed_their_latest_check() {
    for (results, vote, resets) in [
        (".. x. x. x.", Vote::Unhealthy, true),
        (".. x. x. x.", Vote::NotUnhealthy, false),
        (".. x. x. x. ..", Vote::Unhealthy, false),
        (".. x. x. x. .. x.", Vote::Unhealthy, true),
    ] {
        let mut member = resetting();
        member.peer_vote = Some(vote);
        member.run(results);
        assert_eq!(member.resets(), resets, "{results} {vote:?}");
    }
}

#[test]
fn vote_is_withdrawn_at_the_first_passed_check() {
    let mut member = resetting();
    let asked = [(member.service.key(), backend(0))];
    let vote =
        |member: &mut Member| member.verdicts.votes(member.now, member.overrides.overrides(), &asked)[0];
    member.run(".. x. x. x.");
    assert_eq!(vote(&mut member), Vote::Unhealthy);
    assert_eq!(member.run(".."), "1", "the backend is not in use yet");
    assert!(member.outputs.contains(&Output::WithdrawVotes(vec![PEER], asked.into())));
    assert_eq!(vote(&mut member), Vote::NotUnhealthy);
}

#[test]
fn server_of_a_suspected_member_keeps_its_connections_until_the_failure_is_confirmed() {
    for (on_move, members, seconds, resets) in [
        (OnMove::Keep, ".?", "__", false),
        (OnMove::Keep, ".x", "__", true),
        (OnMove::Keep, ".?", "__ __ __ __", true),
        (OnMove::Reset, ".?", "__", true),
    ] {
        let mut member = Member::start("rr", |service| {
            service.on_move = on_move;
            service.on_members = Some(OnMembers { active: Active::One, ..OnMembers::default() });
            service.backends[0].member = Some(LOCAL);
            service.backends[1].member = Some(PEER);
            let check = service.health.as_mut().unwrap();
            (check.on_failure, check.on_recovery) = (OnFailure::Reset, OnRecovery::Auto);
        });
        member.peer_vote = None;
        member.set_members(members);
        let report = ReportedHealth {
            service: member.service.key(),
            address: backend(1).address,
            health: Health::Unhealthy,
            is_wavering: false,
            reason: String::new(),
        };
        member.with(|verdicts, _| verdicts.handle_reports(SystemTime::UNIX_EPOCH, vec![report]));
        member.select();
        member.run(seconds);
        assert_eq!(member.resets(), resets, "{on_move:?} {members} {seconds}");
    }
}

fn with_spare(on_move: OnMove) -> Member {
    Member::start("rs", |service| {
        service.on_move = on_move;
        service.health.as_mut().unwrap().on_recovery = OnRecovery::Auto;
    })
}

#[test]
fn spare_loses_its_connections_once_the_primary_is_back_for_all_members() {
    for (on_move, vote, resets) in [
        (OnMove::Reset, Vote::Unhealthy, true),
        // The peer still uses the spare, and so does this member.
        (OnMove::Reset, Vote::NotUnhealthy, false),
        (OnMove::Keep, Vote::Unhealthy, false),
    ] {
        let mut member = with_spare(on_move);
        assert_eq!(member.run(".. x. x. x. .."), "00011");
        assert!(member.evicted().ends_with('.'), "the spare is in use");
        member.peer_vote = Some(vote);
        assert_eq!(member.run(".."), if vote == Vote::Unhealthy { "0" } else { "1" });
        assert_eq!(member.resets(), resets, "{on_move:?} {vote:?}");
    }
}

#[test]
fn vote_against_the_spare_is_withdrawn_at_the_primarys_first_failed_check() {
    let mut member = with_spare(OnMove::Reset);
    let asked = [(member.service.key(), backend(1))];
    member.run("..");
    assert_eq!(member.verdicts.votes(member.now, member.overrides.overrides(), &asked), [Vote::Unhealthy]);
    assert_eq!(member.run("x."), "0", "the spare is not in use yet");
    assert!(member.outputs.contains(&Output::WithdrawVotes(vec![PEER], asked.into())));
}

#[test]
fn peers_withdrawal_ends_the_resets_without_waiting_for_a_selection() {
    let mut member = resetting();
    member.run(".. x. x. x.");
    member.outputs.clear();
    member.peer_vote = Some(Vote::NotUnhealthy);
    let withdrawn = [(member.service.key(), backend(0))];
    member.with(|verdicts, context| verdicts.handle_withdrawal(context, PEER, &withdrawn));
    assert!(matches!(&member.outputs[..], [Output::EndEvictions(failed)] if failed[0].evicted.is_empty()));
}

#[test]
fn member_without_peers_resets_only_after_it_has_reached_a_backend_for_three_seconds() {
    for (results, has_next_hops, isolation, expected) in [
        ("xx", true, Isolation::Survivor, ".....xx"),
        ("-x", true, Isolation::Survivor, ".....xx"),
        ("--", true, Isolation::Survivor, "......."),
        ("xx", false, Isolation::Survivor, "......."),
        ("xx", true, Isolation::Unsure, "......."),
        ("xx", true, Isolation::CutOff, "......."),
    ] {
        let mut member = resetting();
        member.run("..");
        member.set_members(".x");
        judge(&mut member, isolation);
        if !has_next_hops {
            member.paths.unreachable = [0, 1].map(|index| backend(index).address).into();
        }
        let second = |_| {
            member.run(results);
            if member.resets() { 'x' } else { '.' }
        };
        assert_eq!((0..7).map(second).collect::<String>(), expected, "{results} {isolation:?}");
    }
}

#[test]
fn member_refuses_no_client_while_it_is_cut_off_or_for_three_seconds_afterwards() {
    let mut member = resetting();
    assert_eq!(member.run(".. -- -- --"), "***R");
    judge(&mut member, Isolation::CutOff);
    assert_eq!(member.run("--"), "w");
    judge(&mut member, Isolation::Connected);
    assert!(member.outputs.contains(&Output::RestartChecks));
    let second = |_| {
        member.run("--");
        judge(&mut member, Isolation::Connected);
        member.in_use()
    };
    assert_eq!((0..3).map(second).collect::<String>(), "wwR");
    assert_eq!(member.run(".-"), "0", "the first reply decides");
}
