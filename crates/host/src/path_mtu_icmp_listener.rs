//! Receives the ICMP errors that routers send about forwarded packets that exceed the path MTU.
//!
//! ```text
//!   router ── ICMP ──► kernel ──► raw socket ──► PathMtuDriver (a task) ──► PathMtus ──► next-hop driver ──► forwarder
//! ```
//! The kernel did not send these packets, so it ignores the errors. They are addressed to the member, so every
//! forwarder passes them to the kernel, which copies them to each raw socket. For later oversized packets the forwarder
//! reports the MTU to the client (RFC 2003 §4.1, RFC 2473 §7.1), or fragments.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use phalanx_config::Config;
use phalanx_control::Destinations;
use phalanx_linux::{Family, Waker, set_option};
use phalanx_status::{Code, Problems, Severity, condition, lock};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::task::JoinHandle;

use super::next_hops::NextHopDriver;
use crate::path_mtu::cache::{KEPT, PathMtus};
use crate::path_mtu::icmp_error::TooBig;

/// `ICMP_FILTER` of `SOL_RAW` (raw(7)), and `ICMPV6_FILTER` of `IPPROTO_ICMPV6` (RFC 3542 §3.2). The value has one bit
/// per ICMP type, and a set bit blocks that type.
const ICMP_FILTER: i32 = 1;
const SOL_RAW: i32 = 255;
/// "Destination unreachable" (RFC 792), which includes "fragmentation needed", and "packet too big" (RFC 4443 §3.2).
const UNREACHABLE: u32 = 3;
const PACKET_TOO_BIG: u32 = 2;

/// The most messages read per batch, and the pause after a batch. They bound the CPU time that a flood can take.
const BATCH_SIZE: usize = 64;
const PAUSE: Duration = Duration::from_millis(10);

/// The read size, enough for a message's headers and the start of the quoted packet.
const MESSAGE_BYTES: usize = 2048;

/// Owns the tasks that listen for ICMP errors about the path MTU, one per address family.
pub struct PathMtuDriver(Vec<JoinHandle<()>>);

impl PathMtuDriver {
    /// Starts listening for errors about the destinations of `next_hops`, and wakes that driver when it learns a path
    /// MTU.
    pub fn start(
        config: &Config,
        next_hops: &NextHopDriver,
        learned: &Arc<PathMtus>,
        problems: &Problems,
    ) -> Self {
        let local = config.member.address;
        let mut tasks = Vec::new();
        let mut failure = None;
        // Tunnels to backends may use either family, whichever `member.address` has.
        for family in [Family::V4, Family::V6] {
            match open(family) {
                Ok(socket) => {
                    let listener = Listener {
                        socket,
                        family,
                        local,
                        handoff_port: config.cluster.handoff_port,
                        destinations: next_hops.resolved(),
                        waker: next_hops.waker(),
                        learned: Arc::clone(learned),
                    };
                    tasks.push(tokio::spawn(listener.run()));
                }
                // A kernel without IPv6 sends no tunnels over it.
                Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => {}
                Err(error) => {
                    let detail = format!(
                        "cannot open a raw ICMP socket ({error}), so this member does not learn path MTUs, and uploads \
                         over a path with a smaller MTU hang"
                    );
                    failure = Some(
                        condition!(Code::HostSetup, Severity::Warning, "path MTU discovery unavailable", detail, %error),
                    );
                }
            }
        }
        problems.reporter().report(Instant::now(), failure);
        Self(tasks)
    }
}

impl Drop for PathMtuDriver {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

struct Listener {
    socket: UdpSocket,
    family: Family,
    local: IpAddr,
    handoff_port: u16,
    destinations: Arc<Mutex<Destinations>>,
    waker: Waker,
    learned: Arc<PathMtus>,
}

impl Listener {
    async fn run(self) {
        let mut buffer = [0; MESSAGE_BYTES];
        loop {
            if self.socket.readable().await.is_err() {
                return;
            }
            for _ in 0..BATCH_SIZE {
                match self.socket.try_recv(&mut buffer) {
                    Ok(length) => self.handle_message(&buffer[..length]),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(error) => {
                        tracing::debug!(%error, "cannot read from the raw ICMP socket");
                        break;
                    }
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn handle_message(&self, message: &[u8]) {
        let read = if self.family == Family::V4 { TooBig::read_v4 } else { TooBig::read_v6 };
        let Some(report) = read(message) else { return };
        let is_ours = {
            let destinations = lock(&self.destinations);
            report.matches_sent_packet(self.local, self.handoff_port, &destinations)
        };
        let TooBig { destination, mtu, .. } = report;
        if !is_ours {
            tracing::debug!(%destination, mtu, "ignoring ICMP error about a packet that this member did not send");
        } else if self.learned.learn(destination, mtu, Instant::now()) {
            self.waker.wake();
            tracing::info!(
                %destination, mtu, expires_in = %humantime::format_duration(KEPT), "path MTU lowered by ICMP error"
            );
        }
    }
}

/// Opens a raw ICMP socket that receives only the type that can report an oversized packet.
fn open(family: Family) -> io::Result<UdpSocket> {
    let (domain, protocol) = match family {
        Family::V4 => (Domain::IPV4, Protocol::ICMPV4),
        Family::V6 => (Domain::IPV6, Protocol::ICMPV6),
    };
    let socket = Socket::new(domain, Type::RAW, Some(protocol))?;
    if family == Family::V4 {
        set_option(&socket, SOL_RAW, ICMP_FILTER, &!(1_u32 << UNREACHABLE))?;
    } else {
        let mut blocked = [u32::MAX; 8];
        blocked[0] = !(1 << PACKET_TOO_BIG);
        set_option(&socket, libc::IPPROTO_ICMPV6, ICMP_FILTER, &blocked)?;
    }
    socket.set_nonblocking(true)?;
    // Tokio has no raw socket type. `UdpSocket` works, because only readiness and `recv` are needed.
    UdpSocket::from_std(socket.into())
}
