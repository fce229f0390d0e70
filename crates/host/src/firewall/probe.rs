//! Asks the firewall about clients that have sent nothing.
//!
//! ```text
//!  made-up packet ─► egress of lo ─► ingress of an interface ─► firewall ─► trap ─► egress of lo ─► TUN device
//! ```

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use etherparse::PacketBuilder;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::{Link, parse};
use phalanx_forwarder::ServiceKey;
use phalanx_linux::{Address, Lookup, Mac, MarkedSender, Netlink, ProbeTrap, TrapRules};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::local_delivery::redirect::is_neighbour;

/// The probes' source port. It is unprivileged, as rules may demand, and below every system's range of ephemeral ports,
/// because a real client's packets from it would be trapped too.
const SOURCE_PORT: u16 = 1031;

/// A locally administered address.
const SOURCE_MAC: [u8; 6] = [2; 6];

/// The most probes that are sent before the device is read, whose queue holds 500 packets.
const AT_ONCE: usize = 32;

/// How long an admitted probe may take. The kernel usually handles it before the sending call returns.
const PATIENCE: Duration = Duration::from_millis(100);

/// The first packet of a client to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Probe {
    /// The VIP, the protocol and the destination port.
    pub service: ServiceKey,
    /// The source address, of the VIP's family.
    pub client: IpAddr,
}

/// Where probes enter the host, and where the admitted ones come out.
pub(super) struct ProbeRoute {
    pub(super) table_name: String,
    pub(super) entrances: Vec<ProbeEntrance>,
    /// The bit of the mark that makes a packet local.
    pub(super) routing_mark: u32,
    /// The mark that leads a packet to `device`.
    pub(super) mark: u32,
    pub(super) device: File,
}

/// One of the forwarder's interfaces.
#[derive(Clone, Copy)]
pub(super) struct ProbeEntrance {
    pub(super) index: u32,
    pub(super) mac: Mac,
    /// The mark that leads a frame to its ingress.
    pub(super) mark: u32,
}

/// Returns the probes that the firewall admits.
pub(super) fn send(route: &ProbeRoute, probes: &[Probe]) -> anyhow::Result<BTreeSet<Probe>> {
    anyhow::ensure!(!route.entrances.is_empty(), "no interface is running");
    let rules = TrapRules {
        addresses: probes.iter().map(|probe| probe.service.address).collect(),
        source_port: SOURCE_PORT,
        cleared_marks: route.entrances.iter().map(|entrance| entrance.mark).collect(),
        routing_mark: route.routing_mark,
        mark: route.mark,
    };
    let _trap = ProbeTrap::set(&route.table_name, &rules)?;
    let mut sender = MarkedSender::open()?;
    // Discard what an earlier call has left.
    receive(&route.device, &mut BTreeSet::new());
    let mut admitted = BTreeSet::new();
    let mut netlink = Netlink::open()?;
    let addresses = netlink.addresses()?;
    let mut frames = Vec::new();
    for probe in probes {
        let route_back = || netlink.lookup(&Lookup::to(probe.client)).ok().map(|hop| hop.index);
        for entrance in entrances_for(probe.service.address, &route.entrances, &addresses, route_back) {
            frames.extend(frame(probe, entrance.mac).map(|frame| (entrance.mark, frame)));
        }
    }
    for frames in frames.chunks(AT_ONCE) {
        for (mark, frame) in frames {
            sender.send(*mark, [0; 10], frame)?;
        }
        receive(&route.device, &mut admitted);
    }
    let deadline = Instant::now() + PATIENCE;
    while !probes.iter().all(|probe| admitted.contains(probe))
        && let Some(left) = deadline.checked_duration_since(Instant::now())
    {
        let _ =
            poll(&mut [PollFd::new(&route.device, PollFlags::IN)], Timespec::try_from(left).as_ref().ok());
        receive(&route.device, &mut admitted);
    }
    Ok(admitted)
}

/// Returns where a client of `vip` arrives: on the VIP's subnet, or else on the interface of the `route_back` to it, or else
/// anywhere. A firewall may trust another interface, such as that to the backends.
fn entrances_for(
    vip: IpAddr,
    all: &[ProbeEntrance],
    addresses: &[Address],
    route_back: impl FnOnce() -> Option<u32>,
) -> Vec<ProbeEntrance> {
    let is_on_subnet = |entrance: &ProbeEntrance| {
        addresses.iter().any(|own| own.index == entrance.index && is_neighbour(own, vip))
    };
    let on_subnet: Vec<ProbeEntrance> = all.iter().copied().filter(is_on_subnet).collect();
    if !on_subnet.is_empty() {
        return on_subnet;
    }
    let index = route_back();
    all.iter()
        .find(|entrance| Some(entrance.index) == index)
        .map_or_else(|| all.to_vec(), |entrance| vec![*entrance])
}

fn frame(Probe { service, client }: &Probe, to: Mac) -> Option<Vec<u8>> {
    const TTL: u8 = 64;
    const WINDOW: u16 = 64_240;
    let link = PacketBuilder::ethernet2(SOURCE_MAC, to.0);
    let ip = match (*client, service.address) {
        (IpAddr::V4(client), IpAddr::V4(vip)) => link.ipv4(client.octets(), vip.octets(), TTL),
        (IpAddr::V6(client), IpAddr::V6(vip)) => link.ipv6(client.octets(), vip.octets(), TTL),
        _ => return None,
    };
    let mut frame = Vec::new();
    if service.protocol == TCP {
        ip.tcp(SOURCE_PORT, service.port, 1, WINDOW).syn().write(&mut frame, &[]).ok()?;
    } else {
        ip.udp(SOURCE_PORT, service.port).write(&mut frame, &[]).ok()?;
    }
    Some(frame)
}

fn receive(mut device: &File, admitted: &mut BTreeSet<Probe>) {
    let mut buffer = [0; 256];
    while let Ok(length) = device.read(&mut buffer) {
        if let Some(Ok(packet)) = buffer.get(..length).map(|packet| parse(packet, Link::Ip)) {
            let key = packet.key;
            let port = u16::from_be_bytes(key.destination_port);
            let service = ServiceKey { address: key.destination_address(), port, protocol: key.protocol };
            admitted.insert(Probe { service, client: key.source_address() });
        }
    }
}
