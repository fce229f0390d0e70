//! Flows that have no beginning that anybody sees.

use super::*;

#[test]
fn an_unknown_datagram_goes_to_a_suspected_holder_of_before_only_while_a_suspicion_is_new() {
    let owner = World { before: Some([THIRD, BACKUP, OWNER]), down: &[THIRD], ..World::of(OWNER) };
    let hears = |has_new_suspect| {
        World { suspect: Some(BACKUP), has_new_suspect, ..owner.clone() }.decide_datagram(&Arrival::WIRE)
    };
    assert_eq!(handed_to(&hears(true)), Some(BACKUP));
    assert_eq!(hears(false).verdict, Verdict::Forward(CONSISTENT));
}

#[test]
fn a_guess_that_is_in_use_takes_the_place_of_a_silent_record_at_every_holder() {
    let guess = silent(0).map(|entry| FlowEntry {
        backend: CONSISTENT,
        created_at: NOW,
        flags: FlowFlags(FlowFlags::RECOVERED),
        last_reported_ms: low(NOW_MS - 60_000),
        ..entry
    });
    let report = World { cached: guess, ..World::of(THIRD) }.decide_datagram(&Arrival::WIRE);
    let held = silent(FRESH_MS).unwrap();
    let taken = World { flow: Some(held), ..World::of(OWNER) }.decide_datagram(&arrival(&report));
    assert_eq!(taken.verdict, Verdict::Forward(CONSISTENT));
    let version = |entry| crate::Version::of(&taken.key, entry);
    assert!(version(&held).is_replaced_by(version(&taken.entry), Ordering::Less), "{taken:?}");
}
