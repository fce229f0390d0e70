//! Owners at the site of entry: three sites with one member each. That of site 1 is the best of all.

use super::*;

const SITE_1: MemberSlot = OWNER;
const SITE_2: MemberSlot = BACKUP;
const SITE_3: MemberSlot = THIRD;

fn member(local: MemberSlot) -> World {
    World { site: local.0 as u8 + 1, ..World::of(local) }
}

/// Of a connection that began at this site.
fn began_at(site: u64, entry: Option<FlowEntry>) -> Option<FlowEntry> {
    entry.map(|entry| FlowEntry { created_at: entry.created_at | site, ..entry })
}

#[test]
fn a_connection_begins_at_the_site_where_it_enters_and_its_record_says_so() {
    for local in [SITE_1, SITE_2, SITE_3] {
        let began = member(local).hears(tcp_flags::SYN);
        assert_eq!(began.verdict, Verdict::Forward(CONSISTENT), "nobody abroad is asked");
        assert_eq!(began.entry.created_at & 15, u64::from(local.0) + 1);
    }
    assert_eq!(handed_to(&World::of(THIRD).hears(tcp_flags::SYN)), Some(OWNER), "the twin");
}

#[test]
fn who_gets_a_connection_by_way_of_another_site_asks_the_best_member_of_all_and_learns_it() {
    let best = World { flow: began_at(2, silent(FRESH_MS)), ..member(SITE_1) };
    let asks = member(SITE_3);
    assert_eq!(asks.hears(ACK).action, Action::Await);
    assert_eq!(best.is_asked(&asks, ACK).verdict, FORWARDED);
    // Its end is for the owner, at the site where it began.
    assert_eq!(handed_to(&best.is_asked(&asks, FIN)), Some(SITE_2));
}

#[test]
fn after_a_silence_an_owner_asks_the_best_member_whether_the_tuple_was_used_again_elsewhere() {
    let owner = World { flow: began_at(2, silent(FRESH_MS)), ..member(SITE_2) };
    let asks = owner.hears(ACK);
    assert_eq!((handed_to(&asks), asks.action), (Some(SITE_1), Action::Await));
    let again = FlowEntry { created_at: NOW | 3, ..picked(CONSISTENT, NOW_MS) };
    let best = World { flow: Some(again), ..member(SITE_1) };
    assert_eq!(best.is_asked(&owner, ACK).verdict, Verdict::Forward(CONSISTENT));
    // What it learns makes its own record fresh.
    let learned = World { cached: began_at(2, silent(0)), ..owner.clone() }.hears(ACK);
    assert_eq!((learned.verdict, learned.action), (FORWARDED, Action::Update));
    let alone = World { suspect: Some(SITE_1), ..owner };
    assert_eq!(alone.hears(ACK).verdict, FORWARDED, "there is nobody to ask");
}

/// `packet` from one member to the next, until one of these says something else.
fn passed_on(members: &[World], flags: Option<u8>) -> Decision {
    let decide = |member: &World, arrival: &Arrival| match flags {
        Some(flags) => member.decide(arrival, flags),
        None => member.decide_datagram(arrival),
    };
    let mut decision = decide(&members[0], &Arrival::WIRE);
    for member in &members[1..] {
        assert_eq!(handed_to(&decision), Some(member.local));
        decision = decide(member, &arrival(&decision));
    }
    decision
}

#[test]
fn rule_13_while_the_best_member_cannot_say_the_owners_of_the_other_sites_are_asked() {
    let without = |local| World { suspect: Some(SITE_1), ..member(local) };
    let owner = World { flow: began_at(2, silent(0)), ..without(SITE_2) };
    assert_eq!(owner.is_asked(&without(SITE_3), ACK).verdict, FORWARDED);
}

#[test]
fn rule_13_a_site_that_only_the_backup_suspects_is_asked_from_where_the_packet_entered() {
    let best = World { suspect: Some(SITE_2), ..member(SITE_1) };
    let owner = World { flow: began_at(2, silent(0)), leased: false, ..member(SITE_2) };
    let path = [member(SITE_3), best, member(SITE_3), owner];
    assert_eq!(passed_on(&path, Some(ACK)).verdict, FORWARDED);
}

#[test]
fn rule_13_a_record_that_only_a_cache_abroad_has_goes_back_to_its_holders() {
    let last = World { cached: began_at(3, ended(silent(FRESH_MS))), ..member(SITE_2) };
    let stored = passed_on(&[member(SITE_3), member(SITE_1), last, member(SITE_3)], Some(ACK));
    assert_eq!((stored.verdict, stored.action), (FORWARDED, Action::Insert));
}

#[test]
fn what_nobody_knows_is_decided_at_the_site_where_it_entered_since_others_prefer_other_backends() {
    let without = |local| World { suspect: Some(SITE_1), ..member(local) };
    for path in [&[SITE_3, SITE_1, SITE_2, SITE_3].map(member)[..], &[SITE_3, SITE_2, SITE_3].map(without)] {
        let guessed = passed_on(path, Some(ACK));
        assert_eq!((guessed.verdict, guessed.outcome), (Verdict::Forward(CONSISTENT), Outcome::Recovered));
        assert_eq!(guessed.entry.created_at & 15, 3);
    }
    // A datagram may be of a flow that began elsewhere, or the first one.
    let first = passed_on(&[member(SITE_3), member(SITE_1), member(SITE_3)], None);
    assert_eq!((first.outcome, first.entry.created_at & 15), (Outcome::New, 3));
}

#[test]
fn while_an_owner_is_suspected_connections_begin_at_its_heir_in_the_same_site() {
    // Site 1 has two members, and 3 is the only one of its site.
    let at = |local, flags| World { flags, site: 1, suspect: Some(OWNER), ..World::of(local) };
    let (site_standby, backup) = (at(THIRD, Row::SITE_STANDBY), at(BACKUP, Row::SITE_STANDBY));
    let began =
        passed_on(&[site_standby.clone(), backup.clone(), site_standby.clone()], Some(tcp_flags::SYN));
    assert_eq!((handed_to(&began), began.at_once), (Some(BACKUP), true));
    let told = backup.decide(&arrival(&began), tcp_flags::SYN);
    assert_eq!((told.verdict, told.entry.created_at), (Verdict::Forward(CONSISTENT), began.entry.created_at));
    // The backup knows the connection before this one, by a clock that is ahead.
    let earlier = FlowEntry {
        created_at: (NOW + (1000 << TIMESTAMP_MS_BITS)) | 1,
        state: FlowState::Closing as u8,
        ..picked(RECORDED, NOW_MS)
    };
    let knows = World { flow: Some(earlier), ..backup };
    let began = passed_on(&[site_standby.clone(), knows, site_standby], Some(tcp_flags::SYN));
    assert!(began.entry.created_at > earlier.created_at && handed_to(&began) == Some(BACKUP));
    assert_eq!(at(BACKUP, 0).hears(tcp_flags::SYN).verdict, Verdict::Forward(CONSISTENT), "the twin");
}

#[test]
fn what_nobody_knows_goes_back_to_a_suspected_owner_that_it_came_from() {
    let deaf = World { suspect: Some(SITE_3), ..member(SITE_1) };
    assert_eq!(passed_on(&[member(SITE_3), deaf, member(SITE_3)], None).outcome, Outcome::New);
}

#[test]
fn an_ended_connection_says_nothing_of_packets_that_enter_at_another_site() {
    let owner = World { flow: began_at(2, ended(silent(0))), ..member(SITE_2) };
    let knew = World { flow: began_at(2, ended(silent(FRESH_MS))), ..member(SITE_3) };
    assert_eq!(handed_to(&owner.is_asked(&knew, ACK)), Some(SITE_1));
    assert_eq!(owner.hears(ACK).verdict, FORWARDED, "the twin");
}

#[test]
fn an_owner_asks_the_best_member_before_a_silent_flow_gets_another_backend() {
    let at = |local| World { flow: began_at(2, silent(FRESH_MS)), failed: Some(RECORDED), ..member(local) };
    assert_eq!(passed_on(&[at(SITE_2), at(SITE_1), at(SITE_2)], None).verdict, Verdict::Forward(CONSISTENT));
}

#[test]
fn before_a_record_of_another_sites_connection_the_acting_owner_at_home_is_asked_first() {
    let neighbour = |flow| World { site: 3, flow: former(began_at(2, flow)), ..World::of(MemberSlot(3)) };
    assert_eq!(handed_to(&neighbour(ended(silent(FRESH_MS))).hears(ACK)), Some(SITE_3));
    assert_eq!(
        handed_to(&neighbour(silent(FRESH_MS)).hears(ACK)),
        Some(SITE_3),
        "it may have missed the end"
    );
    let without_owner = World { suspect: Some(SITE_3), ..neighbour(silent(FRESH_MS)) };
    assert_eq!(handed_to(&without_owner.hears(ACK)), Some(SITE_1));
    assert_eq!(neighbour(silent(0)).hears(ACK).verdict, FORWARDED, "the twin");
}

#[test]
fn what_nobody_knows_goes_home_after_its_last_question_too() {
    let from_site_3 = arrival(&member(SITE_3).hears(ACK));
    let after = |hops| handed_to(&member(SITE_1).decide(&Arrival { hops, ..from_site_3 }, ACK));
    assert_eq!([after(MAX_HAND_OFFS), after(MAX_HAND_OFFS + 1)], [Some(SITE_3), None]);
}

#[test]
fn rule_7_an_owner_that_asks_abroad_learns_whichever_member_of_its_site_got_the_packet() {
    let owner = World { flow: began_at(2, silent(FRESH_MS)), ..member(SITE_2) };
    let neighbour = World { site: 2, ..World::of(MemberSlot(3)) };
    assert_eq!(owner.is_asked(&neighbour, ACK).action, Action::Await);
    let abroad = World { cached: owner.flow, ..member(SITE_3) };
    assert_eq!(owner.is_asked(&abroad, ACK).action, Action::Keep, "the twin");
}

#[test]
fn a_segment_that_nobody_knows_waits_for_the_suspected_owner_of_its_site_and_a_datagram_does_not() {
    let without = |local| World { suspect: Some(SITE_3), down: &[SITE_2], ..member(local) };
    let path = [World { site: 3, ..without(MemberSlot(3)) }, without(SITE_1)];
    assert_eq!(handed_to(&passed_on(&path, Some(ACK))), Some(SITE_3));
    assert_eq!(passed_on(&path, None).outcome, Outcome::New);
    let path = path.map(|member| World { has_new_suspect: true, ..member });
    assert_eq!(handed_to(&passed_on(&path, None)), Some(SITE_3), "but while that is new");
}

#[test]
fn rule_13_a_segment_waits_while_the_two_members_are_suspected_that_may_have_its_record() {
    let cut_off = World { suspect: Some(SITE_1), also_suspect: Some(SITE_2), ..member(SITE_3) };
    assert_eq!(handed_to(&cut_off.hears(ACK)), Some(SITE_1));
    assert_eq!(passed_on(core::slice::from_ref(&cut_off), None).outcome, Outcome::New, "a datagram does not");
    let just_now = World { has_new_suspect: true, ..cut_off.clone() };
    assert_eq!(handed_to(&passed_on(&[just_now], None)), Some(SITE_1), "but while that is new");
    let by = |flow| World { flow: began_at(3, flow), ..cut_off.clone() }.hears(ACK);
    assert_eq!(handed_to(&by(former(ended(silent(FRESH_MS))))), Some(SITE_1));
    assert_eq!(by(ended(silent(FRESH_MS))).verdict, FORWARDED);
    let one = World { also_suspect: None, down: &[SITE_2], ..cut_off };
    assert_eq!(one.hears(ACK).outcome, Outcome::Recovered, "the twin: the other one would have said");
}

#[test]
fn rule_9_who_meets_the_tuples_use_at_another_site_has_all_members_forget_it() {
    let knew = |site, local| World { flow: began_at(site, ended(silent(FRESH_MS))), ..member(local) };
    assert_eq!(knew(3, SITE_2).hears(tcp_flags::SYN).event, Some(FlowEventKind::Moved));
    assert_eq!(knew(2, SITE_2).hears(tcp_flags::SYN).event, Some(FlowEventKind::New), "the twin");
    let at_backup = |site| knew(site, SITE_1).is_asked(&knew(2, SITE_2), tcp_flags::SYN).event;
    assert_eq!([at_backup(3), at_backup(2)], [Some(FlowEventKind::Moved), None]);
}

#[test]
fn an_owner_that_was_away_asks_its_backup_before_it_goes_by_another_sites_record() {
    let neighbour = World { site: 3, ..World::of(MemberSlot(3)) };
    let knew = began_at(2, ended(silent(FRESH_MS)));
    let asked = |flow| handed_to(&World { flow, ..member(SITE_3) }.is_asked(&neighbour, ACK));
    assert_eq!([asked(former(knew)), asked(knew)], [Some(SITE_1), Some(SITE_2)]);
}

#[test]
fn a_new_owner_asks_the_one_before_ahead_of_its_backup_abroad() {
    let before = MemberSlot(3);
    let asked = |site| {
        let owner = World { site, before: Some([before, BACKUP, MemberSlot::NONE]), ..World::of(OWNER) };
        handed_to(&owner.hears(ACK))
    };
    assert_eq!([asked(1), asked(0)], [Some(before), Some(BACKUP)]);
}

#[test]
fn rule_13_a_datagram_waits_too_where_a_neighbour_of_a_suspect_is_heard() {
    // The third of each row is its owner's heir: that of sites 1 and 2 answers.
    let heard = World {
        flags: Row::SITE_STANDBY,
        suspect: Some(SITE_1),
        also_suspect: Some(SITE_2),
        ..member(SITE_3)
    };
    assert_eq!(handed_to(&passed_on(&[heard], None)), Some(SITE_1));
}

#[test]
fn an_owner_asks_its_backup_whether_a_syn_from_abroad_was_sent_again() {
    let half_open = |ms| silent(ms).map(|entry| FlowEntry { state: FlowState::HalfOpen as u8, ..entry });
    // Site 3 has a member that owns nothing.
    let from_abroad = |owner: World| {
        let entry = World { site: 3, cached: None, ..member(MemberSlot(3)) }.hears(ACK);
        owner.decide(&arrival(&entry), ACK)
    };
    let owner = |flow| World { flow: began_at(1, flow), ..member(SITE_1) };
    for suspect in [None, Some(SITE_2)] {
        assert_eq!(handed_to(&from_abroad(World { suspect, ..owner(half_open(1_000)) })), Some(SITE_2));
    }
    for twin in [half_open(999), silent(FRESH_MS)] {
        assert_eq!(from_abroad(owner(twin)).verdict, FORWARDED);
    }
    assert_eq!(owner(half_open(1_000)).hears(ACK).verdict, FORWARDED, "its own site would have sent it here");
}
