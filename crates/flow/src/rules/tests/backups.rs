//! Rows whose third holds their records too. The twin of each test is the row of `backups = 1`.

use super::*;

const OUTSIDER: MemberSlot = MemberSlot(3);

/// With two backups, and with one.
fn both(world: &World) -> [World; 2] {
    [Row::THIRD_HOLDS, 0].map(|flags| World { flags, ..world.clone() })
}

#[test]
fn a_second_backup_uses_its_record_after_any_silence() {
    let [two, one] = both(&World { flow: silent(FRESH_MS), ..World::of(THIRD) });
    assert_eq!(two.hears(ACK).verdict, FORWARDED);
    assert_eq!(handed_to(&one.hears(ACK)), Some(OWNER));
}

#[test]
fn a_second_backup_is_asked_for_what_the_others_do_not_know_or_know_to_have_ended() {
    for flow in [None, ended(silent(FRESH_MS))] {
        let [two, one] = both(&World { flow, ..World::of(BACKUP) })
            .map(|backup| backup.is_asked(&World { local: OWNER, ..backup.clone() }, ACK));
        assert_eq!(handed_to(&two), Some(THIRD));
        assert!(matches!(one.verdict, Verdict::Forward(_)), "{one:?}");
    }
}

#[test]
fn a_second_backup_acts_as_the_owner_while_both_others_are_suspected() {
    let suspects = |local| World { suspect: Some(OWNER), also_suspect: Some(BACKUP), ..World::of(local) };
    let [two, one] = both(&suspects(OUTSIDER));
    assert_eq!(handed_to(&one.hears(tcp_flags::SYN)), Some(OWNER));
    let [third, _] = both(&suspects(THIRD));
    assert_eq!(third.is_asked(&two, tcp_flags::SYN).verdict, Verdict::Forward(CONSISTENT));
}

#[test]
fn a_syn_on_a_used_tuple_goes_on_to_the_second_backup_in_the_place_of_a_suspect() {
    for (local, suspect) in [(OWNER, BACKUP), (BACKUP, OWNER)] {
        let acting = World { flow: ended(silent(FRESH_MS)), suspect: Some(suspect), ..World::of(local) };
        let [two, one] = both(&acting).map(|acting| acting.hears(tcp_flags::SYN));
        assert_eq!(handed_to(&two), Some(THIRD));
        assert_eq!(one.verdict, Verdict::Forward(CONSISTENT));
    }
}
