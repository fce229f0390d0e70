//! The patent's claims about a single packet: 1, 2 and 15 to 17 (Figures 4-a, 4-b and 5). See docs/claims.md.

use super::*;

#[test]
fn claim_1_owner_processes_a_connection_and_others_hand_it_off() {
    for slot in [OWNER, BACKUP, THIRD] {
        let decision = World::of(slot).decide_wire(tcp_flags::SYN);
        if slot == OWNER {
            assert_eq!(decision.verdict, Verdict::Forward(HASHED));
            assert_eq!((decision.action, decision.outcome), (Action::Insert, Outcome::New));
        } else {
            assert_eq!(handed_to(&decision), Some(OWNER), "{slot:?}");
            assert_eq!(decision.action, Action::Keep, "only the owner records the flow");
        }
    }
}

#[test]
fn claim_2_backup_processes_a_connection_while_the_owner_cannot() {
    let of = |slot| World { suspect: Some(OWNER), ..World::of(slot) };
    let backup = World { flow: idle_for(FRESH_MS), ..of(BACKUP) };
    assert_eq!(backup.handed_off_by(&of(THIRD), ACK).verdict, FORWARDED, "by its replicated record");
    let new = of(BACKUP).handed_off_by(&of(THIRD), tcp_flags::SYN);
    assert_eq!(
        (new.verdict, new.action),
        (Verdict::Forward(HASHED), Action::Insert),
        "it also starts new connections"
    );
    // Negative control: while the owner is alive, the same packet goes to it.
    assert_eq!(handed_to(&World::of(THIRD).decide_wire(ACK)), Some(OWNER));
}

#[test]
fn claim_15_owner_records_a_syn_and_others_hand_it_off() {
    let at_owner = World::of(OWNER).decide_wire(tcp_flags::SYN);
    assert_eq!(at_owner.event, Some(FlowEventKind::New), "the daemon must notify the backup (430)");
    assert_eq!(at_owner.entry.backend, HASHED);
    // The owner treats a handed-off SYN like one from the wire (445).
    let handed = World::of(OWNER).handed_off_by(&World::of(THIRD), tcp_flags::SYN);
    assert_eq!(
        (handed.verdict, handed.action, handed.event),
        (at_owner.verdict, Action::Insert, at_owner.event)
    );
    // A new connection never uses the cached record of an earlier one.
    let decision = World { cached: idle_for(0), ..World::of(THIRD) }.decide_wire(tcp_flags::SYN);
    assert_eq!((handed_to(&decision), decision.erase_cache), (Some(OWNER), true));
}

#[test]
fn claim_16_holders_use_their_table_and_others_the_cache_or_the_owner() {
    for slot in [OWNER, BACKUP] {
        let decision = World { flow: idle_for(60_000), ..World::of(slot) }.decide_wire(ACK);
        assert_eq!((decision.verdict, decision.outcome), (FORWARDED, Outcome::Hit), "{slot:?}");
    }
    let decision = World { cached: idle_for(0), ..World::of(THIRD) }.decide_wire(ACK);
    assert_eq!((decision.verdict, decision.outcome), (FORWARDED, Outcome::CacheHit));
    let neither = World::of(THIRD).decide_wire(ACK);
    assert_eq!((handed_to(&neither), neither.outcome), (Some(OWNER), Outcome::HandedOff));
}

#[test]
fn claim_16_end_of_a_connection_is_reported_wherever_it_arrives() {
    for (flags, state) in [(FIN, FlowState::Closing), (tcp_flags::RST, FlowState::Reset)] {
        for from in [
            World { flow: idle_for(0), ..World::of(BACKUP) },
            World { cached: idle_for(0), ..World::of(THIRD) },
        ] {
            let decision = World { flow: idle_for(0), ..World::of(OWNER) }.handed_off_by(&from, flags);
            assert_eq!((decision.event, decision.entry.flow_state()), (Some(FlowEventKind::Changed), state));
            assert_eq!(decision.verdict, FORWARDED, "the packet itself still arrives");
        }
    }
    // Negative control: data does not end the connection.
    assert_eq!(World { flow: idle_for(0), ..World::of(OWNER) }.decide_wire(ACK).event, None);
}

#[test]
fn claim_17_without_a_cache_other_members_always_hand_off_to_the_owner() {
    let third = World { uses_cache_fill: false, ..World::of(THIRD) };
    for flags in [ACK, FIN, tcp_flags::RST, tcp_flags::SYN | tcp_flags::ACK] {
        let decision = third.decide_wire(flags);
        assert_eq!(handed_to(&decision), Some(OWNER), "{flags:#x}");
        assert_eq!((decision.action, decision.event), (Action::Keep, None));
    }
}
