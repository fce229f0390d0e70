//! Has the servers of the service with source NAT refuse connections in turn, so that the members must retry SYNs.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use socket2::SockRef;

/// The time between two turns. The refused share stays below that at which members report a problem.
const PAUSE: Duration = Duration::from_secs(9);
/// The length of a turn. It fails at most two checks, so a server becomes unhealthy only if a third is lost.
const TURN: Duration = Duration::from_secs(1);

/// The thread that times the turns, because the lab's actions can block for seconds. Dropping the value ends it.
#[derive(Debug)]
pub(crate) struct Refusals {
    running: mpsc::Sender<()>,
    server: Arc<Mutex<Option<SocketAddr>>>,
    thread: JoinHandle<io::Result<()>>,
}

impl Refusals {
    pub(crate) fn start(listeners: &[(u32, TcpListener)]) -> io::Result<Self> {
        let listeners = listeners.iter().map(|(_, listener)| listener.try_clone());
        let listeners: Vec<TcpListener> = listeners.collect::<io::Result<_>>()?;
        let (running, stopped) = mpsc::channel();
        let server = Arc::new(Mutex::new(None));
        let shared = Arc::clone(&server);
        let note = move |address| *shared.lock().unwrap_or_else(PoisonError::into_inner) = address;
        let thread = thread::Builder::new().name("refusals".to_owned()).spawn(move || {
            for listener in listeners.iter().map(SockRef::from).collect::<Vec<_>>().iter().cycle() {
                if stopped.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
                // The kernel now refuses SYNs from the network. Closing the listener would also reset its queue.
                listener.bind_device(Some(b"lo"))?;
                note(listener.local_addr()?.as_socket());
                thread::sleep(TURN);
                listener.bind_device(None)?;
                note(None);
            }
            Ok(())
        })?;
        Ok(Self { running, server, thread })
    }

    /// Returns the server whose turn it is.
    pub(crate) fn server(&self) -> Option<SocketAddr> {
        *self.server.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the turns, and returns the error that has ended them earlier, if any.
    pub(crate) fn finish(self) -> io::Result<()> {
        drop(self.running);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}
