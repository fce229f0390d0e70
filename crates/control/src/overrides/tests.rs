use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn backend() -> Subject {
    Subject::Backend("web".to_owned(), "10.0.2.21".parse().expect("an address"))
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
    let received: Vec<Vec<WireOverride>> = all.iter().map(|one| one.to_wire(now)).collect();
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
    assert_eq!(all[1].merge(now, received[0].clone()), [], "an older version changes nothing");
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
    let address: IpAddr = "10.0.2.21".parse().expect("an address");
    for one in [&mut first, &mut second] {
        let at = |seconds: u32| now + seconds * SECOND;
        assert_eq!(one.poll_due(at(4)), []);
        assert_eq!((one.overdue(at(4), "web"), one.overdue(at(5), "web")), (vec![], vec![address]));
        assert_eq!(one.overdue(at(5), "dns"), Vec::<IpAddr>::new());
        assert_eq!(one.poll_due(at(5)), [(backend(), Due::Resets)]);
        assert_eq!(one.poll_due(at(6)), []);
        assert_eq!((value(one, at(9)), value(one, at(10))), (Some(OverrideValue::Drain), None));
        assert_eq!(one.overdue(at(10), "web"), Vec::<IpAddr>::new());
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
    let member = OverrideRequest { subject: Subject::Member(4), ..request(OverrideValue::Drain) };
    overrides.set(now, 4, MemberId(1), member);
    assert_eq!([4, 5].map(|id| overrides.weight_of(now, MemberId(id), 100)), [0, 100]);
}

#[test]
fn faulty_peer_cannot_exhaust_memory_or_evict_active_overrides() {
    let now = crate::test_epoch();
    let mut overrides = Overrides::default();
    set(&mut overrides, now, 1, 1, OverrideValue::Drain);
    let received = |number: u32, value, author: &str| WireOverride {
        subject: Subject::Member(number),
        version: Version { at_ms: u64::MAX, member: 2 },
        word: value,
        author: author.to_owned(),
        ends_in_ms: Some(u64::MAX),
        resets_in_ms: None,
    };
    let ended = (0..2 * MAX_RECORDS as u32).map(|number| received(number, OverrideValue::File, "")).collect();
    overrides.merge(now, ended);
    assert_eq!(overrides.records.len(), MAX_RECORDS);
    assert_eq!(value(&overrides, now), Some(OverrideValue::Drain));
    assert_eq!(overrides.merge(now, vec![received(9999, OverrideValue::Drain, &"a".repeat(65))]), []);
    // The version timestamp is saturated, which must not panic.
    set(&mut overrides, now, 2, 1, OverrideValue::File);
}
