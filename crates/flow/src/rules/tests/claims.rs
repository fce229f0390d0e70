//! The founding document's claims about one packet: 1, 2 and 15 to 17 (Figures 4-a, 4-b and 5).

use super::*;

#[test]
fn claim_1_the_owner_processes_its_connections_and_all_others_hand_them_off_to_it() {
    for slot in [OWNER, BACKUP, THIRD] {
        let decision = World::of(slot).hears(tcp_flags::SYN);
        if slot == OWNER {
            assert_eq!(decision.verdict, Verdict::Forward(CONSISTENT));
            assert_eq!((decision.action, decision.outcome), (Action::Insert, Outcome::New));
        } else {
            assert_eq!(handed_to(&decision), Some(OWNER), "{slot:?}");
            assert_eq!(decision.action, Action::Keep, "who does not own it records nothing");
        }
    }
}

#[test]
fn claim_2_the_backup_processes_the_connection_while_the_owner_cannot() {
    let of = |slot| World { suspect: Some(OWNER), ..World::of(slot) };
    let backup = World { flow: silent(FRESH_MS), ..of(BACKUP) };
    assert_eq!(backup.is_asked(&of(THIRD), ACK).verdict, FORWARDED, "by the state it was sent");
    let new = of(BACKUP).is_asked(&of(THIRD), tcp_flags::SYN);
    assert_eq!((new.verdict, new.action), (Verdict::Forward(CONSISTENT), Action::Insert), "and new ones too");
    // The twin: while the owner is well, the same packet goes to it.
    assert_eq!(handed_to(&World::of(THIRD).hears(ACK)), Some(OWNER));
}

#[test]
fn claim_15_a_syn_is_forwarded_and_recorded_by_the_owner_or_handed_to_it() {
    let at_owner = World::of(OWNER).hears(tcp_flags::SYN);
    assert_eq!(at_owner.event, Some(FlowEventKind::New), "the daemon is told, to tell the backup (430)");
    assert_eq!(at_owner.entry.backend, CONSISTENT);
    // A SYN that was handed to the owner is dealt with like one that came to it (445).
    let handed = World::of(OWNER).is_asked(&World::of(THIRD), tcp_flags::SYN);
    assert_eq!(
        (handed.verdict, handed.action, handed.event),
        (at_owner.verdict, Action::Insert, at_owner.event)
    );
    // A new connection never follows what a cache knows of an old one.
    let decision = World { cached: silent(0), ..World::of(THIRD) }.hears(tcp_flags::SYN);
    assert_eq!((handed_to(&decision), decision.erase_cache), (Some(OWNER), true));
}

#[test]
fn claim_16_owner_and_backup_forward_by_their_table_and_others_by_cache_or_owner() {
    for slot in [OWNER, BACKUP] {
        let decision = World { flow: silent(60_000), ..World::of(slot) }.hears(ACK);
        assert_eq!((decision.verdict, decision.outcome), (FORWARDED, Outcome::Hit), "{slot:?}");
    }
    let decision = World { cached: silent(0), ..World::of(THIRD) }.hears(ACK);
    assert_eq!((decision.verdict, decision.outcome), (FORWARDED, Outcome::CacheHit));
    let neither = World::of(THIRD).hears(ACK);
    assert_eq!((handed_to(&neither), neither.outcome), (Some(OWNER), Outcome::HandedOff));
}

#[test]
fn claim_16_the_end_of_a_connection_is_told_whoever_it_comes_to() {
    for (flags, state) in [(FIN, FlowState::Closing), (tcp_flags::RST, FlowState::Reset)] {
        for from in
            [World { flow: silent(0), ..World::of(BACKUP) }, World { cached: silent(0), ..World::of(THIRD) }]
        {
            let decision = World { flow: silent(0), ..World::of(OWNER) }.is_asked(&from, flags);
            assert_eq!((decision.event, decision.entry.flow_state()), (Some(FlowEventKind::Changed), state));
            assert_eq!(decision.verdict, FORWARDED, "the packet itself still arrives");
        }
    }
    // The twin: data ends nothing.
    assert_eq!(World { flow: silent(0), ..World::of(OWNER) }.hears(ACK).event, None);
}

#[test]
fn claim_17_without_a_cache_what_is_not_ours_always_goes_to_the_owner() {
    let third = World { learns: false, ..World::of(THIRD) };
    for flags in [ACK, FIN, tcp_flags::RST, tcp_flags::SYN | tcp_flags::ACK] {
        let decision = third.hears(flags);
        assert_eq!(handed_to(&decision), Some(OWNER), "{flags:#x}");
        assert_eq!((decision.action, decision.event), (Action::Keep, None));
    }
}
