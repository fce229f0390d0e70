//! The priority among next hops, and the reuse of a context.

use super::*;

/// The next hop of a data segment, and the reason for it.
fn next_hop(world: &World, arrival: &Arrival) -> Option<(MemberSlot, HopReason)> {
    let (mut context, mut decision) = (PacketContext::NEW, Decision::PASS);
    let packet = parse(test_packets::tcp(4, ACK, b"data").as_slice(), Link::Ip).unwrap();
    decide_into(&mut context, &mut decision, &packet, arrival, world);
    handed_to(&decision).zip(context.hop_reason())
}

#[test]
fn an_unknown_flow_visits_holders_then_previous_holders_then_suspects() {
    let previous_owner = MemberSlot(5);
    let world = World { previous: Some([previous_owner, OWNER, BACKUP]), ..World::of(THIRD) };
    assert_eq!(next_hop(&world, &Arrival::WIRE), Some((OWNER, HopReason::Holder)));
    let world = World { suspect: Some(OWNER), ..world };
    assert_eq!(next_hop(&world, &Arrival::WIRE), Some((BACKUP, HopReason::Holder)));
    let world = World { also_suspect: Some(BACKUP), ..world };
    assert_eq!(next_hop(&world, &Arrival::WIRE), Some((previous_owner, HopReason::PreviousHolder)));
    let world = World { previous: None, ..world };
    assert_eq!(next_hop(&world, &Arrival::WIRE), Some((OWNER, HopReason::SuspectedHolder)));
    assert_eq!(next_hop(&world, &hops(MAX_HAND_OFFS)), None);
}

#[test]
fn a_record_from_another_site_goes_to_the_entry_sites_owner_before_its_own_holders() {
    let began_at_site_1 = idle_for(FRESH_MS).map(|entry| FlowEntry { created_at: CREATED_AT | 1, ..entry });
    let world = World { site: 3, cached: began_at_site_1, ..World::of(MemberSlot(5)) };
    assert_eq!(next_hop(&world, &Arrival::WIRE), Some((THIRD, HopReason::EntrySiteHolder)));
    let world = World { site: 1, ..world };
    assert_eq!(next_hop(&world, &Arrival::WIRE), Some((OWNER, HopReason::Holder)));
}

/// The XDP program uses one context for all packets of a CPU.
#[test]
fn an_earlier_packet_in_the_context_does_not_change_the_decision() {
    let segment = parse(test_packets::tcp(4, ACK, b"data").as_slice(), Link::Ip).unwrap();
    let syn = parse(test_packets::tcp(4, tcp_flags::SYN, b"").as_slice(), Link::Ip).unwrap();
    let fragment = Packet { fragment: Fragment::First { id: 7 }, ..segment };
    let worlds = [
        World::of(THIRD),
        World { flow: idle_for(0), ..World::of(OWNER) },
        World { cached: idle_for(FRESH_MS), previous: Some([BACKUP, THIRD, OWNER]), ..World::of(THIRD) },
        World { flow: ended(idle_for(0)), leased: false, site: 2, ..World::of(BACKUP) },
    ];
    let cases = || worlds.iter().flat_map(|world| [segment, syn, fragment].map(|packet| (world, packet)));
    for (earlier_world, earlier_packet) in cases() {
        for (world, packet) in cases() {
            let (mut context, mut discarded, mut decision) =
                (PacketContext::NEW, Decision::PASS, Decision::PASS);
            decide_into(&mut context, &mut discarded, &earlier_packet, &Arrival::WIRE, earlier_world);
            decide_into(&mut context, &mut decision, &packet, &Arrival::WIRE, world);
            assert_eq!(decision, decide(&packet, &Arrival::WIRE, world), "{packet:?} in {world:?}");
        }
    }
}
