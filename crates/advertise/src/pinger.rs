//! Sends the pings of a [`Prober`], and passes their replies back to it.

use std::io;
use std::net::IpAddr;
use std::time::Instant;

use phalanx_decisions::member::fitness::prober::{Pace, PingPath, Prober, Round};
use phalanx_linux::{EthernetSocket, Family, Mac};

use crate::Ping;

/// The most frames read from a socket at once, so that a flood cannot hold the thread.
const FRAMES_AT_ONCE: usize = 256;
/// With this many frames, the socket may have overflowed, so that a missing reply proves nothing.
const FLOOD_FRAMES: usize = 64;
/// The headers of a ping fit into this many bytes.
const FRAME_BYTES: usize = 128;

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
    ipv4: EthernetSocket,
    ipv6: EthernetSocket,
}

impl<K: Copy + Ord> Pinger<K> {
    /// Opens the sockets.
    pub fn open(pace: Pace) -> io::Result<Self> {
        Ok(Self {
            prober: Prober::new(pace),
            sent: Vec::new(),
            ipv4: EthernetSocket::open_icmp(Family::V4)?,
            ipv6: EthernetSocket::open_icmp(Family::V6)?,
        })
    }

    /// The results.
    pub const fn prober(&self) -> &Prober<K> {
        &self.prober
    }

    /// Reads the replies. Call it before each round.
    pub fn receive(&mut self) -> Received {
        let mut received = Received::default();
        for socket in [&self.ipv4, &self.ipv6] {
            let before = received.frames.len();
            let receive = || Some(socket.receive(&mut [0; FRAME_BYTES]).ok()?.1.to_vec());
            received.frames.extend(std::iter::from_fn(receive).take(FRAMES_AT_ONCE));
            received.is_flood |= received.frames.len() - before >= FLOOD_FRAMES;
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
            let socket = if vip.is_ipv4() { &self.ipv4 } else { &self.ipv6 };
            if ping.frame(own.1, router).is_some_and(|frame| socket.send(index, &frame).is_ok()) {
                self.sent.push((*key, ping));
            }
        }
        round
    }
}
