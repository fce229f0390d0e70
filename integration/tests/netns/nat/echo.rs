//! A TCP echo server that first reports the addresses that it sees, and its client.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::thread;

use phalanx_integration::server::{Server, echo};
use phalanx_integration::{SOON, until};
use phalanx_lab::netns::Netns;

/// Starts the server on an address of `netns`.
pub(super) fn start_server(netns: &Netns, address: SocketAddr) -> Server {
    Server::start(netns, address, move |mut stream| {
        stream.set_read_timeout(Some(4 * SOON))?;
        stream.write_all(format!("{address} {}\n", stream.peer_addr()?).as_bytes())?;
        echo(stream)
    })
}

/// A client's connection to a [`Server`].
pub(super) struct Connection {
    stream: TcpStream,
    /// The address on which the server accepted the connection.
    pub(super) backend: SocketAddr,
}

impl Connection {
    /// Connects, and asserts that the server sees the client's own address and port.
    pub(super) fn open(netns: &Netns, service: SocketAddr) -> Self {
        let (connection, seen) = Self::connect(netns, service);
        assert_eq!(seen, connection.stream.local_addr().unwrap());
        connection
    }

    /// Connects, and asserts that the server sees `source` as the client's address.
    pub(super) fn open_translated(netns: &Netns, service: SocketAddr, source: IpAddr) -> Self {
        let (connection, seen) = Self::connect(netns, service);
        assert_eq!(seen.ip(), source);
        connection
    }

    /// Also returns the client's address as the server sees it.
    pub(super) fn connect(netns: &Netns, service: SocketAddr) -> (Self, SocketAddr) {
        let stream = netns.connect(service, SOON).unwrap_or_else(|error| panic!("{service}: {error:#}"));
        stream.set_read_timeout(Some(SOON)).unwrap();
        stream.set_write_timeout(Some(SOON)).unwrap();
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line).unwrap_or_else(|error| panic!("{service}: {error}"));
        let (backend, client) = line.trim().split_once(' ').expect("two addresses");
        (Self { backend: backend.parse().unwrap(), stream }, client.parse().unwrap())
    }

    /// The client's own address and port.
    pub(super) fn client(&self) -> SocketAddr {
        self.stream.local_addr().unwrap()
    }

    /// Opens connections until one reaches `backend`.
    pub(super) fn open_to(netns: &Netns, service: SocketAddr, backend: SocketAddr) -> Self {
        let mut found = None;
        until(&format!("a connection to {service} reaches {backend}"), || {
            found = Some(Self::open(netns, service)).filter(|connection| connection.backend == backend);
            found.is_some()
        });
        found.unwrap()
    }

    /// Uploads `length` bytes, and asserts that the same bytes come back.
    pub(super) fn assert_echoes(&self, length: usize, what: &str) {
        let (sent, mut received) = (pattern(length), vec![0; length]);
        let result = thread::scope(|scope| {
            scope.spawn(|| (&self.stream).write_all(&sent));
            (&self.stream).read_exact(&mut received)
        });
        assert!(result.is_ok() && received == sent, "{what}, with backend {}: {result:?}", self.backend);
    }
}

/// Returns bytes whose period divides no segment size.
pub(super) fn pattern(length: usize) -> Vec<u8> {
    (0..251).cycle().take(length).collect()
}
