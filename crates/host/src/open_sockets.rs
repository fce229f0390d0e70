//! Lists this host's sockets: its open TCP connections, and the ports on which servers listen.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};

use phalanx_config::Protocol;

/// States of a socket (include/net/tcp_states.h). A UDP socket that is not connected has `CLOSE`.
const ESTABLISHED: u8 = 1;
const TIME_WAIT: u8 = 6;
const CLOSE: u8 = 7;
const LISTEN: u8 = 10;

struct Socket {
    local: SocketAddr,
    remote: SocketAddr,
    state: u8,
}

/// Returns the local and the remote end of each established TCP connection.
pub fn connections() -> impl Iterator<Item = (SocketAddr, SocketAddr)> {
    let established = sockets(Protocol::Tcp).filter(|socket| socket.state == ESTABLISHED);
    established.map(|socket| (socket.local, socket.remote))
}

/// Returns the addresses on which this host has open TCP connections.
pub(crate) fn local_addresses() -> BTreeSet<IpAddr> {
    let open = sockets(Protocol::Tcp).filter(|socket| ![TIME_WAIT, CLOSE, LISTEN].contains(&socket.state));
    open.map(|socket| socket.local.ip()).collect()
}

/// Returns the addresses and ports on which this host's servers listen.
pub fn listeners() -> BTreeSet<(SocketAddr, Protocol)> {
    let of = |(protocol, listening)| {
        sockets(protocol)
            .filter(move |socket| socket.state == listening)
            .map(move |socket| (socket.local, protocol))
    };
    [(Protocol::Tcp, LISTEN), (Protocol::Udp, CLOSE)].into_iter().flat_map(of).collect()
}

/// Returns the sockets of this thread's network namespace.
fn sockets(protocol: Protocol) -> impl Iterator<Item = Socket> {
    let open = move |family| File::open(format!("/proc/thread-self/net/{}{family}", protocol.as_str())).ok();
    let lines = ["", "6"]
        .into_iter()
        .filter_map(open)
        .flat_map(|file| BufReader::new(file).lines().map_while(Result::ok));
    lines.filter_map(|line| parse(&line))
}

fn parse(line: &str) -> Option<Socket> {
    let mut fields = line.split_whitespace().skip(1);
    let (local, remote) = (parse_end(fields.next()?)?, parse_end(fields.next()?)?);
    Some(Socket { local, remote, state: u8::from_str_radix(fields.next()?, 16).ok()? })
}

/// The kernel prints an address as 32-bit words in host order.
fn parse_end(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let word = |at| u32::from_str_radix(address.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    let bytes = (0..address.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let ipv6 = <[u8; 16]>::try_from(&bytes[..]).map(|bytes| IpAddr::from(bytes).to_canonical());
    let address = ipv6.or_else(|_| <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
    Some(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    #[test]
    fn connection_counts_and_listener_does_not() {
        let address = IpAddr::from([127, 80, 1, 2]);
        let listener = TcpListener::bind((address, 0)).unwrap();
        assert!(!local_addresses().contains(&address));
        let _ends = (TcpStream::connect(listener.local_addr().unwrap()).unwrap(), listener.accept().unwrap());
        assert!(local_addresses().contains(&address));
    }

    #[test]
    fn servers_listen_and_clients_do_not() {
        let address = IpAddr::from([127, 80, 1, 3]);
        let tcp = TcpListener::bind((address, 0)).unwrap();
        let [udp, client] = [(); 2].map(|()| UdpSocket::bind((address, 0)).unwrap());
        client.connect(udp.local_addr().unwrap()).unwrap();
        let _connection = TcpStream::connect(tcp.local_addr().unwrap()).unwrap();
        let found: BTreeSet<_> =
            listeners().into_iter().filter(|(socket, _)| socket.ip() == address).collect();
        let expected =
            [(tcp.local_addr().unwrap(), Protocol::Tcp), (udp.local_addr().unwrap(), Protocol::Udp)];
        assert_eq!(found, expected.into());
    }
}
