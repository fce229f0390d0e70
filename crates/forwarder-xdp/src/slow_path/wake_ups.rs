//! Lets the programs wake the daemon.
//!
//! ```text
//!  control task ── the kinds of event that it waits for ──► WAKE_ON ──► program: queues such an event, clears WAKE_ON
//!       ▲                                                                  │
//!       └───────────────── thread for punted packets ◄────── WAKE_UPS ◄────┘
//! ```
//! The event ring itself cannot wake the task: its descriptor is readable for any event, and the membership thread empties
//! it too.

use std::io;
use std::sync::Mutex;
use std::sync::atomic::{Ordering, fence};
use std::task::{Poll, Waker};

use aya::Ebpf;
use phalanx_forwarder::{Sleeper, WakeOn};

use crate::maps::syscalls::Map;
use crate::{lock, maps};

/// The daemon's request for a wake-up.
#[derive(Debug)]
pub(crate) struct WakeUps {
    wake_on: Map<u32, u32>,
    sleeper: Mutex<Sleeper>,
}

impl WakeUps {
    pub(crate) fn open(ebpf: &Ebpf) -> io::Result<Self> {
        Ok(Self { wake_on: maps::open(ebpf, "WAKE_ON")?, sleeper: Mutex::default() })
    }

    /// See [`phalanx_forwarder::Forwarder::poll_ready`]. `is_queued` tells whether such an event waits.
    pub(crate) fn poll(&self, on: WakeOn, waker: &Waker, is_queued: impl Fn() -> bool) -> Poll<()> {
        let mut sleeper = lock(&self.sleeper);
        if sleeper.is_waiting(on, waker) {
            return Poll::Pending;
        }
        if is_queued() {
            return Poll::Ready(());
        }
        sleeper.wait(on, waker);
        if let Err(error) = self.wake_on.put(&0, &on.mask()) {
            tracing::debug!(%error, "cannot request a wake-up; events wait for the next poll");
        }
        // The program may have queued an event before it could see the request.
        fence(Ordering::SeqCst);
        if is_queued() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Passes on the program's wake-up.
    pub(crate) fn wake(&self) {
        lock(&self.sleeper).wake();
    }
}
