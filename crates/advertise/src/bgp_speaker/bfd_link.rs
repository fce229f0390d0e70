//! Connects a BFD session to its sockets and to the forwarder's heartbeat.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_bgp::{BFD_PORT, Bfd, BfdSettings};
use phalanx_status::Readiness;
use tokio::net::UdpSocket;

use super::peering::random;
use super::sockets;

/// The interval at which the forwarder is checked. A stall counts only if it lasts this long, because after a pause of the
/// whole process this thread may wake first.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// The most packets that are read before the timers get a turn.
const PACKETS_AT_ONCE: usize = 16;

/// A running BFD session.
pub(super) struct BfdLink {
    pub(super) session: Bfd,
    router: SocketAddr,
    receiver: UdpSocket,
    sender: std::net::UdpSocket,
    readiness: Arc<Readiness>,
    stalled_since: Option<Instant>,
}

impl BfdLink {
    pub(super) fn open(
        mut router: SocketAddr,
        source: Option<IpAddr>,
        settings: BfdSettings,
        readiness: Arc<Readiness>,
    ) -> io::Result<Self> {
        router.set_port(BFD_PORT);
        Ok(Self {
            session: Bfd::new(settings, NonZeroU32::new(random()).unwrap_or(NonZeroU32::MIN)),
            router,
            receiver: sockets::bfd_receiver(router, source)?,
            sender: sockets::bfd_sender(router, source)?,
            readiness,
            stalled_since: None,
        })
    }

    /// The address at which the session receives.
    pub(super) fn local_address(&self) -> Option<IpAddr> {
        self.receiver.local_addr().ok().map(|address| address.ip())
    }

    /// Runs the session until it comes up or goes down, and returns true if it has failed. It is cancel-safe.
    pub(super) async fn changed(&mut self) -> bool {
        let was_up = self.session.is_up();
        loop {
            let (now, mut packet) = (Instant::now(), [0; 64]);
            for _ in 0..PACKETS_AT_ONCE {
                let Ok(length) = self.receiver.try_recv(&mut packet) else { break };
                self.session.handle_packet(now, &packet[..length]);
            }
            self.stalled_since = (!self.readiness.is_forwarding()).then(|| self.stalled_since.unwrap_or(now));
            self.session.set_forwarding(self.stalled_since.is_none_or(|since| now < since + CHECK_EVERY));
            self.session.handle_timeout(now);
            self.transmit();
            let has_failed = self.session.poll_failure();
            if has_failed || self.session.is_up() != was_up {
                return has_failed;
            }
            let wake = self.session.poll_timeout().into_iter().fold(now + CHECK_EVERY, Instant::min);
            // A flood of packets must leave time for the other peers.
            tokio::task::yield_now().await;
            let _ = tokio::time::timeout_at(wake.into(), self.receiver.readable()).await;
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
