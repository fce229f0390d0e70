//! Tests of members that use different row tables, as they do briefly after every membership change.

use super::*;

const NEWCOMER: MemberSlot = MemberSlot(3);

/// A bare ACK. The test helpers add data to a plain [`ACK`].
const NO_DATA: u8 = ACK | tcp_flags::PSH;

/// Hand-off metadata with only the "present" bit set.
const EMPTY_META: u64 = 1 << 16;

/// A member that uses the new row table, in which the newcomer is the owner and the third member has left.
fn with_new_table(local: MemberSlot) -> World {
    World {
        ranks: [NEWCOMER, OWNER, BACKUP],
        previous: Some([OWNER, BACKUP, THIRD]),
        named: true,
        ..World::of(local)
    }
}

fn with_old_table(local: MemberSlot) -> World {
    World { named: true, ..World::of(local) }
}

#[test]
fn visited_mask_refers_to_the_senders_rows() {
    // In the sender's row table the first member is still the old owner, not the newcomer.
    let asks = with_old_table(BACKUP).decide_wire(ACK);
    assert_eq!(handed_to(&asks), Some(OWNER));
    let asked = with_new_table(OWNER).decide(&arrival(&asks), ACK);
    assert_eq!(handed_to(&asked), Some(NEWCOMER));
    // The previous owner and the previous backup have both been visited.
    assert_ne!(handed_to(&with_new_table(NEWCOMER).decide(&arrival(&asked), ACK)), Some(OWNER));
    let unnamed = Arrival { rows: 0, ..arrival(&asks) };
    assert_eq!(handed_to(&with_new_table(BACKUP).decide(&unnamed, ACK)), Some(NEWCOMER), "negative control");
}

#[test]
fn sender_is_not_asked_again_even_if_its_own_table_omits_it() {
    let sender = Requester { member: MemberId(NEWCOMER.0.into()), token: 0 };
    let at_owner =
        |requester| with_new_table(OWNER).decide(&Arrival { requester, meta: EMPTY_META, ..hops(2) }, ACK);
    assert_eq!(handed_to(&at_owner(sender)), Some(BACKUP));
    assert_eq!(handed_to(&at_owner(Requester::NONE)), Some(NEWCOMER), "negative control");
}

#[test]
fn rule_4_no_member_picks_in_a_row_whose_holders_have_all_left() {
    let last = |down| World { down, ..World::of(THIRD) }.decide(&hops(MAX_HAND_OFFS), ACK).verdict;
    assert_eq!(last(&[OWNER, BACKUP]), Verdict::Drop(DropReason::NotJoined));
    assert_eq!(last(&[OWNER]), Verdict::Forward(HASHED), "negative control");
}

#[test]
fn ended_record_asks_previous_holders_but_a_bare_ack_skips_suspects() {
    let asked = |suspect| {
        let owner = World { flow: ended(idle_for(FRESH_MS)), suspect, ..with_new_table(OWNER) };
        [ACK, FIN, NO_DATA].map(|flags| handed_to(&owner.handed_off_by(&with_new_table(NEWCOMER), flags)))
    };
    assert_eq!(asked(None), [Some(BACKUP); 3]);
    assert_eq!(asked(Some(BACKUP)), [Some(BACKUP), Some(BACKUP), None]);
}

#[test]
fn rule_6_syn_that_met_a_record_is_dropped_if_it_reaches_no_holder() {
    let last = |flow| World { flow, ..World::of(THIRD) }.decide(&hops(MAX_HAND_OFFS), tcp_flags::SYN).verdict;
    assert_eq!(last(stale(ended(idle_for(FRESH_MS)))), Verdict::Drop(DropReason::NotJoined));
    assert_eq!(last(None), Verdict::Forward(HASHED), "negative control");
}

#[test]
fn rule_10_backup_acts_for_an_owner_that_reports_no_lease() {
    let changing = |local| World { previous: Some([THIRD, OWNER, BACKUP]), ..World::of(local) };
    let asks = World { leased: false, ..changing(OWNER) }.decide_wire(tcp_flags::SYN);
    assert_eq!(changing(BACKUP).decide(&arrival(&asks), tcp_flags::SYN).outcome, Outcome::New);
    assert_eq!(handed_to(&changing(BACKUP).decide_wire(tcp_flags::SYN)), Some(OWNER), "negative control");
}

#[test]
fn stale_record_asks_previous_holders_if_no_holder_answered() {
    let last = |flow| {
        let world = World { flow, suspect: Some(NEWCOMER), down: &[OWNER], ..with_new_table(THIRD) };
        handed_to(&world.decide_wire(FIN))
    };
    assert_eq!(last(stale(idle_for(FRESH_MS))), Some(BACKUP));
    assert_eq!(last(idle_for(FRESH_MS)), Some(NEWCOMER), "negative control");
}

#[test]
fn restarted_previous_owner_is_marked_as_visited() {
    let ranks = [NEWCOMER, BACKUP, THIRD];
    let asked = |restarted| {
        let knows = World {
            ranks: [THIRD, BACKUP, OWNER],
            previous: Some(ranks),
            restarted,
            ..with_old_table(THIRD)
        };
        handed_to(&World { ranks, ..with_old_table(BACKUP) }.handed_off_by(&knows, ACK))
    };
    assert_eq!([asked(Some(NEWCOMER)), asked(None)], [None, Some(NEWCOMER)]);
}

#[test]
fn cached_record_is_treated_like_a_stale_one() {
    let decide_wire = |world: World| World { cached: ended(idle_for(FRESH_MS)), ..world }.decide_wire(FIN);
    let changed = World { previous: Some([BACKUP, THIRD, OWNER]), ..World::of(OWNER) };
    let alone = World { ranks: [OWNER, MemberSlot::NONE, MemberSlot::NONE], down: &[THIRD], ..changed };
    assert_eq!(handed_to(&decide_wire(World { suspect: Some(BACKUP), ..alone.clone() })), Some(BACKUP));
    assert_eq!(handed_to(&decide_wire(alone.clone())), Some(BACKUP));
    assert_eq!(
        decide_wire(World { previous: None, ..alone }).verdict,
        FORWARDED,
        "negative control: no member to ask"
    );
}

#[test]
fn only_member_asks_previous_holders_before_it_uses_an_idle_ended_record() {
    let (ranks, previous) =
        ([OWNER, MemberSlot::NONE, MemberSlot::NONE], Some([BACKUP, THIRD, MemberSlot::NONE]));
    let alone = World { ranks, previous, flow: ended(idle_for(FRESH_MS)), ..World::of(OWNER) };
    assert_eq!(handed_to(&alone.decide_wire(NO_DATA)), Some(BACKUP));
    assert_eq!(
        World { flow: ended(idle_for(0)), ..alone }.decide_wire(NO_DATA).verdict,
        FORWARDED,
        "negative control"
    );
}

#[test]
fn isolated_member_asks_suspects_before_it_uses_an_idle_stale_record() {
    let alone = |flow| {
        let (ranks, previous) = ([OWNER, MemberSlot::NONE, MemberSlot::NONE], Some([OWNER, BACKUP, THIRD]));
        World { ranks, previous, suspect: Some(BACKUP), flow, ..World::of(OWNER) }.decide_wire(ACK)
    };
    assert_eq!(handed_to(&alone(stale(idle_for(FRESH_MS)))), Some(BACKUP));
    for control in [stale(idle_for(0)), idle_for(FRESH_MS)] {
        assert_eq!(alone(control).verdict, FORWARDED);
    }
}
