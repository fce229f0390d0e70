//! Asks the pods' echo servers which pod a request reaches, and which client address it sees.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use phalanx_integration::kubernetes::{Host, eventually};
use phalanx_integration::{SOON, until, within};
use socket2::{Domain, Socket, Type};

use crate::workloads::ECHO;

/// The timeout of a request that may fail, and is repeated.
const BRIEFLY: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    pub(crate) pod: u32,
    pub(crate) client: IpAddr,
}

impl Reply {
    fn parse(text: &[u8]) -> Option<Self> {
        let (pod, client) = str::from_utf8(text).ok()?.split_once(' ')?;
        Some(Self { pod: pod.parse().ok()?, client: client.parse().ok()? })
    }
}

/// Sends one request over TCP.
pub(crate) fn ask(from: &Host, to: SocketAddr, timeout: Duration) -> Option<Reply> {
    read_reply(&from.netns.connect(to, timeout).ok()?)
}

/// Sends one request from an IPv4 source port, and leaves the client's side of the connection open.
pub(crate) fn ask_from(from: &Host, port: u16, to: SocketAddr) -> Option<(Reply, TcpStream)> {
    let stream = connect_from(from, port, to, SOON).ok()?;
    Some((read_reply(&stream)?, stream))
}

/// Connects from an IPv4 source port.
pub(crate) fn connect_from(
    from: &Host,
    port: u16,
    to: SocketAddr,
    timeout: Duration,
) -> io::Result<TcpStream> {
    let socket = from.netns.enter(|| Socket::new(Domain::IPV4, Type::STREAM, None)).unwrap().unwrap();
    socket.bind(&SocketAddr::new(from.v4, port).into()).unwrap();
    socket.connect_timeout(&to.into(), timeout).map(|()| socket.into())
}

/// Makes the server reset a connection that it has closed. The client then sends neither FIN nor RST.
pub(crate) fn provoke_reset(mut stream: TcpStream) {
    until("the server resets the connection", || stream.write_all(b"?").is_err());
}

fn read_reply(mut stream: &TcpStream) -> Option<Reply> {
    stream.set_read_timeout(Some(SOON)).unwrap();
    let mut reply = Vec::new();
    stream.read_to_end(&mut reply).ok()?;
    Reply::parse(&reply)
}

/// Repeats a request over TCP until it is answered.
pub(crate) fn await_tcp(from: &Host, vip: IpAddr, port: u16) -> Reply {
    await_reply(&format!("{vip} answers {} on TCP port {port}", from.name), || {
        ask(from, (vip, port).into(), BRIEFLY)
    })
}

/// Repeats a request over UDP until it is answered.
pub(crate) fn await_udp(from: &Host, vip: IpAddr) -> Reply {
    await_reply(&format!("{vip} answers over UDP"), || {
        let socket = from.netns.enter(|| UdpSocket::bind((from.address_like(vip), 0))).unwrap().unwrap();
        socket.set_read_timeout(Some(BRIEFLY)).unwrap();
        socket.connect((vip, ECHO)).and_then(|()| socket.send(b"?")).ok()?;
        let mut reply = [0; 64];
        let length = socket.recv(&mut reply).ok()?;
        Reply::parse(&reply[..length])
    })
}

/// Waits until many requests in a row get no answer.
pub(crate) fn await_silence(from: &Host, vip: IpAddr) {
    eventually(&format!("{vip} no longer answers {}", from.name), || {
        (0..10).all(|_| ask(from, (vip, ECHO).into(), BRIEFLY).is_none())
    });
}

/// Opens `count` connections, which must all succeed, and returns how many reached each pod.
pub(crate) fn spread(from: &Host, vip: IpAddr, count: usize) -> BTreeMap<u32, usize> {
    // Every member and kube-proxy must know the Service first.
    eventually(&format!("{vip} answers reliably"), || {
        (0..20).all(|_| ask(from, (vip, ECHO).into(), BRIEFLY).is_some())
    });
    let mut pods = BTreeMap::new();
    for _ in 0..count {
        let stream = from.netns.connect((vip, ECHO).into(), SOON).expect("a connection");
        let reply = read_reply(&stream).unwrap_or_else(|| panic!("no reply on {stream:?}"));
        *pods.entry(reply.pod).or_default() += 1;
    }
    pods
}

/// Waits until new connections reach exactly this many pods. A node gets none until it has passed its health check.
pub(crate) fn await_spread(from: &Host, vip: IpAddr, pods: usize) {
    eventually(&format!("{vip} reaches {pods} pods"), || spread(from, vip, 20 * pods).len() == pods);
}

fn await_reply(what: &str, mut request: impl FnMut() -> Option<Reply>) -> Reply {
    let mut reply = None;
    within(2 * SOON, Duration::from_millis(20), what, || {
        reply = request();
        reply.is_some()
    });
    reply.unwrap()
}
