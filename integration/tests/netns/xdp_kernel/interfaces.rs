//! Attaches, adopts, releases and detaches programs on several interfaces, with packets arriving on each.

use std::collections::HashSet;
use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use phalanx_forwarder::Forwarder as _;
use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder_xdp::{StartError, XdpForwarder, attach_pass, attached_program, detach};
use phalanx_integration::open_directory;
use phalanx_lab::bpffs::Pins;
use phalanx_lab::netns::Netns;
use phalanx_linux::{Mac, Veth};
use phalanx_testkit::conformance::frames::OUR_MAC;
use phalanx_testkit::conformance::world::World;
use socket2::Socket;

use super::{packet_socket, syn, try_forwarder};

const LIMITS: TableLimits = TableLimits { flows: 1024, half_open: 1024, cached: 1024 };
const SECOND_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0x21];

/// A host interface and the other end of its veth pair.
struct Wire {
    interface: u32,
    mac: [u8; 6],
    far: Socket,
    /// A program on the far end. A veth needs one to receive frames from `XDP_TX`.
    _pass: OwnedFd,
}

impl Wire {
    fn new(netns: &Netns, names: [&str; 2], mac: [u8; 6]) -> Self {
        let mut netlink = netns.netlink().expect("netlink");
        let [name, peer] = names;
        let veth = Veth { name, peer, peer_netns: None, mtu: None, mac: Some(Mac(mac)), peer_mac: None };
        netlink.create_veth(&veth).expect("a veth");
        let [interface, peer] = [name, peer].map(|name| {
            let index = netlink.link(name).expect("link").index;
            netlink.set_up(index).expect("up");
            index
        });
        let (far, pass) =
            netns.enter(|| (packet_socket(peer), attach_pass(peer).expect("attach"))).expect("enter");
        Self { interface, mac, far, _pass: pass }
    }
}

/// A host with two interfaces. All backends are reached through the first.
struct Host {
    netns: Netns,
    wires: [Wire; 2],
    clients: std::ops::RangeFrom<u32>,
}

impl Host {
    fn start(&self, interfaces: &[&str], pins: &Path) -> Result<XdpForwarder, StartError> {
        let forwarder = try_forwarder(&self.netns, interfaces, LIMITS, Some(pins.to_owned()))?;
        forwarder.set_next_hops(World::default().next_hops(self.wires[0].interface));
        Ok(forwarder)
    }

    /// Returns the ID of the program attached to each interface.
    fn programs(&self) -> [Option<u32>; 2] {
        let ids = || self.wires.each_ref().map(|wire| attached_program(wire.interface).expect("netlink"));
        self.netns.enter(ids).expect("enter")
    }

    /// Sends a SYN to each interface, and returns for each whether it was forwarded to a backend within `within`.
    fn forwards(&mut self, within: Duration) -> [bool; 2] {
        let numbers = [(); 2].map(|()| self.clients.next().expect("a number"));
        for (wire, number) in self.wires.iter().zip(numbers) {
            let mut frame = syn(number);
            frame[..6].copy_from_slice(&wire.mac);
            (&wire.far).write_all(&frame).expect("send");
        }
        let start = Instant::now();
        let (mut came, mut bytes) = (HashSet::new(), [0; 2048]);
        while start.elapsed() < within && came.len() < numbers.len() {
            let Ok(length) = (&self.wires[0].far).read(&mut bytes) else { continue };
            // With `l2`, the forwarded frame has the SYN's addresses and ports.
            came.extend(
                numbers.into_iter().filter(|number| bytes[26..38] == syn(*number)[26..38] && length > 38),
            );
        }
        numbers.map(|number| came.contains(&number))
    }

    /// Waits until the attached programs are `wanted`. The kernel detaches a program shortly after its link is closed.
    fn until_programs_are(&self, wanted: [Option<u32>; 2]) {
        let start = Instant::now();
        while self.programs() != wanted {
            assert!(start.elapsed() < Duration::from_secs(5), "{:?}, not {wanted:?}", self.programs());
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

const SOON: Duration = Duration::from_secs(5);
const NEVER: Duration = Duration::from_millis(200);

#[test]
fn several_interfaces_are_attached_adopted_and_detached() {
    let keep = open_directory();
    // The BPF file system's mount is private to this thread.
    let file_system = Pins::mount(keep.path()).expect("a BPF file system");
    let pins = file_system.of(1);
    let netns = Netns::new("host").expect("a namespace");
    let wires =
        [Wire::new(&netns, ["eth0", "peer0"], OUR_MAC), Wire::new(&netns, ["eth1", "peer1"], SECOND_MAC)];
    let mut host = Host { netns, wires, clients: 0.. };
    assert_eq!((host.programs(), host.forwards(NEVER)), ([None; 2], [false; 2]), "nothing is attached yet");

    let both = ["eth0", "eth1"];
    let first = host.start(&both, &pins).expect("it starts");
    let old = first.program_id().expect("an id");
    assert!(first.adopted().is_none());
    assert_eq!((host.programs(), host.forwards(SOON)), ([Some(old); 2], [true; 2]));
    first.leave_attached();
    drop(first);
    assert_eq!((host.programs(), host.forwards(SOON)), ([Some(old); 2], [true; 2]), "without a daemon");

    // `peer1` has another program. A start that includes it must fail without changing the other interfaces.
    let refused = host.start(&["eth0", "eth1", "peer1"], &pins).map(|_| ());
    assert!(matches!(&refused, Err(StartError::Occupied { name, .. }) if name == "peer1"), "{refused:?}");
    assert_eq!((host.programs(), host.forwards(SOON)), ([Some(old); 2], [true; 2]), "after a refusal");

    let second = host.start(&both, &pins).expect("it starts");
    let new = second.program_id().expect("an id");
    assert!(second.adopted().is_some() && new != old);
    assert_eq!(second.counters().half_open, 6, "three rounds of SYNs on two interfaces");
    assert_eq!((host.programs(), host.forwards(SOON)), ([Some(new); 2], [true; 2]));
    second.leave_attached();
    drop(second);

    // An interface that is removed from the configuration is released, and its frames are no longer forwarded.
    let third = host.start(&["eth1"], &pins).expect("it starts");
    host.until_programs_are([None, third.program_id().ok()]);
    assert_eq!(host.forwards(SOON.min(NEVER * 5)), [false, true]);
    third.leave_attached();
    drop(third);
    let fourth = host.start(&both, &pins).expect("it starts");
    assert_eq!((host.programs(), host.forwards(SOON)), ([fourth.program_id().ok(); 2], [true; 2]));
    fourth.leave_attached();
    drop(fourth);

    assert!(detach(&pins).expect("detach"));
    host.until_programs_are([None; 2]);
    assert_eq!(host.forwards(NEVER), [false; 2]);
}
