//! Any BIG TCP frame is split into parts that fit an IP length field, and that together carry its payload in order.
#![no_main]

use libfuzzer_sys::fuzz_target;
use phalanx_flow::packet::{Fragment, FrameBuf, HEADROOM, Link, parse};
use phalanx_forwarder::rewrite::{Merged, Offload};

#[path = "../../crates/forwarder-rawsock/src/offloads/big_tcp.rs"]
mod big_tcp;

/// The shortest frame that can be BIG TCP.
const MIN_FRAME: usize = 1 << 16;
/// Ethernet with two VLAN tags, IPv4 and TCP, with the most options.
const MAX_HEADERS: usize = 22 + 60 + 60;

fuzz_target!(|input: (u16, u16, &[u8])| {
    let (size, extra, start) = input;
    // `Merged::size` is never 0.
    let merged = Merged { kind: Merged::TCP_V4, size: size.max(1), header_length: 0 };
    let length = MIN_FRAME + 2 * usize::from(extra);
    // The input is the frame's start, and repeats as its payload.
    let start = &start[..start.len().min(2 * MAX_HEADERS)];
    if start.is_empty() {
        return;
    }
    let original = &start.repeat(length.div_ceil(start.len()))[..length];
    let mut storage = [&[0; HEADROOM], original].concat();
    let mut frame = FrameBuf::new(&mut storage, HEADROOM, length).expect("a frame");
    let Some(big) = big_tcp::BigTcp::of(&frame, Offload { checksum: None, merged: Some(merged) }) else {
        return;
    };

    let mut payload = Vec::new();
    let mut has_invalid_part = false;
    big.split(&mut frame, |part, _| {
        assert!(part.bytes().len() < MIN_FRAME + MAX_HEADERS, "a part is too long");
        // The forwarder drops a part that does not parse.
        let Ok(packet) = parse(part, Link::Ethernet) else {
            has_invalid_part = true;
            return;
        };
        assert_eq!(usize::from(packet.l3_offset) + usize::from(packet.l3_length), part.bytes().len());
        assert_ne!(packet.payload_length, 0, "a part is empty");
        payload.extend_from_slice(&part.bytes()[packet.payload_offset().into()..]);
        has_invalid_part |= packet.fragment != Fragment::Whole;
    });
    if !has_invalid_part {
        assert!(length - payload.len() <= MAX_HEADERS, "the parts lack some of the payload");
        assert!(original.ends_with(&payload), "the parts have another payload");
    }
});
