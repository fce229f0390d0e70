//! Tests of when a live record binds a SYN (rule 5), and of dormant records.

use super::*;

fn changed(entry: Option<FlowEntry>, change: impl FnOnce(&mut FlowEntry)) -> Option<FlowEntry> {
    let mut entry = entry?;
    change(&mut entry);
    Some(entry)
}

fn dormant() -> Option<FlowEntry> {
    changed(idle_for(FRESH_MS), |entry| entry.flags = FlowFlags(FlowFlags::DORMANT))
}

fn half_open(idle_ms: u64) -> Option<FlowEntry> {
    changed(idle_for(idle_ms), |entry| entry.state = FlowState::HalfOpen as u8)
}

#[test]
fn rule_5_record_binds_a_syn_unless_its_backend_has_failed_or_it_is_dormant_on_a_draining_one() {
    use Admission::{Draining, Failed, Open};
    for (name, flow, expected) in [
        ("established", idle_for(0), [RECORDED, RECORDED, HASHED]),
        ("retransmitted promptly", half_open(0), [RECORDED, RECORDED, HASHED]),
        ("retransmitted late", half_open(FRESH_MS), [RECORDED, RECORDED, HASHED]),
        ("dormant", dormant(), [RECORDED, HASHED, HASHED]),
    ] {
        for (admission, backend) in [Open, Draining, Failed].into_iter().zip(expected) {
            let owner = World { flow, admission, ..World::of(OWNER) };
            let entry = owner.decide_wire(tcp_flags::SYN).entry;
            assert_eq!((entry.backend, entry.is_dormant()), (backend, false), "{name}, {admission:?}");
        }
    }
}

#[test]
fn rule_5_moved_syn_starts_a_half_open_record_on_both_holders() {
    let failed = World { flow: idle_for(0), admission: Admission::Failed, ..World::of(OWNER) };
    let evicted = World { flow: idle_for(0), failed: Some(RECORDED), ..World::of(OWNER) };
    for owner in [failed, evicted] {
        let at_owner = owner.decide_wire(tcp_flags::SYN);
        let at_backup =
            World { flow: idle_for(0), ..World::of(BACKUP) }.handed_off_by(&owner, tcp_flags::SYN);
        assert_eq!(at_backup.verdict, Verdict::Forward(HASHED));
        for entry in [at_owner.entry, at_backup.entry] {
            assert_eq!((entry.backend, entry.flow_state(), entry.update), (HASHED, FlowState::HalfOpen, 0));
            assert!(entry.created_at > CREATED_AT);
        }
    }
}

#[test]
fn failed_backend_keeps_its_open_connections() {
    let owner = World { flow: idle_for(0), admission: Admission::Failed, ..World::of(OWNER) };
    assert_eq!(owner.decide_wire(ACK).verdict, FORWARDED);
}

#[test]
fn packet_wakes_a_dormant_record_and_has_it_replicated() {
    let before = dormant().expect("a record");
    let woken = World { flow: dormant(), ..World::of(OWNER) }.decide_wire(ACK);
    assert_eq!((woken.verdict, woken.event), (FORWARDED, Some(FlowEventKind::Changed)));
    assert_eq!((woken.entry.is_dormant(), woken.entry.update), (false, before.update + 1));
    let awake = World { flow: idle_for(FRESH_MS), ..World::of(OWNER) }.decide_wire(ACK);
    assert_eq!(awake.event, None, "negative control");
}
