//! Datagrams with DF that exceed the path MTU once they are encapsulated.

use phalanx_flow::packet::{Fragment, Link, PacketKind, parse};
use phalanx_forwarder::Drop;

use super::begin_with;
use crate::conformance::frames::frame;
use crate::conformance::world::{FAMILIES, World};
use crate::conformance::{Emitted, Start};

/// The tunnel backends: IP in IP and GUE, over each family.
const TUNNELS: [u32; 4] = [1, 2, 3, 4];

pub(super) fn arrive(start: &mut Start<'_>) {
    for backend in TUNNELS {
        assert_eq!(send(start, backend, 53, 2), 0, "backend {backend}");
    }
}

pub(super) fn probes_are_dropped(start: &mut Start<'_>) {
    assert_eq!(send(start, TUNNELS[1], 443, 0), 2);
}

/// Sends a datagram of each family to a service on `port`. Asserts that the client gets an ICMP error, and the backend so
/// many fragments. Returns the number of datagrams that were counted as too big.
fn send(start: &mut Start<'_>, backend: u32, port: u16, fragments: usize) -> u64 {
    let world = World { backend, row: vec![1], mtu: 1400, ..World::default() };
    let mut plan = world.plan();
    for service in plan.services.iter_mut().filter(|service| service.port == 53) {
        (service.settings.port, service.settings.last_port) = (port, port);
    }
    let mut harness = begin_with(start, &world, plan);
    for family in FAMILIES {
        let line = family.line(&format!("CLIENT>VIP DF udp 40000>{port} len=1360"));
        let mut seen = (0, 0);
        for emitted in harness.exchange(&[frame(&line)], fragments + 1) {
            match emitted {
                Emitted::Frame(bytes) => {
                    assert_ne!(
                        parse(&bytes[..], Link::Ethernet).expect("a packet").fragment,
                        Fragment::Whole
                    );
                    seen.0 += 1;
                }
                Emitted::ToClient(bytes) => {
                    assert_eq!(parse(&bytes[..], Link::Ip).expect("a packet").kind, PacketKind::IcmpError);
                    seen.1 += 1;
                }
            }
        }
        assert_eq!(seen, (fragments, 1), "{line}");
    }
    harness.forwarder().counters().dropped(Drop::TooBig)
}
