use super::*;
use crate::FlowKey;
use crate::entry::NO_ENTRY;
use crate::packet::tcp_flags::{ACK, RST, SYN};

const NOW: u64 = 1_600_000;
const BLOCK: u32 = 1 << 16;
/// The next sequence numbers of the two ends, and one that is unrelated to both.
const CLIENT: u32 = 0x1234_5678;
const SERVER: u32 = 0x9abc_def0;
const OTHER: u32 = 0x5555_5555;

fn segment(flags: u8, tcp_sequence: u32, tcp_acknowledgment: u32, payload_length: u16) -> Packet {
    let kind = if flags == SYN { PacketKind::TcpSyn } else { PacketKind::Tcp { flags } };
    Packet { tcp_sequence, tcp_acknowledgment, payload_length, ..Packet::bare(FlowKey::NONE, kind) }
}

fn icmp_error(tcp_sequence: u32) -> Packet {
    Packet { tcp_sequence, ..Packet::bare(FlowKey::NONE, PacketKind::IcmpError) }
}

/// The position after a handshake.
fn opened() -> Position {
    let mut position = Position::in_block(block_of(CLIENT));
    assert_eq!(position.note_reply(&segment(SYN | ACK, SERVER - 1, CLIENT, 0), NOW, false), Pacing::Quiet);
    position
}

#[test]
fn reply_fits_by_its_block_or_by_an_exact_number() {
    let (sent, received) = (CLIENT + 900 * BLOCK, SERVER + 900 * BLOCK);
    let mut position = opened();
    position.note_client(&segment(ACK, sent - 100, received, 100));
    for (name, reply, fits) in [
        ("in the block", segment(ACK, OTHER, CLIENT, 9), true),
        ("one block ahead", segment(ACK, OTHER, CLIENT + BLOCK, 9), true),
        ("one block behind", segment(ACK, OTHER, CLIENT - BLOCK, 9), true),
        ("two blocks ahead", segment(ACK, OTHER, CLIENT + 2 * BLOCK, 9), false),
        ("two blocks behind", segment(ACK, OTHER, CLIENT - 2 * BLOCK, 9), false),
        ("continues the last reply", segment(ACK, SERVER, OTHER, 9), true),
        ("begins where the client expects it", segment(ACK, received, OTHER, 9), true),
        ("acknowledges the client's last segment", segment(ACK, OTHER, sent, 9), true),
        ("misses each number by one", segment(ACK, received + 1, sent + 1, 9), false),
        ("bare RST", segment(RST, OTHER, 0, 0), true),
        ("RST with data", segment(RST, OTHER, 0, 9), false),
        ("data without ACK", segment(0, SERVER, CLIENT, 9), false),
        ("another socket's RST", segment(RST | ACK, OTHER, OTHER, 0), false),
        ("ICMP error near the block", icmp_error(CLIENT + 1), true),
        ("ICMP error about another socket", icmp_error(OTHER), false),
    ] {
        assert_eq!(position.fits(&reply, NOW), fits, "{name}");
    }
    assert!(Position::UNKNOWN.fits(&segment(ACK, OTHER, OTHER, 9), NOW));
}

#[test]
fn another_clients_refusal_does_not_fit_a_record_that_has_seen_no_reply() {
    assert!(!Position::in_block(block_of(CLIENT)).fits(&segment(RST | ACK, 0, OTHER, 0), NOW));
}

#[test]
fn answer_to_a_syn_fits_with_and_without_its_data() {
    let mut position = Position::in_block(block_of(OTHER));
    position.note_client(&segment(SYN, CLIENT - 1, 0, 500));
    let fits = [0, 500, 501].map(|data| position.fits(&segment(SYN | ACK, SERVER, CLIENT + data, 0), NOW));
    assert_eq!(fits, [true, true, false]);
}

#[test]
fn clients_reset_changes_no_number() {
    let mut position = opened();
    position.note_client(&segment(RST | ACK, OTHER, OTHER, 0));
    assert_eq!(position, opened());
}

#[test]
fn both_numbers_may_jump_only_in_the_second_after_a_step() {
    let mut position = opened();
    position.note_reply(&segment(ACK, SERVER, CLIENT + BLOCK, 0), NOW, false);
    let fits = |sequence, blocks: u32, later_ms| {
        position.fits(&segment(ACK, sequence, CLIENT + blocks * BLOCK, 9), NOW + later_ms)
    };
    assert!(fits(SERVER + 1_000_000, 129, 999) && fits(SERVER - 1_000_000, 5, 0));
    assert!(!fits(SERVER + 1_000_000, 130, 0) && !fits(SERVER + WIDE_BYTES, 5, 0));
    // A clock of 16 or 24 bits would wrap at these times.
    for later_ms in [1_000, 1 << 16, 1 << 24] {
        assert!(!fits(SERVER + 1_000_000, 5, later_ms), "{later_ms}");
    }
}

#[test]
fn upload_steps_once_per_interval_and_once_more_if_the_server_sends() {
    use Pacing::{Quiet, Report, Step};
    let mut position = opened();
    let mut sequence = SERVER;
    // The time, the blocks that are acknowledged, the length of the reply, and the result.
    for (ms, blocks, length, expected) in [
        (0, 0, 100, Quiet),
        (0, 1, 0, Step),
        (10, 0, 0, Quiet),
        (20, 2, 0, Report),
        (30, 3, 0, Quiet),
        (40, 3, 100, Step),
        (50, 4, 100, Quiet),
        (112, 4, 0, Step),
        (120, 4, 100, Quiet),
        (130, 5, 0, Step),
        (140, 6, 100, Report),
    ] {
        let reply = segment(ACK, sequence, CLIENT + blocks * BLOCK, length);
        assert_eq!(position.note_reply(&reply, NOW + ms, false), expected, "at {ms} ms");
        sequence += u32::from(length);
    }
    assert_eq!(position.block, block_of(CLIENT) + 6);
}

#[test]
fn last_holder_reports_nothing() {
    let mut position = opened();
    for blocks in 1..5 {
        assert_eq!(
            position.note_reply(&segment(ACK, SERVER, CLIENT + blocks * BLOCK, 0), NOW, true),
            Pacing::Step
        );
    }
}

#[test]
fn block_follows_an_upload_around_the_sequence_space() {
    let mut position = Position::UNKNOWN;
    for number in (0..6).map(|blocks| (u32::MAX - 2 * BLOCK).wrapping_add(blocks * BLOCK)) {
        let reply = segment(ACK, number ^ OTHER, number, 0);
        assert!(position.fits(&reply, NOW + 5_000), "{number:x}");
        position.note_reply(&reply, NOW, false);
        assert_eq!(position.block, block_of(number));
    }
}

#[test]
fn peers_block_counts_if_it_is_later_or_of_the_next_connection() {
    for (name, own, received, created_at, expected) in [
        ("later", 7, 9, 0, 9),
        ("later across the wrap", u16::MAX, 2, 0, 2),
        ("earlier", 9, 7, 0, 9),
        ("unknown there", 40_000, UNKNOWN_BLOCK, 0, 40_000),
        ("unknown here", UNKNOWN_BLOCK, 7, 0, UNKNOWN_BLOCK),
        ("next connection", 9, 7, 1, 7),
    ] {
        let replaced = FlowEntry { position: Position { block: own, ..opened() }, ..NO_ENTRY };
        let mut entry = FlowEntry { created_at, position: Position::in_block(received), ..NO_ENTRY };
        entry.keep_position(&replaced);
        assert_eq!(entry.position, Position { block: expected, ..opened() }, "{name}");
    }
}
