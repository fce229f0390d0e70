//! Tests that frames and digests are those of release 0.9, which wrote `fixtures/release-0.9.txt`.

use phalanx_flow::{BackendId, FlowFlags, FlowKey, FlowState, Method, Record};

use super::{Digests, FrameDecoder, Item, ItemRefusal, PeerFrame, PinList, Signal, encode};
use crate::digest::RowDigest;
use crate::testing::{key, record};

const FIXTURE: &str = include_str!("../../fixtures/release-0.9.txt");

/// A record of each method, state and replicated flag, in both address families.
fn records() -> Vec<Record> {
    let ip = |text: &str| text.parse().expect("an address");
    let ipv6 = FlowKey::new(17, (ip("2001:db8::7"), 40_000), (ip("2001:db8::1"), 53)).expect("a key");
    let with = |n, method, state, flags| Record {
        backend: BackendId::new(ip("10.0.1.21"), method, 8080),
        state,
        flags: FlowFlags(flags),
        idle_ms: 70_000,
        created_at: 0x0123_4567_89ab_cdef,
        ..record(n, 1)
    };
    vec![
        with(1, Method::L2, FlowState::HalfOpen, FlowFlags::RECOVERED),
        with(2, Method::IpIp, FlowState::Closing, FlowFlags::EVICTED),
        with(3, Method::Nat, FlowState::Reset, 0),
        with(4, Method::Snat, FlowState::Established, FlowFlags::DORMANT),
        Record {
            key: ipv6,
            backend: BackendId::new(ip("2001:db8:1::21"), Method::Gue, 6080),
            ..record(5, 1)
        },
    ]
}

fn frames() -> Vec<(&'static str, PeerFrame)> {
    let (key, created_at, idle_ms) = (key(9), 77, 1_234);
    let items = vec![
        Item::Associate { record: records()[3], cache: false },
        Item::Associate { record: records()[4], cache: true },
        Item::End { key, created_at, idle_ms, cache: true },
        Item::Touch { key, created_at, idle_ms },
        Item::IdleQuery { key, created_at },
        Item::IdleReply { key, created_at, idle_ms: Some(idle_ms) },
        Item::IdleReply { key, created_at, idle_ms: None },
        Item::CacheFill { record: records()[3], token: 0x1235 },
    ];
    let refused = vec![(1, ItemRefusal::Full), (2, ItemRefusal::UnknownBackend)];
    let digests = Digests { round: 5, former: true, first: 2, last: 900, rows: vec![(3, 4, u64::MAX - 5)] };
    let pins = PinList {
        service: ([192, 0, 2, 1].into(), 80, 6),
        prefix: 24,
        backend: ([7; 16], [0, 80], 4, 6),
        slots: vec![(300, 1 << 40, 60_000)],
    };
    vec![
        ("batch", PeerFrame::Batch { seq: 258, items }),
        ("chunk", PeerFrame::Chunk { id: 3, records: records(), cached: vec![1] }),
        ("ack", PeerFrame::Signal(Signal::Ack { seq: 258, refused: refused.clone() })),
        ("chunk-ack", PeerFrame::Signal(Signal::ChunkAck { id: 3, refused })),
        ("digests", PeerFrame::Signal(Signal::Digests(digests))),
        ("differing", PeerFrame::Signal(Signal::Differing { round: 5, rows: vec![3, 700] })),
        ("pins", PeerFrame::Signal(Signal::Pins(pins))),
    ]
}

fn recorded(name: &str) -> &'static str {
    FIXTURE.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).expect(name)
}

#[test]
fn frames_have_the_bytes_of_0_9() {
    for (name, frame) in frames() {
        let bytes = encode(&frame);
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, recorded(name), "{name}");
        let mut decoder = FrameDecoder::new();
        decoder.handle_data(&bytes);
        assert_eq!(decoder.poll_frame(), Ok(Some(frame)), "{name}");
    }
}

#[test]
fn row_digest_is_that_of_0_9() {
    let mut digest = RowDigest::default();
    records().iter().for_each(|record| digest.add(record));
    assert_eq!(format!("{:016x}", digest.sum), recorded("row-digest"));
}
