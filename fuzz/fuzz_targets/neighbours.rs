//! Any ARP or NDP packet is either ignored or parsed. The reply to a request claims the requested address, and a hello
//! survives a round trip through the encoder.
#![no_main]

use libfuzzer_sys::fuzz_target;
use phalanx_flow::checksum;
use phalanx_flow::key::ICMPV6;

#[path = "../../crates/advertise/src/l2_announcer/hello_frame.rs"]
#[expect(dead_code, reason = "the fuzzer uses only the codec")]
mod hello_frame;
#[path = "../../crates/advertise/src/l2_announcer/packets.rs"]
#[expect(dead_code, reason = "the fuzzer sends no requests")]
mod packets;

use hello_frame::Hello;
use packets::{Mac, Parsed, parse_arp, parse_ndp, reply};

const MAC: Mac = [2; 6];
const ETHERNET_HEADER: usize = 14;
const IPV6_HEADER: usize = 40;

fuzz_target!(|packet: &[u8]| {
    check_reply(packet, parse_arp);
    check_reply(packet, |packet| parse_ndp(packet, MAC));
    if let Some(packet) = with_valid_checksum(packet) {
        check_reply(&packet, |packet| parse_ndp(packet, MAC));
    }
    if let Some(hello) = Hello::parse(packet) {
        let frame = hello.frame(MAC, hello_frame::sender(packet));
        assert_eq!(Hello::parse(&frame[ETHERNET_HEADER..]), Some(hello));
    }
});

fn check_reply(packet: &[u8], parse: impl Fn(&[u8]) -> Option<Parsed>) {
    let Some(query) = parse(packet).and_then(|parsed| parsed.query) else { return };
    let frame = reply(&query, MAC, false);
    let parsed = parse(&frame[ETHERNET_HEADER..]).expect("the reply parses");
    assert_eq!(parsed.query, None, "a reply asks for another reply");
    if !query.address.is_unspecified() {
        assert_eq!(parsed.claim.map(|(address, _)| address), Some(query.address));
    }
}

/// Sets the ICMPv6 checksum, which the fuzzer would rarely guess.
fn with_valid_checksum(packet: &[u8]) -> Option<Vec<u8>> {
    let mut packet = packet.to_vec();
    let (header, message) = packet.split_first_chunk_mut::<IPV6_HEADER>()?;
    let length = u16::from_be_bytes([header[4], header[5]]);
    let message = message.get_mut(..length.into())?;
    message.get_mut(2..4)?.fill(0);
    let source = header[8..].first_chunk()?;
    let destination = header[24..].first_chunk()?;
    let pseudo_header = checksum::pseudo_header(6, source, destination, ICMPV6, length.into());
    let sum = checksum::finish(pseudo_header + checksum::of_slice(message));
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    Some(packet)
}
