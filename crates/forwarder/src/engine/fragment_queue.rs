//! A queue for non-first fragments that arrive before their first fragment.

use std::collections::VecDeque;

use phalanx_flow::packet::Link;
use phalanx_flow::{Arrival, FlowKey};

/// Limits on the number of queued frames and on their wait. Reordering on a path takes less time, and the client
/// retransmits what is lost.
const MAX_HELD: usize = 1024;
const HOLD_MS: u64 = 200;

/// A fragment that waits for its first fragment.
#[derive(Clone, Debug)]
pub struct HeldFrame {
    /// The key of the fragmented packet.
    pub fragment: FlowKey,
    /// The deadline, which [`WaitingFrames::push`] sets.
    pub until_ms: u64,
    /// The frame.
    pub bytes: Vec<u8>,
    /// The frame's first header.
    pub link: Link,
    /// The index of the ingress interface.
    pub ingress: u32,
    /// The hand-off metadata with which the frame arrived, if any.
    pub arrival: Arrival,
}

/// The waiting fragments, oldest first.
#[derive(Debug, Default)]
pub struct WaitingFrames {
    frames: VecDeque<HeldFrame>,
}

impl WaitingFrames {
    /// Queues a frame. Returns the number of older frames that expired or were evicted.
    pub fn push(&mut self, mut frame: HeldFrame, now_ms: u64) -> u64 {
        let mut dropped = self.expire(now_ms);
        if self.frames.len() >= MAX_HELD && self.frames.pop_front().is_some() {
            dropped += 1;
        }
        frame.until_ms = now_ms + HOLD_MS;
        self.frames.push_back(frame);
        dropped
    }

    /// Drops the frames whose deadline has passed, and returns their number.
    pub fn expire(&mut self, now_ms: u64) -> u64 {
        let before = self.frames.len();
        while self.frames.front().is_some_and(|frame| frame.until_ms <= now_ms) {
            self.frames.pop_front();
        }
        (before - self.frames.len()) as u64
    }

    /// For each waiting frame, the key that identifies its fragmented packet. A key may appear more than once.
    pub fn waiting(&self) -> impl Iterator<Item = &FlowKey> {
        self.frames.iter().map(|frame| &frame.fragment)
    }

    /// Removes and returns the frames that wait for this packet's first fragment, in arrival order.
    pub fn release(&mut self, fragment: &FlowKey) -> Vec<HeldFrame> {
        if !self.frames.iter().any(|frame| frame.fragment == *fragment) {
            return Vec::new();
        }
        let (released, kept) =
            std::mem::take(&mut self.frames).into_iter().partition(|frame| frame.fragment == *fragment);
        self.frames = kept;
        Vec::from(released)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(id: u8) -> HeldFrame {
        HeldFrame {
            fragment: FlowKey { source_port: [0, id], protocol: 17, family: 4, ..FlowKey::NONE },
            until_ms: 0,
            bytes: vec![id],
            link: Link::Ip,
            ingress: 1,
            arrival: Arrival::WIRE,
        }
    }

    #[test]
    fn release_returns_only_the_fragments_of_one_packet() {
        let mut held = WaitingFrames::default();
        for id in [1, 2, 1] {
            assert_eq!(held.push(frame(id), 10), 0);
        }
        assert_eq!(held.release(&frame(1).fragment).len(), 2);
        assert_eq!(held.release(&frame(1).fragment).len(), 0);
        assert_eq!(held.release(&frame(2).fragment).len(), 1);
    }

    #[test]
    fn frames_are_dropped_on_timeout_and_overflow() {
        let mut held = WaitingFrames::default();
        held.push(frame(1), 10);
        assert_eq!(held.expire(10 + HOLD_MS - 1), 0);
        assert_eq!(held.expire(10 + HOLD_MS), 1);
        for _ in 0..MAX_HELD {
            assert_eq!(held.push(frame(1), 10), 0);
        }
        assert_eq!(held.push(frame(2), 10), 1);
        assert_eq!(held.release(&frame(1).fragment).len(), MAX_HELD - 1);
    }
}
