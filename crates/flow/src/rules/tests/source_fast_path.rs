//! Checks that the fast paths of source NAT agree with the full decision.

use std::vec::Vec;

use super::fast_path::{assert_equals_full_decision, packets, worlds};
use super::*;
use crate::decide::{SourceTables, hit, reply_hit};
use crate::key::mapped;
use crate::nat::Endpoint;
use crate::packet::PacketKind;
use crate::position::{Position, STEP_INTERVAL_MS};
use crate::source_nat::{Claim, SourceKey, SourcePool};

const POOL: SourcePool = SourcePool::new(mapped([10, 0, 3, 8]), 8);
const BACKEND: Endpoint = Endpoint { address: mapped([10, 0, 2, 21]), port: [0, 80] };
const NUMBER: u8 = 5;
const ROW: u16 = 2_000;
const BLOCK: u16 = 700;

impl SourceTables for World {
    fn source_pool(&self, _: u32) -> SourcePool {
        POOL
    }
    /// The member also has a second pool, which is another service's.
    fn pool_size(&self, _: &[u8; 16]) -> u8 {
        POOL.size
    }
    fn snat_backend(&self, backend: BackendIndex) -> Option<Endpoint> {
        (backend == RECORDED).then_some(BACKEND)
    }
    fn read_claim(&self, claim: &mut Claim) -> bool {
        let (Some(key), Some(entry)) = (self.indexed, self.flow) else { return false };
        (claim.key, claim.entry) = (key, entry);
        true
    }
    fn take_room(&self, _: &FlowKey) -> bool {
        true
    }
}

fn request() -> Packet {
    parse(test_packets::tcp(4, ACK, b"data").as_slice(), Link::Ip).unwrap()
}

/// A reply that acknowledges a number in `block`.
fn reply(flags: u8, block: u16) -> Packet {
    let (request, source) = (request(), POOL.source(ROW, NUMBER).unwrap());
    let key = FlowKey {
        source: BACKEND.address,
        source_port: BACKEND.port,
        destination: source.address,
        destination_port: source.port,
        ..request.key
    };
    Packet { key, kind: PacketKind::Tcp { flags }, tcp_acknowledgment: u32::from(block) << 16, ..request }
}

fn open() -> FlowEntry {
    let entry = idle_for(0).unwrap();
    FlowEntry { created_at: CREATED_AT | u64::from(NUMBER), position: Position::in_block(BLOCK), ..entry }
}

/// Records in every state, with flags, sources and positions that do and do not fit.
fn entries() -> Vec<FlowEntry> {
    let mut stepped = open();
    stepped.position.note_reply(&reply(ACK, BLOCK + 1), NOW_MS, false);
    let mut reported = stepped;
    for block in 2..5 {
        reported.position.note_reply(&reply(ACK, BLOCK + block), NOW_MS, false);
    }
    let mut long_ago = open();
    long_ago.position.note_reply(&reply(ACK, BLOCK + 1), NOW_MS - u64::from(STEP_INTERVAL_MS), false);
    let mut half_closed = open();
    half_closed.note_server_fin(&reply(FIN, BLOCK));
    let unknown = FlowEntry { position: Position::UNKNOWN, ..open() };
    let renumbered = FlowEntry { created_at: CREATED_AT | 2, ..open() };
    let moved = FlowEntry { backend: HASHED, ..open() };

    let mut entries = Vec::new();
    for entry in [open(), stepped, reported, long_ago, half_closed, unknown, renumbered, moved] {
        for state in [FlowState::HalfOpen, FlowState::Established, FlowState::Closing, FlowState::Reset] {
            for flags in [0, FlowFlags::PROTECTED, FlowFlags::STALE, FlowFlags::DORMANT, FlowFlags::EVICTED] {
                entries.push(FlowEntry { state: state as u8, flags: FlowFlags(flags), ..entry });
            }
        }
    }
    entries
}

fn source_worlds() -> Vec<World> {
    let mut all = Vec::new();
    for entry in entries() {
        // The records of a member that is not an owner or backup are stale, unless that has just changed.
        let is_possible = |world: &World| {
            world.local != THIRD || world.previous.is_some() || entry.flags.has(FlowFlags::STALE)
        };
        for world in worlds(Some(entry), None).into_iter().filter(is_possible) {
            for (checks_replies, suspect) in [(true, None), (true, Some(OWNER)), (false, None)] {
                all.push(World { indexed: Some(request().key), checks_replies, suspect, ..world.clone() });
            }
        }
    }
    all
}

fn fast_reply(packet: &Packet, world: &World) -> Option<FlowEntry> {
    reply_hit(packet, &SourceKey::of_reply(&packet.key, POOL.size)?, &world.indexed?, world)
}

fn decide_reply(packet: &Packet, world: &World) -> Decision {
    let (mut context, mut claim, mut decision) = (PacketContext::NEW, Claim::NEW, Decision::PASS);
    decide_into(&mut context, &mut decision, packet, &Arrival::WIRE, world);
    if may_be_reply(packet, &decision)
        && gather_reply(&mut context, &mut claim, &mut decision, packet, &Arrival::WIRE, world)
    {
        resolve_reply(&mut context, &mut decision, packet, &Arrival::WIRE, world);
    }
    decision
}

#[test]
fn reply_hit_equals_the_full_decision() {
    let mut replies = Vec::new();
    for flags in 0..32 {
        for block in [BLOCK - 2, BLOCK - 1, BLOCK, BLOCK + 1, BLOCK + 2, BLOCK + 5, BLOCK + 100, 9_000] {
            let packet = reply(flags, block);
            let to_other_pool = FlowKey { destination: mapped([10, 0, 3, 16 + NUMBER]), ..packet.key };
            replies.extend([
                packet,
                Packet { payload_length: 0, ..packet },
                Packet { key: to_other_pool, ..packet },
            ]);
        }
    }
    let mut hits = 0;
    for world in source_worlds() {
        for packet in &replies {
            let Some(entry) = fast_reply(packet, &world) else { continue };
            hits += 1;
            let decision = decide_reply(packet, &world);
            let noted = (decision.action != Action::Keep).then_some((decision.action, decision.entry));
            assert_eq!(
                (decision.verdict, decision.outcome, decision.event, Some(decision.key), noted),
                (
                    Verdict::ToClient,
                    Outcome::NatReply,
                    None,
                    world.indexed,
                    world.checks_replies.then_some((Action::NoteReply, entry))
                ),
                "{world:?} {packet:?}"
            );
        }
    }
    assert!(hits > 1_000, "{hits}");
}

#[test]
fn only_a_reply_that_fits_and_needs_no_other_member_is_a_hit() {
    let world =
        World { indexed: Some(request().key), checks_replies: true, flow: Some(open()), ..World::of(BACKUP) };
    assert!(fast_reply(&reply(ACK, BLOCK), &world).is_some());
    let in_handover = |local| World { local, previous: Some([THIRD, OWNER, BACKUP]), ..world.clone() };
    assert!(fast_reply(&reply(ACK, BLOCK), &in_handover(BACKUP)).is_some());
    assert!(fast_reply(&reply(ACK, BLOCK), &in_handover(THIRD)).is_none());
    assert!(fast_reply(&reply(ACK, 9_000), &world).is_none(), "another client's");
    assert!(fast_reply(&reply(ACK, BLOCK + 1), &world).is_none(), "a step");
    assert!(fast_reply(&reply(FIN, BLOCK), &world).is_none());
}

#[test]
fn hit_with_source_nat_equals_the_full_decision() {
    let mut packets = packets();
    packets.retain(|packet| packet.key == request().key && packet.tcp_flags() < 32);
    let mut hits = 0;
    for world in source_worlds() {
        for packet in &packets {
            let Some(found) = hit(packet, &world) else { continue };
            hits += 1;
            assert_equals_full_decision(packet, &world, found);
        }
    }
    assert!(hits > 1_000, "{hits}");
}
