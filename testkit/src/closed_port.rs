//! A TCP port that refuses connections.

use std::net::{Ipv4Addr, SocketAddr};

use socket2::{Domain, Socket, Type};

/// A loopback port that is bound but does not listen.
///
/// The port of a dropped listener is not reliably closed: another test can bind it, and a child that another test starts keeps the
/// listener open until its `exec`.
#[derive(Debug)]
pub struct ClosedPort {
    /// The address that refuses connections while this value exists.
    pub address: SocketAddr,
    _socket: Socket,
}

impl ClosedPort {
    /// Reserves a free port.
    pub fn reserve() -> std::io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
        let address = socket.local_addr()?.as_socket().ok_or(std::io::ErrorKind::AddrNotAvailable)?;
        Ok(Self { address, _socket: socket })
    }
}
