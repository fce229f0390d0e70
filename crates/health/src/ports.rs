//! Allocates source ports for health checks, and delivers each reply to its connection.
//!
//! The kernel does not know a check's user-space connection, and would answer the backend's packets with a RST. A
//! listening socket therefore reserves each port, and its filter drops all packets before the kernel's TCP processes
//! them (`tcp_filter` in net/ipv4/tcp_ipv4.c). The socket also keeps other programs from using the port.
//! A UDP port is reserved in the same way, which prevents ICMP errors.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use phalanx_config::Protocol;
use phalanx_flow::FlowKey;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::{Link, PacketKind, parse};
use phalanx_linux::classic_bpf::RET;
use socket2::{Domain, SockFilter, Socket, Type};

use super::firewall::ReplyFilter;
use super::tcp_stack::{self, Transmit};
use super::{FIRST_PORT, lock};

/// A service's checks rotate through this many ports, so that a tuple is not reused at once, and use more only if all
/// are busy. Services share the ports, and each port costs a file descriptor.
const PREFERRED_PORTS: usize = 64;

/// The time for which a closed connection keeps its port, to answer the backend's late packets with a RST.
const LINGER: Duration = Duration::from_secs(1);

/// The capacity of a connection's receive queue: a full window of small packets.
const INBOX: usize = 32;

/// All source ports that health checks are using.
#[derive(Default)]
pub(super) struct Ports {
    tcp: Mutex<State>,
    udp: Mutex<State>,
}

/// The ports of one protocol.
#[derive(Default)]
struct State {
    /// The listening socket that reserves each local address and port.
    listeners: HashMap<SocketAddr, Socket>,
    /// The reserved ports of each local address, in the order of their reservation.
    reserved: HashMap<IpAddr, Vec<u16>>,
    /// The ports for connections from a local address to a service.
    pools: HashMap<(IpAddr, SocketAddr), Pool>,
    /// The open and lingering connections, by the tuple of their replies.
    connections: HashMap<FlowKey, Recipient>,
    /// The closed connections that still have their port, oldest first.
    lingering: VecDeque<(Instant, Tuple)>,
    /// The filter that hides all reserved ports from the firewall, and when it was installed.
    filter: Option<(ReplyFilter, Instant)>,
}

#[derive(Default)]
struct Pool {
    /// The number of the address's reserved ports that the pool has used.
    used: usize,
    /// The used ports that are free again, oldest first.
    free: VecDeque<u16>,
}

/// Where the replies to a connection go.
struct Recipient {
    /// `None` once the connection is closed.
    inbox: Option<Inbox>,
    source: IpAddr,
    transmit: Transmit,
    /// The checked backend, if the check also wants the replies that come from another address than the VIP.
    backend: Option<IpAddr>,
}

/// The replies that a connection has not read yet. A channel for each check would cost several large allocations.
#[derive(Default)]
struct Inbox {
    packets: VecDeque<Vec<u8>>,
    reader: Option<Waker>,
}

#[derive(Clone, Copy)]
struct Tuple {
    local: SocketAddr,
    service: SocketAddr,
    reply_key: FlowKey,
}

/// A source port that is allocated to one connection until [`LINGER`] after it is dropped.
pub(super) struct Port {
    protocol: Protocol,
    tuple: Tuple,
    ports: Arc<Ports>,
}

impl Ports {
    /// Allocates a port on `source` that no other connection to `service` uses. TCP segments that arrive after the
    /// port is dropped are answered through `transmit`.
    pub(super) fn open(
        self: &Arc<Self>,
        protocol: Protocol,
        source: IpAddr,
        service: SocketAddr,
        transmit: Transmit,
    ) -> io::Result<Port> {
        let mut state = lock(self.of(protocol));
        state.end_lingering(Instant::now());
        let local = SocketAddr::new(source, state.allocate(protocol, source, service)?);
        let reply_key =
            FlowKey::new(protocol.number(), (service.ip(), service.port()), (source, local.port()))
                .ok_or_else(|| {
                    io::Error::other("the source address and the VIP are of different families")
                })?;
        state
            .connections
            .insert(reply_key, Recipient { inbox: Some(Inbox::default()), source, transmit, backend: None });
        Ok(Port { protocol, tuple: Tuple { local, service, reply_key }, ports: Arc::clone(self) })
    }

    /// Hides the replies to checks from the host's firewall, and returns since when they have been hidden. This is done
    /// on demand, so that hosts whose checks are never interrupted get no nftables table.
    pub(super) fn hide_from_firewall(&self) -> io::Result<Instant> {
        let mut state = lock(&self.tcp);
        if let Some((_, since)) = state.filter {
            return Ok(since);
        }
        let filter = ReplyFilter::create()?;
        state.listeners.keys().try_for_each(|local| filter.add(*local))?;
        tracing::info!(
            table = filter.table(),
            "health check interrupted; hiding check replies from the host firewall"
        );
        Ok(state.filter.insert((filter, Instant::now())).1)
    }

    /// Delivers an IP packet to the connection that it belongs to, if any.
    pub(super) fn deliver(&self, packet: &[u8]) {
        let Ok(parsed) = parse(packet, Link::Ip) else { return };
        let protocol = if parsed.key.protocol == TCP { Protocol::Tcp } else { Protocol::Udp };
        // The key of an ICMP error is that of a reply. Only UDP checks read these errors.
        if protocol == Protocol::Tcp && parsed.kind == PacketKind::IcmpError {
            return;
        }
        let mut state = lock(self.of(protocol));
        match state.connections.get_mut(&parsed.key) {
            Some(Recipient { inbox: Some(inbox), .. }) => inbox.push(packet),
            Some(Recipient { inbox: None, source, transmit, .. }) if protocol == Protocol::Tcp => {
                tcp_stack::reset(*source, packet, transmit)
            }
            None if parsed.kind == PacketKind::Datagram => {
                state.deliver_from_other_source(&parsed.key, packet)
            }
            _ => {}
        }
    }

    const fn of(&self, protocol: Protocol) -> &Mutex<State> {
        match protocol {
            Protocol::Tcp => &self.tcp,
            Protocol::Udp => &self.udp,
        }
    }
}

impl Inbox {
    /// If the queue is full the packet is dropped, and the backend retransmits it.
    fn push(&mut self, packet: &[u8]) {
        if self.packets.len() < INBOX {
            self.packets.push_back(packet.to_vec());
        }
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

impl State {
    /// Delivers a datagram that would be a check's reply if it came from the VIP. Checks of several VIPs share a port,
    /// so it goes to those of the backend that sent it, or else to the only one that waits.
    fn deliver_from_other_source(&mut self, key: &FlowKey, packet: &[u8]) {
        let sender = source_of(key);
        let local = SocketAddr::new(address(key.destination), u16::from_be_bytes(key.destination_port));
        let is_late_reply_of_vip = self.pools.contains_key(&(local.ip(), sender));
        if !self.listeners.contains_key(&local) || is_late_reply_of_vip {
            return;
        }
        let mut waiting: Vec<(IpAddr, &mut Inbox)> = self
            .connections
            .iter_mut()
            .filter(|(expected, _)| FlowKey { source: key.source, ..**expected } == *key)
            .filter_map(|(_, recipient)| recipient.backend.zip(recipient.inbox.as_mut()))
            .collect();
        if waiting.len() > 1 {
            waiting.retain(|(backend, _)| *backend == sender.ip());
        }
        waiting.into_iter().for_each(|(_, inbox)| inbox.push(packet));
    }

    fn end_lingering(&mut self, now: Instant) {
        while let Some(&(closed_at, Tuple { local, service, reply_key })) = self.lingering.front()
            && now - closed_at >= LINGER
        {
            self.lingering.pop_front();
            self.connections.remove(&reply_key);
            self.pools.entry((local.ip(), service)).or_default().free.push_back(local.port());
        }
    }

    fn allocate(&mut self, protocol: Protocol, source: IpAddr, service: SocketAddr) -> io::Result<u16> {
        let Self { listeners, reserved, pools, filter, .. } = self;
        let pool = pools.entry((source, service)).or_default();
        if pool.used >= PREFERRED_PORTS
            && let Some(port) = pool.free.pop_front()
        {
            return Ok(port);
        }
        let reserved = reserved.entry(source).or_default();
        if pool.used == reserved.len() {
            let local = match reserve_lowest(protocol, source, listeners) {
                Ok(local) => local,
                Err(error) => return pool.free.pop_front().ok_or(error),
            };
            reserved.push(local.port());
            // An incomplete filter is removed. The next interrupted check installs a new one.
            filter.take_if(|(filter, _)| filter.add(local).is_err());
        }
        pool.used += 1;
        Ok(reserved[pool.used - 1])
    }
}

impl Port {
    /// The health check's source address and port on this host.
    pub(super) const fn local(&self) -> SocketAddr {
        self.tuple.local
    }

    /// Also receives the datagrams that `backend` sends from another address than the VIP.
    pub(super) fn accept_other_sources(&self, backend: IpAddr) {
        let mut state = lock(self.ports.of(self.protocol));
        state
            .connections
            .entry(self.tuple.reply_key)
            .and_modify(|recipient| recipient.backend = Some(backend));
    }

    /// Takes the next reply, or has the task woken when one arrives.
    pub(super) fn poll_reply(&self, context: &Context<'_>) -> Poll<Vec<u8>> {
        let mut state = lock(self.ports.of(self.protocol));
        let recipient = state.connections.get_mut(&self.tuple.reply_key);
        // The inbox exists as long as the port does.
        let Some(Recipient { inbox: Some(inbox), .. }) = recipient else { return Poll::Pending };
        let packet = inbox.packets.pop_front();
        if packet.is_none() {
            inbox.reader = Some(context.waker().clone());
        }
        packet.map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        let mut state = lock(self.ports.of(self.protocol));
        state.connections.entry(self.tuple.reply_key).and_modify(|recipient| recipient.inbox = None);
        state.lingering.push_back((Instant::now(), self.tuple));
    }
}

/// Returns the source address and port of a packet.
pub(super) fn source_of(key: &FlowKey) -> SocketAddr {
    SocketAddr::new(address(key.source), u16::from_be_bytes(key.source_port))
}

fn address(mapped: [u8; 16]) -> IpAddr {
    IpAddr::from(mapped).to_canonical()
}

/// Reserves the lowest port on `source` that is still available, and adds it to `listeners`.
fn reserve_lowest(
    protocol: Protocol,
    source: IpAddr,
    listeners: &mut HashMap<SocketAddr, Socket>,
) -> io::Result<SocketAddr> {
    for local in (FIRST_PORT..=u16::MAX).map(|port| SocketAddr::new(source, port)) {
        if let Entry::Vacant(place) = listeners.entry(local) {
            match reserve(protocol, local) {
                Ok(socket) => {
                    place.insert(socket);
                    return Ok(local);
                }
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => return Err(error),
            }
        }
    }
    Err(io::Error::new(
        io::ErrorKind::AddrNotAvailable,
        format!("all source ports from {FIRST_PORT} up are in use"),
    ))
}

/// Reserves a port, and stops the kernel from answering packets that arrive on it.
fn reserve(protocol: Protocol, local: SocketAddr) -> io::Result<Socket> {
    let kind = if protocol == Protocol::Tcp { Type::STREAM } else { Type::DGRAM };
    let socket = Socket::new(Domain::for_address(local), kind, None)?;
    // This socket filter drops every packet.
    socket.attach_filter(&[SockFilter::new(RET, 0, 0, 0)])?;
    socket.bind(&local.into())?;
    if protocol == Protocol::Tcp {
        socket.listen(1)?;
    }
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::net::TcpStream;

    use super::*;

    fn open(ports: &Arc<Ports>, last: u8) -> Port {
        let service = SocketAddr::from(([192, 0, 2, last], 80));
        ports.open(Protocol::Tcp, [127, 0, 0, 1].into(), service, Arc::new(|_| ())).unwrap()
    }

    #[test]
    fn ports_are_unique_per_service_and_shared_between_services() {
        let ports = Arc::new(Ports::default());
        let open = |last| open(&ports, last);
        let (first, second, other) = (open(1), open(1), open(2));
        assert_ne!(first.local(), second.local());
        assert_eq!(first.local(), other.local());
        // A port that was just freed is not reused next.
        let before = second.local();
        drop(second);
        lock(&ports.tcp).end_lingering(Instant::now() + LINGER);
        assert_ne!(open(1).local(), before);
        // The allocator goes beyond the usual range if necessary.
        let many: Vec<Port> = (0..PREFERRED_PORTS + 9).map(|_| open(3)).collect();
        let mut distinct: Vec<SocketAddr> = many.iter().map(Port::local).collect();
        distinct.sort();
        distinct.dedup();
        assert_eq!(distinct.len(), many.len());
    }

    #[test]
    fn port_is_reused_only_after_it_has_lingered() {
        let ports = Arc::new(Ports::default());
        let mut open_ports: Vec<Port> = (0..PREFERRED_PORTS).map(|_| open(&ports, 1)).collect();
        let closed = open_ports.remove(3).local();
        open_ports.push(open(&ports, 1));
        assert!(open_ports.iter().all(|port| port.local() != closed));
        lock(&ports.tcp).end_lingering(Instant::now() + LINGER);
        assert_eq!(lock(&ports.tcp).connections.len(), open_ports.len());
        assert_eq!(open(&ports, 1).local(), closed);
    }

    #[test]
    fn reply_from_another_address_reaches_only_the_check_that_caused_it() {
        let ports = Arc::new(Ports::default());
        let open = |last| {
            let service = SocketAddr::from(([192, 0, 2, last], 53));
            let port = ports.open(Protocol::Udp, [127, 0, 0, 1].into(), service, Arc::new(|_| ())).unwrap();
            port.accept_other_sources([10, 0, 2, last].into());
            port
        };
        let receivers = |from: &str, checks: &[&Port]| -> Vec<bool> {
            ports.deliver(&crate::datagram::packet(from.parse().unwrap(), checks[0].local(), b""));
            checks
                .iter()
                .map(|port| port.poll_reply(&Context::from_waker(Waker::noop())).is_ready())
                .collect()
        };
        let [first, second] = [1, 2].map(open);
        assert_eq!(receivers("10.0.2.2:53", &[&first, &second]), [false, true]);
        assert_eq!(receivers("10.9.9.9:53", &[&first, &second]), [false, false]);
        drop(second);
        lock(&ports.udp).end_lingering(Instant::now() + LINGER);
        assert_eq!(receivers("10.9.9.9:53", &[&first]), [true]);
        assert_eq!(receivers("10.0.2.1:54", &[&first]), [false]);
        assert_eq!(receivers("192.0.2.2:53", &[&first]), [false]);
    }

    #[test]
    fn kernel_does_not_answer_on_a_reserved_port() {
        let port = open(&Arc::default(), 1);
        let connect = |to: SocketAddr| TcpStream::connect_timeout(&to, Duration::from_millis(300));
        assert_eq!(connect(port.local()).unwrap_err().kind(), ErrorKind::TimedOut);
        // Negative control: an ordinary closed port refuses the connection.
        let closed = phalanx_testkit::ClosedPort::reserve().unwrap();
        assert_eq!(connect(closed.address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }
}
