//! The streams between members, which are reliable and ordered until they break.

use std::collections::VecDeque;
use std::time::Duration;

use phalanx_flow::MemberId;
use phalanx_replication::codec::{self, FrameDecoder};
use rand::RngExt as _;

use super::World;
use super::event::Event;
use crate::faults;
use crate::member::{IDLE_TIMEOUT, id_of};

/// The range of delays before a lost connection is redialled, as in the daemon.
const REDIAL_DELAY: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];

/// A connection between two members.
#[derive(Debug)]
pub(super) struct Link {
    ends: [usize; 2],
    /// The arrival time of the latest bytes at each end. Later bytes must not overtake them.
    last: [Duration; 2],
    /// The bytes that a partition is holding back, with their destination.
    held: VecDeque<(usize, Vec<u8>)>,
    blocked: bool,
    /// The number of times the link was blocked. It lets the idle timeout of an earlier outage be ignored.
    silences: u64,
    /// The end whose process has exited, and so retransmits nothing.
    gone: Option<usize>,
    /// Some bytes from the exited process were lost, so later ones cannot be delivered.
    gap: bool,
}

fn pair(a: usize, b: usize) -> (usize, usize) {
    (a.min(b), a.max(b))
}

impl World {
    /// Tries to connect node `at` to a peer in its view.
    pub(super) fn dial(&mut self, at: usize, peer: usize) {
        let peer_id = id_of(peer);
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        process.dialling.remove(&peer);
        if process.links.contains_key(&peer) || process.last_view.get(peer_id).is_none() {
            return;
        }
        let id = self.nodes[at].id;
        let known = self.nodes[peer]
            .process
            .as_ref()
            .is_some_and(|process| process.last_view.get(id).is_some_and(|member| member.known));
        if self.nodes[peer].runs() && self.linked(at, peer) && known {
            // A new connection replaces any earlier one that the peer still has.
            if let Some(old) = self.pairs.get(&pair(at, peer)).copied() {
                self.break_link(old, None);
            }
            let link = self.next_link;
            self.next_link += 1;
            let late = [self.latency_between(peer, at), self.latency_between(at, peer)];
            self.links.insert(
                link,
                Link {
                    ends: [at, peer],
                    last: [self.now + late[0], self.now + late[1]],
                    held: VecDeque::new(),
                    blocked: false,
                    silences: 0,
                    gone: None,
                    gap: false,
                },
            );
            self.pairs.insert(pair(at, peer), link);
            // Notify both ends at once, so that neither receives frames on an unknown connection.
            self.dispatch(Event::Up { node: at, peer, link });
            self.dispatch(Event::Up { node: peer, peer: at, link });
            return;
        }
        self.redial(at, peer);
    }

    fn redial(&mut self, at: usize, peer: usize) {
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        if process.dialling.insert(peer) {
            let [least, most] = REDIAL_DELAY;
            let late = self.network.random_range(least..=most);
            self.push_in(late, Event::Dial { node: at, peer });
        }
    }

    pub(super) fn link_up(&mut self, at: usize, peer: usize, link: u64) {
        let clock = self.nodes[at].clock(self.epoch, self.now);
        if !self.links.contains_key(&link) {
            return;
        }
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        process.links.insert(peer, link);
        process.control.handle_connected(clock, id_of(peer));
        process.decisions.handle_connected(clock, id_of(peer));
        self.after_control(at);
    }

    pub(super) fn link_lost(&mut self, at: usize, peer: usize, link: u64) {
        let clock = self.nodes[at].clock(self.epoch, self.now);
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        if process.links.get(&peer) != Some(&link) {
            return;
        }
        process.links.remove(&peer);
        process.control.handle_disconnected(clock, id_of(peer));
        process.decisions.handle_disconnected(id_of(peer));
        self.after_control(at);
        self.redial(at, peer);
    }

    /// Closes a connection at both ends and drops the bytes in flight. For an idle timeout, `silence` identifies the
    /// outage, which must still be going on.
    pub(super) fn break_link(&mut self, link: u64, silence: Option<u64>) {
        let over = |link: &Link| silence.is_some_and(|silence| !link.blocked || link.silences != silence);
        if self.links.get(&link).is_none_or(over) {
            return;
        }
        let Some(Link { ends: [a, b], .. }) = self.links.remove(&link) else { return };
        self.pairs.remove(&pair(a, b));
        self.dispatch(Event::Lost { node: a, peer: b, link });
        self.dispatch(Event::Lost { node: b, peer: a, link });
    }

    /// Closes the connection to a peer that has left the membership view.
    pub(super) fn hang_up(&mut self, at: usize, peer: usize) {
        if let Some(link) = self.nodes[at].process.as_ref().and_then(|process| process.links.get(&peer)) {
            let link = *link;
            if self.linked(at, peer) {
                self.break_link(link, None);
            } else {
                // The peer is unreachable, so only this end sees the close.
                self.dispatch(Event::Lost { node: at, peer, link });
            }
        }
    }

    /// Handles the exit of a daemon. Its peers notice by idle timeout, or when it reconnects.
    pub(super) fn orphan_links(&mut self, at: usize) {
        let links: Vec<u64> =
            self.links.iter().filter(|(_, link)| link.ends.contains(&at)).map(|(id, _)| *id).collect();
        for link in links {
            if let Some(state) = self.links.get_mut(&link) {
                let before = state.held.len();
                state.held.retain(|(to, _)| *to == at);
                state.gap |= state.held.len() < before;
                state.gone = Some(at);
            }
            let late = self.network.random_range(Duration::from_millis(1)..IDLE_TIMEOUT);
            self.push_in(late, Event::Break { link, silence: None });
        }
    }

    pub(super) fn send_frame(&mut self, at: usize, to: MemberId, bytes: Vec<u8>) {
        let Some(peer) = self.node_of(to) else { return };
        let Some(bytes) = self.with_fault(at, to, bytes) else { return };
        let Some(link) = self.nodes[at].process.as_ref().and_then(|process| process.links.get(&peer)) else {
            return;
        };
        self.transmit(*link, at, peer, &bytes);
    }

    /// Applies the planted fault to an outgoing frame.
    fn with_fault(&mut self, at: usize, to: MemberId, bytes: Vec<u8>) -> Option<Vec<u8>> {
        let Some(fault) = self.settings.fault else { return Some(bytes) };
        let mut decoder = FrameDecoder::new();
        decoder.handle_data(&bytes);
        // Locally encoded frames always decode.
        let Ok(Some(frame)) = decoder.poll_frame() else { return Some(bytes) };
        let (frame, answer) = faults::frame(fault, self.nodes[at].id, frame);
        if let Some(answer) = answer {
            let clock = self.nodes[at].clock(self.epoch, self.now);
            if let Some(process) = self.nodes[at].process.as_mut() {
                let _ = process.control.handle_data(clock, to, &codec::encode(&answer));
            }
        }
        frame.map(|frame| codec::encode(&frame))
    }

    fn transmit(&mut self, link: u64, from: usize, to: usize, bytes: &[u8]) {
        let late = self.latency_between(from, to) + self.nodes[from].slow + self.nodes[to].slow;
        // A stream may split a frame at any byte.
        let cut = if self.network.random_bool(0.1) { self.network.random_range(1..bytes.len()) } else { 0 };
        let Some(state) = self.links.get_mut(&link) else { return };
        let last = &mut state.last[usize::from(state.ends[1] == to)];
        *last = (*last).max(self.now + late);
        let at = *last;
        let (head, tail) = bytes.split_at(cut);
        for part in [head, tail] {
            if !part.is_empty() {
                self.push(at, Event::Bytes { link, from, to, bytes: part.to_vec() });
            }
        }
    }

    pub(super) fn bytes(&mut self, link: u64, from: usize, to: usize, bytes: Vec<u8>) {
        let passes = self.linked(from, to);
        let Some(state) = self.links.get_mut(&link) else { return };
        if state.gone == Some(from) && (state.gap || !passes) {
            state.gap = true;
            return;
        }
        if !passes || !state.held.is_empty() {
            state.held.push_back((to, bytes));
            if !std::mem::replace(&mut state.blocked, true) {
                state.silences += 1;
                let silence = Some(state.silences);
                self.push_in(IDLE_TIMEOUT, Event::Break { link, silence });
            }
            return;
        }
        self.take_bytes(link, from, to, &bytes);
    }

    fn take_bytes(&mut self, link: u64, from: usize, to: usize, bytes: &[u8]) {
        let clock = self.nodes[to].clock(self.epoch, self.now);
        let peer = id_of(from);
        let Some(process) = self.nodes[to].process.as_mut() else { return };
        if process.links.get(&from) != Some(&link) {
            return;
        }
        match process.control.handle_data(clock, peer, bytes) {
            Ok(()) => {}
            Err(error) => {
                let line = format!("m{} closes its stream with m{peer}: {error}", to + 1);
                self.findings.violate_as("streams", self.now, line);
                self.break_link(link, None);
            }
        }
        self.after_control(to);
    }

    /// Resumes the blocked connections whose partition has healed.
    pub(super) fn unblock(&mut self) {
        let links: Vec<(u64, [usize; 2])> =
            self.links.iter().filter(|(_, link)| link.blocked).map(|(id, link)| (*id, link.ends)).collect();
        for (link, [a, b]) in links {
            if self.linked(a, b) {
                if let Some(state) = self.links.get_mut(&link) {
                    state.blocked = false;
                }
                // Until the flush, new bytes queue behind the held ones.
                let late = self.latency_between(a, b);
                self.push_in(late, Event::Flush { link });
            }
        }
    }

    pub(super) fn flush(&mut self, link: u64) {
        while let Some(state) = self.links.get_mut(&link) {
            let [a, b] = state.ends;
            let Some((to, bytes)) = state.held.pop_front() else { return };
            let from = if to == a { b } else { a };
            if let Some(waiting) = &mut self.nodes[to].stalled {
                waiting.push(Event::Bytes { link, from, to, bytes });
            } else {
                self.take_bytes(link, from, to, &bytes);
            }
        }
    }
}
