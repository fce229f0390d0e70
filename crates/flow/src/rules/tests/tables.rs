//! Members that go by different tables, as they do for a moment after every change.

use super::*;

const NEWCOMER: MemberSlot = MemberSlot(3);

/// An acknowledgement alone: [`ACK`] comes with data.
const NO_DATA: u8 = ACK | tcp_flags::PSH;

/// What a hand-off tells that says nothing of the flow.
const SAID: u64 = 1 << 16;

/// The newcomer has taken the place of the third, who is gone.
fn ahead(local: MemberSlot) -> World {
    World {
        ranks: [NEWCOMER, OWNER, BACKUP],
        before: Some([OWNER, BACKUP, THIRD]),
        named: true,
        ..World::of(local)
    }
}

fn behind(local: MemberSlot) -> World {
    World { named: true, ..World::of(local) }
}

#[test]
fn places_that_were_asked_are_those_of_the_senders_rows() {
    // By its table the newcomer's first place is the owner's still.
    let asks = behind(BACKUP).hears(ACK);
    assert_eq!(handed_to(&asks), Some(OWNER));
    let asked = ahead(OWNER).decide(&arrival(&asks), ACK);
    assert_eq!(handed_to(&asked), Some(NEWCOMER));
    // Owner and backup of before have both said that they know nothing.
    assert_ne!(handed_to(&ahead(NEWCOMER).decide(&arrival(&asked), ACK)), Some(OWNER));
    let unnamed = Arrival { rows: 0, ..arrival(&asks) };
    assert_eq!(handed_to(&ahead(BACKUP).decide(&unnamed, ACK)), Some(NEWCOMER), "the twin");
}

#[test]
fn who_handed_a_packet_on_is_not_asked_again_though_its_own_table_gives_it_no_place() {
    let sender = Learner { member: MemberId(NEWCOMER.0.into()), token: 0 };
    let at_owner = |learner| ahead(OWNER).decide(&Arrival { learner, meta: SAID, ..hops(2) }, ACK);
    assert_eq!(handed_to(&at_owner(sender)), Some(BACKUP));
    assert_eq!(handed_to(&at_owner(Learner::NONE)), Some(NEWCOMER), "the twin");
}

#[test]
fn rule_4_nobody_guesses_in_a_row_whose_holders_have_all_gone() {
    let last = |down| World { down, ..World::of(THIRD) }.decide(&hops(MAX_HAND_OFFS), ACK).verdict;
    assert_eq!(last(&[OWNER, BACKUP]), Verdict::Drop(DropReason::NotJoined));
    assert_eq!(last(&[OWNER]), Verdict::Forward(CONSISTENT), "the twin");
}

#[test]
fn after_an_end_the_holders_of_before_are_asked_but_an_acknowledgement_waits_for_no_suspect() {
    let asked = |suspect| {
        let owner = World { flow: ended(silent(FRESH_MS)), suspect, ..ahead(OWNER) };
        [ACK, FIN, NO_DATA].map(|flags| handed_to(&owner.is_asked(&ahead(NEWCOMER), flags)))
    };
    assert_eq!(asked(None), [Some(BACKUP); 3]);
    assert_eq!(asked(Some(BACKUP)), [Some(BACKUP), Some(BACKUP), None]);
}

#[test]
fn rule_6_a_syn_that_has_met_a_record_does_not_begin_where_it_reaches_no_holder() {
    let last = |flow| World { flow, ..World::of(THIRD) }.decide(&hops(MAX_HAND_OFFS), tcp_flags::SYN).verdict;
    assert_eq!(last(former(ended(silent(FRESH_MS)))), Verdict::Drop(DropReason::NotJoined));
    assert_eq!(last(None), Verdict::Forward(CONSISTENT), "the twin");
}

#[test]
fn rule_10_a_backup_acts_for_an_owner_whose_hand_off_says_that_it_has_no_lease() {
    let changing = |local| World { before: Some([THIRD, OWNER, BACKUP]), ..World::of(local) };
    let asks = World { leased: false, ..changing(OWNER) }.hears(tcp_flags::SYN);
    assert_eq!(changing(BACKUP).decide(&arrival(&asks), tcp_flags::SYN).outcome, Outcome::New);
    assert_eq!(handed_to(&changing(BACKUP).hears(tcp_flags::SYN)), Some(OWNER), "the twin");
}

#[test]
fn a_marked_record_asks_the_holders_of_before_if_no_holder_could_say_anything() {
    let last = |flow| {
        let world = World { flow, suspect: Some(NEWCOMER), down: &[OWNER], ..ahead(THIRD) };
        handed_to(&world.hears(FIN))
    };
    assert_eq!(last(former(silent(FRESH_MS))), Some(BACKUP));
    assert_eq!(last(silent(FRESH_MS)), Some(NEWCOMER), "the twin");
}

#[test]
fn who_knows_that_an_owner_has_started_anew_spares_the_next_place_the_question() {
    let ranks = [NEWCOMER, BACKUP, THIRD];
    let asked = |reborn| {
        let knows = World { ranks: [THIRD, BACKUP, OWNER], before: Some(ranks), reborn, ..behind(THIRD) };
        handed_to(&World { ranks, ..behind(BACKUP) }.is_asked(&knows, ACK))
    };
    assert_eq!([asked(Some(NEWCOMER)), asked(None)], [None, Some(NEWCOMER)]);
}

#[test]
fn what_is_only_cached_decides_as_little_as_what_is_marked() {
    let hears = |world: World| World { cached: ended(silent(FRESH_MS)), ..world }.hears(FIN);
    let changed = World { before: Some([BACKUP, THIRD, OWNER]), ..World::of(OWNER) };
    let alone = World { ranks: [OWNER, MemberSlot::NONE, MemberSlot::NONE], down: &[THIRD], ..changed };
    assert_eq!(handed_to(&hears(World { suspect: Some(BACKUP), ..alone.clone() })), Some(BACKUP));
    assert_eq!(handed_to(&hears(alone.clone())), Some(BACKUP));
    assert_eq!(hears(World { before: None, ..alone }).verdict, FORWARDED, "the twin: there is nobody to ask");
}

#[test]
fn who_is_alone_in_its_table_asks_the_other_side_before_it_goes_by_a_silent_end() {
    let (ranks, before) =
        ([OWNER, MemberSlot::NONE, MemberSlot::NONE], Some([BACKUP, THIRD, MemberSlot::NONE]));
    let alone = World { ranks, before, flow: ended(silent(FRESH_MS)), ..World::of(OWNER) };
    assert_eq!(handed_to(&alone.hears(NO_DATA)), Some(BACKUP));
    assert_eq!(World { flow: ended(silent(0)), ..alone }.hears(NO_DATA).verdict, FORWARDED, "the twin");
}

#[test]
fn who_has_lost_all_others_asks_them_before_it_goes_by_a_silent_record() {
    let alone = |flow| {
        let (ranks, before) = ([OWNER, MemberSlot::NONE, MemberSlot::NONE], Some([OWNER, BACKUP, THIRD]));
        World { ranks, before, suspect: Some(BACKUP), flow, ..World::of(OWNER) }.hears(ACK)
    };
    assert_eq!(handed_to(&alone(former(silent(FRESH_MS)))), Some(BACKUP));
    for twin in [former(silent(0)), silent(FRESH_MS)] {
        assert_eq!(alone(twin).verdict, FORWARDED);
    }
}
