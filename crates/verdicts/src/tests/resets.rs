use phalanx_config::OnFailure;
use phalanx_fitness::{Isolation, Verdict};

use super::member::{Member, PEER};
use super::*;
use crate::{Output, Vote};

fn resetting() -> Member {
    Member::start("rr", |service| {
        let check = service.health.as_mut().unwrap();
        check.on_failure = OnFailure::Reset;
        check.on_recovery = OnRecovery::Auto;
    })
}

fn judge(member: &mut Member, isolation: Isolation) {
    let mut fitness = Verdict::default();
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
