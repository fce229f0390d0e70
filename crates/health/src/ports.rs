//! Allocates source ports for health checks, and delivers each reply to its connection.
//!
//! The kernel does not know a check's user-space connection, and would answer the backend's packets with a RST. A
//! listening socket therefore reserves each port, and its filter drops all packets before the kernel's TCP processes
//! them (`tcp_filter` in net/ipv4/tcp_ipv4.c). The socket also keeps other programs from using the port.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use phalanx_flow::FlowKey;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::{Link, parse};
use phalanx_netlink::classic_bpf::RET;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::sync::mpsc;

use super::FIRST_PORT;
use super::firewall::ReplyFilter;
use super::lock;

const PORTS: u16 = u16::MAX - FIRST_PORT + 1;

/// A service's checks rotate through this many ports, so that a tuple is not reused at once, and use more only if all
/// are busy. Services share the ports, and each port costs a file descriptor.
const PREFERRED_PORTS: u16 = 64;

/// All source ports that health checks are using.
#[derive(Debug, Default)]
pub(super) struct Ports(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The listening socket that reserves each local address and port.
    listeners: HashMap<SocketAddr, Socket>,
    /// The receive queue of each open connection, by the tuple of its replies.
    waiting: HashMap<FlowKey, mpsc::Sender<Vec<u8>>>,
    /// For each service, the port offset at which the next search starts.
    next: HashMap<SocketAddr, u16>,
    /// The filter that hides all reserved ports from the firewall, and when it was installed.
    filter: Option<(ReplyFilter, Instant)>,
}

/// A source port that is allocated to one connection until it is dropped.
#[derive(Debug)]
pub(super) struct Port {
    /// The health check's source address and port on this host.
    pub(super) local: SocketAddr,
    reply_key: FlowKey,
    ports: Arc<Ports>,
}

impl Ports {
    /// Allocates a port on `source` that no other connection to `service` uses. Replies are delivered to `inbox`.
    pub(super) fn open(
        self: &Arc<Self>,
        source: IpAddr,
        service: SocketAddr,
        inbox: mpsc::Sender<Vec<u8>>,
    ) -> io::Result<Port> {
        let mut state = lock(&self.0);
        let State { listeners, waiting, next, filter } = &mut *state;
        let next = next.entry(service).or_default();
        let start = *next;
        let usual = (0..PREFERRED_PORTS).map(|at| start.wrapping_add(at) % PREFERRED_PORTS);
        for at in usual.chain(PREFERRED_PORTS..PORTS) {
            let local = SocketAddr::new(source, FIRST_PORT + at);
            let key = FlowKey::new(TCP, (service.ip(), service.port()), (source, local.port()));
            let Some(reply_key) = key.filter(|key| !waiting.contains_key(key)) else { continue };
            if let Entry::Vacant(place) = listeners.entry(local) {
                match reserve(local) {
                    Ok(socket) => {
                        place.insert(socket);
                        // An incomplete filter is removed. The next interrupted check installs a new one.
                        filter.take_if(|(filter, _)| filter.add(local).is_err());
                    }
                    Err(error) if error.kind() == io::ErrorKind::AddrInUse => continue,
                    Err(error) => return Err(error),
                }
            }
            *next = at.wrapping_add(1) % PREFERRED_PORTS;
            waiting.insert(reply_key, inbox);
            return Ok(Port { local, reply_key, ports: Arc::clone(self) });
        }
        Err(io::Error::new(
            io::ErrorKind::AddrNotAvailable,
            format!("all source ports from {FIRST_PORT} up are in use"),
        ))
    }

    /// Hides the replies to checks from the host's firewall, and returns since when they have been hidden. This is done
    /// on demand, so that hosts whose checks are never interrupted get no nftables table.
    pub(super) fn hide_from_firewall(&self) -> io::Result<Instant> {
        let mut state = lock(&self.0);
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
        let inbox = lock(&self.0).waiting.get(&parsed.key).cloned();
        if let Some(inbox) = inbox {
            // If the queue is full the packet is dropped, and the backend retransmits it.
            let _ = inbox.try_send(packet.to_vec());
        }
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        lock(&self.ports.0).waiting.remove(&self.reply_key);
    }
}

/// Reserves a port, and stops the kernel from answering packets that arrive on it.
fn reserve(local: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(local), Type::STREAM, Some(Protocol::TCP))?;
    // This socket filter drops every packet.
    socket.attach_filter(&[SockFilter::new(RET, 0, 0, 0)])?;
    socket.bind(&local.into())?;
    socket.listen(1)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::net::TcpStream;
    use std::time::Duration;

    use super::*;

    fn service(last: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, last], 80))
    }

    #[tokio::test]
    async fn ports_are_unique_per_service_and_shared_between_services() {
        let ports = Arc::new(Ports::default());
        let open = |last| ports.open([127, 0, 0, 1].into(), service(last), mpsc::channel(1).0).unwrap();
        let (first, second, other) = (open(1), open(1), open(2));
        assert_ne!(first.local, second.local);
        assert_eq!(first.local, other.local);
        // A port that was just freed is not reused next.
        let before = second.local;
        drop(second);
        assert_ne!(open(1).local, before);
        // The allocator goes beyond the usual range if necessary.
        let many: Vec<Port> = (0..PREFERRED_PORTS + 9).map(|_| open(3)).collect();
        let mut distinct: Vec<SocketAddr> = many.iter().map(|port| port.local).collect();
        distinct.sort();
        distinct.dedup();
        assert_eq!(distinct.len(), many.len());
    }

    #[tokio::test]
    async fn kernel_does_not_answer_on_a_reserved_port() {
        let ports = Arc::new(Ports::default());
        let port = ports.open([127, 0, 0, 1].into(), service(1), mpsc::channel(1).0).unwrap();
        let connect = |to: SocketAddr| TcpStream::connect_timeout(&to, Duration::from_millis(300));
        assert_eq!(connect(port.local).unwrap_err().kind(), ErrorKind::TimedOut);
        // Negative control: an unreserved port refuses the connection.
        let nobody = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        assert_eq!(connect(nobody).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }
}
