//! No gossip datagram or push-pull message makes a member panic.
//!
//! Datagrams without the cluster key fail authentication. Push-pull messages reach the decoder and foca.
#![no_main]

use std::time::Instant;

use libfuzzer_sys::fuzz_target;
use phalanx_membership::{Membership, Timing};
use phalanx_testkit::harness::{address, config};

fuzz_target!(|bytes: &[u8]| {
    let now = Instant::now();
    let Ok(mut membership) = Membership::new(config(1, &Timing::lan()), 1, now) else {
        panic!("a valid configuration was rejected");
    };
    membership.handle_datagram(now, address(2), bytes);
    assert_eq!(membership.view().members.len(), 1, "a datagram without the key changed the view");
    let _ = membership.handle_push_pull(now, bytes);
    let _ = membership.handle_push_pull_reply(now, bytes);
});
