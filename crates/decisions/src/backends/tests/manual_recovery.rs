use phalanx_config::{DatabaseRole, Spares};

use super::member::{Member, PEER};
use super::*;
use crate::backends::{FailoverProblem, Output, Vote};

fn with_ordered_spares(backends: &str) -> Member {
    Member::start(backends, |service| service.spares = Spares::First)
}

#[test]
fn failed_backend_is_drained_once_a_sibling_has_outlived_it() {
    for (case, backends, results, in_use, drains) in [
        ("the primary fails", "rs", ".. .. x. x. x. ..", "000011", "f."),
        ("the spare has passed no check since", "rs", ".. .. x_ x_ x_ x.", "0000w1", "f."),
        ("both fail and return", "rs", ".. -- -- -- .. ..", "000RR0", ".."),
        ("the primary follows its spare in time", "rs", ".. -- -- -- -. -. -. .. ..", "000RRwww0", ".."),
        ("it stays away", "rs", ".. -- -- -- -. -. -. -. -. -.", "000RRwwww1", "f."),
        ("it is down at the start", "rs", "x. x. x. x. x. x.", "wwwww1", "f."),
        ("it starts a little later than its spare", "rs", "x. x. .. ..", "www0", ".."),
        ("an idle spare fails", "rs", ".. .. .x .x .x .x", "000000", ".."),
        (
            "a spare that would displace the next one needs a second round of votes",
            "rss",
            "... ... .x. .x. .x. xx. xx. xx. ...",
            "000000022",
            "ff.",
        ),
        ("a later spare is not needed", "rss", "... ... ..x ..x ..x x.x x.x x.x", "00000001", "f.."),
        ("the last undrained backend fails", "rs", ".. .. x. x. x. .x .x .x .. ..", "0000111RR1", "f."),
        ("an only backend fails", "r", ". x x x", "000R", "f"),
        ("one of a pool fails", "rr", ".. .. x. x. x.", "****1", "f."),
        ("a replica has never passed", "rr", ".x .x .x .x .x .x .x .x", "00000000", ".."),
    ] {
        let mut member = with_ordered_spares(backends);
        assert_eq!((member.run(results).as_str(), member.drains().as_str()), (in_use, drains), "{case}");
    }
}

#[test]
fn automatic_recovery_neither_drains_nor_waits() {
    let mut member =
        Member::start("rs", |service| service.health.as_mut().unwrap().on_recovery = OnRecovery::Auto);
    member.peer_vote = Some(Vote::NotUnhealthy);
    assert_eq!(member.run(".. x. x. x. .. .."), "000110");
    assert_eq!(member.drains(), "..");
}

#[test]
fn promoted_replica_needs_no_time_for_the_old_primary_to_return() {
    for (role, in_use) in [(Some(DatabaseRole::Primary), "000RR1"), (None, "000RRw")] {
        assert_eq!(Member::start("rr", |service| service.role = role).run(".x xx xx xx x. x."), in_use);
    }
}

#[test]
fn backend_beside_an_unchecked_sibling_is_drained_on_the_vote_alone() {
    let mut member =
        Member::start("rs", |service| service.backends[0].health = service.health.take().map(Box::new));
    assert_eq!(member.run(". x x x"), "0001");
}

#[test]
fn spare_waits_for_as_long_as_a_peer_objects() {
    let mut member = with_ordered_spares("rs");
    member.peer_vote = Some(Vote::NotUnhealthy);
    assert_eq!(member.run(".. .. x. x. x. x."), "0000ww");
    assert_eq!(member.verdicts.problems(member.now), [], "the peer's checks may only be later");
    member.peer_vote = None;
    assert_eq!(member.run("x. x. x. x. x. x."), "wwwwww");
    let blocked =
        FailoverProblem::FailoverBlocked { backend: (member.service.key(), backend(0)), objector: PEER };
    assert_eq!(member.verdicts.problems(member.now), [blocked]);
    member.set_members(".x");
    assert_eq!((member.in_use(), member.drains().as_str()), ('1', "p."));
    assert_eq!(member.verdicts.problems(member.now), []);
}

#[test]
fn only_backend_is_not_drained_while_a_member_is_missing() {
    let mut member = with_ordered_spares("r");
    member.set_members(".x");
    member.run(". x x x x x x x");
    assert_eq!(member.drains(), ".");
}

#[test]
fn waiting_spare_is_checked_at_once() {
    let mut member = with_ordered_spares("rs");
    member.run(".. .. x_ x_ x_");
    assert!(
        matches!(&member.outputs[..], [Output::CheckNow(check)] if check.backend.ip() == backend(1).address)
    );
}

#[test]
fn spare_waits_again_when_a_provisional_drain_is_cleared_but_not_after_an_undrain() {
    for (members, author, in_use) in [(".x", Cause::Failure.provisional_author(), 'w'), ("..", "alice", '1')]
    {
        let mut member = with_ordered_spares("rs");
        member.set_members(members);
        assert_eq!(member.run(".. .. x. x. x."), "00001");
        member.peer_vote = Some(Vote::NotUnhealthy);
        member.set_members("..");
        let undrain = OverrideRequest {
            subject: OverrideSubject::Backend(member.service.key(), backend(0)),
            value: OverrideValue::File,
            author: author.to_owned(),
            lasts: None,
            deadline: None,
        };
        member.with(|_, context| context.overrides.set(context.now, 2, PEER, vec![undrain]));
        assert_eq!((member.in_use(), member.drains().as_str()), (in_use, ".."), "{author}");
    }
}

#[test]
fn paused_member_opens_no_connection_until_it_has_a_peers_overrides() {
    let mut member = with_ordered_spares("rs");
    member.run("..");
    member.with(|verdicts, context| verdicts.handle_pause(context, SECOND * 3));
    assert_eq!(member.run(".."), "w");
    member.with(|verdicts, context| verdicts.merge_overrides(context, |_| {}));
    assert_eq!(member.in_use(), '0');
}
