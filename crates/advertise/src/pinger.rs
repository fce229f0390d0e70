//! Sends the pings of a [`Prober`], and passes their replies back to it.

use std::io;
use std::net::IpAddr;
use std::time::Instant;

use phalanx_decisions::member::fitness::prober::{Pace, PingPath, Prober, Round};
use phalanx_linux::Mac;
use phalanx_linux::ping::{Ping, PingSocket};

/// The most frames read from a socket at once, so that a flood cannot hold the thread.
const FRAMES_AT_ONCE: usize = 256;
/// With this many frames, the socket may have overflowed, so that a missing reply proves nothing.
const FLOOD_FRAMES: usize = 64;

/// How a ping gets to a VIP through a router.
#[derive(Clone, Copy, Debug)]
pub struct PingRoute {
    /// The interface's index.
    pub index: u32,
    /// This host's addresses on it.
    pub own: (IpAddr, Mac),
    /// The router's MAC address.
    pub router: Mac,
    /// The VIP.
    pub vip: IpAddr,
}

/// The ICMP and ICMPv6 frames that have arrived.
#[derive(Debug, Default)]
pub struct Received {
    pub(crate) frames: Vec<Vec<u8>>,
    pub(crate) is_flood: bool,
    /// A result of the prober has changed.
    pub(crate) has_news: bool,
}

/// A prober with its sockets. The kernel shows those every packet of the host, so open it only when it is needed.
pub struct Pinger<K> {
    prober: Prober<K>,
    sent: Vec<(K, Ping)>,
    socket: PingSocket,
}

impl<K: Copy + Ord> Pinger<K> {
    /// Opens the sockets.
    pub fn open(pace: Pace) -> io::Result<Self> {
        Ok(Self { prober: Prober::new(pace), sent: Vec::new(), socket: PingSocket::open()? })
    }

    /// The results.
    pub const fn prober(&self) -> &Prober<K> {
        &self.prober
    }

    /// Reads the replies. Call it before each round.
    pub fn receive(&mut self) -> Received {
        let mut received = Received::default();
        for frames in self.socket.receive(FRAMES_AT_ONCE) {
            received.is_flood |= frames.len() >= FLOOD_FRAMES;
            received.frames.extend(frames);
        }
        for (key, ping) in &self.sent {
            if received.frames.iter().any(|frame| ping.is_answered_in(frame)) {
                received.has_news |= self.prober.handle_reply(key);
            }
        }
        if received.is_flood {
            self.prober.ignore_unanswered();
        }
        received
    }

    /// Starts a round of the prober, and sends its pings. One that has no `route` counts as lost.
    pub fn start_round(
        &mut self,
        now: Instant,
        paths: impl IntoIterator<Item = (K, PingPath)>,
        mut route: impl FnMut(&K) -> Option<PingRoute>,
    ) -> Round<K> {
        let round = self.prober.start_round(now, paths);
        self.sent.clear();
        for key in &round.to_ping {
            let Some(PingRoute { index, own, router, vip }) = route(key) else { continue };
            let ping = Ping::new(own.0, vip);
            if self.socket.send(&ping, index, own.1, router).is_ok() {
                self.sent.push((*key, ping));
            }
        }
        round
    }
}
