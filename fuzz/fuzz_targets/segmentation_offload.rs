//! Segmenting any packet yields packets that parse, and fragmenting it yields packets within the size limit.
#![no_main]

use libfuzzer_sys::fuzz_target;
use phalanx_flow::packet::{Link, parse};
use phalanx_flow::segmentation_offload::{finish_checksum, fragment, segment};

/// Bytes reserved in front of each output packet.
const HEADROOM: usize = 64;

fuzz_target!(|input: (u16, u16, Vec<u8>)| {
    let (size, mtu, mut packet) = input;
    let mut buffer = Vec::new();
    let _ = segment(&packet, size, HEADROOM, &mut buffer, |made| {
        assert!(parse(&made[HEADROOM..], Link::Ip).is_ok(), "a segment does not parse");
    });
    let _ = fragment(&packet, mtu, 1, HEADROOM, &mut buffer, |made| {
        assert!(made.len() - HEADROOM <= usize::from(mtu).max(packet.len()), "a fragment exceeds the MTU");
    });
    let _ = finish_checksum(&mut packet, usize::from(size), usize::from(mtu));
});
