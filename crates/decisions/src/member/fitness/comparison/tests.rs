use super::*;

fn key(port: u16) -> ServiceKey {
    ServiceKey { address: [192, 0, 2, 1].into(), port, protocol: 6 }
}

/// Returns an outage of these services that began ten seconds ago.
fn outage(now: Instant, ports: &[u16], all: bool) -> Outage {
    let since = now - Duration::from_secs(10);
    Outage { services: ports.iter().map(|port| (key(*port), since)).collect(), all, ..Outage::default() }
}

fn serves(answered_ms: &[Option<u64>], lacks: &[u16]) -> Serves {
    Serves {
        blocked: false,
        answered_ms: answered_ms.to_vec(),
        lacks: lacks.iter().map(|port| key(*port)).collect(),
        lacks_more: false,
    }
}

fn better(answer: Serves, outage: &Outage, now: Instant) -> bool {
    is_better(&Ok(answer), outage, &outage.query(now))
}

#[test]
fn peer_is_better_only_if_it_serves_a_strict_superset() {
    let now = crate::test_epoch() + Duration::from_secs(100);
    let ours = outage(now, &[80], false);
    assert!(better(serves(&[Some(500)], &[]), &ours, now));
    assert!(!better(serves(&[None], &[80]), &ours, now), "the backend is dead for both");
    assert!(!better(serves(&[Some(500)], &[443]), &ours, now), "each serves what the other lacks");
    assert!(!better(Serves { lacks_more: true, ..serves(&[Some(500)], &[]) }, &ours, now));
    assert!(!better(Serves { blocked: true, ..serves(&[Some(500)], &[]) }, &ours, now));
    // A member that serves nothing loses nothing by yielding.
    assert!(better(serves(&[Some(500)], &[443]), &outage(now, &[80], true), now));
}

#[test]
fn recently_dead_backend_causes_no_demotion() {
    let now = crate::test_epoch() + Duration::from_secs(100);
    let ours = outage(now, &[80], true);
    assert!(!better(serves(&[Some(10_500)], &[]), &ours, now));
    assert!(better(serves(&[Some(9_500)], &[]), &ours, now), "it has answered since");
}

#[test]
fn blocked_member_yields_to_unblocked_peer_that_replies() {
    let now = crate::test_epoch() + Duration::from_secs(100);
    let blocked = Outage { blocked: true, ..outage(now, &[], false) };
    assert!(better(serves(&[], &[80]), &blocked, now));
    assert!(!better(Serves { blocked: true, ..serves(&[], &[]) }, &blocked, now));
    assert!(!is_better(&Err(NoReply::Unsupported), &blocked, &blocked.query(now)), "it is shutting down");
    assert!(!is_better(&Err(NoReply::Silent(String::new())), &blocked, &blocked.query(now)));
}

#[test]
fn two_members_never_yield_to_each_other() {
    let now = crate::test_epoch() + Duration::from_secs(100);
    let sets: [&[u16]; 5] = [&[], &[1], &[2], &[1, 2], &[1, 2, 3]];
    let answer = |own: &[u16], blocked, query: &[ServiceKey]| Serves {
        blocked,
        answered_ms: query.iter().map(|key| (!own.contains(&key.port)).then_some(0)).collect(),
        lacks: own.iter().map(|port| key(*port)).collect(),
        lacks_more: false,
    };
    for (a, b) in sets.iter().flat_map(|a| sets.iter().map(move |b| (a, b))) {
        for (a_blocked, b_blocked) in [(false, false), (false, true), (true, false), (true, true)] {
            let of = |ports: &[u16], blocked| Outage { blocked, ..outage(now, ports, ports.len() == 3) };
            let (ours, theirs) = (of(a, a_blocked), of(b, b_blocked));
            let a_yields = better(answer(b, b_blocked, &ours.query(now).services), &ours, now);
            let b_yields = better(answer(a, a_blocked, &theirs.query(now).services), &theirs, now);
            assert!(!(a_yields && b_yields), "{a:?} {a_blocked} {b:?} {b_blocked}");
        }
    }
}

#[test]
fn member_is_restored_after_the_delay_or_when_alone() {
    let now = crate::test_epoch();
    let other = MemberId(2);
    let demoted = DemotionState::Serving.next(now, Some(other), true);
    assert_eq!((demoted.weight(100), DemotionState::Serving.weight(100)), (0, 100));
    let waits = demoted.next(now, None, true);
    assert_eq!(waits.next(now + RECOVERY_DELAY / 2, None, true).weight(100), 0);
    assert_eq!(waits.next(now + RECOVERY_DELAY, None, true), DemotionState::Serving);
    // The fault returns, which restarts the delay.
    let again =
        waits.next(now + RECOVERY_DELAY / 2, Some(other), true).next(now + RECOVERY_DELAY, None, true);
    assert_eq!(again.weight(100), 0);
    assert_eq!(demoted.next(now, Some(other), false), DemotionState::Serving);
}

#[test]
fn peer_is_better_for_a_vip_whatever_it_lacks_on_others() {
    let now = crate::test_epoch() + Duration::from_secs(100);
    let ours = outage(now, &[80], false);
    let other_vip = ServiceKey { address: [192, 0, 2, 2].into(), ..key(80) };
    for (theirs, is_better) in [
        (serves(&[Some(500)], &[]), true),
        (Serves { lacks: vec![other_vip], ..serves(&[Some(500)], &[]) }, true),
        (serves(&[Some(500)], &[443]), false),
        (serves(&[Some(10_500)], &[]), false),
        (serves(&[None], &[80]), false),
        (Serves { blocked: true, ..serves(&[Some(500)], &[]) }, false),
        (Serves { lacks_more: true, ..serves(&[Some(500)], &[]) }, false),
    ] {
        let expected = BTreeSet::from_iter(is_better.then_some(key(80).address));
        assert_eq!(better_vips(&theirs, &ours, &ours.query(now)), expected, "{theirs:?}");
    }
}

#[test]
fn peer_that_reaches_the_clients_needs_no_new_check_of_the_backends() {
    let now = crate::test_epoch() + Duration::from_secs(100);
    let of_backends = outage(now, &[80], false);
    let of_clients = Outage { clients: [(key(80), None)].into(), ..of_backends.clone() };
    let checked_earlier = serves(&[Some(20_000)], &[]);
    assert!(better(checked_earlier.clone(), &of_clients, now) && !better(checked_earlier, &of_backends, now));
    assert!(!better(serves(&[None], &[]), &of_clients, now), "it does not affirm that");
    assert!(!better(serves(&[Some(0)], &[443]), &of_clients, now), "it lacks another service");
    assert!(
        !is_better(&Err(NoReply::Unsupported), &of_clients, &of_clients.query(now)),
        "it is shutting down"
    );
}

#[test]
fn peers_pass_counts_only_after_this_member_has_failed_a_later_check() {
    let start = crate::test_epoch() + Duration::from_secs(100);
    let second = Duration::from_secs(1);
    let view = phalanx_membership::View::default();
    let mut verdict = crate::member::fitness::Judgement::default();
    // The peer reports a fresh pass in each second. This member's oldest failed check began in the second that is listed.
    for (at, failed_at, is_better) in [(1, 0, false), (2, 0, false), (3, 2, true), (4, 2, true)] {
        let now = start + second * at;
        let ours = Outage {
            failed_checks: [(key(80), start + second * failed_at)].into(),
            ..outage(start, &[80], true)
        };
        let evidence = OwnCondition {
            local: MemberId(1),
            view: &view,
            wants_flows: true,
            owns_at_entry: false,
            outage: &ours,
            contact: crate::member::fitness::Contact::default(),
        };
        let reports =
            PeerServices(Some((ours.query(now), vec![(MemberId(2), Ok(serves(&[Some(100)], &[])))])));
        verdict = crate::member::fitness::judge(now, &evidence, &reports, &verdict);
        assert_eq!(verdict.better_served().count(), usize::from(is_better), "second {at}");
        assert_eq!(verdict.awaited_checks().count(), usize::from(at == 1), "second {at}");
    }
}
