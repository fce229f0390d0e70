use super::*;

type Reply = Result<Vec<Vote>, NoReply>;

const PEER: MemberId = MemberId(2);
const THIRD: MemberId = MemberId(3);

fn backend(last: u8) -> ServiceBackend {
    (
        ServiceKey { address: [192, 0, 2, 1].into(), port: 80, protocol: 6 },
        std::net::IpAddr::from([10, 0, 2, last]).into(),
    )
}

fn failed(now: Instant, peers: &[MemberId]) -> Votes {
    let mut votes = Votes::default();
    votes.set_voters(now, &peers.iter().copied().collect(), &BTreeSet::new());
    votes.set_claims(now, &[(backend(1), Claim::Failed)].into());
    votes
}

fn tally(votes: &Votes, now: Instant) -> Tally {
    votes.tally(now, &backend(1), [PEER, THIRD])
}

/// Runs one query to each peer, and returns the tally of backend 1.
fn ask(votes: &mut Votes, now: Instant, replies: &[Reply]) -> Tally {
    let queries = votes.poll_queries(now, |_, _| true);
    assert_eq!(queries.len(), replies.len(), "a query is due");
    for ((peer, _), reply) in queries.into_iter().zip(replies) {
        votes.handle_reply(peer, reply.clone());
    }
    tally(votes, now)
}

fn vote(vote: Vote) -> Reply {
    Ok(vec![vote])
}

fn silence() -> Reply {
    Err(NoReply::Silent(String::new()))
}

#[test]
fn every_peer_that_can_be_asked_must_agree() {
    let now = crate::test_epoch();
    assert_eq!(tally(&failed(now, &[PEER]), now + PATIENCE), Tally::Pending, "no peer was asked yet");
    assert_eq!(tally(&failed(now, &[]), now), Tally::Unanimous, "a member that is alone decides alone");
    for (reply, at_first, later) in [
        (vote(Vote::Unhealthy), Tally::Unanimous, Tally::Unanimous),
        (vote(Vote::Abstain), Tally::Unanimous, Tally::Unanimous),
        (Err(NoReply::Unsupported), Tally::Unanimous, Tally::Unanimous),
        (silence(), Tally::Pending, Tally::SomeSilent),
        (vote(Vote::NotUnhealthy), Tally::Objection(THIRD), Tally::Objection(THIRD)),
        (Ok(Vec::new()), Tally::Objection(THIRD), Tally::Objection(THIRD)),
    ] {
        let mut votes = failed(now, &[PEER, THIRD]);
        let replies = [vote(Vote::Unhealthy), reply];
        assert_eq!(ask(&mut votes, now, &replies), at_first, "{replies:?}");
        assert_eq!(ask(&mut votes, now + PATIENCE, &replies), later, "{replies:?}");
    }
}

#[test]
fn objection_stands_until_its_author_withdraws_it_or_is_gone() {
    let now = crate::test_epoch();
    let later = now + PATIENCE * 2;
    let silent_objector = || {
        let mut votes = failed(now, &[PEER]);
        ask(&mut votes, now, &[vote(Vote::NotUnhealthy)]);
        votes.set_voters(now, &[PEER].into(), &[PEER].into());
        assert_eq!(ask(&mut votes, now + PATIENCE, &[silence()]), Tally::Objection(PEER));
        votes
    };
    assert_eq!(ask(&mut silent_objector(), later, &[vote(Vote::Unhealthy)]), Tally::Unanimous);
    let mut votes = silent_objector();
    votes.set_voters(later, &BTreeSet::new(), &BTreeSet::new());
    assert_eq!(tally(&votes, later), Tally::Unanimous);
}

#[test]
fn wait_for_a_suspected_peer_counts_from_its_suspicion() {
    let now = crate::test_epoch();
    let mut votes = Votes::default();
    votes.set_voters(now, &[PEER].into(), &[PEER].into());
    votes.set_claims(now + SLOW_INTERVAL, &[(backend(1), Claim::Failed)].into());
    assert_eq!(
        [SLOW_INTERVAL, PATIENCE].map(|after| tally(&votes, now + after)),
        [Tally::Pending, Tally::SomeSilent]
    );
}

#[test]
fn agreement_is_per_backend_and_can_end() {
    let now = crate::test_epoch();
    let mut votes = failed(now, &[PEER]);
    votes.set_claims(now, &[1, 2].map(|last| (backend(last), Claim::Failed)).into());
    assert!(ask(&mut votes, now, &[Ok(vec![Vote::Unhealthy, Vote::NotUnhealthy])]).is_agreed());
    assert!(!votes.tally(now, &backend(2), [PEER]).is_agreed());
    assert!(
        !ask(&mut votes, now + SLOW_INTERVAL, &[Ok(vec![Vote::NotUnhealthy, Vote::Unhealthy])]).is_agreed()
    );
    votes.set_claims(now + SLOW_INTERVAL, &BTreeMap::new());
    assert!(!votes.tally(now, &backend(2), [PEER]).is_agreed());
    assert_eq!(votes.poll_queries(now + PATIENCE, |_, _| true), []);
}

#[test]
fn withdrawal_ends_an_agreement_at_once_and_outranks_an_earlier_reply() {
    let now = crate::test_epoch();
    let mut votes = failed(now, &[PEER]);
    assert!(ask(&mut votes, now, &[vote(Vote::Unhealthy)]).is_agreed());
    let later = now + SLOW_INTERVAL;
    votes.poll_queries(later, |_, _| true);
    votes.handle_withdrawal(later + FAST_INTERVAL, PEER, &[backend(1)]);
    votes.handle_reply(PEER, vote(Vote::Unhealthy));
    assert_eq!(tally(&votes, later + FAST_INTERVAL), Tally::Objection(PEER));
}

#[test]
fn agreement_of_one_side_does_not_outlast_a_partition() {
    let now = crate::test_epoch();
    let mut votes = failed(now, &[]);
    let healed = now + PATIENCE;
    votes.set_voters(healed, &[PEER].into(), &BTreeSet::new());
    assert_eq!(ask(&mut votes, healed, &[silence()]), Tally::Pending);
    assert_eq!(ask(&mut votes, healed + FAST_INTERVAL, &[vote(Vote::Unhealthy)]), Tally::Unanimous);
    votes.handle_connected(healed + SLOW_INTERVAL, PEER);
    assert_eq!(tally(&votes, healed + SLOW_INTERVAL), Tally::Pending, "the peer may have restarted");
}

#[test]
fn replies_about_an_earlier_failure_are_ignored() {
    let now = crate::test_epoch();
    let mut votes = failed(now, &[PEER]);
    votes.poll_queries(now, |_, _| true);
    let later = now + SLOW_INTERVAL;
    votes.set_claims(later, &BTreeMap::new());
    votes.set_claims(later, &[(backend(1), Claim::Failed)].into());
    assert_eq!(votes.poll_queries(later, |_, _| true), [], "one query at a time");
    votes.handle_reply(PEER, vote(Vote::Unhealthy));
    assert_eq!(tally(&votes, later), Tally::Pending);
    assert!(ask(&mut votes, later, &[vote(Vote::Unhealthy)]).is_agreed());
    assert_eq!(
        votes.poll_queries(later + FAST_INTERVAL, |_, _| true),
        [],
        "queries slow down after the agreement"
    );
}

#[test]
fn recovery_is_contradicted_by_a_peer_that_finds_the_backend_unhealthy() {
    for (reply, is_agreed) in [(Vote::NotUnhealthy, true), (Vote::Abstain, true), (Vote::Unhealthy, false)] {
        let now = crate::test_epoch();
        let mut votes = failed(now, &[PEER]);
        votes.set_claims(now, &[(backend(1), Claim::Recovered)].into());
        assert_eq!(ask(&mut votes, now, &[vote(reply)]).is_agreed(), is_agreed, "{reply:?}");
    }
}
