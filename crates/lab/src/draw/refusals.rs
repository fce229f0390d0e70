//! Has the servers of the service with source NAT refuse connections in turn, so that the members must retry SYNs.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use socket2::SockRef;

/// The time between two turns. The refused share stays below that at which members report a problem.
const PAUSE: Duration = Duration::from_secs(9);
/// The length of a turn. It is too short for a server to become unhealthy.
const TURN: Duration = Duration::from_secs(1);

/// The thread that times the turns, because the lab's actions can block for seconds. Dropping the value ends it.
#[derive(Debug)]
pub(crate) struct Refusals {
    running: mpsc::Sender<()>,
    is_refusing: Arc<AtomicBool>,
    thread: JoinHandle<io::Result<()>>,
}

impl Refusals {
    pub(crate) fn start(listeners: &[(u32, TcpListener)]) -> io::Result<Self> {
        let listeners = listeners.iter().map(|(_, listener)| listener.try_clone());
        let listeners: Vec<TcpListener> = listeners.collect::<io::Result<_>>()?;
        let (running, stopped) = mpsc::channel();
        let is_refusing = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_refusing);
        let thread = thread::Builder::new().name("refusals".to_owned()).spawn(move || {
            for listener in listeners.iter().map(SockRef::from).collect::<Vec<_>>().iter().cycle() {
                if stopped.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
                // The kernel now refuses SYNs from the network. Closing the listener would also reset its queue.
                listener.bind_device(Some(b"lo"))?;
                flag.store(true, Ordering::Relaxed);
                thread::sleep(TURN);
                listener.bind_device(None)?;
                flag.store(false, Ordering::Relaxed);
            }
            Ok(())
        })?;
        Ok(Self { running, is_refusing, thread })
    }

    pub(crate) fn is_refusing(&self) -> bool {
        self.is_refusing.load(Ordering::Relaxed)
    }

    /// Ends the turns, and returns the error that has ended them earlier, if any.
    pub(crate) fn finish(self) -> io::Result<()> {
        drop(self.running);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}
