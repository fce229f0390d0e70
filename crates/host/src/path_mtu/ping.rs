//! Tests with ICMP echo requests (RFC 792, RFC 4443 §4) whether a path silently drops full-size packets.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use phalanx_linux::ip_packet::header_bytes;
use phalanx_linux::ping::{echo_reply_body, echo_request, routed_socket};
use phalanx_linux::{Family, int_option};
use tokio::net::UdpSocket;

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
        let size = size.min(mtu);
        let family = Family::of(destination);
        let length = usize::from(size).saturating_sub(header_bytes(destination.is_ipv6()));
        // The large request goes first, so that a host's rate limit cannot drop it in favour of the small one.
        Ok::<_, io::Error>(if is_answered(&socket, family, length).await? {
            Outcome::Passed
        } else if is_answered(&socket, family, HEADER_BYTES).await? {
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
    let socket = routed_socket(Family::of(destination))?;
    socket.bind(&SocketAddr::new(source, 0).into())?;
    socket.connect(&SocketAddr::new(destination, 0).into())?;
    let (level, mtu) = if destination.is_ipv4() {
        (libc::IPPROTO_IP, libc::IP_MTU)
    } else {
        (libc::IPPROTO_IPV6, libc::IPV6_MTU)
    };
    let mtu = u16::try_from(int_option(&socket, level, mtu)?).unwrap_or(u16::MAX);
    // Tokio has no raw socket type. `UdpSocket` works, because only readiness, `send` and `recv` are needed.
    Ok((UdpSocket::from_std(socket.into())?, mtu))
}

/// Sends an echo request of `length` bytes, and waits for its reply.
async fn is_answered(socket: &UdpSocket, family: Family, length: usize) -> io::Result<bool> {
    // The identifier and the sequence number are random.
    let [a, b, c, d, ..] = RandomState::new().hash_one(length).to_be_bytes();
    socket.send(&echo_request(family, &[a, b, c, d], length)).await?;
    let answered = async {
        let mut buffer = [0; 128];
        loop {
            let received = socket.recv(&mut buffer).await?;
            // Only IPv4 delivers the IP header to a raw socket.
            let start = if family == Family::V4 { usize::from(buffer[0] & 0xf) * 4 } else { 0 };
            let body = buffer[..received].get(start..).and_then(|message| echo_reply_body(family, message));
            if body.is_some_and(|body| body.starts_with(&[a, b, c, d])) {
                return Ok(true);
            }
        }
    };
    tokio::time::timeout(TIMEOUT, answered).await.unwrap_or(Ok(false))
}
