//! Reads the ring buffer through which the XDP program reports events.

use std::collections::VecDeque;

use aya::maps::{MapData, RingBuf};
use phalanx_flow::FlowEventKind;
use phalanx_forwarder::WakeOn;

use crate::abi::{EVENT_ECHO, RawEvent};

/// The maximum number of flow events that are buffered while searching for echo replies. Further events are
/// dropped, because a full ring buffer would lose echo replies too, and an overloaded member would suspect its peers.
const MAX_WAITING: usize = 1 << 17;

/// The reader of the event ring buffer, which carries both flow events and echo replies.
pub(crate) struct Events {
    ring: RingBuf<MapData>,
    /// Flow events that were read while searching for echo replies.
    waiting: VecDeque<RawEvent>,
    lost: u64,
}

impl Events {
    /// Discards the contents of an event ring buffer adopted from an earlier daemon. Those events were meant for that
    /// daemon and may be arbitrarily old, but would be treated as new. The control plane scans the flow table for
    /// anything that was not replicated.
    pub(crate) fn new(mut ring: RingBuf<MapData>) -> Self {
        while ring.next().is_some() {}
        Self { ring, waiting: VecDeque::new(), lost: 0 }
    }

    /// Returns the number of flow events that were dropped after they had been read from the ring buffer.
    pub(crate) const fn lost(&self) -> u64 {
        self.lost
    }

    /// Returns the next flow event, and adds the tokens of any echo replies before it to `echoes`.
    pub(crate) fn next(&mut self, echoes: &mut Vec<u64>) -> Option<RawEvent> {
        self.waiting.pop_front().or_else(|| self.read(echoes))
    }

    /// Returns the next flow event from the kernel's ring buffer itself, bypassing the events that were read ahead.
    fn read(&mut self, echoes: &mut Vec<u64>) -> Option<RawEvent> {
        while let Some(item) = self.ring.next() {
            match RawEvent::from_bytes(&item) {
                Some(event) if event.kind == EVENT_ECHO => echoes.push(event.entry.created_at),
                Some(event) => return Some(event),
                None => {}
            }
        }
        None
    }

    /// Whether one of these flow events waits. Adds the tokens of any echo replies to `echoes`.
    pub(crate) fn has(&mut self, wanted: WakeOn, echoes: &mut Vec<u64>) -> bool {
        self.find_echoes(echoes);
        self.waiting.iter().filter_map(|event| kind_of(event.kind)).any(|kind| wanted.includes(kind))
    }

    /// Collects the echo replies in the ring buffer, and buffers the flow events between them.
    pub(crate) fn find_echoes(&mut self, echoes: &mut Vec<u64>) {
        // The bound ends the call even if events arrive as fast as they are read.
        for _ in 0..MAX_WAITING {
            let Some(event) = self.read(echoes) else { return };
            if self.waiting.len() < MAX_WAITING {
                self.waiting.push_back(event);
            } else {
                self.lost += 1;
            }
        }
    }
}

pub(crate) fn kind_of(number: u8) -> Option<FlowEventKind> {
    [
        FlowEventKind::New,
        FlowEventKind::Changed,
        FlowEventKind::Touched,
        FlowEventKind::Cached,
        FlowEventKind::Expired,
        FlowEventKind::CacheFill,
        FlowEventKind::Moved,
        FlowEventKind::Released,
        FlowEventKind::Refused,
        FlowEventKind::Occupied,
        FlowEventKind::ServerReset,
        FlowEventKind::ServerGone,
        FlowEventKind::ServerAlive,
        FlowEventKind::Misfit,
        FlowEventKind::StepSkipped,
        FlowEventKind::StrayReset,
    ]
    .into_iter()
    .find(|kind| *kind as u8 == number)
}
