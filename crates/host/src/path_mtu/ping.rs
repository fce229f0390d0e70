//! Tests with ICMP echo requests (RFC 792, RFC 4443 §4) whether a path silently drops full-size packets.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use phalanx_linux::set_option;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use super::option;
use crate::ip_packet::{echo_reply_body, echo_request, header_bytes};

/// The time to wait for each reply. It exceeds the round-trip time of any path between sites.
const TIMEOUT: Duration = Duration::from_millis(500);

/// The length of an echo message without data.
const HEADER_BYTES: usize = 8;

/// What one test has shown about a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The large request was answered, or a router has reported the path's MTU.
    Passed,
    /// A request of this size in bytes got no reply, but a small one did.
    Dropped(u16),
    /// The host is down, or does not answer ICMP.
    Unknown,
}

/// Tests the path with a packet of `size` bytes, or of the path MTU that the kernel knows if that is smaller.
pub(crate) async fn test(source: IpAddr, destination: IpAddr, size: u16) -> Outcome {
    let outcome = async {
        let (socket, mtu) = open(source, destination)?;
        let (size, is_v4) = (size.min(mtu), destination.is_ipv4());
        let length = usize::from(size).saturating_sub(header_bytes(!is_v4));
        // The large request goes first, so that a host's rate limit cannot drop it in favour of the small one.
        Ok::<_, io::Error>(if is_answered(&socket, is_v4, length).await? {
            Outcome::Passed
        } else if is_answered(&socket, is_v4, HEADER_BYTES).await? {
            Outcome::Dropped(size)
        } else {
            Outcome::Unknown
        })
    };
    match outcome.await {
        Ok(outcome) => outcome,
        Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => Outcome::Passed,
        Err(_) => Outcome::Unknown,
    }
}

/// Opens a connected raw socket that does not fragment, and returns it with the path MTU that the kernel knows.
fn open(source: IpAddr, destination: IpAddr) -> io::Result<(UdpSocket, u16)> {
    let (domain, protocol, level, discover, mtu) = if destination.is_ipv4() {
        (Domain::IPV4, Protocol::ICMPV4, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_MTU)
    } else {
        (Domain::IPV6, Protocol::ICMPV6, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_MTU)
    };
    let socket = Socket::new(domain, Type::RAW, Some(protocol))?;
    set_option(&socket, level, discover, &libc::IP_PMTUDISC_DO)?;
    socket.bind(&SocketAddr::new(source, 0).into())?;
    socket.connect(&SocketAddr::new(destination, 0).into())?;
    socket.set_nonblocking(true)?;
    let mtu = u16::try_from(option(&socket, level, mtu)?).unwrap_or(u16::MAX);
    // Tokio has no raw socket type. `UdpSocket` works, because only readiness, `send` and `recv` are needed.
    Ok((UdpSocket::from_std(socket.into())?, mtu))
}

/// Sends an echo request of `length` bytes, and waits for its reply.
async fn is_answered(socket: &UdpSocket, is_v4: bool, length: usize) -> io::Result<bool> {
    // The identifier and the sequence number are random.
    let [a, b, c, d, ..] = RandomState::new().hash_one(length).to_be_bytes();
    socket.send(&echo_request(!is_v4, &[a, b, c, d], length)).await?;
    let answered = async {
        let mut buffer = [0; 128];
        loop {
            let received = socket.recv(&mut buffer).await?;
            // Only IPv4 delivers the IP header to a raw socket.
            let start = if is_v4 { usize::from(buffer[0] & 0xf) * 4 } else { 0 };
            let body = buffer[..received].get(start..).and_then(|message| echo_reply_body(!is_v4, message));
            if body.is_some_and(|body| body.starts_with(&[a, b, c, d])) {
                return Ok(true);
            }
        }
    };
    tokio::time::timeout(TIMEOUT, answered).await.unwrap_or(Ok(false))
}
