//! Any frame either parses, with the packet inside the frame's bounds, or is rejected with a reason. Any packet of a
//! flow can be translated, and then parses to the translated flow.
#![no_main]

use libfuzzer_sys::fuzz_target;
use phalanx_flow::key::mapped;
use phalanx_flow::nat::{Checksum, Endpoint, Side, translate, translate_error};
use phalanx_flow::packet::{FrameBuf, Link, Packet, PacketKind, parse};

fuzz_target!(|frame: &[u8]| {
    for link in [Link::Ethernet, Link::Ip] {
        if let Ok(packet) = parse(frame, link) {
            let end = usize::from(packet.l3_offset) + usize::from(packet.l3_length);
            assert!(end <= frame.len(), "the packet extends beyond its frame");
            check_nat(frame, link, &packet, Side::Source);
            check_nat(frame, link, &packet, Side::Destination);
        }
    }
});

fn check_nat(original: &[u8], link: Link, packet: &Packet, side: Side) {
    let address = if packet.key.family == 4 { mapped([10, 0, 2, 21]) } else { [0xfd; 16] };
    let mut to = Endpoint { address, port: [0x1f, 0x90] };
    let mut bytes = original.to_vec();
    let mut frame = FrameBuf::new(&mut bytes, 0, original.len()).expect("a frame");
    let translated = match packet.kind {
        PacketKind::EchoRequest | PacketKind::NeighbourDiscovery | PacketKind::Other => return,
        PacketKind::IcmpError => translate_error(&mut frame, packet, side, &to),
        _ => translate(&mut frame, packet, side, &to, Checksum::Complete),
    };
    assert_eq!(translated, Ok(()));
    if packet.kind == PacketKind::LaterFragment {
        to.port = [0; 2];
    }
    let after = parse(&bytes[..], link).expect("the translated packet parses");
    assert_eq!(side.of(&after.key), to);
    assert_eq!(Packet { key: packet.key, ..after }, *packet);
    let end = usize::from(packet.l3_offset) + usize::from(packet.l3_length);
    assert_eq!(bytes[end..], original[end..], "the translation wrote beyond the packet");
}
