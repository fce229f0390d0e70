//! A thread that ends with its handle.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Stops and joins its thread on drop, and passes a panic of the thread on.
#[derive(Debug)]
pub(super) struct Worker(Option<(Sender<()>, JoinHandle<()>)>);

/// The thread's side of a [`Worker`].
pub(super) struct Stop(Receiver<()>);

impl Worker {
    pub(super) fn spawn(body: impl FnOnce(&Stop) + Send + 'static) -> Self {
        let (sender, receiver) = mpsc::channel();
        Self(Some((sender, thread::spawn(move || body(&Stop(receiver))))))
    }
}

impl Stop {
    /// Sleeps, and returns false if the thread must end.
    pub(super) fn pause(&self, duration: Duration) -> bool {
        self.0.recv_timeout(duration) == Err(RecvTimeoutError::Timeout)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let Some((sender, thread)) = self.0.take() else { return };
        drop(sender);
        assert!(thread.join().is_ok() || thread::panicking(), "a thread of the fixture panicked");
    }
}
