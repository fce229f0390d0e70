//! Whatever a router sends, a BGP session ends in the same state wherever the stream is split, and BFD does not panic.
#![no_main]

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use libfuzzer_sys::fuzz_target;
use phalanx_bgp::{Bfd, BfdSettings, Role, Session, SessionSettings};

const SETTINGS: SessionSettings = SessionSettings {
    local_asn: 1,
    peer_asn: None,
    router_id: Ipv4Addr::new(10, 0, 0, 1),
    hold_time: Duration::from_secs(30),
    next_hop: IpAddr::V6(Ipv6Addr::LOCALHOST),
    link_local: None,
    role: None,
};

fuzz_target!(|bytes: &[u8]| {
    let Some((&[variant, chunk], stream)) = bytes.split_first_chunk() else { return };
    let settings = match variant % 3 {
        0 => SETTINGS,
        1 => SessionSettings { peer_asn: Some(SETTINGS.local_asn), ..SETTINGS },
        _ => SessionSettings { role: Some(Role::Customer), ..SETTINGS },
    };
    let now = Instant::now();
    let mut whole = Session::new(now, settings);
    let mut split = Session::new(now, settings);
    let mut bfd =
        Bfd::new(BfdSettings { interval: Duration::from_millis(100), multiplier: 3 }, NonZeroU32::MIN);
    whole.handle_bytes(now, stream);
    for part in stream.chunks(usize::from(chunk) + 1) {
        split.handle_bytes(now, part);
        bfd.handle_packet(now, part);
        let _ = (bfd.poll_transmit(now, chunk), bfd.poll_timeout());
    }
    assert_eq!(whole.state(), split.state());
    assert_eq!(whole.default_routes(), split.default_routes());
    assert_eq!(whole.poll_transmit(), split.poll_transmit());
});
