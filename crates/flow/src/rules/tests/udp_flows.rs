//! Tests of UDP flows, which have no handshake to mark their start.

use super::*;

#[test]
fn unknown_datagram_goes_to_a_suspected_holder_only_while_the_suspicion_is_new() {
    let owner = World { previous: Some([THIRD, BACKUP, OWNER]), down: &[THIRD], ..World::of(OWNER) };
    let decide_wire = |has_new_suspect| {
        World { suspect: Some(BACKUP), has_new_suspect, ..owner.clone() }.decide_datagram(&Arrival::WIRE)
    };
    assert_eq!(handed_to(&decide_wire(true)), Some(BACKUP));
    assert_eq!(decide_wire(false).verdict, Verdict::Forward(HASHED));
}

#[test]
fn guess_in_use_replaces_an_idle_record_at_every_holder() {
    let guess = idle_for(0).map(|entry| FlowEntry {
        backend: HASHED,
        created_at: NOW,
        flags: FlowFlags(FlowFlags::RECOVERED),
        last_reported_ms: low(NOW_MS - 60_000),
        ..entry
    });
    let report = World { cached: guess, ..World::of(THIRD) }.decide_datagram(&Arrival::WIRE);
    let held = idle_for(FRESH_MS).unwrap();
    let taken = World { flow: Some(held), ..World::of(OWNER) }.decide_datagram(&arrival(&report));
    assert_eq!(taken.verdict, Verdict::Forward(HASHED));
    let version = |entry| crate::Version::of(&taken.key, entry);
    assert!(version(&held).is_replaced_by(version(&taken.entry), Ordering::Less), "{taken:?}");
}
