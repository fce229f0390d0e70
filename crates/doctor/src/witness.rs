//! Has a peer watch for two probes that differ in one respect, so that the loss of only one shows a filter.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_linux::{FrameSender, Mac};
use serde::{Deserialize, Serialize};

use crate::tap::{Selector, Tap};
use crate::{Facts, Peer, Quic};

/// How long a witness watches. The probes are repeated meanwhile, because its start is not known.
const WATCH_TIME: Duration = Duration::from_secs(1);
const SEND_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The means to have a peer run a [`Watch`].
pub trait Witness: Sync {
    /// Sends the request. The channel yields the peer's result or `None`, within 2 s.
    fn watch(&self, peer: MemberId, kind: ProbeKind, watch: Watch) -> Receiver<Option<[bool; 2]>>;
}

/// The protocol of the probes, which decides where they carry their tokens.
#[derive(Clone, Copy, Debug)]
pub enum ProbeKind {
    /// UDP, with the token as the payload.
    Datagrams,
    /// TCP, with the token as the sequence number.
    Segments,
}

/// The probes that a witness looks for.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Watch {
    pub(crate) is_ipv6: bool,
    pub(crate) port: u16,
    /// The tokens of the control, and of the probe that a filter drops.
    pub(crate) tokens: [u32; 2],
}

impl Watch {
    pub(crate) fn new(is_ipv6: bool, port: u16) -> Self {
        Self { is_ipv6, port, tokens: rand::random() }
    }

    /// Returns whether each of the two probes has arrived. It blocks for up to a second.
    pub fn run(self, kind: ProbeKind) -> io::Result<[bool; 2]> {
        let open = |token| {
            Tap::before_firewall(&match kind {
                ProbeKind::Datagrams => Selector::udp(self.is_ipv6, self.port).carrying(token),
                ProbeKind::Segments => Selector::tcp(self.is_ipv6, self.port, token),
            })
        };
        let taps = [open(self.tokens[0])?, open(self.tokens[1])?];
        let started = Instant::now();
        while started.elapsed() < WATCH_TIME && !taps.iter().all(Tap::has_packet) {
            sleep(POLL_INTERVAL);
        }
        Ok(taps.each_ref().map(Tap::has_packet))
    }
}

/// A peer that can be a witness, and the next hop to it.
pub(crate) struct Path<'a> {
    pub(crate) peer: &'a Peer,
    pub(crate) index: u32,
    pub(crate) mac: Mac,
}

impl Path<'_> {
    /// Sends the IP packets of the control and of the probe past this host's firewall, until the witness replies.
    pub(crate) fn probe(
        &self,
        sender: &FrameSender,
        witness: &dyn Witness,
        kind: ProbeKind,
        watch: Watch,
        [control, probe]: [Vec<u8>; 2],
    ) -> Option<[bool; 2]> {
        let ethertype = if watch.is_ipv6 { libc::ETH_P_IPV6 } else { libc::ETH_P_IP } as u16;
        // The control is last, so that a witness that ends between the two does not report the loss of the other.
        let frames = [probe, control]
            .map(|packet| [&self.mac.0[..], &[0; 6], &ethertype.to_be_bytes(), &packet].concat());
        let reply = witness.watch(self.peer.member.id, kind, watch);
        loop {
            match reply.recv_timeout(SEND_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {
                    frames.iter().try_for_each(|frame| sender.send(self.index, frame)).ok()?;
                }
                result => return result.ok()?,
            }
        }
    }
}

/// Lists the peers that reply, starting with the next higher ID, so that members choose different witnesses.
pub(crate) fn candidates(facts: &Facts) -> impl Iterator<Item = &Peer> {
    let (lower, higher) =
        facts.peers.split_at(facts.peers.partition_point(|peer| peer.member.id < facts.config.member.id));
    higher.iter().chain(lower).filter(|peer| matches!(peer.quic, Quic::Replied { .. }))
}
