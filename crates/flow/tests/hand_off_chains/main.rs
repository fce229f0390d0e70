//! Chains of hand-offs between members whose views are arbitrary and contradict each other.
//!
//! Every member has its own member list, row table, previous table, liveness, lease, flow table and cache. Each case is
//! generated from a seed, which a failure prints.
#![expect(
    clippy::arithmetic_side_effects,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests run on the host and may fail loudly"
)]

use phalanx_flow::decide::{DropReason, ServiceMatch, Verdict};
use phalanx_flow::entry::low;
use phalanx_flow::member::Liveness;
use phalanx_flow::packet::{Fragment, Packet, PacketKind, tcp_flags};
use phalanx_flow::rules::MAX_HAND_OFFS;
use phalanx_flow::{
    Arrival, BackendIndex, FlowEntry, FlowKey, FlowState, MemberId, MemberSlot, Requester, Row, WireVersion,
    decide,
};

use self::member::{DATA, FLOW_PORTS, Member, NOW_MS, Rng, SERVICE, SYN, entry, follow, packet, tcp};

mod handshakes;
mod member;

/// Every kind of packet that a chain may begin with.
fn any_packet(rng: &mut Rng) -> Packet {
    let all = [
        SYN,
        DATA,
        tcp(tcp_flags::ACK),
        tcp(tcp_flags::ACK | tcp_flags::FIN),
        tcp(tcp_flags::RST),
        packet(PacketKind::Datagram, Fragment::Whole),
        packet(PacketKind::IcmpError, Fragment::Whole),
        packet(PacketKind::Datagram, Fragment::First { id: 7 }),
        packet(PacketKind::LaterFragment, Fragment::Later { id: 7 }),
        packet(PacketKind::EchoRequest, Fragment::Whole),
    ];
    all[rng.below(all.len())]
}

fn any_entry(rng: &mut Rng, key: FlowKey) -> Option<(FlowKey, FlowEntry)> {
    let states = [FlowState::HalfOpen, FlowState::Established, FlowState::Closing, FlowState::Reset];
    rng.one_in(3).then(|| {
        let mut entry = entry(rng.below(5) as u32, states[rng.below(4)]);
        let idle_time_ms = [1, 5_000][rng.below(2)];
        entry.last_seen_ms = NOW_MS - idle_time_ms;
        entry.last_passed_ms = low(NOW_MS - idle_time_ms);
        entry.created_at -= (rng.below(3) as u64) << 30;
        (key, entry)
    })
}

/// Fills a row (the owner and backups of one hash bucket) with random members. Unlike a row that production code
/// computes, it may leave positions empty or list a member twice.
fn any_row(rng: &mut Rng, members: usize) -> Row {
    let mut row = Row::EMPTY;
    for rank in &mut row.ranks {
        if !rng.one_in(8) {
            *rank = MemberSlot(rng.below(members) as u16);
        }
    }
    row
}

/// A member with an arbitrary view.
fn any_member(rng: &mut Rng, id: MemberId, members: usize, key: FlowKey) -> Member {
    // Each member lists its peers in a different order.
    let mut slots: Vec<MemberId> = (0..members as u32).map(MemberId).collect();
    for at in (1..members).rev() {
        slots.swap(at, rng.below(at + 1));
    }
    let local = slots.iter().position(|known| *known == id).expect("a member is in its own list");
    let liveness = [Liveness::Alive, Liveness::Alive, Liveness::Suspect, Liveness::Down];
    let any_rows = |rng: &mut Rng| vec![any_row(rng, members), any_row(rng, members)];
    Member {
        local: MemberSlot(local as u16),
        leased: !rng.one_in(4),
        site: 0,
        rows: any_rows(rng),
        previous: if rng.one_in(2) { Some(any_rows(rng)) } else { None },
        liveness: (0..members).map(|_| liveness[rng.below(4)]).collect(),
        service: match rng.below(10) {
            0 => ServiceMatch::Foreign,
            1 => ServiceMatch::AddressOnly,
            _ => SERVICE,
        },
        hashed_choice: if rng.one_in(10) { BackendIndex::NONE } else { BackendIndex(rng.below(5) as u32) },
        earlier: None,
        flow: any_entry(rng, key),
        cached: any_entry(rng, key),
        ports: rng.one_in(2).then_some(FLOW_PORTS),
        uses_cache_fill: rng.one_in(2),
        failed: rng.one_in(2).then(|| BackendIndex(rng.below(5) as u32)),
        unknown: rng.one_in(4).then(|| 1 + rng.below(5) as u32),
        slots,
    }
}

/// A random case: the members, a packet, its arrival, and the member where it arrives.
fn any_case(seed: u64) -> (Vec<Member>, Packet, Arrival, usize) {
    let mut rng = Rng(seed);
    let members = 1 + rng.below(5);
    let packet = any_packet(&mut rng);
    let all = (0..members as u32).map(|id| any_member(&mut rng, MemberId(id), members, packet.key));
    let all: Vec<Member> = all.collect();
    let arrival = if rng.one_in(2) {
        Arrival::WIRE
    } else {
        // A hand-off from an arbitrary sender, including hop counts that no correct member would write.
        let hops = [0, 1, 2, 3, 200, 255][rng.below(6)];
        let bypassed = rng.one_in(2).then(|| MemberId(rng.below(7) as u32));
        Arrival {
            hops,
            bypassed,
            known: rng.one_in(2),
            wire_version: WireVersion(rng.next_u64() as u32),
            meta: if rng.one_in(2) { rng.next_u64() | 1 << 16 } else { 0 },
            rows: if rng.one_in(2) { rng.next_u64() as u32 } else { 0 },
            ports: rng.one_in(3).then_some(FLOW_PORTS),
            requester: Requester { member: MemberId(rng.below(7) as u32), token: rng.below(3) as u16 },
        }
    };
    let at = rng.below(members);
    (all, packet, arrival, at)
}

const CASES: u64 = 200_000;

#[test]
fn every_chain_ends_within_the_hop_limit_for_any_views() {
    let mut longest = 0;
    for seed in 0..CASES {
        let (mut members, packet, arrival, at) = any_case(seed);
        let chain = follow(&mut members, &packet, arrival, at, true);
        let hops = chain.path.len() - 1;
        let allowed = usize::from(MAX_HAND_OFFS.saturating_sub(arrival.hops));
        assert!(hops <= allowed, "seed {seed}: {hops} hops of {allowed}: {:?}", chain.path);
        assert!(!matches!(chain.last, Verdict::HandOff(_)), "seed {seed}: the chain does not end");
        longest = longest.max(hops);
    }
    assert_eq!(longest, usize::from(MAX_HAND_OFFS), "vacuous test: no chain reached the hop limit");
}

/// Negative control: these views are contradictory enough to cause loops, and only the hop count ends them.
#[test]
fn packets_loop_without_the_hop_count() {
    let endless = (0..CASES / 20).filter(|seed| {
        let (mut members, packet, _, at) = any_case(*seed);
        let chain = follow(&mut members, &packet, Arrival::WIRE, at, false);
        matches!(chain.last, Verdict::HandOff(_))
    });
    let endless = endless.count();
    assert!(endless > 100, "{endless} endless chains of {}", CASES / 20);
}

/// Members with equal views, and the indexes of those that run. A suspected member has no lease, and a member that is
/// down receives no packets.
fn with_equal_views(rng: &mut Rng) -> (Vec<Member>, Vec<usize>) {
    let members = 2 + rng.below(4);
    let mut order: Vec<MemberSlot> = (0..members as u16).map(MemberSlot).collect();
    for at in (1..members).rev() {
        order.swap(at, rng.below(at + 1));
    }
    let mut row = Row::EMPTY;
    for (rank, slot) in row.ranks.iter_mut().zip(&order) {
        *rank = *slot;
    }
    // At most one member is suspected or down. With more, no reachable member might have the record.
    let unhealthy = rng.one_in(2).then(|| (rng.below(members), rng.one_in(2)));
    let liveness = |member| match unhealthy {
        Some((unhealthy, down)) if unhealthy == member => {
            if down {
                Liveness::Down
            } else {
                Liveness::Suspect
            }
        }
        _ => Liveness::Alive,
    };
    let all = (0..members).map(|member| Member {
        slots: (0..members as u32).map(MemberId).collect(),
        local: MemberSlot(member as u16),
        leased: liveness(member) == Liveness::Alive,
        site: 0,
        rows: vec![row, row],
        previous: None,
        liveness: (0..members).map(liveness).collect(),
        service: SERVICE,
        hashed_choice: BackendIndex(0),
        earlier: None,
        flow: None,
        cached: None,
        ports: None,
        uses_cache_fill: false,
        failed: None,
        unknown: None,
    });
    let running = (0..members).filter(|member| liveness(*member) != Liveness::Down).collect();
    (all.collect(), running)
}

/// Plays a connection while the backends change, and returns the distinct backends that its packets reached.
fn backends_of_a_connection(rng: &mut Rng, members: &mut [Member], running: &[usize]) -> Vec<u32> {
    let mut reached = Vec::new();
    for step in 0..12 {
        let packet = match step {
            0 => SYN,
            11 => tcp(tcp_flags::ACK | tcp_flags::FIN),
            _ => DATA,
        };
        let at = running[rng.below(running.len())];
        let chain = follow(members, &packet, Arrival::WIRE, at, true);
        let Verdict::Forward(backend) = chain.last else { panic!("{:?} by {:?}", chain.last, chain.path) };
        if !reached.contains(&backend.0) {
            reached.push(backend.0);
        }
        // The hashed backend changes during the connection, on all members at once.
        let hashed_choice = BackendIndex(rng.below(5) as u32);
        for member in members.iter_mut() {
            member.hashed_choice = hashed_choice;
        }
    }
    reached
}

#[test]
fn with_equal_views_and_leases_every_packet_of_a_flow_ends_at_one_backend() {
    for seed in 0..CASES / 10 {
        let mut rng = Rng(seed);
        let (mut members, running) = with_equal_views(&mut rng);
        let reached = backends_of_a_connection(&mut rng, &mut members, &running);
        assert_eq!(reached.len(), 1, "seed {seed}: backends {reached:?}; {members:?}");
    }
}

/// Plays datagrams of a flow whose backend has failed, which the members detect in random order. Returns the backends
/// that the flow reaches once all have detected it.
fn backends_after_failure(rng: &mut Rng, members: &mut [Member], running: &[usize]) -> Vec<u32> {
    let datagram = packet(PacketKind::Datagram, Fragment::Whole);
    let gone = BackendIndex(3);
    for member in members.iter_mut() {
        member.hashed_choice = BackendIndex(1);
        member.flow = Some((datagram.key, entry(gone.0, FlowState::Established)));
    }
    let mut unaware = running.to_vec();
    let mut reached = Vec::new();
    for _ in 0..3 * running.len() + 3 {
        if !unaware.is_empty() {
            let node = unaware.swap_remove(rng.below(unaware.len()));
            members[node].failed = Some(gone);
        }
        let at = running[rng.below(running.len())];
        let chain = follow(members, &datagram, Arrival::WIRE, at, true);
        let Verdict::Forward(backend) = chain.last else { panic!("{:?} by {:?}", chain.last, chain.path) };
        if unaware.is_empty() && !reached.contains(&backend.0) {
            reached.push(backend.0);
        }
    }
    reached
}

#[test]
fn datagrams_move_from_a_failed_backend_to_a_single_new_one() {
    for seed in 0..CASES / 10 {
        let mut rng = Rng(seed);
        let (mut members, running) = with_equal_views(&mut rng);
        let reached = backends_after_failure(&mut rng, &mut members, &running);
        assert_eq!(reached, [1], "seed {seed}: {members:?}");
    }
}

/// Negative control: one backend per flow depends on the members' views being equal.
#[test]
fn with_views_that_differ_some_flows_reach_two_backends() {
    let split = (0..CASES / 10).filter(|seed| {
        let mut rng = Rng(*seed);
        let (mut members, running) = with_equal_views(&mut rng);
        for member in &mut members {
            // Each member has its own order of owner and backups.
            for row in &mut member.rows {
                let ranked = row.ranks.iter().filter(|slot| slot.is_some()).count();
                row.ranks[..ranked].rotate_left(rng.below(ranked));
            }
        }
        backends_of_a_connection(&mut rng, &mut members, &running).len() > 1
    });
    let split = split.count();
    assert!(split > 10, "{split} of {}", CASES / 10);
}

/// The packet is at the hop limit, so no other member can be asked.
#[test]
fn member_without_a_lease_picks_only_as_the_only_holder() {
    let (mut members, _) = with_equal_views(&mut Rng(1));
    let member = &mut members[0];
    let last_hop = Arrival { hops: MAX_HAND_OFFS, ..Arrival::WIRE };
    let [alone, two] = [[0, u16::MAX, u16::MAX], [0, 1, u16::MAX]]
        .map(|ranks| Row { ranks: ranks.map(MemberSlot), flags: 0 });
    let other = Row { ranks: [1, u16::MAX, u16::MAX].map(MemberSlot), flags: 0 };
    let guess = Verdict::Forward(BackendIndex(0));
    let drop = Verdict::Drop(DropReason::NotJoined);
    for (row, leased, expected) in [
        (alone, true, guess),
        (alone, false, guess),
        (two, true, guess),
        (two, false, drop),
        (other, true, guess),
        (other, false, drop),
    ] {
        member.rows = vec![row; 2];
        member.leased = leased;
        let [datagram, error] =
            [PacketKind::Datagram, PacketKind::IcmpError].map(|kind| packet(kind, Fragment::Whole));
        for packet in [SYN, DATA, datagram, error] {
            let verdict = decide(&packet, &last_hop, member).verdict;
            assert_eq!(verdict, expected, "{row:?}, leased: {leased}, {packet:?}");
        }
        // A member forwards by a recently used record with or without a lease.
        member.flow = Some((DATA.key, entry(3, FlowState::Established)));
        assert_eq!(decide(&DATA, &last_hop, member).verdict, Verdict::Forward(BackendIndex(3)));
        member.flow = None;
    }
}
