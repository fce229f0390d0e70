//! Reinjects packets into the entry program through `BPF_PROG_TEST_RUN`, so that it decides them as if they had just
//! arrived.
//!
//! ```text
//!  hand-offs that the kernel reassembled ──┬─► BPF program ─► punt ring, with the decision ─► packet socket
//!  copies of SYNs that are tried again ────┤
//!  fragments whose first one has arrived ──┘   (it never transmits a frame from the loopback interface)
//! ```
//! A test run is limited to one page. The program gets only the prefix of a larger packet, which contains all that the
//! decision reads, and the daemon then continues with the whole packet.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::{Arc, Mutex};

use phalanx_flow::Method;
use phalanx_flow::decide::Outcome;
use phalanx_flow::encap::{self, HandOffError, HandOffHeader, LinkHeader, Outer, parse_hand_off};
use phalanx_flow::key::UDP;
use phalanx_flow::packet::{Fragment, FrameBuf, HEADROOM, Link, parse};
use phalanx_forwarder::Drop as Reason;
use phalanx_forwarder::engine::{Engine, HeldFrame};
use phalanx_forwarder::rewrite::Sink as _;

use crate::attach::interfaces::Interfaces;
use crate::bpf_prog_test_run::run;
use crate::lock;
use crate::slow_path::sender::Sender;

/// The largest frame that the program gets untruncated: a page, minus the kernel's overhead (`bpf_prog_test_run_xdp` in
/// net/bpf/test_run.c) and the hand-off headers.
const MAX_FRAME_BYTES: usize = 3_000;
/// The bytes after the IP headers that a truncated packet keeps. It is a multiple of eight, as any fragment but the
/// last must be.
const PREFIX_BYTES: usize = 1_024;
/// The maximum number of truncated packets that wait for their decision. Each decision is in the ring buffer when the
/// program returns.
const MAX_WAITING: usize = 64;

/// A locally administered address.
const ANY_SOURCE_MAC: [u8; 6] = [2; 6];

/// The verdicts of a program that has turned the frame into a reply. Neither is a verdict of the other hook's program.
const XDP_TX: u32 = 3;
const TC_ACT_REDIRECT: u32 = 7;

/// Runs the entry program on packets that the daemon holds.
pub(crate) struct Reinjector {
    /// The attached program.
    program: OwnedFd,
    engine: Arc<Engine>,
    links: Arc<Mutex<Interfaces>>,
    /// Pairs of a truncated packet and its original.
    waiting: VecDeque<(Vec<u8>, Vec<u8>)>,
}

impl Reinjector {
    pub(crate) fn new(program: OwnedFd, engine: Arc<Engine>, links: Arc<Mutex<Interfaces>>) -> Self {
        Self { program, engine, links, waiting: VecDeque::new() }
    }

    /// Reinjects a held fragment. `ports` are those of the first fragment.
    pub(crate) fn fragment(&mut self, held: &HeldFrame, ports: [[u8; 2]; 2], sender: &mut Sender) {
        let done = if held.link == Link::Ip {
            let plan = self.engine.plan();
            let mut header =
                HandOffHeader::new(held.arrival.hops, held.arrival.meta, plan.plan.handoff.cookie)
                    .with_ports(ports[0], ports[1]);
            if let Some(bypassed) = held.arrival.bypassed {
                header = header.bypassing(bypassed).with_known(held.arrival.known);
            }
            self.handed_off(&held.bytes, &header)
        } else {
            self.decide(&held.bytes, Link::Ethernet, None)
        };
        match done {
            Ok((XDP_TX | TC_ACT_REDIRECT, answer)) => sender.copy(held.ingress, &answer),
            // The program has either dropped and counted the fragment, or punted it again with its decision.
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, "cannot reinject queued fragment");
                self.engine.counters.count_drop(Reason::Fragment);
            }
        }
    }

    /// Reinjects a hand-off that the kernel reassembled from fragments. `datagram` is the UDP payload. Returns false for an
    /// echo, which is left to the caller.
    pub(crate) fn hand_off(&mut self, datagram: &[u8], from: IpAddr) -> bool {
        let plan = self.engine.plan();
        let handoff = &plan.plan.handoff;
        let cookies = [handoff.cookie, handoff.old_cookie.unwrap_or(handoff.cookie)];
        let reason = match parse_hand_off(datagram, 0, cookies) {
            Ok((header, _)) if header.flags.is_echo() => return false,
            Ok((header, inner)) => {
                match self.handed_off(datagram.get(inner..).unwrap_or_default(), &header) {
                    Ok(_) => return true,
                    Err(error) => {
                        tracing::debug!(%error, %from, "cannot reinject reassembled hand-off");
                        Reason::Malformed
                    }
                }
            }
            Err(HandOffError::Cookie) => Reason::BadCookie,
            Err(_) => Reason::BadHandoff,
        };
        self.engine.counters.count(Outcome::Dropped);
        self.engine.counters.count_drop(reason);
        true
    }

    /// Reinjects a small IP packet as if it had come from a router.
    pub(crate) fn as_from_client(&self, packet: &[u8], family: u8) -> io::Result<()> {
        let ethertype: [u8; 2] = if family == 4 { [0x08, 0x00] } else { [0x86, 0xdd] };
        let frame = [&lock(&self.links).any_mac()[..], &ANY_SOURCE_MAC, &ethertype, packet].concat();
        run(self.program.as_fd(), &frame, None).map(drop)
    }

    /// Returns the original packet, if `seen` is a truncated copy that was given to the program.
    pub(crate) fn whole(&mut self, seen: &[u8]) -> Option<Vec<u8>> {
        let index = self.waiting.iter().position(|(prefix, _)| prefix == seen)?;
        self.waiting.remove(index).map(|(_, whole)| whole)
    }

    /// Reinjects an IP packet inside a hand-off, whose header tells the program how the packet arrived.
    fn handed_off(&mut self, packet: &[u8], header: &HandOffHeader) -> io::Result<(u32, Vec<u8>)> {
        self.decide(packet, Link::Ip, Some(header))
    }

    fn decide(
        &mut self,
        packet: &[u8],
        link: Link,
        header: Option<&HandOffHeader>,
    ) -> io::Result<(u32, Vec<u8>)> {
        let input = if packet.len() > MAX_FRAME_BYTES { prefix(packet, link)? } else { packet.to_vec() };
        let result = match header {
            Some(header) => run(self.program.as_fd(), &self.wrapped(&input, header)?, None),
            None => run(self.program.as_fd(), &input, None),
        };
        if input.len() != packet.len() && result.is_ok() {
            if self.waiting.len() >= MAX_WAITING {
                self.waiting.pop_front();
            }
            self.waiting.push_back((input, packet.to_vec()));
        }
        result
    }

    /// Builds the frame in which another member would hand the packet off to this one.
    fn wrapped(&self, packet: &[u8], header: &HandOffHeader) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; HEADROOM];
        bytes.extend_from_slice(packet);
        let mut frame =
            FrameBuf::new(&mut bytes, HEADROOM, packet.len()).ok_or(io::ErrorKind::InvalidData)?;
        let parsed = parse(&frame, Link::Ip).map_err(io::Error::other)?;
        let plan = self.engine.plan();
        let (address, family) = plan.local_address();
        let outer = Outer::new(Method::Gue, family, address, address, plan.plan.handoff.port, 0);
        let link = LinkHeader { source: ANY_SOURCE_MAC, destination: lock(&self.links).any_mac() };
        encap::hand_off(&mut frame, &parsed, header, &outer, u16::MAX, &link)
            .map_err(|error| io::Error::other(format!("{error:?}")))?;
        Ok(frame.bytes().to_vec())
    }
}

/// Truncates a packet, and corrects the length fields in its headers.
fn prefix(packet: &[u8], link: Link) -> io::Result<Vec<u8>> {
    let parsed = parse(packet, link).map_err(io::Error::other)?;
    let (l3, l4) = (usize::from(parsed.l3_offset), usize::from(parsed.l4_offset));
    let mut bytes = packet.get(..l4 + PREFIX_BYTES).ok_or(io::ErrorKind::InvalidData)?.to_vec();
    let length = bytes.len() - l3;
    let is_v4 = parsed.key.family == 4;
    let (offset, length) = if is_v4 { (l3 + 2, length) } else { (l3 + 4, length - 40) };
    let mut lengths = vec![(offset, length)];
    if parsed.key.protocol == UDP && !matches!(parsed.fragment, Fragment::Later { .. }) {
        lengths.push((l4 + 4, PREFIX_BYTES));
    }
    for (offset, length) in lengths {
        if let Some(field) = bytes.get_mut(offset..offset + 2) {
            field.copy_from_slice(&(length as u16).to_be_bytes());
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use phalanx_testkit::conformance::frames::frame;

    use super::*;

    #[test]
    fn prefix_parses_as_same_flow() {
        for line in [
            "ip4 198.51.100.7>192.0.2.1 tcp 40000>80 A len=8000",
            "ip6 2001:db8:9::7>2001:db8::1 udp 40000>80 len=8000",
            "ip4 198.51.100.7>192.0.2.1 id=7 at=8000 more payload len=8000",
        ] {
            let whole = frame(line);
            let of_whole = parse(&whole[..], Link::Ethernet).expect("a packet");
            let short = prefix(&whole, Link::Ethernet).expect("a prefix");
            let of_short = parse(&short[..], Link::Ethernet).expect("the prefix parses");
            assert_eq!((of_short.key, of_short.fragment), (of_whole.key, of_whole.fragment), "{line}");
            assert_eq!(
                (usize::from(of_short.l4_length), short.len() < MAX_FRAME_BYTES),
                (PREFIX_BYTES, true),
                "{line}"
            );
        }
    }
}
