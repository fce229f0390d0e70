//! Tests of rows with a second backup. The negative control of each test is the same row with
//! `backups = 1`.

use super::*;

const OUTSIDER: MemberSlot = MemberSlot(3);

/// The same test setup with two backups and with one.
fn both(world: &World) -> [World; 2] {
    [Row::HAS_SECOND_BACKUP, 0].map(|flags| World { flags, ..world.clone() })
}

#[test]
fn second_backup_uses_an_idle_record() {
    let [two, one] = both(&World { flow: idle_for(FRESH_MS), ..World::of(THIRD) });
    assert_eq!(two.decide_wire(ACK).verdict, FORWARDED);
    assert_eq!(handed_to(&one.decide_wire(ACK)), Some(OWNER));
}

#[test]
fn second_backup_is_asked_about_unknown_and_ended_flows() {
    for flow in [None, ended(idle_for(FRESH_MS))] {
        let [two, one] = both(&World { flow, ..World::of(BACKUP) })
            .map(|backup| backup.handed_off_by(&World { local: OWNER, ..backup.clone() }, ACK));
        assert_eq!(handed_to(&two), Some(THIRD));
        assert!(matches!(one.verdict, Verdict::Forward(_)), "{one:?}");
    }
}

#[test]
fn second_backup_acts_as_owner_while_both_other_holders_are_suspected() {
    let suspects = |local| World { suspect: Some(OWNER), also_suspect: Some(BACKUP), ..World::of(local) };
    let [two, one] = both(&suspects(OUTSIDER));
    assert_eq!(handed_to(&one.decide_wire(tcp_flags::SYN)), Some(OWNER));
    let [third, _] = both(&suspects(THIRD));
    assert_eq!(third.handed_off_by(&two, tcp_flags::SYN).verdict, Verdict::Forward(HASHED));
}

#[test]
fn syn_on_a_reused_tuple_goes_to_the_second_backup_instead_of_a_suspect() {
    for (local, suspect) in [(OWNER, BACKUP), (BACKUP, OWNER)] {
        let acting = World { flow: ended(idle_for(FRESH_MS)), suspect: Some(suspect), ..World::of(local) };
        let [two, one] = both(&acting).map(|acting| acting.decide_wire(tcp_flags::SYN));
        assert_eq!(handed_to(&two), Some(THIRD));
        assert_eq!(one.verdict, Verdict::Forward(HASHED));
    }
}
