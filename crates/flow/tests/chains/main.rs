//! Chains of hand-offs between members whose views are arbitrary and contradict each other.
//!
//! Every member has its own list of members, row table, previous table, liveness, lease, flow table and cache: nothing that one
//! believes need be true for another. Cases come from a seed, which a failure names.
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
    Arrival, BackendIndex, FlowEntry, FlowKey, FlowState, Learner, MemberId, MemberSlot, Row, WireVersion,
    decide,
};

use self::member::{DATA, Dice, FLOW_PORTS, Member, NOW_MS, SERVICE, SYN, entry, follow, packet, tcp};

mod handshakes;
mod member;

/// Every kind of packet that a chain may begin with.
fn any_packet(dice: &mut Dice) -> Packet {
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
    all[dice.below(all.len())]
}

fn any_entry(dice: &mut Dice, key: FlowKey) -> Option<(FlowKey, FlowEntry)> {
    let states = [FlowState::HalfOpen, FlowState::Established, FlowState::Closing, FlowState::Reset];
    dice.one_in(3).then(|| {
        let mut entry = entry(dice.below(5) as u32, states[dice.below(4)]);
        let idle_time_ms = [1, 5_000][dice.below(2)];
        entry.last_seen_ms = NOW_MS - idle_time_ms;
        entry.last_passed_ms = low(NOW_MS - idle_time_ms);
        entry.created_at -= (dice.below(3) as u64) << 30;
        (key, entry)
    })
}

/// A row of members in any order: shorter than its places, or with one member twice, as no ranking would make it.
fn any_row(dice: &mut Dice, members: usize) -> Row {
    let mut row = Row::EMPTY;
    for rank in &mut row.ranks {
        if !dice.one_in(8) {
            *rank = MemberSlot(dice.below(members) as u16);
        }
    }
    row
}

/// A member whose beliefs are arbitrary.
fn any_member(dice: &mut Dice, id: MemberId, members: usize, key: FlowKey) -> Member {
    // Its own order, and one or two that nobody else may know by this number.
    let mut slots: Vec<MemberId> = (0..members as u32).map(MemberId).collect();
    for at in (1..members).rev() {
        slots.swap(at, dice.below(at + 1));
    }
    let local = slots.iter().position(|known| *known == id).expect("we know ourselves");
    let liveness = [Liveness::Alive, Liveness::Alive, Liveness::Suspect, Liveness::Down];
    let any_rows = |dice: &mut Dice| vec![any_row(dice, members), any_row(dice, members)];
    Member {
        local: MemberSlot(local as u16),
        leased: !dice.one_in(4),
        site: 0,
        rows: any_rows(dice),
        previous: if dice.one_in(2) { Some(any_rows(dice)) } else { None },
        liveness: (0..members).map(|_| liveness[dice.below(4)]).collect(),
        service: match dice.below(10) {
            0 => ServiceMatch::Foreign,
            1 => ServiceMatch::AddressOnly,
            _ => SERVICE,
        },
        consistent: if dice.one_in(10) { BackendIndex::NONE } else { BackendIndex(dice.below(5) as u32) },
        earlier: None,
        flow: any_entry(dice, key),
        cached: any_entry(dice, key),
        ports: dice.one_in(2).then_some(FLOW_PORTS),
        learns: dice.one_in(2),
        failed: dice.one_in(2).then(|| BackendIndex(dice.below(5) as u32)),
        unknown: dice.one_in(4).then(|| 1 + dice.below(5) as u32),
        slots,
    }
}

/// A case: members, a packet, and how and where it comes.
fn any_case(seed: u64) -> (Vec<Member>, Packet, Arrival, usize) {
    let mut dice = Dice(seed);
    let members = 1 + dice.below(5);
    let packet = any_packet(&mut dice);
    let all = (0..members as u32).map(|id| any_member(&mut dice, MemberId(id), members, packet.key));
    let all: Vec<Member> = all.collect();
    let arrival = if dice.one_in(2) {
        Arrival::WIRE
    } else {
        // A hand-off from who knows whom, of a number of hops that nobody honest would write.
        let hops = [0, 1, 2, 3, 200, 255][dice.below(6)];
        let bypassed = dice.one_in(2).then(|| MemberId(dice.below(7) as u32));
        Arrival {
            hops,
            bypassed,
            known: dice.one_in(2),
            wire_version: WireVersion(dice.roll() as u32),
            meta: if dice.one_in(2) { dice.roll() | 1 << 16 } else { 0 },
            rows: if dice.one_in(2) { dice.roll() as u32 } else { 0 },
            ports: dice.one_in(3).then_some(FLOW_PORTS),
            learner: Learner { member: MemberId(dice.below(7) as u32), token: dice.below(3) as u16 },
        }
    };
    let at = dice.below(members);
    (all, packet, arrival, at)
}

const CASES: u64 = 200_000;

#[test]
fn every_chain_of_hand_offs_ends_within_the_hops_allowed_whatever_the_members_believe() {
    let mut longest = 0;
    for seed in 0..CASES {
        let (mut members, packet, arrival, at) = any_case(seed);
        let chain = follow(&mut members, &packet, arrival, at, true);
        let hops = chain.path.len() - 1;
        let allowed = usize::from(MAX_HAND_OFFS.saturating_sub(arrival.hops));
        assert!(hops <= allowed, "seed {seed}: {hops} hops of {allowed}: {:?}", chain.path);
        assert!(!matches!(chain.last, Verdict::HandOff(_)), "seed {seed}: it does not end");
        longest = longest.max(hops);
    }
    assert_eq!(longest, usize::from(MAX_HAND_OFFS), "no chain was as long as it may be: this showed nothing");
}

/// The twin: these views are contradictory enough to make loops, and only the count of hops breaks them.
#[test]
fn without_a_count_of_hops_packets_go_round_for_ever() {
    let endless = (0..CASES / 20).filter(|seed| {
        let (mut members, packet, _, at) = any_case(*seed);
        let chain = follow(&mut members, &packet, Arrival::WIRE, at, false);
        matches!(chain.last, Verdict::HandOff(_))
    });
    let endless = endless.count();
    assert!(endless > 100, "{endless} endless chains of {}", CASES / 20);
}

/// Members that believe the same, each from where it stands: who is suspected knows it by its lease, who is down does nothing.
fn agreeing(dice: &mut Dice) -> (Vec<Member>, Vec<usize>) {
    let members = 2 + dice.below(4);
    let mut order: Vec<MemberSlot> = (0..members as u16).map(MemberSlot).collect();
    for at in (1..members).rev() {
        order.swap(at, dice.below(at + 1));
    }
    let mut row = Row::EMPTY;
    for (rank, slot) in row.ranks.iter_mut().zip(&order) {
        *rank = *slot;
    }
    // One at the most is in doubt: with more, nobody may be left that knows.
    let doubted = dice.one_in(2).then(|| (dice.below(members), dice.one_in(2)));
    let liveness = |member| match doubted {
        Some((doubted, down)) if doubted == member => {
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
        consistent: BackendIndex(0),
        earlier: None,
        flow: None,
        cached: None,
        ports: None,
        learns: false,
        failed: None,
        unknown: None,
    });
    let running = (0..members).filter(|member| liveness(*member) != Liveness::Down).collect();
    (all.collect(), running)
}

/// Plays a connection while backends come and go, and returns the backends its packets reached, each once.
fn backends_of_a_connection(dice: &mut Dice, members: &mut [Member], running: &[usize]) -> Vec<u32> {
    let mut reached = Vec::new();
    for step in 0..12 {
        let packet = match step {
            0 => SYN,
            11 => tcp(tcp_flags::ACK | tcp_flags::FIN),
            _ => DATA,
        };
        let at = running[dice.below(running.len())];
        let chain = follow(members, &packet, Arrival::WIRE, at, true);
        let Verdict::Forward(backend) = chain.last else { panic!("{:?} by {:?}", chain.last, chain.path) };
        if !reached.contains(&backend.0) {
            reached.push(backend.0);
        }
        // The consistent table changes under it, everywhere at once.
        let consistent = BackendIndex(dice.below(5) as u32);
        for member in members.iter_mut() {
            member.consistent = consistent;
        }
    }
    reached
}

#[test]
fn with_equal_views_and_leases_every_packet_of_a_flow_ends_at_one_backend() {
    for seed in 0..CASES / 10 {
        let mut dice = Dice(seed);
        let (mut members, running) = agreeing(&mut dice);
        let reached = backends_of_a_connection(&mut dice, &mut members, &running);
        assert_eq!(reached.len(), 1, "seed {seed}: backends {reached:?}; {members:?}");
    }
}

/// Plays datagrams of a flow whose backend is gone, which all members find out in any order, and returns where they go from then on.
fn backends_after_one_is_gone(dice: &mut Dice, members: &mut [Member], running: &[usize]) -> Vec<u32> {
    let datagram = packet(PacketKind::Datagram, Fragment::Whole);
    let gone = BackendIndex(3);
    for member in members.iter_mut() {
        member.consistent = BackendIndex(1);
        member.flow = Some((datagram.key, entry(gone.0, FlowState::Established)));
    }
    let mut finds_out = running.to_vec();
    let mut reached = Vec::new();
    for _ in 0..3 * running.len() + 3 {
        if !finds_out.is_empty() {
            let node = finds_out.swap_remove(dice.below(finds_out.len()));
            members[node].failed = Some(gone);
        }
        let at = running[dice.below(running.len())];
        let chain = follow(members, &datagram, Arrival::WIRE, at, true);
        let Verdict::Forward(backend) = chain.last else { panic!("{:?} by {:?}", chain.last, chain.path) };
        if finds_out.is_empty() && !reached.contains(&backend.0) {
            reached.push(backend.0);
        }
    }
    reached
}

#[test]
fn datagrams_leave_a_backend_that_is_gone_for_one_other_whichever_way_they_come() {
    for seed in 0..CASES / 10 {
        let mut dice = Dice(seed);
        let (mut members, running) = agreeing(&mut dice);
        let reached = backends_after_one_is_gone(&mut dice, &mut members, &running);
        assert_eq!(reached, [1], "seed {seed}: {members:?}");
    }
}

/// The twin: it is the agreement that does it.
#[test]
fn with_views_that_differ_some_flows_reach_two_backends() {
    let split = (0..CASES / 10).filter(|seed| {
        let mut dice = Dice(*seed);
        let (mut members, running) = agreeing(&mut dice);
        for member in &mut members {
            // Each ranks by itself.
            for row in &mut member.rows {
                let ranked = row.ranks.iter().filter(|slot| slot.is_some()).count();
                row.ranks[..ranked].rotate_left(dice.below(ranked));
            }
        }
        backends_of_a_connection(&mut dice, &mut members, &running).len() > 1
    });
    let split = split.count();
    assert!(split > 10, "{split} of {}", CASES / 10);
}

/// On the last hop, where nobody can be asked any more.
#[test]
fn who_has_no_lease_guesses_only_where_there_is_nobody_else() {
    let (mut members, _) = agreeing(&mut Dice(1));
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
        // What it knows it forwards, lease or not.
        member.flow = Some((DATA.key, entry(3, FlowState::Established)));
        assert_eq!(decide(&DATA, &last_hop, member).verdict, Verdict::Forward(BackendIndex(3)));
        member.flow = None;
    }
}
