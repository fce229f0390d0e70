use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn service(port: u16) -> ServiceKey {
    ServiceKey { address: [192, 0, 2, 1].into(), port, protocol: 6 }
}

fn backend() -> OverrideSubject {
    OverrideSubject::Backend(service(80), "10.0.2.21".parse().expect("an address"))
}

fn request(value: OverrideValue) -> OverrideRequest {
    OverrideRequest { subject: backend(), value, author: "alice".to_owned(), lasts: None, deadline: None }
}

fn set(overrides: &mut Overrides, now: Instant, wall_ms: u64, member: u32, value: OverrideValue) {
    overrides.set(now, wall_ms, MemberId(member), request(value));
}

fn value(overrides: &Overrides, now: Instant) -> Option<OverrideValue> {
    overrides.get(now, &backend()).map(|record| record.value)
}

#[test]
fn conflicting_overrides_converge_in_any_order() {
    let now = crate::test_epoch();
    let mut all: [Overrides; 3] = std::array::from_fn(|_| Overrides::default());
    set(&mut all[0], now, 1000, 1, OverrideValue::Drain);
    set(&mut all[1], now, 1000, 2, OverrideValue::Weight(7));
    set(&mut all[2], now, 999, 3, OverrideValue::Weight(8));
    let received: Vec<WireOverrides> = all.iter().map(|one| one.to_wire(now)).collect();
    for (index, one) in all.iter_mut().enumerate() {
        // Deliver forwards, backwards, and with duplicates.
        for turn in 0..5 {
            one.merge(now, received[(index * 2 + turn * (index + 1)) % 3].clone());
            one.merge(now, received[turn % 3].clone());
        }
        // At equal times the higher member ID wins.
        assert_eq!(value(one, now), Some(OverrideValue::Weight(7)), "{index}");
    }
    assert_eq!(all[0].to_wire(now), all[2].to_wire(now));
    assert_eq!(all[1].merge(now, received[0].clone()), [], "an earlier record changes nothing");
}

#[test]
fn later_override_wins_despite_a_slow_clock() {
    let now = crate::test_epoch();
    let (mut ahead, mut late) = (Overrides::default(), Overrides::default());
    set(&mut ahead, now, 1_000_000, 9, OverrideValue::Drain);
    late.merge(now, ahead.to_wire(now));
    set(&mut late, now, 5, 1, OverrideValue::File);
    assert_eq!(ahead.merge(now, late.to_wire(now)), [backend()]);
    assert_eq!((value(&ahead, now), value(&late, now)), (None, None));
    // A member that was away still has the old override, and must not revive it.
    let mut away = Overrides::default();
    set(&mut away, now, 1_000_000, 9, OverrideValue::Drain);
    assert_eq!(late.merge(now, away.to_wire(now)), []);
    assert_eq!(value(&late, now), None);
}

#[test]
fn deadlines_fire_once_and_on_time_for_late_receivers() {
    let now = crate::test_epoch();
    let mut first = Overrides::default();
    assert_eq!(first.poll_due(now), []);
    let lasting = OverrideRequest {
        lasts: Some(10 * SECOND),
        deadline: Some(5 * SECOND),
        ..request(OverrideValue::Drain)
    };
    first.set(now, 1, MemberId(1), lasting);
    let received_at = now + 3 * SECOND;
    let mut second = Overrides::default();
    assert_eq!(second.poll_due(received_at), []);
    second.merge(received_at, first.to_wire(received_at));
    let address: BackendKey = "10.0.2.21".parse().expect("an address");
    for one in [&mut first, &mut second] {
        let at = |seconds: u32| now + seconds * SECOND;
        assert_eq!(one.poll_due(at(4)), []);
        assert_eq!(
            (one.overdue(at(4), service(80)), one.overdue(at(5), service(80))),
            (vec![], vec![address])
        );
        assert_eq!(one.overdue(at(5), service(53)), []);
        assert_eq!(one.poll_due(at(5)), [(backend(), Due::Resets)]);
        assert_eq!(one.poll_due(at(6)), []);
        assert_eq!(
            (one.overdue(at(7), service(80)), one.overdue(at(8), service(80))),
            (vec![address], vec![]),
            "a peer may end the drain sooner, and give the backend connections"
        );
        assert_eq!(one.poll_due(at(8)), [(backend(), Due::StopsResetting)]);
        assert_eq!((value(one, at(9)), value(one, at(10))), (Some(OverrideValue::Drain), None));
        assert_eq!(one.overdue(at(10), service(80)), []);
        assert_eq!(one.poll_due(at(11)), [(backend(), Due::Ends)]);
        assert_eq!(one.poll_due(at(12)), []);
    }
    // A member that receives the override after its expiry reports nothing.
    let (mut third, late) = (Overrides::default(), now + 20 * SECOND);
    assert_eq!(third.poll_due(late - SECOND), []);
    third.merge(late, first.to_wire(late));
    assert_eq!((value(&third, late), third.poll_due(late + SECOND)), (None, vec![]));
}

#[test]
fn drained_member_has_weight_zero() {
    let now = crate::test_epoch();
    let mut overrides = Overrides::default();
    let member = OverrideRequest { subject: OverrideSubject::Member(4), ..request(OverrideValue::Drain) };
    overrides.set(now, 4, MemberId(1), member);
    assert_eq!([4, 5].map(|id| overrides.weight_of(now, MemberId(id), 100)), [0, 100]);
}

#[test]
fn faulty_peer_cannot_exhaust_memory_or_evict_active_overrides() {
    let now = crate::test_epoch();
    let mut overrides = Overrides::default();
    set(&mut overrides, now, 1, 1, OverrideValue::Drain);
    let received = |number: u32, value, author: &str| WireOverride {
        subject: WireSubject::Member(number),
        version: Version { at_ms: u64::MAX, member: 2 },
        word: value,
        author: author.to_owned(),
        ends_in_ms: Some(u64::MAX),
        resets_in_ms: None,
    };
    let ended = (0..2 * MAX_RECORDS as u32).map(|number| received(number, OverrideValue::File, "")).collect();
    overrides.merge(now, WireOverrides { records: ended, ..WireOverrides::default() });
    assert_eq!(overrides.records.len(), MAX_RECORDS);
    assert_eq!(value(&overrides, now), Some(OverrideValue::Drain));
    let records = vec![received(9999, OverrideValue::Drain, &"a".repeat(65))];
    assert_eq!(overrides.merge(now, WireOverrides { records, ..WireOverrides::default() }), []);
    // The version timestamp is saturated, which must not panic.
    set(&mut overrides, now, 2, 1, OverrideValue::File);
}

/// Names the services on ports 80 and 81.
fn rename(overrides: &mut Overrides, names: [&str; 2]) {
    overrides.set_services([80, 81].map(service).into_iter().zip(names.map(str::to_owned)));
}

fn member(names: [&str; 2]) -> Overrides {
    let mut overrides = Overrides::default();
    rename(&mut overrides, names);
    overrides
}

/// Returns a member that has drained the backend on port 80, under the name `web`.
fn drained(now: Instant) -> Overrides {
    let mut overrides = member(["web", "api"]);
    set(&mut overrides, now, 1, 1, OverrideValue::Drain);
    overrides
}

fn subjects(overrides: &Overrides, now: Instant) -> Vec<OverrideSubject> {
    overrides.active(now).map(|(subject, _)| subject.clone()).collect()
}

#[test]
fn override_follows_the_identity_whatever_the_receiver_calls_it() {
    let now = crate::test_epoch();
    for names in [["web", "api"], ["shop", "api"], ["api", "web"]] {
        let (mut sender, mut receiver) = (drained(now), member(names));
        receiver.merge(now, sender.to_wire(now));
        assert_eq!(subjects(&receiver, now), [backend()], "{names:?}");
        assert_eq!(receiver.describe(&backend()), format!("backend 10.0.2.21 of service {}", names[0]));
        set(&mut receiver, now, 2, 2, OverrideValue::File);
        sender.merge(now, receiver.to_wire(now));
        assert_eq!(subjects(&sender, now), []);
    }
}

#[test]
fn record_without_an_identity_is_ignored() {
    let now = crate::test_epoch();
    let whole = drained(now).to_wire(now);
    let damaged = WireOverrides { identities: Vec::new(), ..whole.clone() };
    assert_eq!(whole.first_unidentified(), None);
    assert_eq!(damaged.first_unidentified(), Some(("web", [10, 0, 2, 21].into())));
    assert_eq!(member(["web", "api"]).merge(now, damaged), []);
}

#[test]
fn nat_backends_on_one_address_have_separate_records() {
    let now = crate::test_epoch();
    let nat = |port| {
        OverrideSubject::Backend(service(81), BackendKey { address: [10, 0, 2, 21].into(), port: Some(port) })
    };
    let (mut sender, mut receiver) = (drained(now), member(["web", "api"]));
    let without_nat = sender.to_wire(now);
    for (port, lasts) in [(8080, None), (8081, Some(SECOND))] {
        sender.set(
            now,
            1,
            MemberId(1),
            OverrideRequest { subject: nat(port), lasts, ..request(OverrideValue::Drain) },
        );
    }
    let wire = sender.to_wire(now);
    assert_eq!(WireOverrides { nat: Vec::new(), ..wire.clone() }, without_nat);
    assert_eq!(receiver.merge(now, wire.aged(1000)), [backend(), nat(8080), nat(8081)]);
    assert_eq!(subjects(&receiver, now), [backend(), nat(8080)]);
    assert_eq!(receiver.describe(&nat(8080)), "backend 10.0.2.21:8080 of service api");
}

#[test]
fn yielding_override_loses_against_a_concurrent_one_and_replaces_a_known_one() {
    let now = crate::test_epoch();
    let (mut operator, mut automatic) = (Overrides::default(), Overrides::default());
    set(&mut operator, now, 1000, 1, OverrideValue::Weight(7));
    automatic.set_yielding(now, MemberId(2), request(OverrideValue::Drain));
    operator.merge(now, automatic.to_wire(now));
    automatic.merge(now, operator.to_wire(now));
    assert_eq!([value(&operator, now), value(&automatic, now)], [Some(OverrideValue::Weight(7)); 2]);

    let other = OverrideSubject::Backend(service(81), "10.0.2.21".parse().expect("an address"));
    for subject in
        [backend(), other, OverrideSubject::Backend(service(82), "10.0.2.21".parse().expect("an address"))]
    {
        automatic.set_yielding(
            now,
            MemberId(2),
            OverrideRequest { subject, ..request(OverrideValue::Drain) },
        );
    }
    operator.merge(now, automatic.to_wire(now));
    assert_eq!(operator.active(now).filter(|(_, set)| set.value == OverrideValue::Drain).count(), 3);
}

#[test]
fn at_the_limit_overrides_of_absent_backends_go_and_otherwise_the_new_one_is_refused() {
    let now = crate::test_epoch();
    let key = |number: usize| BackendKey::from(std::net::IpAddr::from((number as u32).to_be_bytes()));
    let drain = |number| OverrideRequest {
        subject: OverrideSubject::Backend(service(80), key(number)),
        ..request(OverrideValue::Drain)
    };
    let mut overrides = Overrides::default();
    overrides.set(now, 0, MemberId(1), drain(0));
    for number in 1..MAX_RECORDS {
        let version = Version { at_ms: 1 + number as u64, member: 1 };
        let record = Override { version, ..overrides.records[&drain(0).subject].clone() };
        overrides.records.insert(drain(number).subject, record);
    }
    let removed = 7;
    overrides.set_backends(
        (0..2 * MAX_RECORDS)
            .filter(|number| *number != removed)
            .map(|number| (service(80), key(number)))
            .collect(),
    );
    let [first, second] = [MAX_RECORDS, MAX_RECORDS + 1];
    assert!(!overrides.has_room_for(now, &[drain(first), drain(second)]));
    overrides.set(now, 0, MemberId(1), drain(first));
    overrides.set_yielding(now, MemberId(2), drain(second));
    let kept = [0, removed, first, second].map(|number| overrides.get(now, &drain(number).subject).is_some());
    assert_eq!(kept, [true, false, true, false]);
    assert!(overrides.has_room_for(now, &[drain(0)]), "a replacement needs no room");
}
