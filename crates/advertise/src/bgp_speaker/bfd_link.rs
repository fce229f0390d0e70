//! Connects a BFD session to its sockets and to the forwarder's heartbeat.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use phalanx_bgp::{BFD_MULTIHOP_PORT, BFD_PORT, Bfd, BfdGate, BfdSettings};
use phalanx_status::Readiness;
use tokio::net::UdpSocket;

use super::peering::random;
use super::sockets;

/// The interval at which the forwarder is checked. A stall counts only if it lasts this long, because after a pause of the
/// whole process this thread may wake first.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// The most packets that are read before the timers get a turn.
const PACKETS_AT_ONCE: usize = 16;

/// How far away a router is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Distance {
    Adjacent,
    Multihop { min_ttl: u8 },
}

/// A running BFD session.
pub(super) struct BfdLink {
    pub(super) session: Bfd,
    pub(super) gate: BfdGate,
    /// The router, with the port of the kind of BFD in use.
    router: SocketAddr,
    /// The sockets with their ports. The first is for the kind of BFD that suits the path, and a second for multihop BFD from
    /// an adjacent router, to which FRR changes with `ttl-security`.
    receivers: Vec<(u16, UdpSocket)>,
    sender: std::net::UdpSocket,
    readiness: Arc<Readiness>,
    stalled_since: Option<Instant>,
}

impl BfdLink {
    pub(super) fn open(
        mut router: SocketAddr,
        source: Option<IpAddr>,
        settings: BfdSettings,
        distance: Distance,
        readiness: Arc<Readiness>,
    ) -> Result<Self, String> {
        let mut receiver = |port, min_ttl| {
            router.set_port(port);
            let socket = sockets::bfd_receiver(router, source, min_ttl);
            socket
                .map(|socket| (port, socket))
                .map_err(|error| format!("this member cannot use UDP port {port} ({error})"))
        };
        let receivers = match distance {
            Distance::Adjacent => {
                let multihop = receiver(BFD_MULTIHOP_PORT, sockets::TTL);
                [receiver(BFD_PORT, sockets::TTL)?].into_iter().chain(multihop).collect()
            }
            Distance::Multihop { min_ttl } => vec![receiver(BFD_MULTIHOP_PORT, min_ttl)?],
        };
        Ok(Self {
            session: Bfd::new(settings, NonZeroU32::new(random()).unwrap_or(NonZeroU32::MIN)),
            gate: BfdGate::Closed,
            router,
            receivers,
            sender: sockets::bfd_sender(router, source)
                .map_err(|error| format!("this member cannot send BFD ({error})"))?,
            readiness,
            stalled_since: None,
        })
    }

    /// The address at which the session receives.
    pub(super) fn local_address(&self) -> Option<IpAddr> {
        Some(self.receivers.first()?.1.local_addr().ok()?.ip())
    }

    /// Runs the session until it comes up, goes down or the gate changes, and returns true if it has failed. It is cancel-safe.
    pub(super) async fn changed(&mut self) -> bool {
        let before = (self.session.is_up(), self.gate);
        loop {
            let now = Instant::now();
            self.receive(now);
            self.stalled_since = (!self.readiness.is_forwarding()).then(|| self.stalled_since.unwrap_or(now));
            self.session.set_forwarding(self.stalled_since.is_none_or(|since| now < since + CHECK_EVERY));
            self.session.handle_timeout(now);
            self.transmit();
            let has_failed = self.session.poll_failure();
            if has_failed || (self.session.is_up(), self.gate) != before {
                return has_failed;
            }
            let wake = self.session.poll_timeout().into_iter().fold(now + CHECK_EVERY, Instant::min);
            // A flood of packets must leave time for the other peers.
            tokio::task::yield_now().await;
            let readable = std::future::poll_fn(|context| {
                let is_ready =
                    self.receivers.iter().any(|(_, socket)| socket.poll_recv_ready(context).is_ready());
                if is_ready { Poll::Ready(()) } else { Poll::Pending }
            });
            let _ = tokio::time::timeout_at(wake.into(), readable).await;
        }
    }

    /// Reads the waiting packets. The session answers on the port of the first, and stays there until it goes down.
    fn receive(&mut self, now: Instant) {
        let mut packet = [0; 64];
        for (at, (port, socket)) in self.receivers.iter().enumerate() {
            if at == 0 && !self.session.has_partner() {
                self.router.set_port(*port);
            }
            for _ in 0..PACKETS_AT_ONCE {
                let Ok(length) = socket.try_recv(&mut packet) else { break };
                if !self.session.has_partner() {
                    self.router.set_port(*port);
                }
                if self.router.port() == *port && self.gate.admits_packet() {
                    self.session.handle_packet(now, &packet[..length]);
                }
            }
        }
    }

    /// Sends the packets that are due.
    pub(super) fn transmit(&mut self) {
        while let Some(packet) = self.session.poll_transmit(Instant::now(), random() as u8) {
            // The router treats a packet that cannot be sent like a lost one.
            let _ = self.sender.send_to(&packet, self.router);
        }
    }
}
