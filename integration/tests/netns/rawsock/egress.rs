//! The sockets on which the forwarder sends.

use phalanx_forwarder::Forwarder as _;
use phalanx_integration::veth_fixture::Wire;
use phalanx_integration::{ip, received_packets, until};
use phalanx_testkit::conformance::frames::frame;
use phalanx_testkit::conformance::world::World;

use super::drop_on_ingress::start;

#[test]
fn recreated_interface_reuses_the_sockets_of_the_removed_one() {
    let wire = Wire::new();
    let host = wire.host();
    let forwarder = start(&wire);
    let packet_sockets =
        || std::fs::read_to_string("/proc/thread-self/net/packet").expect("the table").lines().count();
    let mut sockets = Vec::new();
    for _ in 0..3 {
        ip(host, "link add out0 up type veth peer name sink0");
        // IPv6 would send packets of its own.
        host.sysctl(&[("net/ipv6/conf/out0/disable_ipv6", "1")]).expect("sysctl");
        ip(host, "link set sink0 up");
        let index = host.netlink().expect("netlink").link("out0").expect("the interface").index;
        forwarder.set_next_hops(World { backend: 1, ..World::default() }.next_hops(index));
        until("the forwarder sends on the interface", || {
            wire.send(&frame("ip4 10.9.0.1>192.0.2.1 tcp 40000>80 S"));
            received_packets(host, "sink0") > 0
        });
        sockets.push(host.enter(packet_sockets).expect("enter"));
        // The forwarder must have sent all frames, because a failed send would mark its sockets as lost.
        wire.exchange(&[], 0, &|| 0);
        ip(host, "link del out0");
    }
    assert_eq!(sockets, [sockets[0]; 3]);
}
