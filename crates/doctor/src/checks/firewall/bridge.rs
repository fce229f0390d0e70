//! Tests the clients' paths on a bridge with `br_netfilter`, where the firewall runs before the forwarder.
//!
//! The other checks miss a fault there, because their probes start at the forwarder, and a tap reads the replies. These
//! probes enter as a client's do. One fails only if a tap has seen it reach this host, so a filter elsewhere fails none.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use phalanx_admin::Subject;
use phalanx_config::{Protocol, ServiceSpec};
use phalanx_flow::encap::BareSegment;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::tcp_flags;
use phalanx_flow::{FlowKey, Method};
use phalanx_forwarder::rewrite::bare_packet;
use phalanx_linux::{Family, FrameSender, Mac, NetworkLink};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Socket, Type};

use crate::Facts;
use crate::findings::Findings;
use crate::packets::header_bytes;
use crate::rounds::{self, NOT_PROBED, Probes};
use crate::routes::Routes;
use crate::tap::{Selector, Tap};

/// The connections that the host opens to a service. Only those whose replies its own forwarder translates can fail.
const CONNECTIONS: usize = 8;

pub(super) fn check(facts: &Facts, findings: &mut Findings) -> anyhow::Result<()> {
    let mut routes = Routes::open()?;
    let names = &facts.config.forwarder.interfaces;
    let links: Vec<NetworkLink> = names.iter().filter_map(|name| routes.netlink.link(name).ok()).collect();
    let advertised = facts.vips.iter().filter(|vip| vip.answered_by.is_some() || !vip.routed_by.is_empty());
    let advertised: BTreeSet<IpAddr> = advertised.map(|vip| vip.address).collect();
    for family in [Family::V4, Family::V6] {
        if !links.iter().any(|link| routes.netlink.has_bridge_netfilter(link, family).unwrap_or(false)) {
            continue;
        }
        let is_probed = |service: &&ServiceSpec| {
            Family::of(service.address) == family
                && service.protocol == Protocol::Tcp
                && advertised.contains(&service.address)
                && !facts.kubernetes_vips.contains(&service.address)
        };
        let services: Vec<&ServiceSpec> = facts.config.services.iter().filter(is_probed).collect();
        // The reverse path tests of IPv6 firewalls drop a packet from the host's own address, which would look like a fault.
        if family == Family::V4 {
            check_requests(facts, &services, &links, &mut routes, findings)?;
        }
        if let Some(service) = services.iter().find(|service| service.method == Method::Snat) {
            check_replies(service, findings)?;
        }
    }
    Ok(())
}

/// Returns the address and the first port of a service.
fn first_socket(service: &ServiceSpec) -> SocketAddr {
    SocketAddr::new(service.address, service.port.max(1))
}

/// SYNs that the router returns to this host, as it would deliver a client's.
struct Syns {
    targets: Vec<SocketAddr>,
    source: SocketAddr,
    /// The router's interface and MAC address.
    router: (u32, Mac),
    /// The sequence number of the first target's SYN. The others follow it.
    first_sequence: u32,
    sender: FrameSender,
    on_any_port: Tap,
    on_interfaces: Vec<Tap>,
    /// The targets whose SYN has reached a port of the bridge, and the forwarder's interface.
    arrived: BTreeSet<usize>,
    passed: BTreeSet<usize>,
}

/// Tests that a SYN from the router reaches the forwarder, for each service whose VIP this member has on a LAN.
fn check_requests(
    facts: &Facts,
    services: &[&ServiceSpec],
    links: &[NetworkLink],
    routes: &mut Routes,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let local = Some(facts.config.member.id.0);
    let is_held = |address| facts.vips.iter().any(|vip| vip.address == address && vip.answered_by == local);
    let held: Vec<&ServiceSpec> = services.iter().copied().filter(|one| is_held(one.address)).collect();
    if held.is_empty() {
        return Ok(());
    }
    let outside = routes.netlink.default_destination(Family::V4);
    let path = routes
        .hop(outside)
        .filter(|hop| hop.gateway.is_some())
        .and_then(|hop| Some((hop.source?, (hop.index, routes.next_mac(&hop, outside)?))));
    let by_hand =
        "send a request from a client; with br_netfilter, this host's prerouting chains must accept it";
    let Some((address, router)) = path else {
        let detail = "this host has no router through which to test its bridge's firewall".to_owned();
        findings.untested(Subject::default(), detail, by_hand);
        return Ok(());
    };
    let (_reserved, source) = bind(address)?;
    let selector = Selector::tcp_from(false, source.port()).sent_by(address);
    let on_interface = |link: &NetworkLink| Tap::before_forwarder(&selector.clone().on_interface(link.index));
    let mut syns = Syns {
        targets: held.iter().map(|service| first_socket(service)).collect(),
        source,
        router,
        first_sequence: rand::random(),
        sender: FrameSender::open()?,
        on_any_port: Tap::before_forwarder(&selector)?,
        on_interfaces: links.iter().map(on_interface).collect::<io::Result<_>>()?,
        arrived: BTreeSet::new(),
        passed: BTreeSet::new(),
    };
    let has_result = rounds::run(&mut syns, held.len());
    for (index, service) in held.iter().enumerate() {
        let subject = Subject::vip(service.address);
        let syn = format!("a SYN to {}", syns.targets[index]);
        if syns.passed.contains(&index) {
            // This ends the handshake, which would otherwise count as failed.
            syns.transmit(index, 1, tcp_flags::RST);
            findings.pass(subject, format!("{syn} passes this host's bridge"));
        } else if !has_result[index] {
            findings.untested(subject, format!("{syn} was not sent"), NOT_PROBED);
        } else if syns.arrived.contains(&index) {
            findings.fail(
                subject,
                format!("{syn} arrives at this host's bridge, but does not reach the forwarder"),
                "with br_netfilter, the firewall's prerouting chains run first; make them accept the packets to the VIP",
            );
        } else {
            findings.untested(subject, format!("the router does not return {syn} to this host"), by_hand);
        }
    }
    Ok(())
}

impl Syns {
    /// Sends a segment whose sequence number is `offset` after that of the target's SYN.
    fn transmit(&self, index: usize, offset: u32, flags: u8) {
        let (from, to) = (self.source, self.targets[index]);
        let Some(key) = FlowKey::new(TCP, (from.ip(), from.port()), (to.ip(), to.port())) else { return };
        let sequence = self.first_sequence.wrapping_add(index as u32).wrapping_add(offset);
        let packet = bare_packet(&BareSegment { key, sequence, acknowledgment: 0, flags });
        let (interface, Mac(router)) = self.router;
        let frame = [&router[..], &[0; 6], &(libc::ETH_P_IP as u16).to_be_bytes(), &packet].concat();
        // A segment that cannot be sent does not arrive.
        let _ = self.sender.send(interface, &frame);
    }
}

impl Probes for Syns {
    fn send(&mut self, index: usize, _round: usize) {
        self.transmit(index, 0, tcp_flags::SYN);
    }

    fn receive(&mut self) {
        let first = self.first_sequence;
        let target_of = |packet: Vec<u8>| {
            let &[a, b, c, d, .., flags] = packet.get(header_bytes(false) + 4..)?.first_chunk::<10>()?;
            (flags == tcp_flags::SYN).then(|| u32::from_be_bytes([a, b, c, d]).wrapping_sub(first) as usize)
        };
        self.arrived.extend(self.on_any_port.packets().filter_map(target_of));
        self.passed.extend(self.on_interfaces.iter().flat_map(Tap::packets).filter_map(target_of));
    }

    fn is_settled(&self, index: usize) -> bool {
        self.passed.contains(&index)
    }
}

/// Connections that this host is opening, as any of its programs would. Each has a tap for its replies.
struct Connections(Vec<(Socket, Tap)>);

/// Tests that the replies from a VIP with source NAT pass this host's firewall.
fn check_replies(service: &ServiceSpec, findings: &mut Findings) -> anyhow::Result<()> {
    let to = first_socket(service);
    let any = if to.is_ipv4() { IpAddr::from([0_u8; 4]) } else { IpAddr::from([0_u8; 16]) };
    let open = |_| {
        let (socket, own) = bind(any)?;
        // A RST leaves no state behind, on the backend or on the members.
        socket.set_linger(Some(Duration::ZERO))?;
        let tap = Tap::before_firewall(&Selector::tcp_to(to.is_ipv6(), own.port()).sent_by(to.ip()))?;
        // The call does not block, and a connection that fails at once gets no reply.
        let _ = socket.connect(&to.into());
        io::Result::Ok((socket, tap))
    };
    let mut connections = Connections((0..CONNECTIONS).map(open).collect::<io::Result<_>>()?);
    rounds::run(&mut connections, CONNECTIONS);
    let is_syn_ack = |packet: Vec<u8>| {
        packet.get(header_bytes(to.is_ipv6()) + 13).is_some_and(|flags| flags & tcp_flags::SYN != 0)
    };
    let is_answered = |index: &usize| connections.0[*index].1.packets().any(is_syn_ack);
    let answered: Vec<usize> = (0..CONNECTIONS).filter(is_answered).collect();
    let subject = Subject::vip(service.address);
    if answered.iter().any(|index| !connections.is_settled(*index)) {
        findings.fail(
            subject,
            format!("replies from {to} to this host's own connections arrive, but its firewall drops them"),
            "accept the packets from that address and port, also if connection tracking does not know them",
        );
    } else if !answered.is_empty() {
        findings.pass(subject, format!("replies from {to} reach this host's own programs"));
    }
    Ok(())
}

impl Probes for Connections {
    /// The kernel sends and retransmits the SYNs.
    fn send(&mut self, _index: usize, _round: usize) {}

    fn receive(&mut self) {}

    /// A socket is writable once its connection is established or refused (connect(2)).
    fn is_settled(&self, index: usize) -> bool {
        let mut polled = [PollFd::new(&self.0[index].0, PollFlags::OUT)];
        poll(&mut polled, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }
}

/// Binds a non-blocking TCP socket to a free port of `address`.
fn bind(address: IpAddr) -> io::Result<(Socket, SocketAddr)> {
    let any_port = SocketAddr::new(address, 0);
    let socket = Socket::new(Domain::for_address(any_port), Type::STREAM.nonblocking(), None)?;
    socket.bind(&any_port.into())?;
    let own = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
    Ok((socket, own))
}
