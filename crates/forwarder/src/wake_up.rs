//! Lets a forwarder wake the daemon, which therefore need not poll it often.

use std::task::Waker;

use phalanx_flow::FlowEventKind;

/// The events that end the daemon's sleep. The others wait for its next poll, so that it handles them in batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WakeOn {
    /// Any event.
    AnyEvent,
    /// A SYN that the daemon must repeat, while its client waits.
    FailedSyn,
}

impl WakeOn {
    /// A bit for each of these kinds of event, at the position of its number.
    pub const fn mask(self) -> u32 {
        match self {
            Self::AnyEvent => u32::MAX,
            Self::FailedSyn => 1 << FlowEventKind::Refused as u8 | 1 << FlowEventKind::Occupied as u8,
        }
    }

    /// Whether an event of this kind is one of these.
    pub const fn includes(self, kind: FlowEventKind) -> bool {
        self.mask() & 1 << kind as u8 != 0
    }
}

/// A task that waits for events. It is woken once.
#[derive(Debug, Default)]
pub struct Sleeper(Option<(WakeOn, Waker)>);

impl Sleeper {
    /// Whether this task already waits for these events.
    pub fn is_waiting(&self, on: WakeOn, waker: &Waker) -> bool {
        self.0.as_ref().is_some_and(|(known_on, known)| *known_on == on && known.will_wake(waker))
    }

    /// Replaces the task that waits.
    pub fn wait(&mut self, on: WakeOn, waker: &Waker) {
        self.0 = Some((on, waker.clone()));
    }

    /// Wakes the task if it waits for an event of this kind.
    pub fn handle_event(&mut self, kind: FlowEventKind) {
        if self.0.as_ref().is_some_and(|(on, _)| on.includes(kind)) {
            self.wake();
        }
    }

    /// Wakes the task.
    pub fn wake(&mut self) {
        if let Some((_, waker)) = self.0.take() {
            waker.wake();
        }
    }
}
